//! Learns what the parts of a scheduler step cost.
//!
//! Any time that an engine takes is a sum of eight amounts, each times its cost. Every observation is one such equation. An extended
//! Kalman filter solves them for the logarithms of the costs. So costs stay positive, errors are relative, and a surprise changes
//! the costs that are still unknown: the first long context says nothing about the cost of a short one.

use std::array::from_fn;

use super::speeds::{DEFAULT_SPEEDS, Speeds};
use crate::Micros;

const PARTS: usize = 8;

/// How far the logarithm of each cost may be from its default, as a standard deviation, in the order of [`Amounts`].
const SPREADS: [f64; PARTS] = [1.5, 0.5, 0.6, 0.8, 0.9, 0.8, 0.7, 0.7];
/// Time that the experts of a group take for a token, before anything was learned, as a share of the rank's own time.
const EXPERT_SHARE: f64 = 0.08;
/// The same for the speed of the hardware, which changes all costs together.
const COMMON_SPREAD: f64 = 1.0;
/// Relative error of any observation.
const NOISE: f64 = 0.12;
/// Surprises count fully up to so many standard deviations. Larger ones come from stalled clients or lost packets.
const SURPRISE_MAX: f64 = 1.5;
/// Time after which everything is as unknown as at the start. Observations of a busy pool count for about a minute.
const DRIFT_US: f64 = 2e10;
/// After a change of the pool's speed, the model learns as quickly as after so many observations.
const RELEARN_FROM: u32 = 32;

/// What an engine has done in some time.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Amounts {
    /// Ways of a request from the router to the scheduler and back.
    pub(crate) trips: f64,
    pub(crate) steps: f64,
    pub(crate) prefill_tokens: f64,
    /// Pairs of a prefill token and an earlier token of its prompt.
    pub(crate) prefill_pairs: f64,
    /// Decoding sequences, summed over the steps.
    pub(crate) sequences: f64,
    /// Their context tokens, summed over the steps.
    pub(crate) context: f64,
    /// In a group, the amounts above are those of the busiest rank. These are the prefill tokens and the sequences of all ranks.
    pub(crate) expert_tokens: f64,
    pub(crate) expert_sequences: f64,
}

impl Amounts {
    fn parts(&self) -> [f64; PARTS] {
        [
            self.trips,
            self.steps,
            self.prefill_tokens,
            self.prefill_pairs,
            self.sequences,
            self.context,
            self.expert_tokens,
            self.expert_sequences,
        ]
    }
}

/// One observation.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Sample {
    pub(crate) amounts: Amounts,
    pub(crate) took_us: f64,
    /// Time by which the amounts may be wrong, such as a prefill that ran at the start or the end.
    pub(crate) doubt_us: f64,
}

/// The costs of the engines of one pool.
#[derive(Clone, Debug)]
pub(crate) struct StepModel {
    /// Microseconds for one of each amount.
    costs: [f64; PARTS],
    /// Covariance of their logarithms.
    covariance: [[f64; PARTS]; PARTS],
    observations: u32,
    at: Micros,
}

fn unknown(row: usize, column: usize) -> f64 {
    let own = if row == column { SPREADS[row] } else { 0.0 };
    COMMON_SPREAD * COMMON_SPREAD + own * own
}

impl Default for StepModel {
    fn default() -> Self {
        let speeds = DEFAULT_SPEEDS;
        let token_us = f64::from(speeds.prefill_ns_per_token) / 1e3;
        Self {
            costs: [
                f64::from(speeds.prefill_start_us - speeds.step_us),
                f64::from(speeds.step_us),
                token_us,
                token_us / f64::from(speeds.attention_tokens),
                f64::from(speeds.sequence_ns) / 1e3,
                f64::from(speeds.context_ps) / 1e6,
                EXPERT_SHARE * token_us,
                EXPERT_SHARE * f64::from(speeds.sequence_ns) / 1e3,
            ],
            covariance: from_fn(|row| from_fn(|column| unknown(row, column))),
            observations: 0,
            at: Micros(0),
        }
    }
}

