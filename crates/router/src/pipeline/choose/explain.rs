//! Explains a routing decision: all candidates with costs, and why a candidate had no cache hit.

use std::sync::{Arc, OnceLock};

use cairn_index::WorkerId;
use cairn_misses::{Cause, Causes};
use cairn_routing::{Candidate, CandidateTerms, DecisionRecord, NoHitFacts, NoHitReason, Times, no_hit_reasons};

use crate::fleet::Fleet;
use crate::fleet::view::View;
use crate::metrics::savings::computed::row;
use crate::pages::explanation as page;
use crate::pages::word;
use crate::pipeline::prepare::routing_request::RoutingRequest;
use crate::tokenize::Degraded;

/// The view's state of the candidates without a cache hit, captured at the decision. Serving the request soon changes
/// that state.
#[derive(Clone, Debug)]
pub(crate) struct Misses {
    /// Log index of the view.
    applied: u64,
    /// With the position of each candidate.
    candidates: Vec<(usize, NoHitFacts)>,
    /// The causes of the computed tokens, once the response is complete.
    computed: Arc<OnceLock<Causes>>,
}

impl Misses {
    /// Looks at the candidates of a request that was just decided.
    pub(crate) fn new(view: &View, fleet: &Fleet, request: &RoutingRequest, record: &DecisionRecord) -> Self {
        let state = view.state();
        let applied = view.applied();
        let index = view.index();
        let registry = index.registry();
        let residency = index.residency();
        let mut candidates = Vec::new();
        let mut depths = Vec::new();
        let mut matched = None;
        for (at, candidate) in record.candidates.iter().enumerate() {
            let inputs = &candidate.inputs;
            let has_hit = inputs.gpu_tokens + inputs.cpu_tokens + inputs.shared_tokens > 0;
            if has_hit {
                continue;
            }
            let Some((_, worker)) = fleet.worker(candidate.worker) else {
                continue;
            };
            let request = request.at(worker.id);
            let first = request.block_keys().first().copied();
            if matched.replace(first) != Some(first) {
                residency.match_prefix(first.as_slice(), &mut depths);
            }
            let source = registry
                .workers
                .get(&worker.id)
                .and_then(|found| registry.sources.get(&found.source));
            let holders = source.map_or(&[][..], |source| &source.holders);
            let facts = NoHitFacts {
                prompt_tokens: record.prompt_tokens,
                block_tokens: request.pool.block_size.tokens(),
                keys: request.keys.len(),
                key_source: request.key_source,
                view: state,
                sync_state: worker.sync_state,
                held_blocks: holders.iter().map(|holder| residency.holder_blocks(*holder)).sum(),
                first_block: holders
                    .iter()
                    .any(|holder| depths.get(holder.0 as usize).is_some_and(|depth| *depth > 0)),
                lacks_state: worker.spec.description.reuse.sparse && residency.known_prefix(first.as_slice()).0 > 0,
                trust: inputs.trust,
            };
            candidates.push((at, facts));
        }
        Self {
            applied,
            candidates,
            computed: Arc::clone(&request.computed),
        }
    }
}

/// The advice for a candidate without a cache hit. The known `causes` replace the guess why the first block is missing.
/// `has_hit`: another candidate has that block.
fn advice(why: NoHitReason, causes: Option<&Causes>, has_hit: bool) -> String {
    let (NoHitReason::FirstBlockMissing, Some(causes)) = (why, causes) else {
        return why.advice().to_owned();
    };
    let cause = match causes.largest_miss() {
        _ if has_hit => Cause::OtherWorker,
        Some((Cause::Unknown, _)) | None => return why.advice().to_owned(),
        Some((cause, _)) => cause,
    };
    let remedy = if has_hit { "no action is needed" } else { cause.remedy() };
    format!("the prompt's first block isn't cached: {}; {remedy}", cause.text())
}

