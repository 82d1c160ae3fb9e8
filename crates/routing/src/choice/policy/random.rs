//! `random`: a uniformly random worker. The baseline for comparisons.

use serde::{Deserialize, Serialize};

use super::{Policy, PolicyInput, Reason, Score};
use crate::seeded_random;

/// The `random` policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Random {}

impl Policy for Random {
    fn score(&self, input: &PolicyInput<'_>, scores: &mut [Score]) {
        for (score, candidate) in scores.iter_mut().zip(input.candidates) {
            *score = seeded_random::hash_pair(input.draw, u64::from(candidate.worker.0));
        }
    }

    fn reason(&self, _: &PolicyInput<'_>, _: usize) -> Reason {
        Reason::Random
    }
}
