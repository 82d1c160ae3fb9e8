//! `session`: sends all requests of a session to one worker by rendezvous hashing, and others to the fewest requests.

use serde::{Deserialize, Serialize};

use super::{Policy, PolicyInput, Reason, Score};
use crate::RequestFacts;
use crate::seeded_random;

/// The `session` policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Session {}

impl Policy for Session {
    fn identity(&self, request: &RequestFacts<'_>, seed: u64) -> u64 {
        if request.affinity.is_empty() {
            0
        } else {
            seeded_random::hash_bytes(seed, request.affinity) | 1
        }
    }

    fn score(&self, input: &PolicyInput<'_>, scores: &mut [Score]) {
        for (score, candidate) in scores.iter_mut().zip(input.candidates) {
            *score = match input.identity {
                0 => u64::from(candidate.inputs.in_flight),
                identity => seeded_random::hash_pair(identity, u64::from(candidate.worker.0)),
            };
        }
    }

    fn reason(&self, input: &PolicyInput<'_>, _: usize) -> Reason {
        if input.identity == 0 {
            Reason::LeastLoad
        } else {
            Reason::Affinity
        }
    }
}
