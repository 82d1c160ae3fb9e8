//! `max-hit`: the longest cached prefix, whatever the load. A baseline that overloads the workers of popular prefixes.

use serde::{Deserialize, Serialize};

use super::{Policy, PolicyInput, Reason, Score};

/// The `max-hit` policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MaxHit {}

impl Policy for MaxHit {
    fn score(&self, input: &PolicyInput<'_>, scores: &mut [Score]) {
        for (score, candidate) in scores.iter_mut().zip(input.candidates) {
            *score = u64::from(candidate.terms.new_tokens);
        }
    }

    fn reason(&self, _: &PolicyInput<'_>, _: usize) -> Reason {
        Reason::LongestMatch
    }
}
