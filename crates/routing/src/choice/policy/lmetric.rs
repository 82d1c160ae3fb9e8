//! `lmetric`: the prefill tokens that are left, times the batch size, both including the new request.
//!
//! In a P/D pool, each role has one of the two factors: the prefill tokens, or the batch in tokens. The product would count a
//! prefill worker's queue twice, and drive long conversations from their caches.

use serde::{Deserialize, Serialize};

use super::{Leg, Policy, PolicyInput, Reason, Score};
use crate::choice::cost::sum;

/// The `lmetric` policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Lmetric {}

impl Policy for Lmetric {
    fn score(&self, input: &PolicyInput<'_>, scores: &mut [Score]) {
        for (score, candidate) in scores.iter_mut().zip(input.candidates) {
            let inputs = &candidate.inputs;
            let left = inputs.queued_tokens.saturating_sub(inputs.done_tokens.into());
            let tokens = sum([left, candidate.terms.new_tokens.into()]);
            *score = match input.leg {
                Leg::Prefill if candidate.prefill_leg => tokens,
                Leg::Whole | Leg::Prefill => tokens.saturating_mul(u64::from(inputs.in_flight) + 1),
                Leg::Decode => sum([inputs.queued_tokens, inputs.context_tokens]),
            };
        }
    }

    fn reason(&self, input: &PolicyInput<'_>, chosen: usize) -> Reason {
        let c = &input.candidates[chosen];
        if c.terms.new_tokens < c.inputs.prompt_tokens {
            Reason::LeastCostWithReuse
        } else {
            Reason::LeastCost
        }
    }
}
