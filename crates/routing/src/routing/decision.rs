//! Makes a [`Decision`] and its record. Nothing of a decision stays in [`Routing`].

use std::cell::{Cell, RefCell};

use cairn_index::{Role, WorkerId};

use super::Routing;
use super::candidates::Occasion;
use crate::choice::decision_record::{ComparedPairs, RECORD_VERSION};
use crate::choice::rating::Rated;
use crate::choice::revisions::{may_be_equal, within_revisions};
use crate::choice::risk::RequestSlos;
use crate::choice::selection::{PairRule, Rules, Selection, choose, limit_cut_off, spare_stalls};
use crate::facts::Borrowed;
use crate::seeded_random;
use crate::working_set::gate::Gate;
use crate::{
    Candidate, Choice, ChoiceError, Decision, DecisionRecord, IneligibleReason, Micros, Plan, PolicyConfig, Reason,
    RequestFacts, Reuse, ReuseByWorker, WorkerFacts,
};

/// The rules by which a `policy` selects among rated workers.
fn rules(policy: &PolicyConfig, request: &RequestFacts<'_>, rated: &Rated) -> Rules {
    let split = match policy {
        PolicyConfig::Kv(_) if rated.spares_stalls => PairRule::NEEDLESS_STALLS,
        PolicyConfig::Kv(_) if rated.lacks_decode_room => PairRule::LIGHT_STALLS,
        PolicyConfig::Kv(_) => PairRule::HEAVY_STALLS,
        _ => PairRule::ByPolicy,
    };
    Rules {
        split: request.may_split.then_some(split),
        turn: None,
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
        let decision = self.consider(now, request, reuse, Occasion::new(RequestSlos::default()))?;
        Ok(self.commit(decision, request))
    }

    /// Chooses a worker; only [`Routing::commit`] counts the decision.
    pub(super) fn consider(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
        occasion: Occasion<'_>,
    ) -> Result<Decision, ChoiceError> {
        self.update_pools(now, request);
        let reuse = &Borrowed(reuse);
        if let Some(rated) = self.rate_shortlist(now, request, reuse, occasion)
            && let Ok(decision) = self.conclude(request, rated)
            && self.had_a_choice(request, &decision)
        {
            return Ok(decision);
        }
        let rated = self.rate_all(now, request, reuse, occasion);
        self.conclude(request, rated)
    }

    fn update_pools(&mut self, now: Micros, request: &RequestFacts<'_>) {
        self.catch_up(now);
        self.ledger.expire(now);
        self.caches.speculative.expire(now);
        self.caches.approximate.expire(now);
        self.fleet.update_speeds(now, request.pool, &self.ledger);
        self.update_gate(now, request.pool);
        if request.may_split {
            request.pools().for_each(|pool| self.fleet.update_paths(now, pool));
        }
    }

    /// Whether a shortlist had an eligible worker, and a usable pair if it had prefill workers. Idle workers with faults can take all places.
    fn had_a_choice(&self, request: &RequestFacts<'_>, decision: &Decision) -> bool {
        let all = decision.candidates();
        let is_prefill = |c: &&Candidate| {
            request.may_split && self.worker(c.worker).is_some_and(|facts| facts.role == Role::Prefill)
        };
        let has_partner = |prefill: &Candidate| {
            let mut decoders = all.iter().filter(|c| c.decode_leg);
            prefill.prefill_leg && decoders.any(|decode| self.path_us(prefill.worker, decode, false).is_some())
        };
        let mut prefills = all.iter().filter(is_prefill).peekable();
        decision.reason != Reason::LastResort && (prefills.peek().is_none() || prefills.any(has_partner))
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
        let scope = |worker| self.worker(worker).map(WorkerFacts::kv_scope).unwrap_or_default();
        let is_probe = rated.is_probe;
        let policy = self.policies.of(request);
        rated.spares_stalls = false;
        let rules = rules(policy, request, &rated);
        let spares_stalls = Cell::new(false);
        let pairs = RefCell::new(ComparedPairs::default());
        if request.may_split && !is_probe {
            let cut_off = |worker| {
                self.fleet
                    .paths_of(worker)
                    .is_some_and(|paths| paths.is_cut_off(worker))
            };
            limit_cut_off(&mut rated.candidates, cut_off);
        }
        let selection = within_revisions(scope, &mut rated.candidates, request.may_split, |candidates| {
            let path = |prefill, decode: &Candidate| {
                let extra_us = self.path_us(prefill, decode, is_probe);
                pairs.borrow_mut().note(prefill, decode.worker, extra_us);
                extra_us
            };
            let select = |rules| {
                pairs.take();
                self.select(request, policy, candidates, ordinal, rules, path)
            };
            let usual = select(rules)?;
            let sparing = spare_stalls(&usual, rules, candidates, select);
            spares_stalls.set(sparing.is_some());
            Ok(sparing.unwrap_or(usual))
        })?;
        rated.spares_stalls = spares_stalls.get();
        let (Plan::Whole { worker } | Plan::Split { prefill: worker, .. }) = selection.plan;
        let inputs_of = |id| {
            let at = rated.candidates.binary_search_by_key(&id, |c| c.worker);
            at.map(|at| &rated.candidates[at].inputs).ok()
        };
        let inputs = inputs_of(worker);
        let last = selection.plan.workers().1.and_then(inputs_of);
        // An engine reads its own tiers in any case, but another engine's cache only if the request names that engine.
        let remote = inputs.filter(|i| i.peer_tokens == 0 || selection.terms.fetch_us > 0);
        let choice = Choice {
            plan: selection.plan,
            runner_up: selection.runner_up,
            reason: selection.reason,
            predicted: Reuse {
                gpu: inputs.map_or(0, |i| i.gpu_tokens),
                cpu: inputs.map_or(0, |i| i.cpu_tokens),
                shared: remote.map_or(0, |i| i.shared_tokens),
                peer: remote.map_or(0, |i| i.peer_tokens),
            },
            inferred_tokens: remote.map_or(0, |i| i.inferred_tokens),
            speculative_tokens: inputs.map_or(0, |i| i.speculative_tokens),
            terms: selection.terms,
            risk: inputs
                .map(|i| i.risk.with_decode(last.unwrap_or(i).risk))
                .unwrap_or_default(),
            ordinal,
            draw,
        };
        let gate = self.fleet.gate(request.pool, rated.slos.is_background);
        let mut decision = Decision {
            choice,
            rated,
            pairs: pairs.into_inner(),
            begins: false,
            is_crowded: gate.and_then(Gate::plan).is_some_and(|plan| plan.is_crowded),
            is_copy: false,
        };
        decision.begins = gate.is_some_and(|gate| decision.has_to_pass(gate, request));
        Ok(decision)
    }

    pub(super) fn commit(&mut self, decision: Decision, request: &RequestFacts<'_>) -> Decision {
        self.ordinal += 1;
        for pool in request.pools() {
            if let Some(screenings) = self.screenings.get_mut(pool) {
                screenings.on_chosen(self.fleet.ids(pool), &decision);
            }
        }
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
        rules: Rules,
        path: impl Fn(WorkerId, &Candidate) -> Option<u64>,
    ) -> Result<Selection, ChoiceError> {
        choose(
            policy.policy(),
            candidates,
            rules,
            seeded_random::hash_pair(self.config.seed, ordinal),
            policy.policy().identity(request, self.config.identity_seed),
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
        let pairs = &decision.pairs;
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
            stalls_per_ttft: rules(policy, request, &decision.rated).stalls_per_ttft(),
            avoided: pairs.avoided.clone(),
            slow: pairs.slow.clone(),
            candidates: candidates.to_vec(),
            chosen,
            decode,
            runner_up: decision.runner_up,
            reason: decision.reason,
        }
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
        let rules = Rules {
            turn: Some(decision.ordinal),
            ..rules(policy, request, &decision.rated)
        };
        let selection = self.select(request, policy, decision.candidates(), decision.ordinal, rules, path);
        selection.ok().map(|selection| selection.plan)
    }

    /// The time that a transfer takes beyond the usual time. `None` if the pair shouldn't be used: the path is avoided,
    /// or the block sizes, tokens, revisions or transfer domains of the workers differ.
    fn path_us(&self, prefill: WorkerId, decode: &Candidate, is_probe: bool) -> Option<u64> {
        let facts = |worker| self.fleet.by_id(worker).map(|state| &state.facts);
        let differ = |(from, to): (&WorkerFacts, &WorkerFacts)| {
            from.tokenizer() != to.tokenizer()
                || !from.kv_scope().admits(to.kv_scope())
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
