//! Learns the speeds of a worker from observed requests.
//!
//! Prefill time is modelled as a line over prefill work, with a fixed start and a slope, and the time of a KV transfer
//! as a line over its tokens. Both are fitted by least squares. The weight of observations halves every [`HALF_LIFE`],
//! and a prior has constant weight. The time of a fetch from another tier can't be separated from the prefill after it,
//! so fetch speeds keep their defaults. A moving average of the time per token isn't suitable: the fixed start
//! dominates short prompts, and a few of them would make long prompts look slow.

use crate::Micros;
use crate::cost::{Speeds, TRANSFER_START_US};

/// Half-life of an observation's weight: short enough to follow changes of clock speed or of neighbours on the host,
/// and long enough to survive a pause in traffic.
pub const HALF_LIFE: Micros = Micros::from_ms(120_000);

/// Times above this multiple of the expected one are limited to it: they come from stalled clients or lost packets.
pub const OUTLIER_FACTOR: f64 = 8.0;

/// Weight of a worker's prior, which is its pool's speeds, in observations. Engines of a pool are assumed to be alike.
const WORKER_PRIOR: f64 = 16.0;

/// Weight of a pool's prior, which is the default speeds, in observations.
const POOL_PRIOR: f64 = 2.0;

/// Minimum slope of the prefill line, as a fraction of mean time per mean work. A lower slope would make long prompts
/// look free. Transfers have no such limit, since their time may not depend on their length.
const PREFILL_SLOPE_MIN_FRACTION: f64 = 0.1;

/// Weight of the prior of transfer and service times, in observations.
const MEAN_PRIOR: f64 = 4.0;

/// Maximum total weight of observations; beyond it, older ones lose weight.
const MAX_WEIGHT: f64 = 512.0;

/// Speeds before anything was learned, for a 70B model on a node with eight GPUs. 1.4e11 FLOPs per token at 2e15 FLOPs
/// per second give 70 us, and scheduling with the first step takes 20 ms. 320 KB of KV per token are read at 20 GB/s
/// from CPU memory, 5 GB/s from shared storage and 25 GB/s from another node. A response takes about 10 s.
pub const DEFAULT_SPEEDS: Speeds = Speeds {
    prefill_start_us: 20_000,
    prefill_ns_per_token: 70_000,
    cpu_ns_per_token: 16_000,
    shared_ns_per_token: 64_000,
    transfer_start_us: TRANSFER_START_US,
    transfer_ns_per_token: 12_800,
    service_us: 10_000_000,
};

/// The factor by which a weight decays in `span`: exactly half after each half-life, and linear in between. Unlike
/// `powf`, it gives the same result on every machine.
fn decay(span: Micros) -> f64 {
    let halves = (span.0 / HALF_LIFE.0).min(60);
    let rest = (span.0 % HALF_LIFE.0) as f64 / HALF_LIFE.0 as f64;
    (1.0 - rest / 2.0) / (1u64 << halves) as f64
}

/// A line `time = start + slope * work` in microseconds and tokens, fitted by least squares with decaying weights.
#[derive(Clone, Copy, Debug)]
struct DecayingLine {
    prior_start: f64,
    prior_slope: f64,
    prior_weight: f64,
    /// Minimum slope, as a fraction of mean time per mean work.
    slope_min_fraction: f64,
    /// Decayed sums over the observations: count, work, work squared, time, work times time.
    n: f64,
    w: f64,
    ww: f64,
    t: f64,
    wt: f64,
    /// Time of the last observation.
    at: Micros,
}

/// The prior counts as observations at these two amounts of work.
const PRIOR_POINTS: [f64; 2] = [64.0, 4096.0];

impl DecayingLine {
    fn new(start: f64, slope: f64, prior_weight: f64, slope_min_fraction: f64) -> Self {
        Self {
            prior_start: start,
            prior_slope: slope,
            prior_weight,
            slope_min_fraction,
            n: 0.0,
            w: 0.0,
            ww: 0.0,
            t: 0.0,
            wt: 0.0,
            at: Micros(0),
        }
    }

