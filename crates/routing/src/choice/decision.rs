//! A routing decision with the rated candidates.

use cairn_index::WorkerId;

use super::decision_record::ComparedPairs;
use super::hand_over::reused;
use super::rating::Rated;
use crate::load::concurrency::LOOKAHEAD;
use crate::working_set::gate::Gate;
use crate::{Candidate, Choice, Micros, RequestFacts, Terms};

/// A [`Choice`] with its candidates.
#[derive(Clone, Debug, derive_more::Deref)]
pub struct Decision {
    /// The outcome.
    #[deref]
    pub choice: Choice,
    pub(crate) rated: Rated,
    pub(crate) pairs: ComparedPairs,
    /// Whether the request needs admission to the working set, and whether the pool has more conversations than is
    /// optimal.
    pub(crate) begins: bool,
    pub(crate) is_crowded: bool,

    /// Whether the decision is for a hand-over copy, which doesn't count as a turn.
    pub(crate) is_copy: bool,
}

impl Decision {
    /// All workers that were rated, sorted by id.
    #[must_use]
    pub fn candidates(&self) -> &[Candidate] {
        &self.rated.candidates
    }

    /// The rating of one worker.
    #[must_use]
    pub fn candidate(&self, worker: WorkerId) -> Option<&Candidate> {
        let at = self.candidates().binary_search_by_key(&worker, |c| c.worker);
        self.candidates().get(at.ok()?)
    }

    /// The chosen workers, the runner-up, the worker with the longest prefix and the cheapest others, sorted by id.
    #[must_use]
    pub fn best_candidates(&self, count: usize) -> Vec<Candidate> {
        let longest = self.candidates().iter().max_by_key(|c| c.inputs.cached_tokens());
        let longest = longest.filter(|c| c.inputs.cached_tokens() > 0).map(|c| c.worker);
        let named = [
            Some(self.prefill_worker()),
            Some(self.answering_worker()),
            self.runner_up,
            longest,
        ];
        let rank = |c: &Candidate| {
            (
                !named.contains(&Some(c.worker)),
                c.ineligible_reason.is_some(),
                c.terms.cost(),
            )
        };
        let mut ranked: Vec<_> = self.candidates().iter().map(rank).zip(0usize..).collect();
        if count < ranked.len() {
            ranked.select_nth_unstable(count);
            ranked.truncate(count);
        }
        ranked.sort_unstable_by_key(|(_, at)| *at);
        ranked.into_iter().map(|(_, at)| self.candidates()[at]).collect()
    }

    /// Whether the other routers get a frame at once. Meanwhile, they might send another long prompt to the same worker.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        let is_in_group = |c: &Candidate| c.inputs.group.is_some();
        self.terms.prefill_us > LOOKAHEAD.0 && !self.candidate(self.prefill_worker()).is_some_and(is_in_group)
    }

    /// The draining worker, if the decision keeps the turn there.
    pub(crate) fn keeper(&self) -> Option<WorkerId> {
        self.rated.keeper.filter(|keeper| *keeper == self.prefill_worker())
    }

    /// Whether the request has to pass the gate. A running conversation is exempt, unless the caches are overrun and
    /// its prefix is lost. Recomputing that prefix would evict the next conversation, until all miss the cache. A loss of the
    /// previous turn in the engine counts too, because this turn would wait there for as long.
    pub(crate) fn has_to_pass(&self, gate: &Gate, request: &RequestFacts<'_>) -> bool {
        match self.rated.conversation {
            // A first turn that another request has continued is a shared prefix.
            Some(previous) if previous.earlier_turns > 0 || !previous.is_continued => {
                let missing = || previous.tokens.saturating_sub(self.most_reused(request));
                gate.is_overrun() && missing().max(previous.lost_tokens) > previous.own_tokens / 4
            }
            Some(_) | None => !request.keys.is_empty() && gate.concerns(self.terms.new_tokens),
        }
    }

    /// The workers that have at most 256 fewer tokens cached than the chosen worker.
    pub(crate) fn equals(&self) -> impl Iterator<Item = WorkerId> {
        let least = self.candidate(self.prefill_worker()).map_or(0, reused);
        let chosen = self.candidate(self.prefill_worker()).and_then(|c| c.ineligible_reason);
        let is_equal = move |c: &&Candidate| {
            reused(c) >= least.saturating_sub(256) && (c.ineligible_reason.is_none() || c.ineligible_reason == chosen)
        };
        self.candidates().iter().filter(is_equal).map(|c| c.worker)
    }

    /// The least TTFT, on the chosen workers or on any other.
    pub(crate) fn soonest_first_token(&self) -> Micros {
        let eligible = self.candidates().iter().filter(|c| c.ineligible_reason.is_none());
        let soonest = || eligible.map(|c| c.terms.ttft()).fold(self.terms.ttft(), Micros::min);
        self.uninferred_first_token().unwrap_or_else(soonest)
    }

    /// The least TTFT without the credit for a store that reports nothing; `None` if no candidate has such a credit.
    pub(crate) fn uninferred_first_token(&self) -> Option<Micros> {
        self.candidates().iter().find(|c| c.inputs.inferred_tokens > 0)?;
        let chosen = self.prefill_worker();
        let may_compute = |c: &&Candidate| c.worker == chosen || c.ineligible_reason.is_none() || c.prefill_leg;
        let times = self.candidates().iter().filter(may_compute);
        let prefilled = times.map(|c| c.inputs.without_inferred().terms().ttft()).min()?;
        Some(prefilled.plus(Micros(self.terms.transfer_us)).max(self.terms.ttft()))
    }

    /// Whether an eligible worker has no request in flight.
    pub(crate) fn has_idle_worker(&self) -> bool {
        self.candidates().iter().any(Candidate::is_idle)
    }

    /// The most tokens of the prompt that a worker has cached. Neither a move to another worker nor low trust in a
    /// prediction counts as a lost cache.
    pub(crate) fn most_reused(&self, request: &RequestFacts<'_>) -> u32 {
        let eligible = self.candidates().iter().filter(|c| c.ineligible_reason.is_none());
        let reused = |terms: &Terms| request.prompt_tokens.saturating_sub(terms.new_tokens);
        eligible
            .map(|candidate| reused(&candidate.terms).max(candidate.inputs.cached_tokens()))
            .fold(reused(&self.terms), u32::max)
    }
}
