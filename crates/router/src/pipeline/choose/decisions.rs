//! The last routing decisions, kept in memory for operators.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use cairn_index::WorkerId;
use cairn_routing::{CandidateTerms, DecisionRecord, Times};
use cairn_telemetry::TraceContext;
use http::HeaderValue;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::fleet::Fleet;
use crate::pipeline::choose::explain::{Misses, explain, times_to_json, worker_name};
use crate::pipeline::track::targets::{RequestClass, TargetedRequest, UnsentRequests};

/// Maximum number of decisions kept: a few seconds of a busy router, minutes of a quiet router.
const DECISIONS_MAX: usize = 1_024;
/// Maximum number of candidates of all decisions together, about 300 bytes each. Bounds the memory for large pools.
const CANDIDATES_MAX: usize = 65_536;

/// A past decision.
pub(crate) struct PastDecision {
    /// The request's id.
    pub request_id: HeaderValue,
    /// The request's trace.
    pub trace: TraceContext,
    /// Time of the decision in ms since the Unix epoch.
    pub at_ms: u64,
    /// For how long and why the request waited in the queue.
    pub waited: Option<(std::time::Duration, &'static str)>,
    /// The request's endpoint.
    pub endpoint: &'static str,
    /// Why token ids were missing or incomplete.
    pub degraded: Option<&'static str>,
    /// Log index of the view at the decision.
    pub applied: u64,
    /// Duration of the decision in µs.
    pub took_us: u64,
    /// The worker that the shadow policy would have chosen.
    pub shadow: Option<WorkerId>,
    /// The real times, once the response is complete.
    pub times: Arc<OnceLock<Times>>,
    /// The request's priority class, if that matters.
    pub class: Option<RequestClass>,
    /// The request's SLOs and the outcome.
    pub targets: Option<Arc<TargetedRequest>>,
    /// Why candidates had no cache hit.
    pub misses: Misses,
    /// The inputs of the decision; in a large pool mostly only for the best candidates.
    pub record: DecisionRecord,
    /// Number of all candidates.
    pub workers: usize,
}

impl PastDecision {
    fn is_complete(&self) -> bool {
        self.record.candidates.len() == self.workers
    }
}

/// Selects past decisions. Fields that are `None` match all.
#[derive(Default)]
pub(crate) struct DecisionFilter {
    /// Id of the request.
    pub request_id: Option<String>,
    /// Trace id as hexadecimal text.
    pub trace_id: Option<String>,
    /// Request id or trace id.
    pub any_id: Option<String>,
}

impl DecisionFilter {
    fn has_id(&self) -> bool {
        self.request_id.is_some() || self.trace_id.is_some() || self.any_id.is_some()
    }

