//! Makes a [`Decision`] and its record. Nothing of a decision stays in [`Routing`].

use std::cell::RefCell;

use cairn_index::WorkerId;

use super::Routing;

use crate::choice::decision_record::{
    AvoidedPair, RECORD_VERSION, RECORD_VERSION_PLAIN, RECORD_VERSION_POLICY_PAIRS, RECORD_VERSION_SLOW_PAIRS,
    SlowPair, pair_rule, turn,
};
use crate::choice::policy_pair::has_both_roles;
use crate::choice::rating::{Rated, RatingInput, rate};
use crate::choice::revisions::{may_be_equal, within_revisions};
use crate::choice::risk::RequestSlos;
use crate::choice::selection::{PairRule, Selection, choose, limit_cut_off};
use crate::queue::reservations::QueueReservations;
use crate::seeded_random;
use crate::working_set::gate::Gate;
use crate::{
    Candidate, Choice, ChoiceError, Decision, DecisionRecord, IneligibleReason, Micros, Plan, PolicyConfig,
    RequestFacts, Reuse, ReuseByWorker, WorkerFacts,
};

/// The record version whose rules decide. With a TPOT SLO, the risk of misses already counts decode stalls, so `kv` keeps
/// their small weight of version 12. The greater weight costs agents up to five points of SLO attainment.
fn rules_for(policy: &PolicyConfig, rated: &Rated) -> u32 {
    match policy {
        PolicyConfig::Kv(_) if rated.slos.tpot_slo.is_some() => RECORD_VERSION_POLICY_PAIRS,
        _ => RECORD_VERSION,
    }
}

/// The avoided and the slow pairs that a selection has looked up. A pool may have a million pairs, but a selection
/// combines only a few prefill workers with the decode workers.
#[derive(Default)]
struct ComparedPairs {
    avoided: Vec<AvoidedPair>,
    slow: Vec<SlowPair>,
}

impl ComparedPairs {
    fn note(&mut self, prefill: WorkerId, decode: WorkerId, extra_us: Option<u64>) {
        match extra_us {
            None => self.avoided.push(AvoidedPair { prefill, decode }),
            Some(0) => {}
            Some(extra_us) => self.slow.push(SlowPair {
                prefill,
                decode,
                extra_us,
            }),
        }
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
        let decision = self.consider(now, request, reuse, QueueReservations::NONE, RequestSlos::default())?;
        Ok(self.commit(decision, request))
    }

    /// Chooses a worker; only [`Routing::commit`] counts the decision. The requests `ahead` are dispatched first.
    pub(super) fn consider(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
        ahead: &QueueReservations,
        slos: RequestSlos,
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
        let input = RatingInput {
            now,
            request,
            slos: self.queues.limits.map(|_| slos).unwrap_or_default(),
            fleet: &self.fleet,
            ledger: &self.ledger,
            hand_overs: &self.hand_overs,
            ordinal: self.ordinal,
            reuse: &|worker| reuse.reuse(worker),
            queued_ahead: &|worker, class| ahead.work_for(worker, class),
        };
        let rated = rate(input, &mut self.caches);
        self.conclude(request, rated)
    }

