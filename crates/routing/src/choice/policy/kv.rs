//! `kv`: the lowest cost until the response ends, for the request and for the others on the same worker. The default
//! policy.

use serde::{Deserialize, Serialize};

use super::{Policy, PolicyInput, Reason, Score};

/// Costs within 1/16 (about 6 %) of the best are equal: the estimates aren't more accurate than that.
const TOLERANCE_FRACTION: u64 = 16;

/// Costs within 100 microseconds of the best are equal: that is less than one scheduler step.
const TOLERANCE_MIN_US: u64 = 100;

/// The `kv` policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Kv {}

impl Policy for Kv {
    fn score(&self, input: &PolicyInput<'_>, scores: &mut [Score]) {
        // A risk that no choice avoids would only widen the tolerance.
        let unavoidable_us = input.candidates.iter().map(|c| c.terms.risk_us).min().unwrap_or(0);
        for (score, candidate) in scores.iter_mut().zip(input.candidates) {
            *score = candidate.terms.cost().0.saturating_sub(unavoidable_us);
        }
    }

    fn tolerance(&self, best: Score) -> Score {
        (best / TOLERANCE_FRACTION).max(TOLERANCE_MIN_US)
    }

    fn reason(&self, input: &PolicyInput<'_>, chosen: usize) -> Reason {
        let c = &input.candidates[chosen];
        let committed = c.inputs.cached_tokens();
        if c.inputs.speculative_tokens > committed {
            Reason::PrefixInFlight
        } else if committed > 0 {
            Reason::LeastCostWithReuse
        } else {
            Reason::LeastCost
        }
    }
}
