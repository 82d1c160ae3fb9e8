//! Learns what the parts of a scheduler step cost.
//!
//! Any time that an engine takes is a sum of eight amounts, each times a cost. Every observation is one such equation.
//! An extended [Kalman filter](https://en.wikipedia.org/wiki/Extended_Kalman_filter) solves the equations for the
//! logarithms of the costs. So costs stay positive, errors are relative, and a prediction error changes the costs that
//! are still unknown: the first long context says nothing about the cost of a short context.
//!
//! Decode engines often have steps of only 32 to 1,536 tokens, and vLLM doesn't report that size. So the decode role's
//! filter has a ninth unknown: the further steps that each prompt token needs. The further steps delay a first token,
//! but don't stall running responses.

use std::array::from_fn;

use super::speeds::{DEFAULT_SPEEDS, Speeds};
use crate::Micros;

const PARTS: usize = 8;
/// The filter's unknowns: the costs, followed by the further steps.
const UNKNOWNS: usize = PARTS + 1;

/// How far the logarithm of each cost may be from its default, as a standard deviation, in the order of [`Amounts`].
const SPREADS: [f64; PARTS] = [1.5, 0.5, 0.6, 0.8, 0.9, 0.8, 0.7, 0.7];
/// Time that the experts of a group take for a token, before anything was learned, as a share of the rank's own time.
const EXPERT_SHARE: f64 = 0.08;
/// The standard deviation of the logarithm of the hardware's speed, which changes all costs together.
const COMMON_SPREAD: f64 = 1.0;
/// The filter solves for the logarithm of the further steps plus this offset, because the further steps begin at 0.
/// `FURTHER_SPREAD` is the standard deviation of that logarithm.
const FURTHER_OFFSET: f64 = 1.0 / 256.0;
const FURTHER_SPREAD: f64 = 1.5;
/// No step has fewer than 16 tokens.
const FURTHER_MAX: f64 = 1.0 / 16.0;
/// Each response takes one token of a step. A prompt is assumed to get at least this share, since responses end.
const PROMPT_SHARE_MIN: f64 = 1.0 / 8.0;
/// Relative error of any observation.
const NOISE: f64 = 0.12;
/// A prediction error counts fully up to this limit, in standard deviations. Larger errors come from stalled clients or
/// lost packets.
const SURPRISE_MAX: f64 = 1.5;
/// Time after which the covariance is back at the prior. Observations of a busy pool count for about a minute.
const DRIFT_US: f64 = 2e10;
/// A model that is off by this factor begins to learn anew.
const REFUTED_FROM: f64 = 4.0;
/// A cost is plausible within this number of standard deviations. Before any observation, a prompt token may take 18 times the default.
const PLAUSIBLE_DEVIATIONS: f64 = 2.5;
/// The position of the cost of a prompt token among the unknowns.
const PREFILL_TOKEN: usize = 2;

/// The work that an engine did in an interval.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Amounts {
    /// Round trips between the router and the engine's scheduler.
    pub(crate) trips: f64,
    pub(crate) steps: f64,
    pub(crate) prefill_tokens: f64,
    /// Pairs of a prefill token and an earlier token of its prompt.
    pub(crate) prefill_pairs: f64,
    /// Decoding sequences, summed over the steps.
    pub(crate) sequences: f64,
    /// Context tokens of the decoding sequences, summed over the steps.
    pub(crate) context: f64,
    /// The prefill tokens and sequences of all ranks of a DP group. The amounts above then describe the busiest rank.
    pub(crate) expert_tokens: f64,
    pub(crate) expert_sequences: f64,
    /// Prompt tokens whose prefill the observed request waited for. `steps` assumes full-size steps for these tokens.
    pub(crate) awaited_tokens: f64,
}

impl Amounts {
    /// The amounts if each awaited token needs `further` steps with the same batch.
    fn parts(&self, further: f64) -> [f64; PARTS] {
        let times = 1.0 + self.awaited_tokens * further / self.steps.max(1.0);
        [
            self.trips,
            self.steps * times,
            self.prefill_tokens,
            self.prefill_pairs,
            self.sequences * times,
            self.context * times,
            self.expert_tokens,
            self.expert_sequences * times,
        ]
    }