    /// Chooses again among some sorted `workers` of a decision, without a new rating. At least one worker must be
    /// eligible.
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
        let ordinal = self.ordinal;
        let draw = seeded_random::hash_pair(self.config.seed, self.ordinal);
        let revision = |worker| self.worker(worker).map_or(0, WorkerFacts::revision);
        let is_probe = rated.is_probe;
        let version = rules_for(self.policies.of(request), &rated);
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
            self.select(request, self.policies.of(request), candidates, ordinal, version, path)
        })?;
        let (Plan::Whole { worker } | Plan::Split { prefill: worker, .. }) = selection.plan;
        let inputs_of = |id| {
            let at = rated.candidates.binary_search_by_key(&id, |c| c.worker);
            at.map(|at| &rated.candidates[at].inputs).ok()
        };
        let inputs = inputs_of(worker);
        let last = selection.plan.workers().1.and_then(inputs_of);
        let choice = Choice {
            plan: selection.plan,
            runner_up: selection.runner_up,
            reason: selection.reason,
            predicted: inputs.map_or_else(Reuse::default, |i| {
                // An engine reads its own tiers in any case, but another engine's cache only if the request names that
                // engine.
                let reads_peer = i.peer_tokens == 0 || selection.terms.fetch_us > 0;
                Reuse {
                    gpu: i.gpu_tokens,
                    cpu: i.cpu_tokens,
                    shared: if reads_peer { i.shared_tokens } else { 0 },
                    peer: if reads_peer { i.peer_tokens } else { 0 },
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

    /// Selects by the rules of a record `version`.
    fn select(
        &self,
        request: &RequestFacts<'_>,
        policy: &PolicyConfig,
        candidates: &[Candidate],
        ordinal: u64,
        version: u32,
        path: impl Fn(WorkerId, &Candidate) -> Option<u64>,
    ) -> Result<Selection, ChoiceError> {
        choose(
            policy.policy(),
            candidates,
            turn(version, ordinal),
            seeded_random::hash_pair(self.config.seed, ordinal),
            policy.policy().identity(request, self.config.identity_seed),
            request.may_split.then_some(pair_rule(version, policy)),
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
        let older = RECORD_VERSION_POLICY_PAIRS;
        let mut pairs = ComparedPairs::default();
        let mut needs_newest = false;
        if request.may_split || matches!(policy, PolicyConfig::RoundRobin(_)) {
            // The repetition also shows whether an older version is enough, which earlier releases can verify.
            let repeated = self.repeat(decision, request, candidates, older, &mut pairs);
            needs_newest = repeated.is_ok_and(|old| (old.plan, old.runner_up) != (decision.plan, decision.runner_up));
        }
        if needs_newest && request.may_split {
            let repeated = self.repeat(decision, request, candidates, RECORD_VERSION, &mut pairs);
            debug_assert!(repeated.is_ok(), "all versions accept the same candidates");
        }
        let ComparedPairs { avoided, slow } = pairs;
        DecisionRecord {
            version: if needs_newest {
                RECORD_VERSION
            } else if request.may_split
                && pair_rule(older, policy) == PairRule::ByPolicy
                && has_both_roles(decision.candidates())
            {
                RECORD_VERSION_POLICY_PAIRS
            } else if slow.is_empty() {
                RECORD_VERSION_PLAIN
            } else {
                RECORD_VERSION_SLOW_PAIRS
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

    /// Repeats the selection of a decision by the rules of a record `version`, and sets `pairs`.
    fn repeat(
        &self,
        decision: &Decision,
        request: &RequestFacts<'_>,
        candidates: &[Candidate],
        version: u32,
        pairs: &mut ComparedPairs,
    ) -> Result<Selection, ChoiceError> {
        *pairs = ComparedPairs::default();
        let pairs = RefCell::new(pairs);
        let path = |prefill, candidate: &Candidate| {
            let extra_us = self.path_us(prefill, candidate, decision.rated.is_probe);
            pairs.borrow_mut().note(prefill, candidate.worker, extra_us);
            extra_us
        };
        let policy = self.policies.of(request);
        self.select(request, policy, candidates, decision.ordinal, version, path)
    }

    /// The plan that `policy`, whose options must be valid, would have chosen from the candidates of a decision.
    pub(super) fn shadow(
        &self,
        decision: &Decision,
        request: &RequestFacts<'_>,
        policy: &PolicyConfig,
    ) -> Option<Plan> {
        let path = |prefill, decode: &Candidate| self.path_us(prefill, decode, decision.rated.is_probe);
        // The last choices are the live policy's, so a rotation by them would always name a worker that this policy avoids.
        let rotates = matches!(policy, PolicyConfig::RoundRobin(_));
        let version = if rotates {
            RECORD_VERSION_POLICY_PAIRS
        } else {
            rules_for(policy, &decision.rated)
        };
        let selection = self.select(request, policy, decision.candidates(), decision.ordinal, version, path);
        selection.ok().map(|selection| selection.plan)
    }

    /// The time that a transfer takes beyond the usual time. `None` if the pair shouldn't be used: the path is avoided,
    /// or the block sizes, tokens or revisions of the workers differ.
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
        if is_probe {
            return Some(0);
        }
        let paths = self.fleet.paths_of(decode.worker);
        paths.map_or(Some(0), |paths| paths.extra_us((prefill, decode.worker), tokens))
    }
}
