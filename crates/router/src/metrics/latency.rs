//! A histogram of latencies between two samples, from which percentiles are estimated.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Buckets for each doubling of the latency. Percentiles are exact to a tenth.
const PER_DOUBLING: f64 = 4.0;
/// Upper end of the first bucket in µs.
const FIRST_US: f64 = 100.0;
/// Number of buckets: up to 100 µs · 2^25, an hour.
const BUCKETS: usize = 101;

/// A lock-free histogram of latencies.
pub(super) struct Latencies {
    counts: [AtomicU32; BUCKETS],
}

impl Default for Latencies {
    fn default() -> Self {
        Self {
            counts: std::array::from_fn(|_| AtomicU32::new(0)),
        }
    }
}

impl Latencies {
    pub(super) fn add(&self, latency: Duration) {
        let doublings = (latency.as_secs_f64() * 1e6 / FIRST_US).log2();
        // A negative number becomes 0.
        let bucket = ((doublings * PER_DOUBLING).ceil() as usize).min(BUCKETS - 1);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
    }

    /// Removes all latencies, and returns the given percentiles in ms; `None` if there were none.
    pub(super) fn take<const N: usize>(&self, percentiles: [f64; N]) -> Option<[f64; N]> {
        let counts: Vec<u64> = self
            .counts
            .iter()
            .map(|n| n.swap(0, Ordering::Relaxed).into())
            .collect();
        let all: u64 = counts.iter().sum();
        (all > 0).then(|| percentiles.map(|percentile| percentile_ms(&counts, all, percentile)))
    }
}

fn percentile_ms(counts: &[u64], all: u64, percentile: f64) -> f64 {
    let rank = (all as f64 * percentile / 100.0).ceil().max(1.0) as u64;
    let mut seen = 0;
    let bucket = counts.iter().position(|count| {
        seen += count;
        seen >= rank
    });
    // The middle of the bucket on the logarithmic scale.
    let middle = bucket.unwrap_or_default() as f64 - 0.5;
    FIRST_US * (middle / PER_DOUBLING).exp2() / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_exact_to_a_tenth() {
        let latencies = Latencies::default();
        for ms in 1..=1_000 {
            latencies.add(Duration::from_millis(ms));
        }
        let found = latencies.take([50.0, 95.0, 99.0]).unwrap();
        for (found, exact) in found.into_iter().zip([500.0, 950.0, 990.0]) {
            assert!((found / exact - 1.0).abs() < 0.1, "{found} instead of {exact}");
        }
        assert_eq!(latencies.take([50.0]), None, "they were taken");
    }

    #[test]
    fn extreme_latencies_have_a_bucket() {
        let latencies = Latencies::default();
        latencies.add(Duration::ZERO);
        latencies.add(Duration::MAX);
        let [shortest, longest] = latencies.take([1.0, 100.0]).unwrap();
        assert!(shortest < 0.11 && longest > 1_000_000.0, "{shortest} {longest}");
    }
}
