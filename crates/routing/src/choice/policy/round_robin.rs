//! `round-robin`: candidates in order of their ids, one after the other, by the decision's ordinal.
//!
//! In a P/D pool, each role has its own rotation: the worker that was chosen longest ago is next.

use serde::{Deserialize, Serialize};

use super::{Leg, Policy, PolicyInput, Reason, Score};

/// The `round-robin` policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RoundRobin {}

impl Policy for RoundRobin {
    fn score(&self, input: &PolicyInput<'_>, scores: &mut [Score]) {
        let n = scores.len() as u64;
        let next = input.ordinal % n.max(1);
        for (at, score) in scores.iter_mut().enumerate() {
            *score = match input.leg {
                Leg::Whole => (at as u64 + n - next) % n,
                Leg::Prefill | Leg::Decode => (!input.candidates[at].inputs.since_chosen).into(),
            };
        }
    }

    fn reason(&self, _: &PolicyInput<'_>, _: usize) -> Reason {
        Reason::RoundRobin
    }
}
