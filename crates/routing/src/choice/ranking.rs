//! Finds the best and the second best candidate by a policy's scores, and breaks ties.

use crate::choice::policy::{Policy, PolicyInput, Score};
use crate::seeded_random;

/// Positions of the best and the second best candidate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Pick {
    /// The best candidate.
    pub(crate) chosen: usize,
    /// The second best; `None` if there is only one candidate.
    pub(crate) runner_up: Option<usize>,
}

/// Rounds `work` to a step of a logarithmic scale with `1 << bits` steps per doubling.
fn log_step(work: u64, bits: u32) -> u32 {
    let top = (work | 1).ilog2();
    let next = if top >= bits {
        work >> (top - bits) & ((1 << bits) - 1)
    } else {
        0
    };
    top << bits | next as u32
}

/// Steps per doubling (as a power of two) for new tokens: differences below about a fifth are ignored.
const NEW_TOKENS_BITS: u32 = 2;

/// Steps per doubling for the recent work of a worker: differences below about a tenth are ignored, since the next requests are
/// no more predictable than that.
const RECENT_WORK_BITS: u32 = 3;

/// Returns the best candidate by `policy`.
///
/// Ties go to the fewest new tokens, then the group that this router chose longest ago, then the least recent work, then the fewest
/// requests in flight, then the worker chosen longest ago, then a seeded random number. Tokens and work count in steps. The order of
/// candidates never matters.
pub(crate) fn pick(policy: &dyn Policy, input: &PolicyInput<'_>, scores: &mut Vec<Score>) -> Pick {
    let candidates = input.candidates;
    scores.clear();
    scores.resize(candidates.len(), Score::MAX);
    policy.score(input, scores);
    let best = scores.iter().copied().min().unwrap_or(Score::MAX);
    let tie_limit = best.saturating_add(policy.tolerance(best));
    let rank = |at: usize| {
        let c = &candidates[at];
        let tie = (scores[at] <= tie_limit).then(|| {
            let new_tokens = log_step(c.terms.new_tokens.into(), NEW_TOKENS_BITS);
            let recent_work = log_step(c.inputs.recent_work, RECENT_WORK_BITS);
            let group_turn = c.inputs.group.map_or(0, |group| !group.since_chosen);
            (
                new_tokens,
                group_turn,
                recent_work,
                c.inputs.in_flight,
                !c.inputs.since_chosen,
            )
        });
        let chance = seeded_random::hash_pair(input.draw, u64::from(c.worker.0));
        (scores[at].max(tie_limit), tie, chance, at)
    };
    let mut first = rank(0);
    let mut second = None;
    for next in (1..candidates.len()).map(rank) {
        if second.is_none_or(|second| next < second) {
            (first, second) = (first.min(next), Some(first.max(next)));
        }
    }
    Pick {
        chosen: first.3,
        runner_up: second.map(|second| second.3),
    }
}
