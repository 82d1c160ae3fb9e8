//! `round-robin`: the worker that was chosen longest ago is next. So each pool and each role has its own rotation.

use serde::{Deserialize, Serialize};

use super::{Leg, Policy, PolicyInput, Reason, Score};

/// The `round-robin` policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RoundRobin {}

impl Policy for RoundRobin {
    fn score(&self, input: &PolicyInput<'_>, scores: &mut [Score]) {
        let n = scores.len() as u64;
        for (at, score) in scores.iter_mut().enumerate() {
            let recency = u64::from(!input.candidates[at].inputs.since_chosen);
            *score = match (input.leg, input.turn) {
                (Leg::Whole, Some(turn)) => (at as u64 + n - turn % n) % n,
                (Leg::Whole, None) => recency * n + at as u64,
                (Leg::Prefill | Leg::Decode, _) => recency,
            };
        }
    }

    fn reason(&self, _: &PolicyInput<'_>, _: usize) -> Reason {
        Reason::RoundRobin
    }
}