    fn fit(&self) -> (f64, f64) {
        let (mut n, mut w, mut ww, mut t, mut wt) = (self.n, self.w, self.ww, self.t, self.wt);
        for point in PRIOR_POINTS {
            let weight = self.prior_weight / PRIOR_POINTS.len() as f64;
            let time = self.prior_start + self.prior_slope * point;
            n += weight;
            w += weight * point;
            ww += weight * point * point;
            t += weight * time;
            wt += weight * point * time;
        }
        let slope = (n * wt - w * t) / (n * ww - w * w);
        // More work never takes less time.
        let slope = slope.max(self.slope_min_fraction * t / w.max(1.0)).max(0.0);
        let start = (t - slope * w) / n;
        // The start can't be negative; fit a line through the origin instead.
        if start < 0.0 { (0.0, wt / ww) } else { (start, slope) }
    }

    fn observe(&mut self, now: Micros, work: f64, time: f64, weight: f64) {
        let (start, slope) = self.fit();
        let expected = start + slope * work;
        let time = time.min(expected * OUTLIER_FACTOR);
        let decay = decay(now.since(self.at)).min(MAX_WEIGHT / (self.n + 1.0));
        self.at = self.at.max(now);
        for sum in [&mut self.n, &mut self.w, &mut self.ww, &mut self.t, &mut self.wt] {
            *sum *= decay;
        }
        self.n += weight;
        self.w += weight * work;
        self.ww += weight * work * work;
        self.t += weight * time;
        self.wt += weight * work * time;
    }
}

/// A mean with decaying weights.
#[derive(Clone, Copy, Debug)]
struct DecayingMean {
    value: f64,
    weight: f64,
    at: Micros,
}

impl DecayingMean {
    fn new(value: f64) -> Self {
        Self {
            value,
            weight: MEAN_PRIOR,
            at: Micros(0),
        }
    }

    fn observe(&mut self, now: Micros, sample: f64) {
        let sample = sample.min(self.value * OUTLIER_FACTOR);
        let decay = decay(now.since(self.at));
        self.at = self.at.max(now);
        self.weight = (self.weight * decay).clamp(MEAN_PRIOR, 64.0) + 1.0;
        self.value += (sample - self.value) / self.weight;
    }
}

/// Learned speeds of a worker or a pool.
#[derive(Clone, Debug)]
pub struct LearnedSpeeds {
    prefill: DecayingLine,
    transfer: DecayingLine,
    service_us: DecayingMean,
    speeds: Speeds,
}

impl Default for LearnedSpeeds {
    fn default() -> Self {
        Self::with_prior(DEFAULT_SPEEDS, POOL_PRIOR)
    }
}

impl LearnedSpeeds {
    /// Starts with the speeds of the worker's pool as prior.
    #[must_use]
    pub fn from_prior(prior: Speeds) -> Self {
        Self::with_prior(prior, WORKER_PRIOR)
    }

    fn with_prior(prior: Speeds, weight: f64) -> Self {
        let line = |start_us: u32, ns: u32, weight, slope_min_fraction| {
            DecayingLine::new(f64::from(start_us), f64::from(ns) / 1_000.0, weight, slope_min_fraction)
        };
        Self {
            prefill: line(
                prior.prefill_start_us,
                prior.prefill_ns_per_token,
                weight,
                PREFILL_SLOPE_MIN_FRACTION,
            ),
            transfer: line(prior.transfer_start_us, prior.transfer_ns_per_token, MEAN_PRIOR, 0.0),
            service_us: DecayingMean::new(prior.service_us as f64),
            speeds: prior,
        }
    }

    /// The current estimate.
    #[must_use]
    pub fn current(&self) -> Speeds {
        self.speeds
    }

    /// Adds a prefill of `work` tokens that took `time` without waiting for others.
    pub fn observe_prefill(&mut self, now: Micros, work: u64, time: Micros) {
        self.observe_weighted(now, work, time, 1.0);
    }

    /// Like [`LearnedSpeeds::observe_prefill`], for a time that counts as `weight` observations.
    pub(crate) fn observe_weighted(&mut self, now: Micros, work: u64, time: Micros, weight: f64) {
        self.prefill.observe(now, work as f64, time.0 as f64, weight);
        self.refit();
    }

    /// Replaces the prior by the pool's current speeds.
    pub fn set_prior(&mut self, pool: Speeds) {
        self.prefill.prior_start = f64::from(pool.prefill_start_us);
        self.prefill.prior_slope = f64::from(pool.prefill_ns_per_token) / 1_000.0;
        self.refit();
    }

