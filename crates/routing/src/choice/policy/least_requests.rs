//! `least-requests`: the fewest requests in flight from all routers.

use serde::{Deserialize, Serialize};

use super::{Policy, PolicyInput, Reason, Score};

/// The `least-requests` policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LeastRequests {}

impl Policy for LeastRequests {
    fn score(&self, input: &PolicyInput<'_>, scores: &mut [Score]) {
        for (score, candidate) in scores.iter_mut().zip(input.candidates) {
            *score = u64::from(candidate.inputs.in_flight);
        }
    }

    fn reason(&self, _: &PolicyInput<'_>, _: usize) -> Reason {
        Reason::LeastLoad
    }
}
