//! Explains a routing decision as JSON: all candidates with costs, and why a candidate had no cache hit.

use std::sync::{Arc, OnceLock};

use cairn_index::WorkerId;
use cairn_misses::{Cause, Causes};
use cairn_routing::{CandidateTerms, DecisionRecord, NoHitFacts, NoHitReason, Times, no_hit_reasons};
use serde_json::{Value, json};

use crate::fleet::Fleet;
use crate::fleet::view::View;
use crate::metrics::savings::computed::row;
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
pub(crate) fn explain(fleet: &Fleet, misses: &Misses, record: &DecisionRecord, degraded: Option<Degraded>) -> Value {
    let name = |id: u32| worker_name(fleet, WorkerId(id));
    let mut candidates: Vec<Value> = record
        .candidates
        .iter()
        .map(|candidate| {
            let mut value = json!(CandidateTerms::from(candidate));
            value["id"] = json!(candidate.worker.0);
            value["worker"] = json!(name(candidate.worker.0));
            value
        })
        .collect();
    let causes = misses.computed.get();
    let has_hit = misses.candidates.len() < record.candidates.len();
    for (at, facts) in &misses.candidates {
        let reasons = no_hit_reasons(facts).into_iter();
        candidates[*at]["why_zero"] = reasons
            .map(|why| match (why, degraded) {
                (NoHitReason::NoTokenizer, Some(cause)) if cause != Degraded::NoTokenizer => {
                    json!({"why": "no_token_ids", "advice": cause.advice()})
                }
                _ => json!({"why": why, "advice": advice(why, causes, has_hit)}),
            })
            .collect();
    }
    let mut explained = json!({
        "pool": record.pool,
        "tokens": record.prompt_tokens,
        "key_source": record.key_source,
        "degraded": degraded.map(Degraded::as_str),
        "policy": record.policy.name(),
        "chosen": name(record.chosen.0),
        "decode": record.decode.map(|id| name(id.0)),
        "runner_up": record.runner_up.map(|id| name(id.0)),
        "reason": record.reason.as_str(),
        "predicted": record.predicted().as_ref().map(times_to_json),
        "candidates": null,
        "computed": causes.map(|causes| Vec::from_iter(causes.iter().map(|(cause, tokens)| row(cause, tokens.into())))),
        "why_zero_applied_index": misses.applied,
    });
    // `json!` would copy the list.
    explained["candidates"] = candidates.into();
    explained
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

pub(crate) fn times_to_json(times: &Times) -> Value {
    json!({
        "ttft_ms": times.first_token.map(|time| time.ms()),
        "tpot_ms": times.output_token.map(|time| time.ms()),
        "e2e_ms": times.whole.ms(),
        "output_tokens": times.output_tokens,
    })
}

/// Display name of a worker, which may have been removed since the decision.
pub(crate) fn worker_name(fleet: &Fleet, id: WorkerId) -> String {
    let worker = fleet.worker(id);
    worker.map_or_else(|| format!("worker {}", id.0), |(_, worker)| worker.name())
}
