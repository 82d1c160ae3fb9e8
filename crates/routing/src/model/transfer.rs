//! Learns the time of a KV transfer: a line over its tokens, fitted by least squares.
//!
//! The time of a fetch from another tier can't be separated from the prefill after it, so fetch speeds keep their defaults.

use super::speeds::{DEFAULT_SPEEDS, Speeds};
use crate::Micros;

/// Half-life of an observation's weight: it follows changes of the network, and survives a pause in traffic.
const HALF_LIFE: Micros = Micros::from_ms(120_000);
/// Times above this multiple of the expected one are limited to it: they come from lost packets.
const OUTLIER_FACTOR: f64 = 8.0;
/// The default speeds count as two observations at each of these lengths.
const PRIOR_TOKENS: [u32; 2] = [64, 4_096];
/// Maximum total weight of observations; beyond it, older ones lose weight.
const MAX_WEIGHT: f64 = 512.0;

/// The factor by which a weight decays in `span`: exactly half after each half-life, and linear in between.
fn decay(span: Micros) -> f64 {
    let halves = (span.0 / HALF_LIFE.0).min(60);
    let rest = (span.0 % HALF_LIFE.0) as f64 / HALF_LIFE.0 as f64;
    (1.0 - rest / 2.0) / (1u64 << halves) as f64
}

/// The transfers to one worker.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Transfers {
    /// Decayed sums over the observations: count, tokens, tokens squared, time, tokens times time.
    sums: [f64; 5],
    at: Micros,
}

fn add(sums: &mut [f64; 5], weight: f64, tokens: u32, time_us: f64) {
    let tokens = f64::from(tokens);
    for (sum, value) in sums
        .iter_mut()
        .zip([1.0, tokens, tokens * tokens, time_us, tokens * time_us])
    {
        *sum += weight * value;
    }
}

impl Transfers {
    /// Learns from a transfer of `tokens` that took `time`, and writes the result to `speeds`.
    pub(crate) fn observe(&mut self, now: Micros, tokens: u32, time: Micros, speeds: &mut Speeds) {
        if tokens == 0 {
            return;
        }
        let time_us = (time.0 as f64).min(speeds.transfer_us(tokens) as f64 * OUTLIER_FACTOR);
        let kept = decay(now.since(self.at)).min(MAX_WEIGHT / (self.sums[0] + 1.0));
        (self.sums, self.at) = (self.sums.map(|sum| sum * kept), self.at.max(now));
        add(&mut self.sums, 1.0, tokens, time_us);
        let mut sums = self.sums;
        for tokens in PRIOR_TOKENS {
            add(&mut sums, 2.0, tokens, DEFAULT_SPEEDS.transfer_us(tokens) as f64);
        }
        let [n, w, ww, t, wt] = sums;
        let slope = ((n * wt - w * t) / (n * ww - w * w)).max(0.0);
        let start = (t - slope * w) / n;
        // The start can't be negative; fit a line through the origin instead.
        let (start, slope) = if start < 0.0 { (0.0, wt / ww) } else { (start, slope) };
        speeds.transfer_start_us = start.clamp(100.0, 1e7) as u32;
        speeds.transfer_ns_per_token = (slope * 1_000.0).clamp(1.0, 1e8) as u32;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn speeds_after(observations: impl Iterator<Item = (u32, u64)>) -> Speeds {
        let (mut transfers, mut speeds) = (Transfers::default(), DEFAULT_SPEEDS);
        for (number, (tokens, us)) in (0..).zip(observations) {
            transfers.observe(Micros::from_ms(number * 50), tokens, Micros(us), &mut speeds);
        }
        speeds
    }

    #[test]
    fn slow_short_transfers_leave_long_ones_cheap() {
        let speeds = speeds_after((0..20).map(|_| (64, 150_000)));
        assert!((100_000..160_000).contains(&speeds.transfer_start_us), "{speeds:?}");
        assert!(speeds.transfer_ns_per_token < 13_000, "{speeds:?}");
    }

    #[test]
    fn transfer_speed_is_robust_to_outliers() {
        let speeds = speeds_after((0..200).map(|i| (1_000, if i % 50 == 0 { 10_000_000 } else { 8_000 })));
        assert!((7_000..20_000).contains(&speeds.transfer_us(1_000)), "{speeds:?}");
    }
}
