//! A decision with everything that was found for it. Nothing of it stays in [`Routing`].

use std::cell::RefCell;

use cairn_index::WorkerId;

use super::Routing;
use crate::cache::hand_over::reused;
use crate::choice::decision_record::{AvoidedPair, RECORD_VERSION, RECORD_VERSION_PLAIN, SlowPair};
use crate::choice::rating::{Rated, Rater};
use crate::choice::revisions::{may_be_equal, within_revisions};
use crate::choice::risk::Aim;
use crate::choice::seeded_random;
use crate::choice::selection::{PairRule, Selection, choose, limit_cut_off};
use crate::queue::{ahead::Ahead, gate::Gate, pool::Pass};
use crate::{
    Candidate, Choice, ChoiceError, DecisionRecord, IneligibleReason, Micros, Plan, PolicyConfig, RequestFacts, Reuse,
    ReuseByWorker, Terms, WorkerFacts,
};

/// A [`Choice`] with its candidates.
#[derive(Clone, Debug, derive_more::Deref)]
pub struct Decision {
    /// The outcome.
    #[deref]
    pub choice: Choice,
    pub(crate) rated: Rated,
    /// Whether the request needs room in the working set, and whether its pool has more conversations than it serves best.
    pub(crate) begins: bool,
    pub(crate) is_crowded: bool,
    /// `None` if it didn't pass a queue.
    pub(crate) pass: Option<Pass>,
    /// Whether it is for a copy of a turn, which is no turn itself.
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

    /// The chosen workers, the runner-up, the one with the longest prefix and the cheapest others, sorted by id.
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

    /// Why the queue has let it go; `None` without a queue.
    #[must_use]
    pub fn exit(&self) -> Option<crate::Exit> {
        self.pass.as_ref().map(|pass| pass.exit)
    }

    /// The draining worker on which it leaves a turn.
    pub(crate) fn keeper(&self) -> Option<WorkerId> {
        self.rated.keeper.filter(|keeper| *keeper == self.prefill_worker())
    }

    /// A conversation that has begun goes on, unless the caches are overrun. If it took one in turn, all would lose their cache.
    fn has_to_pass(&self, gate: &Gate, request: &RequestFacts<'_>) -> bool {
        match self.rated.conversation {
            // A first turn that another request has continued is a shared prefix.
            Some(previous) if previous.earlier_turns > 0 || !previous.is_continued => {
                gate.is_overrun() && previous.tokens.saturating_sub(self.most_reused(request)) > previous.own_tokens / 4
            }
            Some(_) | None => !request.keys.is_empty() && gate.concerns(self.terms.new_tokens),
        }
    }

    /// The workers that have as much cached as the chosen one, but for a few tokens.
    pub(crate) fn equals(&self) -> impl Iterator<Item = WorkerId> {
        let least = self.candidate(self.prefill_worker()).map_or(0, reused);
        let chosen = self.candidate(self.prefill_worker()).and_then(|c| c.ineligible_reason);
        let is_equal = move |c: &&Candidate| {
            reused(c) >= least.saturating_sub(256) && (c.ineligible_reason.is_none() || c.ineligible_reason == chosen)
        };
        self.candidates().iter().filter(is_equal).map(|c| c.worker)
    }

    /// The least time to the first token, on the chosen workers or on any other.
    pub(crate) fn soonest_first_token(&self) -> Micros {
        let eligible = self.candidates().iter().filter(|c| c.ineligible_reason.is_none());
        eligible.map(|c| c.terms.ttft()).fold(self.terms.ttft(), Micros::min)
    }

    /// Whether a worker without any request could serve it.
    pub(crate) fn has_idle_worker(&self) -> bool {
        let mut eligible = self.candidates().iter().filter(|c| c.ineligible_reason.is_none());
        eligible.any(|candidate| candidate.inputs.in_flight == 0)
    }

    /// The most tokens of the prompt that a worker has cached. A conversation hasn't lost its cache if it moves, or if the
    /// predictions for its worker are in doubt.
    pub(super) fn most_reused(&self, request: &RequestFacts<'_>) -> u32 {
        let eligible = self.candidates().iter().filter(|c| c.ineligible_reason.is_none());
        let reused = |terms: &Terms| request.prompt_tokens.saturating_sub(terms.new_tokens);
        eligible
            .map(|candidate| reused(&candidate.terms).max(candidate.inputs.cached_tokens()))
            .fold(reused(&self.terms), u32::max)
    }
}

impl Routing {
    /// Chooses a worker.
    pub(super) fn decide(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
    ) -> Result<Decision, ChoiceError> {
        let decision = self.consider(now, request, reuse, Ahead::NONE, Aim::default())?;
        Ok(self.commit(decision, request))
    }

