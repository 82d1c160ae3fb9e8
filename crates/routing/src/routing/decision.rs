//! A decision with everything that was found for it. Nothing of it stays in [`Routing`].

mod revisions;

use std::ops::Deref;

use cairn_index::WorkerId;

use super::Routing;
use super::candidates::Rated;
use crate::choice::decision_record::{AvoidedPair, RECORD_VERSION};
use crate::choice::seeded_random;
use crate::choice::selection::{PairRule, Selection, choose};
use crate::queue::line::Entry;
use crate::{
    Candidate, Choice, ChoiceError, DecisionRecord, Micros, Plan, PolicyConfig, RequestFacts, Reuse, ReuseByWorker,
    Terms, WorkerFacts,
};
use revisions::may_be_equal;

/// A [`Choice`] with its candidates.
#[derive(Clone, Debug)]
pub struct Decision {
    /// The outcome.
    pub choice: Choice,
    pub(super) rated: Rated,
    /// The request as the queue saw it; `None` if it didn't pass the queue.
    pub(super) entry: Option<Entry>,
    /// See [`crate::Turn::is_admitted`].
    pub(super) is_admitted: bool,
    /// Whether it is for a copy of a turn, which is no turn itself.
    pub(super) is_copy: bool,
}

impl Deref for Decision {
    type Target = Choice;

    fn deref(&self) -> &Choice {
        &self.choice
    }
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

    /// Whether a worker without any request could serve it.
    pub(super) fn has_idle_worker(&self) -> bool {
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
    /// Decides like [`Routing::decide`], but doesn't count the decision.
    pub fn explain(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
    ) -> Result<(Choice, DecisionRecord), ChoiceError> {
        let decision = self.consider(now, request, reuse, &[])?;
        Ok((decision.choice, self.record(now, &decision, request)))
    }

    /// Chooses a worker.
    pub fn decide(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
    ) -> Result<Decision, ChoiceError> {
        let decision = self.consider(now, request, reuse, &[])?;
        self.commit(&decision, request);
        Ok(decision)
    }

    /// Chooses a worker, and leaves it to [`Routing::commit`] to count that. `ahead` is the work that waits in the router for
    /// certain workers and has its turn first, sorted by worker.
    pub(super) fn consider(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
        ahead: &[(WorkerId, u64)],
    ) -> Result<Decision, ChoiceError> {
        self.catch_up(now);
        self.ledger.expire(now);
        self.speculative.expire(now);
        self.approximate.expire(now);
        self.fleet.observe_utilization(now, request.pool, &self.ledger);
        self.fleet.update_speeds(now, request.pool, &self.ledger);
        self.update_gate(now, request.pool);
        let mut rated = self.rate(now, request, reuse, ahead);
        let (ordinal, draw) = (self.ordinal, seeded_random::hash_pair(self.config.seed, self.ordinal));
        let selection = self.within_revisions(&mut rated.candidates, request.may_split, |candidates| {
            self.select(now, request, self.policy_for(request), candidates, ordinal, draw)
        })?;
        let (Plan::Whole { worker } | Plan::Split { prefill: worker, .. }) = selection.plan;
        let at = rated.candidates.binary_search_by_key(&worker, |c| c.worker);
        let inputs = at.map(|at| &rated.candidates[at].inputs).ok();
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
            ordinal,
            draw,
        };
        Ok(Decision {
            choice,
            rated,
            entry: None,
            is_admitted: true,
            is_copy: false,
        })
    }

    pub(super) fn commit(&mut self, decision: &Decision, request: &RequestFacts<'_>) {
        self.ordinal += 1;
        self.account_replication(decision, request);
        for worker in [decision.prefill_worker(), decision.answering_worker()] {
            if let Some(state) = self.fleet.by_id_mut(worker) {
                state.last_chosen = Some(decision.ordinal);
            }
        }
    }

    fn select(
        &self,
        now: Micros,
        request: &RequestFacts<'_>,
        policy: &PolicyConfig,
        candidates: &[Candidate],
        ordinal: u64,
        draw: u64,
    ) -> Result<Selection, ChoiceError> {
        choose(
            policy.policy(),
            candidates,
            ordinal,
            draw,
            policy.policy().identity(request, self.config.identity_seed),
            request.may_split.then_some(PairRule::BothQueues),
            |prefill, decode| self.avoids_pair(now, prefill, decode),
        )
    }

    /// A decision with all its inputs, for logs and for [`DecisionRecord::verify`].
    #[must_use]
    pub fn record(&self, now: Micros, decision: &Decision, request: &RequestFacts<'_>) -> DecisionRecord {
        self.record_of(now, decision, request, decision.candidates())
    }

    /// Like [`Routing::record`], but only with some of the candidates. It explains the decision, and can't repeat it.
    #[must_use]
    pub fn record_of(
        &self,
        now: Micros,
        decision: &Decision,
        request: &RequestFacts<'_>,
        candidates: &[Candidate],
    ) -> DecisionRecord {
        let policy = self.policy_for(request);
        let (chosen, decode) = match decision.plan {
            Plan::Whole { worker } => (worker, None),
            Plan::Split { prefill, decode } => (prefill, Some(decode)),
        };
        let mut avoided = Vec::new();
        for p in candidates.iter().filter(|c| request.may_split && c.prefill_leg) {
            for d in candidates.iter().filter(|c| c.decode_leg) {
                if self.avoids_pair(now, p.worker, d.worker) {
                    avoided.push(AvoidedPair {
                        prefill: p.worker,
                        decode: d.worker,
                    });
                }
            }
        }
        DecisionRecord {
            version: RECORD_VERSION,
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
            candidates: candidates.to_vec(),
            chosen,
            decode,
            runner_up: decision.runner_up,
            reason: decision.reason,
        }
    }

    /// What `policy`, whose options must be valid, would have chosen from the candidates of a decision.
    #[must_use]
    pub fn shadow(
        &self,
        now: Micros,
        decision: &Decision,
        request: &RequestFacts<'_>,
        policy: &PolicyConfig,
    ) -> Option<Plan> {
        let selection = self.select(
            now,
            request,
            policy,
            decision.candidates(),
            decision.ordinal,
            decision.draw,
        );
        selection.ok().map(|selection| selection.plan)
    }

    /// Whether blocks shouldn't be transferred from `prefill` to `decode`: that fails often, or their sizes, tokens or
    /// revisions differ.
    fn avoids_pair(&self, now: Micros, prefill: WorkerId, decode: WorkerId) -> bool {
        let facts = |worker| self.fleet.by_id(worker).map(|state| &state.facts);
        let differ = |(from, to): (&WorkerFacts, &WorkerFacts)| {
            from.tokenizer() != to.tokenizer()
                || !may_be_equal(from.revision(), to.revision())
                || !may_be_equal(from.engine_block_tokens, to.engine_block_tokens)
        };
        facts(prefill).zip(facts(decode)).is_some_and(differ) || self.transfer_health.avoided(now, prefill, decode)
    }

    /// The policy that the request names, else the pool's, else the default. A name stands for the pool's own policy with its
    /// options if that has the same name.
    pub(super) fn policy_for(&self, request: &RequestFacts<'_>) -> &PolicyConfig {
        let pool = self.pool_policies.get(request.pool);
        let is_named = |own: &&PolicyConfig| request.policy.is_none_or(|name| name == own.name());
        let named = || request.policy.and_then(|name| self.policies.get(name));
        pool.filter(is_named)
            .or_else(named)
            .or(pool)
            .unwrap_or_else(|| &self.policies["kv"])
    }
}