    fn refit(&mut self) {
        let (start, slope) = self.prefill.fit();
        // 100 ns to 100 ms per token and 0.1 ms to 10 s of start cover every engine, from a test model to a 1T model on
        // CPUs.
        self.speeds.prefill_ns_per_token = (slope * 1_000.0).clamp(100.0, 1e8) as u32;
        self.speeds.prefill_start_us = start.clamp(100.0, 1e7) as u32;
    }

    /// Adds a KV transfer of `tokens` that took `time`.
    pub fn observe_transfer(&mut self, now: Micros, tokens: u32, time: Micros) {
        if tokens > 0 {
            self.transfer.observe(now, f64::from(tokens), time.0 as f64, 1.0);
            let (start, slope) = self.transfer.fit();
            self.speeds.transfer_start_us = start.clamp(100.0, 1e7) as u32;
            self.speeds.transfer_ns_per_token = (slope * 1_000.0).clamp(1.0, 1e8) as u32;
        }
    }

    /// Adds a response that took `time` from its first to its last token.
    pub fn observe_service(&mut self, now: Micros, time: Micros) {
        self.service_us.observe(now, time.0 as f64);
        self.speeds.service_us = self.service_us.value.clamp(1_000.0, 3.6e9) as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn speeds_after(observations: impl Iterator<Item = (u64, u64)>) -> Speeds {
        let mut learned = LearnedSpeeds::default();
        for (i, (work, us)) in observations.enumerate() {
            learned.observe_prefill(Micros::from_ms(100 * i as u64), work, Micros(us));
        }
        learned.current()
    }

    #[test]
    fn start_and_slope_are_learned_from_mixed_lengths() {
        let speeds = speeds_after(
            (0..200)
                .map(|i| [100, 700, 3_000, 9_000][i % 4])
                .map(|w| (w, 5_000 + w * 25)),
        );
        assert!((4_000..7_500).contains(&speeds.prefill_start_us), "{speeds:?}");
        assert!((24_000..26_500).contains(&speeds.prefill_ns_per_token), "{speeds:?}");
    }

    #[test]
    fn equal_lengths_give_the_right_time_at_that_length() {
        let speeds = speeds_after((0..200).map(|_| (2_000, 400_000)));
        let at = u64::from(speeds.prefill_start_us) + 2_000 * u64::from(speeds.prefill_ns_per_token) / 1_000;
        assert!((380_000..420_000).contains(&at), "{speeds:?} gives {at}");
    }

    #[test]
    fn rare_stalls_change_the_estimate_by_less_than_half() {
        let speeds = speeds_after((0..400).map(|i| (2_000, if i % 20 == 7 { 60_000_000 } else { 160_000 })));
        let at = u64::from(speeds.prefill_start_us) + 2_000 * u64::from(speeds.prefill_ns_per_token) / 1_000;
        assert!((150_000..260_000).contains(&at), "{at}");
    }

    #[test]
    fn new_speed_is_learned_within_minutes() {
        let slow = (0..100).map(|_| (2_000, 160_000));
        let fast = (0..3_000).map(|_| (2_000, 40_000));
        let speeds = speeds_after(slow.chain(fast));
        let at = u64::from(speeds.prefill_start_us) + 2_000 * u64::from(speeds.prefill_ns_per_token) / 1_000;
        assert!((36_000..48_000).contains(&at), "{at}");
    }

    #[test]
    fn slow_short_transfers_leave_long_ones_cheap() {
        let mut learned = LearnedSpeeds::default();
        for i in 0..20 {
            learned.observe_transfer(Micros::from_ms(i * 50), 64, Micros(150_000));
        }
        let speeds = learned.current();
        assert!((100_000..160_000).contains(&speeds.transfer_start_us), "{speeds:?}");
        assert!(speeds.transfer_ns_per_token < 13_000, "{speeds:?}");
    }

    #[test]
    fn transfer_speed_is_robust_to_outliers() {
        let mut learned = LearnedSpeeds::default();
        for i in 0..200 {
            let us = if i % 50 == 0 { 10_000_000 } else { 8_000 };
            learned.observe_transfer(Micros::from_ms(i * 50), 1_000, Micros(us));
        }
        let speeds = learned.current();
        let at = u64::from(speeds.transfer_start_us) + u64::from(speeds.transfer_ns_per_token);
        assert!((7_000..20_000).contains(&at), "{speeds:?} gives {at}");
    }
}
