//! The costs of the parts of an engine's work, as a vector.

use std::array::from_fn;

use cairn_fleet::engine_model::Timing;
use cairn_routing::Speeds;

/// The way of a request to the scheduler and back.
pub const TRIP: usize = 0;
/// The costs of a step, as in [`Timing`].
pub const STEP: usize = 1;
pub const TOKEN: usize = 2;
pub const PAIR: usize = 3;
pub const SEQUENCE: usize = 4;
pub const CONTEXT: usize = 5;
pub const EXPERT: usize = 6;
/// A token that is loaded from a tier.
pub const LOAD: usize = 7;
/// The fixed time of a transfer from a prefill engine, and the time per transferred token.
pub const HANDOVER: usize = 8;
pub const TRANSFER: usize = 9;
pub const PARTS: usize = 10;

/// An amount of each part, or each part's cost in seconds.
pub type Parts = [f64; PARTS];

/// The time that these amounts take.
pub fn time_s(amounts: &Parts, costs: &Parts) -> f64 {
    amounts.iter().zip(costs).map(|(amount, cost)| amount * cost).sum()
}

/// The costs that a router has learned.
pub fn learned(speeds: &Speeds) -> Parts {
    let token_s = f64::from(speeds.prefill_ns_per_token) / 1e9;
    [
        f64::from(speeds.prefill_start_us.saturating_sub(speeds.step_us)) / 1e6,
        f64::from(speeds.step_us) / 1e6,
        token_s,
        token_s / f64::from(speeds.attention_tokens.max(1)),
        f64::from(speeds.sequence_ns) / 1e9,
        f64::from(speeds.context_ps) / 1e12,
        f64::from(speeds.expert_ns_per_token) / 1e9,
        f64::from(speeds.cpu_ns_per_token) / 1e9,
        f64::from(speeds.transfer_start_us) / 1e6,
        f64::from(speeds.transfer_ns_per_token) / 1e9,
    ]
}

/// The steps of one rank alone. Loads and transfers have the costs of a 70B model.
pub fn timing(costs: &Parts) -> Timing {
    Timing {
        step_base_s: costs[STEP],
        prefill_token_s: costs[TOKEN],
        prefill_pair_s: costs[PAIR],
        decode_sequence_s: costs[SEQUENCE],
        decode_context_s: costs[CONTEXT],
        ..Timing::llama_70b_8gpu()
    }
}

/// A weighted mean of costs.
#[derive(Clone, Copy, Default)]
pub struct Mean {
    sums: Parts,
    weight: f64,
}

impl Mean {
    pub fn add(&mut self, costs: &Parts, weight: f64) {
        self.sums = from_fn(|at| self.sums[at] + weight * costs[at]);
        self.weight += weight;
    }

    /// `None` if nothing has weight.
    pub fn get(&self) -> Option<Parts> {
        (self.weight > 0.0).then(|| self.sums.map(|sum| sum / self.weight))
    }
}