impl StepModel {
    /// The time for these amounts.
    pub(crate) fn time_us(&self, amounts: &Amounts) -> f64 {
        let parts = amounts.parts().into_iter().zip(self.costs);
        parts.map(|(amount, cost)| amount * cost).sum::<f64>().max(1.0)
    }

    pub(crate) fn observe(&mut self, now: Micros, sample: &Sample) {
        self.forget(now);
        let (expected, parts) = (self.time_us(&sample.amounts), sample.amounts.parts());
        let shares: [f64; PARTS] = from_fn(|at| parts[at] * self.costs[at] / expected);
        let weigh = |values: &[f64; PARTS]| {
            values
                .iter()
                .zip(shares)
                .map(|(value, share)| value * share)
                .sum::<f64>()
        };
        let lever: [f64; PARTS] = from_fn(|row| weigh(&self.covariance[row]));
        let doubt = sample.doubt_us / expected;
        let variance = weigh(&lever) + NOISE * NOISE + doubt * doubt;
        let surprise = libm::log(sample.took_us.max(1.0) / expected);
        let variance = variance.max(variance.sqrt() * surprise.abs() / SURPRISE_MAX);
        for (row, (cost, covariances)) in self.costs.iter_mut().zip(&mut self.covariance).enumerate() {
            let gain = lever[row] / variance;
            *cost *= libm::exp((gain * surprise).clamp(-2.0, 2.0));
            for (covariance, other) in covariances.iter_mut().zip(lever) {
                *covariance -= gain * other;
            }
        }
        self.keep_plausible();
    }

    /// Engines change, and the first observations were weighed by costs that were far off.
    fn forget(&mut self, now: Micros) {
        let early = 1.0 / (f64::from(self.observations) + 4.0);
        let share = (early * early + now.since(self.at).0 as f64 / DRIFT_US).min(1.0);
        (self.observations, self.at) = (self.observations.saturating_add(1), self.at.max(now));
        for (row, covariances) in self.covariance.iter_mut().enumerate() {
            for (column, covariance) in covariances.iter_mut().enumerate() {
                *covariance += share * (unknown(row, column) - *covariance);
            }
        }
    }

    /// The engines take `factor` times as long as the model says.
    pub(crate) fn rescale(&mut self, factor: f64) {
        self.costs = self.costs.map(|cost| cost * factor);
        self.observations = self.observations.min(RELEARN_FROM);
        self.keep_plausible();
    }

    /// The limits cover every engine from a test model to the largest one on CPUs. Those between the costs are at least eight times
    /// as wide as measured GPUs need. They hold where requests are all alike, so that only sums are known.
    fn keep_plausible(&mut self) {
        let [
            trip,
            step,
            token,
            pair,
            sequence,
            context,
            expert_token,
            expert_sequence,
        ] = self.costs;
        let step = step.clamp(10.0, 1e7);
        // Cache hits must never look worthless.
        let token = token.clamp((step / 4_000.0).max(0.1), 1e5);
        self.costs = [
            trip.clamp(100.0, 1e7),
            step,
            token,
            pair.clamp(token / 1e6, token / 600.0),
            sequence.clamp(step / 1e4, step / 3.0),
            context.clamp(step / 1e7, step / 1e4),
            expert_token.clamp(token / 1e3, token),
            expert_sequence.clamp(step / 1e6, step / 20.0),
        ];
    }

