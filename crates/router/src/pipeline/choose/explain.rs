//! Explains a routing decision as JSON: all candidates with their costs, and why a candidate had no cache hit.

use cairn_blocks::BlockKey;
use cairn_index::WorkerId;
use cairn_routing::{CandidateTerms, DecisionRecord, KeySource, NoHitFacts, ViewState, no_hit_reasons};
use serde_json::{Value, json};

use crate::fleet::Fleet;
use crate::fleet::view::View;
use crate::pipeline::prepare::routing_request::RoutingRequest;

/// How a prompt's block keys were made. Small enough to be kept with every decision.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeySummary {
    /// Canonical block size in tokens.
    block_tokens: u32,
    /// Number of keys.
    keys: usize,
    /// The first key.
    first: Option<BlockKey>,
    /// What the keys were made from.
    key_source: KeySource,
    /// State of the view at the decision.
    view: ViewState,
}

impl KeySummary {
    /// The summary for a request that is decided now.
    pub(crate) fn new(view: &View, request: &RoutingRequest) -> Self {
        Self {
            block_tokens: request.pool.block_size.tokens(),
            keys: request.keys.len(),
            first: request.keys.first().copied(),
            key_source: request.key_source,
            view: view.state(),
        }
    }
}

/// A decision with the names of its workers, and the reasons of candidates without a cache hit.
pub(crate) fn explain(view: &View, fleet: &Fleet, keys: &KeySummary, record: &DecisionRecord) -> Value {
    let name = |id: u32| worker_name(fleet, WorkerId(id));
    let candidates: Vec<Value> = record
        .candidates
        .iter()
        .map(|candidate| {
            let mut value = json!(CandidateTerms::from(candidate));
            value["id"] = json!(candidate.worker.0);
            value["worker"] = json!(name(candidate.worker.0));
            value
        })
        .collect();
    let mut value = json!({
        "pool": record.pool,
        "tokens": record.prompt_tokens,
        "key_source": record.key_source,
        "policy": record.policy.name(),
        "chosen": name(record.chosen.0),
        "decode": record.decode.map(|id| name(id.0)),
        "runner_up": record.runner_up.map(|id| name(id.0)),
        "reason": record.reason.as_str(),
        "candidates": candidates,
    });
    add_no_hit_reasons(view, fleet, keys, record, &mut value);
    value
}

/// Display name of a worker, which may have been removed since the decision.
pub(crate) fn worker_name(fleet: &Fleet, id: WorkerId) -> String {
    let worker = fleet.worker(id);
    worker.map_or_else(|| format!("worker {}", id.0), |(_, worker)| worker.name())
}

/// Adds `why_zero` to the candidates in `value` without a cache hit. The reasons come from the current view: since a
/// past decision, a worker may have stored or evicted blocks. `why_zero_applied_index` is the log index of that view.
fn add_no_hit_reasons(view: &View, fleet: &Fleet, keys: &KeySummary, record: &DecisionRecord, value: &mut Value) {
    value["why_zero_applied_index"] = json!(view.applied());
    let Some(rows) = value["candidates"].as_array_mut() else {
        return;
    };
    for (candidate, row) in record.candidates.iter().zip(rows) {
        let inputs = &candidate.inputs;
        if inputs.gpu_tokens + inputs.cpu_tokens + inputs.shared_tokens > 0 {
            continue;
        }
        let Some((_, worker)) = fleet.worker(candidate.worker) else {
            continue;
        };
        let (held_blocks, first_block) = held_blocks(view, candidate.worker, keys.first);
        let facts = NoHitFacts {
            prompt_tokens: record.prompt_tokens,
            block_tokens: keys.block_tokens,
            keys: keys.keys,
            key_source: keys.key_source,
            view: keys.view,
            sync_state: worker.sync_state,
            held_blocks,
            first_block,
            trust: inputs.trust,
        };
        let reasons: Vec<Value> = no_hit_reasons(&facts)
            .into_iter()
            .map(|reason| json!({ "why": reason, "advice": reason.advice() }))
            .collect();
        row["why_zero"] = json!(reasons);
    }
}

/// Number of blocks in a worker's caches, and whether the block `first` is one of them.
fn held_blocks(view: &View, worker: WorkerId, first: Option<BlockKey>) -> (u64, bool) {
    let index = view.index();
    let Some(found) = index.registry().workers.get(&worker) else {
        return (0, false);
    };
    let Some(source) = index.registry().sources.get(&found.source) else {
        return (0, false);
    };
    let blocks = source
        .holders
        .iter()
        .map(|holder| index.residency().holder_blocks(*holder))
        .sum();
    let mut depths = Vec::new();
    index.residency().match_prefix(first.as_slice(), &mut depths);
    let has_first = source
        .holders
        .iter()
        .any(|holder| depths.get(holder.0 as usize).is_some_and(|depth| *depth > 0));
    (blocks, has_first)
}