    /// Chooses a worker, and leaves it to [`Routing::commit`] to count that. The requests `ahead` have their turn first.
    pub(super) fn consider(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
        ahead: &Ahead,
        aim: Aim,
    ) -> Result<Decision, ChoiceError> {
        self.catch_up(now);
        self.ledger.expire(now);
        self.caches.speculative.expire(now);
        self.caches.approximate.expire(now);
        self.fleet.observe_utilization(now, request.pool, &self.ledger);
        self.fleet.update_speeds(now, request.pool, &self.ledger);
        self.update_gate(now, request.pool);
        for pool in request.pools() {
            if request.may_split {
                self.fleet.update_paths(now, pool);
            }
            self.fleet.sum_up_responses(now, pool, &mut self.ledger);
        }
        let rater = Rater {
            fleet: &self.fleet,
            ledger: &self.ledger,
            caches: &mut self.caches,
            hand_overs: &self.hand_overs,
            ordinal: self.ordinal,
            ahead,
            aim: self.queues.limits.map(|_| aim).unwrap_or_default(),
        };
        let rated = rater.rate(now, request, &|worker| reuse.reuse(worker));
        self.conclude(request, rated)
    }

    /// Chooses again among some sorted `workers` of a decision, without rating them again. One of them must be eligible.
    pub(super) fn choose_among(
        &self,
        request: &RequestFacts<'_>,
        decision: Decision,
        workers: &[WorkerId],
    ) -> Result<Decision, ChoiceError> {
        let mut rated = decision.rated;
        for other in (rated.candidates.iter_mut()).filter(|c| workers.binary_search(&c.worker).is_err()) {
            other.ineligible_reason = Some(IneligibleReason::Excluded);
        }
        self.conclude(request, rated)
    }

    /// Selects among the rated workers.
    fn conclude(&self, request: &RequestFacts<'_>, mut rated: Rated) -> Result<Decision, ChoiceError> {
        let (ordinal, draw) = (self.ordinal, seeded_random::hash_pair(self.config.seed, self.ordinal));
        let revision = |worker| self.worker(worker).map_or(0, WorkerFacts::revision);
        let is_probe = rated.is_probe;
        if request.may_split && !is_probe {
            let cut_off = |worker| {
                self.fleet
                    .paths_of(worker)
                    .is_some_and(|paths| paths.is_cut_off(worker))
            };
            limit_cut_off(&mut rated.candidates, cut_off);
        }
        let selection = within_revisions(revision, &mut rated.candidates, request.may_split, |candidates| {
            let path = |prefill, decode: &Candidate| self.path_us(prefill, decode, is_probe);
            self.select(request, self.policies.of(request), candidates, ordinal, path)
        })?;
        let (Plan::Whole { worker } | Plan::Split { prefill: worker, .. }) = selection.plan;
        let inputs_of = |id| {
            let at = rated.candidates.binary_search_by_key(&id, |c| c.worker);
            at.map(|at| &rated.candidates[at].inputs).ok()
        };
        let (inputs, last) = (inputs_of(worker), selection.plan.workers().1.and_then(inputs_of));
        let choice = Choice {
            plan: selection.plan,
            runner_up: selection.runner_up,
            reason: selection.reason,
            predicted: inputs.map_or_else(Reuse::default, |i| {
                // An engine reads its own tiers in any case, but another engine's cache only if the request names it.
                let reads_peer = u32::from(i.peer_tokens == 0 || selection.terms.fetch_us > 0);
                Reuse {
                    gpu: i.gpu_tokens,
                    cpu: i.cpu_tokens,
                    shared: reads_peer * i.shared_tokens,
                    peer: reads_peer * i.peer_tokens,
                }
            }),
            speculative_tokens: inputs.map_or(0, |i| i.speculative_tokens),
            terms: selection.terms,
            risk: inputs
                .map(|i| i.risk.with_decode(last.unwrap_or(i).risk))
                .unwrap_or_default(),
            ordinal,
            draw,
        };
        let gate = self.fleet.gate(request.pool);
        let mut decision = Decision {
            choice,
            rated,
            begins: false,
            is_crowded: gate.and_then(Gate::plan).is_some_and(|plan| plan.is_crowded),
            pass: None,
            is_copy: false,
        };
        decision.begins = gate.is_some_and(|gate| decision.has_to_pass(gate, request));
        Ok(decision)
    }