    /// `base` with the learned costs, for a worker that takes `factor` times as long.
    pub(crate) fn speeds(&self, factor: f64, is_in_group: bool, base: Speeds) -> Speeds {
        let [
            trip,
            step,
            token,
            pair,
            sequence,
            context,
            expert_token,
            expert_sequence,
        ] = self.costs.map(|cost| cost * factor);
        let whole = |value: f64| (value + 0.5).max(1.0) as u32;
        Speeds {
            prefill_start_us: whole(trip + step),
            prefill_ns_per_token: whole(token * 1e3),
            attention_tokens: whole(token / pair),
            step_us: whole(step),
            sequence_ns: whole(sequence * 1e3),
            context_ps: whole(context * 1e6),
            expert_ns_per_token: u32::from(is_in_group) * whole(expert_token * 1e3),
            expert_ns_per_sequence: u32::from(is_in_group) * whole(expert_sequence * 1e3),
            ..base
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    /// Llama-8B on one H100, and DeepSeek-R1 on eight H200.
    const ENGINES: [[f64; PARTS]; 2] = [
        [3e3, 6_110.0, 15.7, 7.91e-4, 12.1, 0.0479, 0.0, 0.0],
        [9e3, 9_190.0, 18.6, 3.54e-3, 336.0, 0.00976, 0.0, 0.0],
    ];

    fn prefill(tokens: f64, cached: f64) -> Amounts {
        Amounts {
            trips: 1.0,
            steps: 1.0,
            prefill_tokens: tokens,
            prefill_pairs: tokens * (cached + tokens / 2.0),
            ..Amounts::default()
        }
    }

    fn decode(sequences: f64, context: f64) -> Amounts {
        Amounts {
            steps: 100.0,
            sequences: 100.0 * sequences,
            context: 100.0 * sequences * context,
            ..Amounts::default()
        }
    }

    fn true_us(costs: [f64; PARTS], amounts: &Amounts) -> f64 {
        let engine = StepModel {
            costs,
            ..StepModel::default()
        };
        engine.time_us(amounts)
    }

    fn learned(costs: [f64; PARTS], count: u64, mut late: impl FnMut(u64, &mut SmallRng) -> f64) -> StepModel {
        let (mut model, mut random) = (StepModel::default(), SmallRng::seed_from_u64(count));
        for number in 0..count {
            let mut tokens = || 2f64.powf(random.random_range(6.0..16.0));
            let (first, second) = (tokens(), tokens());
            let amounts = match number % 2 {
                0 => prefill(first, second),
                _ => decode(random.random_range(1.0..64.0), first),
            };
            let sample = Sample {
                amounts,
                took_us: true_us(costs, &amounts) * late(number, &mut random),
                doubt_us: 0.0,
            };
            model.observe(Micros::from_ms(100 * number), &sample);
        }
        model
    }

    fn worst_error(model: &StepModel, costs: [f64; PARTS]) -> f64 {
        let loads = [
            prefill(100.0, 0.0),
            prefill(4e3, 0.0),
            prefill(12e4, 0.0),
            prefill(500.0, 1e5),
            decode(1.0, 500.0),
            decode(3.0, 11e4),
            decode(200.0, 1e3),
        ];
        let errors = loads.map(|load| (model.time_us(&load) / true_us(costs, &load) - 1.0).abs());
        errors.into_iter().fold(0.0, f64::max)
    }

    #[test]
    fn costs_of_unlike_engines_are_learned_from_noisy_times() {
        for costs in ENGINES {
            let model = learned(costs, 400, |_, random| random.random_range(0.85..1.15));
            assert!(worst_error(&model, costs) < 0.2, "{:?}", model.costs);
        }
    }

    #[test]
    fn stalls_change_little_even_if_the_first_response_has_one() {
        let model = learned(
            ENGINES[0],
            1_000,
            |number, _| if number % 25 == 0 { 400.0 } else { 1.0 },
        );
        assert!(worst_error(&model, ENGINES[0]) < 0.2, "{:?}", model.costs);
    }

    #[test]
    fn first_long_contexts_leave_the_time_of_short_ones_alone() {
        let (mut model, short, long) = (StepModel::default(), decode(1.0, 500.0), decode(3.0, 11e4));
        for amounts in [[short; 50].as_slice(), &[long; 3]].concat() {
            let sample = Sample {
                amounts,
                took_us: true_us(ENGINES[0], &amounts),
                doubt_us: 0.0,
            };
            model.observe(Micros(0), &sample);
        }
        for (amounts, error) in [(short, 0.03), (long, 0.15)] {
            assert!((model.time_us(&amounts) / true_us(ENGINES[0], &amounts) - 1.0).abs() < error);
        }
    }

    #[test]
    fn any_times_leave_usable_speeds() {
        for seed in 0..50 {
            let model = learned(ENGINES[0], 100 + seed, |_, random| {
                10f64.powf(random.random_range(-9.0..9.0))
            });
            assert!(model.costs.iter().all(|cost| cost.is_finite() && *cost > 0.0));
            assert!((0..PARTS).all(|at| model.covariance[at][at] > 0.0));
        }
    }
}
