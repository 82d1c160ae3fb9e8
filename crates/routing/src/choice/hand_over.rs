//! Chooses where the conversations of a draining worker go (ADR 21).

use cairn_index::WorkerId;

use crate::cache::conversations::Prompt;
use crate::cache::hand_over::HandOvers;
use crate::{Candidate, Decision, IneligibleReason};

/// A copy may queue for its prefill time divided by this number. Otherwise the short turns of moved conversations could
/// block all further copies.
const PARTS_OF_COPY: u64 = 4;

impl HandOvers {
    /// Picks the worker for a copy of a turn: a worker with a short prefill queue, whose cache fits the copy and all
    /// running conversations. Elsewhere a copy would delay requests or evict needed blocks.
    pub(crate) fn take_successor(&mut self, decision: &Decision) -> Option<WorkerId> {
        let free_tokens = |c: &Candidate| {
            let held = self.held_tokens(c.worker);
            let needed = u64::from(c.inputs.prompt_tokens);
            // A cache of unknown size has room while no conversation runs there.
            let room = (c.inputs.capacity_tokens / 8 * 7).max(needed);
            room.checked_sub(held + needed)
        };
        let others = (decision.candidates().iter()).filter(|c| c.worker != decision.prefill_worker());
        let starts_soon =
            |c: &Candidate| c.inputs.waiting == 0 || c.terms.queue_us <= c.terms.prefill_us / PARTS_OF_COPY;
        let idle = others.filter(|c| c.ineligible_reason.is_none() && starts_soon(c));
        let (_, successor) = idle.filter_map(|c| Some((free_tokens(c)?, c.worker))).max()?;
        self.add_copy(successor, decision.candidate(successor)?.terms.new_tokens);
        Some(successor)
    }
}

/// Leading tokens of a prompt that a candidate wouldn't compute.
pub(crate) fn reused(candidate: &Candidate) -> u32 {
    let inputs = &candidate.inputs;
    inputs.cached_tokens().max(inputs.speculative_tokens)
}

/// Makes `keeper` ineligible again if the conversation can move: another worker has at least half of the conversation's
/// unshared tokens.
pub(crate) fn move_if_cached(keeper: WorkerId, previous: &Prompt, candidates: &mut [Candidate]) {
    let computes = |c: &&Candidate| c.worker != keeper && (c.ineligible_reason.is_none() || c.prefill_leg);
    let elsewhere = candidates.iter().filter(computes).map(reused).max().unwrap_or(0);
    if let Some(kept) = candidates.iter_mut().find(|c| c.worker == keeper)
        && reused(kept).min(previous.tokens).saturating_sub(elsewhere) <= previous.own_tokens / 2
    {
        kept.ineligible_reason = Some(IneligibleReason::Draining);
        (kept.prefill_leg, kept.decode_leg) = (false, false);
    }
}