    /// The decoding sequences of a step.
    fn batch(&self) -> f64 {
        self.sequences / self.steps.max(1.0)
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

/// The costs of the engines of one role in a pool.
#[derive(Clone, Debug)]
pub(crate) struct StepModel {
    /// Microseconds per unit of each amount.
    costs: [f64; PARTS],
    /// Extra steps per prompt token on an idle engine, compared with an engine with full-size steps.
    further: f64,
    /// Prior standard deviation for `further`; 0 if the steps are known to have the full size.
    further_spread: f64,
    /// Covariance of the logarithms of all unknowns.
    covariance: [[f64; UNKNOWNS]; UNKNOWNS],
    observations: u32,
    at: Micros,
}

/// The covariance before any observation.
fn unknown(row: usize, column: usize, further_spread: f64) -> f64 {
    if row.max(column) == PARTS {
        return if row == column {
            further_spread * further_spread
        } else {
            0.0
        };
    }
    let own = if row == column { SPREADS[row] } else { 0.0 };
    COMMON_SPREAD * COMMON_SPREAD + own * own
}

impl StepModel {
    /// The model before any observation.
    pub(crate) fn new(learns_step_size: bool) -> Self {
        let speeds = DEFAULT_SPEEDS;
        let further_spread = if learns_step_size { FURTHER_SPREAD } else { 0.0 };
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
            further: 0.0,
            further_spread,
            covariance: from_fn(|row| from_fn(|column| unknown(row, column, further_spread))),
            observations: 0,
            at: Micros(0),
        }
    }

    /// The further steps for each prompt token while this number of `sequences` decode.
    pub(crate) fn further_steps(&self, sequences: f64) -> f64 {
        self.further / self.prompt_share(sequences)
    }

    /// The share of a step's tokens that `sequences` leave to prompts.
    fn prompt_share(&self, sequences: f64) -> f64 {
        (1.0 - sequences * self.further).max(PROMPT_SHARE_MIN)
    }

    /// The factor by which a prompt token may take longer than its estimate. The factor nears 1 as prefills are observed.
    pub(crate) fn prefill_margin(&self) -> f64 {
        let variance = self.covariance[PREFILL_TOKEN][PREFILL_TOKEN].max(0.0);
        libm::exp(PLAUSIBLE_DEVIATIONS * variance.sqrt())
    }

    /// The time for these amounts.
    pub(crate) fn time_us(&self, amounts: &Amounts) -> f64 {
        self.sum_us(amounts.parts(self.further_steps(amounts.batch())))
    }

    fn sum_us(&self, parts: [f64; PARTS]) -> f64 {
        let parts = parts.into_iter().zip(self.costs);
        parts.map(|(amount, cost)| amount * cost).sum::<f64>().max(1.0)
    }

    /// The derivatives of the logarithm of the `expected` time with respect to the logarithms of the unknowns.
    fn shares(&self, amounts: &Amounts, expected: f64) -> [f64; UNKNOWNS] {
        let parts = amounts.parts(self.further_steps(amounts.batch()));
        let per_further_us = self.sum_us(amounts.parts(1.0)) - self.sum_us(amounts.parts(0.0));
        let slope = self.prompt_share(amounts.batch()).powi(-2).min(1.0 / PROMPT_SHARE_MIN);
        from_fn(|at| match at {
            PARTS => (self.further + FURTHER_OFFSET) * slope * per_further_us / expected,
            _ => parts[at] * self.costs[at] / expected,
        })
    }

    pub(crate) fn observe(&mut self, now: Micros, sample: &Sample) {
        self.forget(now);
        let expected = self.time_us(&sample.amounts);
        let shares = self.shares(&sample.amounts, expected);
        let weigh = |values: &[f64; UNKNOWNS]| {
            values
                .iter()
                .zip(shares)
                .map(|(value, share)| value * share)
                .sum::<f64>()
        };
        let lever: [f64; UNKNOWNS] = from_fn(|row| weigh(&self.covariance[row]));
        let doubt = sample.doubt_us / expected;
        let variance = weigh(&lever) + NOISE * NOISE + doubt * doubt;
        let surprise = libm::log(sample.took_us.max(1.0) / expected);
        let variance = variance.max(variance.sqrt() * surprise.abs() / SURPRISE_MAX);
        let gains = lever.map(|lever| lever / variance);
        for (covariances, gain) in self.covariance.iter_mut().zip(gains) {
            for (covariance, other) in covariances.iter_mut().zip(lever) {
                *covariance -= gain * other;
            }
        }
        self.apply(gains.map(|gain| gain * surprise));
    }

    /// Adds `changes` to the logarithms. If the further steps would become negative, the correlated costs explain the
    /// rest.
    fn apply(&mut self, mut changes: [f64; UNKNOWNS]) {
        let shifted = self.further + FURTHER_OFFSET;
        let of_further = self.covariance[PARTS];
        let excess = libm::log(FURTHER_OFFSET / shifted) - changes[PARTS];
        if excess > 0.0 {
            changes = from_fn(|at| changes[at] + excess * of_further[at] / of_further[PARTS]);
        }
        let factors = changes.map(|change| libm::exp(change.clamp(-2.0, 2.0)));
        self.costs = from_fn(|at| self.costs[at] * factors[at]);
        self.further = (shifted * factors[PARTS] - FURTHER_OFFSET).clamp(0.0, FURTHER_MAX);
        self.keep_plausible();
    }

    /// Moves the covariance towards the prior. Engines change, and the first observations were weighed by costs that
    /// were far off.
    fn forget(&mut self, now: Micros) {
        let early = 1.0 / (f64::from(self.observations) + 4.0);
        let share = (early * early + now.since(self.at).0 as f64 / DRIFT_US).min(1.0);
        (self.observations, self.at) = (self.observations.saturating_add(1), self.at.max(now));
        for (row, covariances) in self.covariance.iter_mut().enumerate() {
            for (column, covariance) in covariances.iter_mut().enumerate() {
                *covariance += share * (unknown(row, column, self.further_spread) - *covariance);
            }
        }
    }

    /// Multiplies all costs by `factor`. A large error may have been in only one cost, so the others are no longer known.
    pub(crate) fn rescale(&mut self, factor: f64) {
        self.costs = self.costs.map(|cost| cost * factor);
        self.keep_plausible();
        if factor.max(1.0 / factor) >= REFUTED_FROM {
            self.covariance = from_fn(|row| from_fn(|column| unknown(row, column, self.further_spread)));
            self.observations = 0;
        }
    }

    /// Clamps the costs. The absolute limits cover every engine from a test model to the largest model on CPUs. The
    /// limits on ratios between costs are at least eight times as wide as measured GPUs need. Ratio limits matter when
    /// all requests are alike, so that only sums are known.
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
            expert_ns_per_token: if is_in_group { whole(expert_token * 1e3) } else { 0 },
            expert_ns_per_sequence: if is_in_group { whole(expert_sequence * 1e3) } else { 0 },
            ..base
        }
    }
}

#[cfg(test)]
mod tests;