    pub(super) fn commit(&mut self, decision: Decision, request: &RequestFacts<'_>) -> Decision {
        self.ordinal += 1;
        self.caches.hot_prefixes.account_replication(&decision, request);
        for worker in [decision.prefill_worker(), decision.answering_worker()] {
            if let Some(state) = self.fleet.by_id_mut(worker) {
                state.last_chosen = Some(decision.ordinal);
            }
            let slot = self.fleet.slot(worker);
            for rank in slot.iter().flat_map(|slot| self.ledger.ranks(slot)) {
                if let Some(state) = self.fleet.get_mut(*rank) {
                    state.group_chosen = Some(decision.ordinal);
                }
            }
        }
        decision
    }

    fn select(
        &self,
        request: &RequestFacts<'_>,
        policy: &PolicyConfig,
        candidates: &[Candidate],
        ordinal: u64,
        path: impl Fn(WorkerId, &Candidate) -> Option<u64>,
    ) -> Result<Selection, ChoiceError> {
        choose(
            policy.policy(),
            candidates,
            ordinal,
            seeded_random::hash_pair(self.config.seed, ordinal),
            policy.policy().identity(request, self.config.identity_seed),
            request.may_split.then_some(PairRule::BothQueues),
            path,
        )
    }

    /// The record of a decision with these candidates.
    pub(super) fn record_of(
        &self,
        now: Micros,
        decision: &Decision,
        request: &RequestFacts<'_>,
        candidates: &[Candidate],
    ) -> DecisionRecord {
        let policy = self.policies.of(request);
        let (chosen, decode) = decision.plan.workers();
        let path = |prefill, decode: &Candidate| self.path_us(prefill, decode, decision.rated.is_probe);
        let legs = |is_leg: fn(&&Candidate) -> bool| candidates.iter().filter(is_leg);
        let avoided_of = |&Candidate { worker: prefill, .. }| {
            let avoided = legs(|c| c.decode_leg).filter(move |decode| path(prefill, decode).is_none());
            avoided.map(move |&Candidate { worker: decode, .. }| AvoidedPair { prefill, decode })
        };
        let avoided = Vec::from_iter(
            legs(|c| c.prefill_leg)
                .filter(|_| request.may_split)
                .flat_map(avoided_of),
        );
        // Half of all pairs may be slow, so the selection is repeated to find those that matter.
        let slow = RefCell::new(Vec::new());
        if request.may_split {
            _ = self.select(request, policy, candidates, decision.ordinal, |prefill, candidate| {
                let (decode, extra_us) = (candidate.worker, path(prefill, candidate)?);
                (slow.borrow_mut()).extend((extra_us > 0).then_some(SlowPair {
                    prefill,
                    decode,
                    extra_us,
                }));
                Some(extra_us)
            });
        }
        let slow = slow.into_inner();
        DecisionRecord {
            version: if slow.is_empty() {
                RECORD_VERSION_PLAIN
            } else {
                RECORD_VERSION
            },
            at_us: now,
            pool: request.pool.to_owned(),
            policy: policy.clone(),
            ordinal: decision.ordinal,
            draw: decision.draw,
            identity: policy.policy().identity(request, self.config.identity_seed),
            prompt_tokens: request.prompt_tokens,
            key_source: request.key_source,
            priority: request.priority,
            may_split: request.may_split,
            avoided,
            slow,
            candidates: candidates.to_vec(),
            chosen,
            decode,
            runner_up: decision.runner_up,
            reason: decision.reason,
        }
    }

    /// What `policy`, whose options must be valid, would have chosen from the candidates of a decision.
    pub(super) fn shadow(
        &self,
        decision: &Decision,
        request: &RequestFacts<'_>,
        policy: &PolicyConfig,
    ) -> Option<Plan> {
        let path = |prefill, decode: &Candidate| self.path_us(prefill, decode, decision.rated.is_probe);
        let selection = self.select(request, policy, decision.candidates(), decision.ordinal, path);
        selection.ok().map(|selection| selection.plan)
    }

    /// The time that a transfer takes beyond the usual one. `None` if there should be none: the path is avoided, or the block sizes,
    /// tokens or revisions of the workers differ.
    fn path_us(&self, prefill: WorkerId, decode: &Candidate, is_probe: bool) -> Option<u64> {
        let facts = |worker| self.fleet.by_id(worker).map(|state| &state.facts);
        let differ = |(from, to): (&WorkerFacts, &WorkerFacts)| {
            from.tokenizer() != to.tokenizer()
                || !may_be_equal(from.revision(), to.revision())
                || !may_be_equal(from.engine_block_tokens, to.engine_block_tokens)
        };
        if facts(prefill).zip(facts(decode.worker)).is_some_and(differ) {
            return None;
        }
        let tokens = decode.inputs.prompt_tokens.saturating_sub(decode.inputs.gpu_tokens);
        let paths = self.fleet.paths_of(decode.worker).filter(|_| !is_probe);
        paths.map_or(Some(0), |paths| paths.extra_us((prefill, decode.worker), tokens))
    }
}
