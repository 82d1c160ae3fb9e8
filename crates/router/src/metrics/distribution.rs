//! The buckets of the latency histograms, and the counts in them.

use std::sync::LazyLock;
use std::time::Duration;

use crate::pages::traffic::Bucket;

use cairn_telemetry::metrics::LATENCY_SECONDS;
use prometheus_client::metrics::histogram::exponential_buckets;

/// The greatest ratio of a bucket's bounds, before they are rounded to three digits. A quantile lies in the right
/// bucket, and so is within a quarter of the truth.
const RATIO_MAX: f64 = 1.235;

/// A time that is measured for each request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Latency {
    Ttft,
    Tpot,
    Duration,
}

impl Latency {
    /// The upper bounds in seconds. They include the bounds of earlier releases, which queries may name.
    pub(super) fn bounds(self) -> &'static [f64] {
        static TTFT: LazyLock<Vec<f64>> = LazyLock::new(|| refine(LATENCY_SECONDS.into_iter().chain([3_600.0]), 0.01));
        static TPOT: LazyLock<Vec<f64>> =
            LazyLock::new(|| refine(exponential_buckets(0.001, std::f64::consts::SQRT_2, 22), 0.0));
        static DURATION: LazyLock<Vec<f64>> = LazyLock::new(|| refine(exponential_buckets(0.01, 2.0, 18), 0.0));
        match self {
            Self::Ttft => &TTFT,
            Self::Tpot => &TPOT,
            Self::Duration => &DURATION,
        }
    }
}

/// Splits each bucket above `from` into equal steps on the logarithmic scale.
fn refine(coarse: impl Iterator<Item = f64>, from: f64) -> Vec<f64> {
    let mut bounds: Vec<f64> = Vec::new();
    for high in coarse {
        if let Some(&low) = bounds.last()
            && low >= from
        {
            let steps = (high / low).log(RATIO_MAX).ceil() as u32;
            let between = (1..steps).map(|step| low * (high / low).powf(f64::from(step) / f64::from(steps)));
            bounds.extend(between.map(|bound| format!("{bound:.2e}").parse().unwrap_or(bound)));
        }
        bounds.push(high);
    }
    bounds
}

/// The observations of one [`Latency`].
#[derive(Clone, Default)]
pub(super) struct Distribution {
    /// One count for each bound, and one for longer times. Empty before the first observation.
    counts: Vec<u64>,
    pub sum_seconds: f64,
}

impl Distribution {
    pub(super) fn observe(&mut self, latency: Latency, time: Duration) {
        let bounds = latency.bounds();
        let seconds = time.as_secs_f64();
        self.counts.resize(bounds.len() + 1, 0);
        self.counts[bounds.partition_point(|bound| *bound < seconds)] += 1;
        self.sum_seconds += seconds;
    }

    pub(super) fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.counts.resize(self.counts.len().max(other.counts.len()), 0);
        for (count, more) in self.counts.iter_mut().zip(&other.counts) {
            *count += more;
        }
        self.sum_seconds += other.sum_seconds;
    }

    /// Removes the observations of an earlier copy.
    pub(super) fn subtract(&mut self, earlier: &Self) {
        for (count, before) in self.counts.iter_mut().zip(&earlier.counts) {
            *count -= before;
        }
        self.sum_seconds -= earlier.sum_seconds;
    }

    /// The bound and the count of each bucket, ending with infinity. A bucket whose bound isn't `kept` joins the next.
    pub(super) fn buckets(&self, latency: Latency, is_kept: impl Fn(f64) -> bool) -> Vec<(f64, u64)> {
        let mut buckets = Vec::new();
        let mut count = 0;
        for (at, bound) in latency.bounds().iter().copied().chain([f64::INFINITY]).enumerate() {
            count += self.counts.get(at).unwrap_or(&0);
            if bound.is_infinite() || is_kept(bound) {
                buckets.push((bound, std::mem::take(&mut count)));
            }
        }
        buckets
    }

    /// The buckets that have an observation.
    pub(super) fn used_buckets(&self, latency: Latency) -> Vec<Bucket> {
        let ms = |at: usize| latency.bounds().get(at).map(|seconds| (seconds * 1e6).round() / 1e3);
        let used = self.counts.iter().enumerate().filter(|(_, count)| **count > 0);
        used.map(|(at, count)| (at.checked_sub(1).and_then(ms).unwrap_or(0.0), ms(at), *count))
            .collect()
    }

    /// A quantile in seconds, interpolated as by Prometheus' `histogram_quantile`; `None` without observations.
    pub(super) fn quantile(&self, latency: Latency, share: f64) -> Option<f64> {
        if self.count() == 0 {
            return None;
        }
        let mut rank = share * self.count() as f64;
        let mut low = 0.0;
        for (&high, &count) in latency.bounds().iter().zip(&self.counts) {
            if count > 0 && rank <= count as f64 {
                return Some(low + (high - low) * rank / count as f64);
            }
            rank -= count as f64;
            low = high;
        }
        Some(low)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_within_a_quarter() {
        for (latency, shortest, longest) in [
            (Latency::Ttft, 0.0101, 3_600.0),
            (Latency::Tpot, 0.00101, 1.4),
            (Latency::Duration, 0.0101, 1_300.0),
        ] {
            let times = std::iter::successors(Some(shortest), |time| Some(time * 1.003));
            for truth in times.take_while(|time| *time < longest) {
                let mut all = Distribution::default();
                all.observe(latency, Duration::from_secs_f64(truth));
                for share in [0.01, 0.5, 1.0] {
                    let found = all.quantile(latency, share).unwrap();
                    assert!((found / truth - 1.0).abs() < 0.25, "{latency:?}: {found} for {truth}");
                }
            }
        }
    }

    #[test]
    fn released_bounds_are_kept() {
        let tpot = exponential_buckets(0.001, std::f64::consts::SQRT_2, 22);
        for (latency, released) in [
            (Latency::Ttft, LATENCY_SECONDS.to_vec()),
            (Latency::Tpot, tpot.collect()),
            (Latency::Duration, exponential_buckets(0.01, 2.0, 18).collect()),
        ] {
            assert!(latency.bounds().is_sorted_by(|low, high| low < high), "{latency:?}");
            assert!(released.iter().all(|bound| latency.bounds().contains(bound)));
        }
    }

    #[test]
    fn coarser_buckets_lose_no_observation() {
        let mut all = Distribution::default();
        for time in [Duration::ZERO, Duration::from_secs(1), Duration::MAX] {
            all.observe(Latency::Ttft, time);
        }
        let buckets = all.buckets(Latency::Ttft, |bound| (0.99..1.01).contains(&bound));
        assert_eq!(buckets, [(1.0, 2), (f64::INFINITY, 1)]);
        let used = all.used_buckets(Latency::Ttft);
        assert_eq!([used[0], used[2]], [(0.0, Some(0.1), 1), (3_600_000.0, None, 1)]);
        assert_eq!(Distribution::default().quantile(Latency::Ttft, 0.5), None);
    }
}
