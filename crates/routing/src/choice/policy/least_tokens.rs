//! `least-tokens`: the fewest outstanding tokens, counting queued prefills and the contexts of running requests.

use serde::{Deserialize, Serialize};

use super::{Policy, PolicyInput, Reason, Score};
use crate::choice::cost::sum;

/// One context token counts as 1/64 of a prefill token: a decode step only reads its KV from memory.
const CONTEXT_FRACTION: u64 = 64;

/// The `least-tokens` policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LeastTokens {}

impl Policy for LeastTokens {
    fn score(&self, input: &PolicyInput<'_>, scores: &mut [Score]) {
        for (score, candidate) in scores.iter_mut().zip(input.candidates) {
            *score = sum([
                candidate.inputs.queued_tokens,
                candidate.inputs.context_tokens / CONTEXT_FRACTION,
            ]);
        }
    }

    fn reason(&self, _: &PolicyInput<'_>, _: usize) -> Reason {
        Reason::LeastLoad
    }
}
