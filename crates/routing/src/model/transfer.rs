//! Learns the usual time of a KV transfer in a pool: a line over its tokens, fitted by asymmetric least squares.

use super::speeds::{DEFAULT_SPEEDS, Speeds};
use crate::{Micros, average};

/// Averaging time of the observations: short enough to follow the network, and long enough to survive a pause in
/// traffic.
const MEMORY: Micros = Micros::from_ms(180_000);
/// Times are capped at this multiple of the expected time. Longer times come from lost packets.
const OUTLIER_FACTOR: f64 = 8.0;
/// Weight of a time above the line. So the line follows the quick paths, even if most are slow.
const SLOWER_WEIGHT: f64 = 0.125;
/// The prior: the default speeds count as two observations of `SLOWER_WEIGHT` at each of these lengths.
const PRIOR_TOKENS: [u32; 2] = [64, 4_096];
/// After this time without a transfer, the line itself may be the reason why no request is disaggregated.
const SILENCE: Micros = Micros::from_ms(10_000);

/// The time of a transfer on a sound path.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UsualTransfer {
    /// Decayed sums over the observations: count, tokens, tokens squared, time, tokens times time.
    sums: [f64; 5],
    at: Micros,
    start_us: u32,
    ns_per_token: u32,
}

impl Default for UsualTransfer {
    fn default() -> Self {
        Self {
            sums: [0.0; 5],
            at: Micros(0),
            start_us: DEFAULT_SPEEDS.transfer_start_us,
            ns_per_token: DEFAULT_SPEEDS.transfer_ns_per_token,
        }
    }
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

impl UsualTransfer {
    pub(crate) fn time_us(&self, tokens: u32) -> u64 {
        self.apply(DEFAULT_SPEEDS).transfer_us(tokens)
    }

    /// `speeds` with this time of transfers.
    pub(crate) fn apply(&self, speeds: Speeds) -> Speeds {
        Speeds {
            transfer_start_us: self.start_us,
            transfer_ns_per_token: self.ns_per_token,
            ..speeds
        }
    }

    /// Whether the fitted line is slower than the default, and no recent transfer has confirmed that.
    pub(crate) fn is_doubtful(&self, now: Micros) -> bool {
        let tokens = PRIOR_TOKENS[1];
        now.since(self.at) >= SILENCE && self.time_us(tokens) > DEFAULT_SPEEDS.transfer_us(tokens)
    }

    /// Learns from a transfer of `tokens`. Returns whether the transfer has disproved a doubtful line, which then
    /// starts anew.
    pub(crate) fn observe(&mut self, now: Micros, tokens: u32, took_us: u64) -> bool {
        if tokens == 0 {
            return false;
        }
        let took_us = took_us as f64;
        let usual_us = self.time_us(tokens) as f64;
        let is_disproved = self.is_doubtful(now) && took_us < usual_us / 2.0;
        let kept = match is_disproved {
            true => 0.0,
            false => average::weight(now.since(self.at), MEMORY),
        };
        (self.sums, self.at) = (self.sums.map(|sum| sum * kept), self.at.max(now));
        let weight = if took_us > usual_us { SLOWER_WEIGHT } else { 1.0 };
        add(&mut self.sums, weight, tokens, took_us.min(usual_us * OUTLIER_FACTOR));
        let mut sums = self.sums;
        for tokens in PRIOR_TOKENS {
            add(
                &mut sums,
                2.0 * SLOWER_WEIGHT,
                tokens,
                DEFAULT_SPEEDS.transfer_us(tokens) as f64,
            );
        }
        let [n, w, ww, t, wt] = sums;
        let slope = ((n * wt - w * t) / (n * ww - w * w)).max(0.0);
        let start = (t - slope * w) / n;
        // The start can't be negative; fit a line through the origin instead.
        let (start, slope) = if start < 0.0 { (0.0, wt / ww) } else { (start, slope) };
        self.start_us = start.clamp(100.0, 1e7) as u32;
        self.ns_per_token = (slope * 1_000.0).clamp(1.0, 1e8) as u32;
        is_disproved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn speeds_after(observations: impl Iterator<Item = (u32, u64)>) -> Speeds {
        let mut usual = UsualTransfer::default();
        for (number, (tokens, us)) in (0..).zip(observations) {
            usual.observe(Micros::from_ms(number * 50), tokens, us);
        }
        usual.apply(DEFAULT_SPEEDS)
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