/// A decision with worker names, and the reasons of candidates without a cache hit.
pub(crate) fn explain(
    fleet: &Fleet,
    misses: &Misses,
    record: &DecisionRecord,
    degraded: Option<Degraded>,
) -> page::Explanation {
    let name = |id| worker_name(fleet, id);
    let mut candidates = Vec::from_iter(record.candidates.iter().map(|one| describe(one, name(one.worker))));
    let causes = misses.computed.get();
    let has_hit = misses.candidates.len() < record.candidates.len();
    let no_hit = |why| match (why, degraded) {
        (NoHitReason::NoTokenizer, Some(cause)) if cause != Degraded::NoTokenizer => page::NoHit {
            why: "no_token_ids".into(),
            advice: cause.advice().into(),
        },
        _ => page::NoHit {
            why: word(why),
            advice: advice(why, causes, has_hit),
        },
    };
    for (at, facts) in &misses.candidates {
        candidates[*at].why_zero = Some(no_hit_reasons(facts).into_iter().map(no_hit).collect());
    }

    page::Explanation {
        pool: record.pool.to_string(),
        tokens: record.prompt_tokens,
        key_source: word(record.key_source),
        degraded: degraded.map(|cause| cause.as_str().into()),
        policy: record.policy.name().into(),
        chosen: name(record.chosen),
        decode: record.decode.map(name),
        runner_up: record.runner_up.map(name),
        reason: record.reason.as_str().into(),
        predicted: record.predicted().as_ref().map(times_page),
        candidates,
        computed: causes.map(|causes| causes.iter().map(|(cause, tokens)| row(cause, tokens.into())).collect()),
        why_zero_applied_index: misses.applied,
    }
}

fn describe(candidate: &Candidate, worker: String) -> page::Candidate {
    let terms = CandidateTerms::from(candidate);
    page::Candidate {
        id: terms.worker,
        terms: CandidateTerms {
            worker,
            ineligible_reason: terms.ineligible_reason.map(word),
            eligible: terms.eligible,
            gpu_tokens: terms.gpu_tokens,
            cpu_tokens: terms.cpu_tokens,
            shared_tokens: terms.shared_tokens,
            inferred_tokens: terms.inferred_tokens,
            peer_tokens: terms.peer_tokens,
            speculative_tokens: terms.speculative_tokens,
            new_tokens: terms.new_tokens,
            in_flight: terms.in_flight,
            queue_ms: terms.queue_ms,
            fetch_ms: terms.fetch_ms,
            prefill_ms: terms.prefill_ms,
            transfer_ms: terms.transfer_ms,
            load_penalty_ms: terms.load_penalty_ms,
            replication_credit_ms: terms.replication_credit_ms,
            slowdown_ms: terms.slowdown_ms,
            batch_ms: terms.batch_ms,
            memory_ms: terms.memory_ms,
            risk_ms: terms.risk_ms,
            others_at_risk: terms.others_at_risk,
            own_risk: terms.own_risk,
            cost_ms: terms.cost_ms,
            tpot_ms: terms.tpot_ms,
        },
        why_zero: None,
        fits: None,
    }
}

impl Misses {
    /// The same for a record that has only the candidates at these `positions`.
    pub(crate) fn only(&self, positions: &[usize]) -> Self {
        let moved = |(at, facts): &(usize, NoHitFacts)| Some((positions.iter().position(|kept| kept == at)?, *facts));
        Self {
            candidates: self.candidates.iter().filter_map(moved).collect(),
            ..self.clone()
        }
    }
}

pub(crate) fn times_page(times: &Times) -> page::Times {
    page::Times {
        ttft_ms: times.first_token.map(|time| time.ms()),
        tpot_ms: times.output_token.map(|time| time.ms()),
        e2e_ms: times.whole.ms(),
        output_tokens: times.output_tokens,
    }
}

/// Display name of a worker, which may have been removed since the decision.
pub(crate) fn worker_name(fleet: &Fleet, id: WorkerId) -> String {
    let worker = fleet.worker(id);
    worker.map_or_else(|| format!("worker {}", id.0), |(_, worker)| worker.name())
}