    fn matches(&self, request_id: &HeaderValue, trace: TraceContext) -> bool {
        let has_request_id = |id: &String| request_id.as_bytes() == id.as_bytes();
        let has_trace_id = |id: &String| trace.trace_id_hex() == *id;
        self.request_id.as_ref().is_none_or(has_request_id)
            && self.trace_id.as_ref().is_none_or(has_trace_id)
            && self
                .any_id
                .as_ref()
                .is_none_or(|id| has_request_id(id) || has_trace_id(id))
    }
}

fn summary(fleet: &Fleet, decision: &PastDecision) -> Value {
    let record = &decision.record;
    let chosen = record.candidates.iter().find(|c| c.worker == record.chosen);
    let terms = chosen.map(CandidateTerms::from);
    json!({
        "request_id": decision.request_id.to_str().unwrap_or_default(),
        "trace_id": decision.trace.trace_id_hex(),
        "at_ms": decision.at_ms,
        "endpoint": decision.endpoint,
        "degraded": decision.degraded,
        "took_us": decision.took_us,
        "wait_ms": decision.waited.map(|(time, _)| time.as_millis()),
        "wait_reason": decision.waited.map(|(_, reason)| reason),
        "pool": record.pool,
        "tokens": record.prompt_tokens,
        "new_tokens": terms.as_ref().map(|terms| terms.new_tokens),
        "cost_ms": terms.as_ref().map(|terms| terms.cost_ms),
        "chosen": worker_name(fleet, record.chosen),
        "decode": record.decode.map(|id| worker_name(fleet, id)),
        "reason": record.reason.as_str(),
        "candidates": decision.workers,
        "class": decision.class.as_ref().map(|class| class.number),
        "class_name": decision.class.as_ref().and_then(|class| class.name.as_deref()),
        "targets": decision.targets.as_deref().map(TargetedRequest::to_json),
    })
}

/// A ring buffer of past decisions.
#[derive(Default)]
pub(crate) struct RecentDecisions {
    /// Separate rings for decisions with only the best candidates, and for complete decisions. In a large pool, the
    /// first kind would soon displace the second.
    rings: Mutex<[Ring; 2]>,
    pub unsent: Arc<UnsentRequests>,
}

/// Up to `limit` decisions that match, newest first. Each request needs the lock of the rings, so pages use these shared
/// copies.
fn newest(rings: &[Ring], filter: &DecisionFilter, limit: usize) -> Vec<Arc<PastDecision>> {
    let mut found = Vec::new();
    for ring in rings {
        let matching = ring
            .decisions
            .iter()
            .filter(|one| filter.matches(&one.request_id, one.trace));
        found.extend(matching.rev().take(limit).cloned());
    }
    found.sort_by_key(|decision| std::cmp::Reverse(decision.record.ordinal));
    found.truncate(limit);
    found
}

#[derive(Default)]
struct Ring {
    decisions: VecDeque<Arc<PastDecision>>,
    /// Number of candidates of all decisions.
    candidates: usize,
}

impl RecentDecisions {
    /// Adds a decision and drops the oldest decisions above the limits.
    pub(crate) fn push(&self, decision: PastDecision) {
        let ring = &mut self.rings.lock()[usize::from(decision.is_complete())];
        ring.candidates += decision.record.candidates.len();
        ring.decisions.push_back(Arc::new(decision));
        while ring.decisions.len() > DECISIONS_MAX || (ring.candidates > CANDIDATES_MAX && ring.decisions.len() > 1) {
            if let Some(old) = ring.decisions.pop_front() {
                ring.candidates -= old.record.candidates.len();
            }
        }
    }

    /// Up to `limit` decisions that match, newest first, without the candidates.
    pub(crate) fn summaries(
        &self,
        fleet: &Fleet,
        filter: &DecisionFilter,
        limit: usize,
    ) -> impl Iterator<Item = Value> {
        let found = newest(&*self.rings.lock(), filter, limit);
        found.into_iter().map(move |decision| summary(fleet, &decision))
    }

    /// Up to `limit` requests with targets that match and never got a worker, newest first.
    pub(crate) fn find_unsent(&self, filter: &DecisionFilter, limit: usize) -> Vec<Value> {
        self.unsent
            .find(|one| filter.matches(&one.request_id, one.trace), limit)
    }

    /// Explains up to `limit` decisions that match, newest first. Without an id, only complete decisions match, which
    /// can be replayed.
    pub(crate) fn find(&self, fleet: &Fleet, filter: &DecisionFilter, limit: usize) -> impl Iterator<Item = Value> {
        let found = newest(&self.rings.lock()[usize::from(!filter.has_id())..], filter, limit);
        found.into_iter().map(move |decision| {
            let mut value = explain(fleet, &decision.misses, &decision.record);
            value["request_id"] = json!(decision.request_id.to_str().unwrap_or_default());
            value["trace_id"] = json!(decision.trace.trace_id_hex());
            value["at_ms"] = json!(decision.at_ms);
            value["endpoint"] = json!(decision.endpoint);
            value["degraded"] = json!(decision.degraded);
            value["applied_index"] = json!(decision.applied);
            value["took_us"] = json!(decision.took_us);
            value["wait_ms"] = json!(decision.waited.map(|(time, _)| time.as_millis()));
            value["wait_reason"] = json!(decision.waited.map(|(_, reason)| reason));
            if let Some(shadow) = decision.shadow {
                value["shadow"] = json!(worker_name(fleet, shadow));
            }
            value["real"] = json!(decision.times.get().map(times_to_json));
            value["class"] = json!(decision.class.as_ref().map(|class| class.number));
            value["class_name"] = json!(decision.class.as_ref().and_then(|class| class.name.as_deref()));
            value["targets"] = json!(decision.targets.as_deref().map(TargetedRequest::to_json));
            value["workers"] = json!(decision.workers);
            value["record"] = json!(decision.is_complete().then_some(&decision.record));
            value
        })
    }
}
