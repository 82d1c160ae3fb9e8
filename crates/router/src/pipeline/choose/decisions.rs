//! The last routing decisions, kept in memory for operators.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use cairn_telemetry::TraceContext;
use http::HeaderValue;
use parking_lot::Mutex;

use crate::fleet::Fleet;
use crate::output::response_id::ResponseId;
use crate::pages::decisions as page;
use crate::pipeline::choose::notable_requests::NotableRequests;
use crate::pipeline::choose::past_decision::PastDecision;
use crate::pipeline::choose::past_request::PastRequest;
use crate::pipeline::track::session::SessionHash;
use crate::pipeline::track::targets::UnsentRequests;

/// Maximum number of decisions kept: a few seconds of a busy router, minutes of a quiet router.
const DECISIONS_MAX: usize = 1_024;
/// Maximum number of candidates of all decisions together, about 300 bytes each. Bounds the memory for large pools.
const CANDIDATES_MAX: usize = 65_536;

/// Selects past decisions. Fields that are `None` match all.
#[derive(Default)]
pub(crate) struct DecisionFilter {
    /// Id of the request.
    pub request_id: Option<String>,
    /// Trace id as hexadecimal text.
    pub trace_id: Option<String>,
    pub any_id: Option<AnyId>,
}

/// A request id, a trace id, the id in a response's body, or a session's id or hash.
pub(crate) struct AnyId {
    text: String,
    as_response: ResponseId,
    as_session: [Option<SessionHash>; 2],
}

impl AnyId {
    pub(crate) fn new(text: &str) -> Self {
        Self {
            text: text.to_owned(),
            as_response: ResponseId::of(text.as_bytes()),
            as_session: [Some(SessionHash::of(text.as_bytes())), SessionHash::parse(text)],
        }
    }

    /// Whether the id names the response or the session of a request.
    fn names(&self, request: &PastRequest) -> bool {
        request.response_id.get() == Some(&self.as_response)
            || (request.session.is_some() && self.as_session.contains(&request.session))
    }
}

impl DecisionFilter {
    fn has_id(&self) -> bool {
        self.request_id.is_some() || self.trace_id.is_some() || self.any_id.is_some()
    }

    fn matches(&self, request: &PastRequest) -> bool {
        self.matches_ids(&request.request_id, request.trace, Some(request))
    }

    fn matches_ids(&self, request_id: &HeaderValue, trace: TraceContext, request: Option<&PastRequest>) -> bool {
        let has_request_id = |id: &String| request_id.as_bytes() == id.as_bytes();
        let has_trace_id = |id: &String| trace.trace_id_hex() == *id;
        let has_any = |id: &AnyId| {
            has_request_id(&id.text) || has_trace_id(&id.text) || request.is_some_and(|request| id.names(request))
        };
        self.request_id.as_ref().is_none_or(has_request_id)
            && self.trace_id.as_ref().is_none_or(has_trace_id)
            && self.any_id.as_ref().is_none_or(has_any)
    }
}

/// A decision, and the request that it was made for.
type Entry = (Arc<PastDecision>, Arc<PastRequest>);

/// A ring buffer of past decisions, and the requests that are kept for longer.
#[derive(Default)]
pub(crate) struct RecentDecisions {
    /// Separate rings for decisions with only the best candidates, and for complete decisions. In a large pool, the
    /// first kind would soon displace the second.
    rings: Mutex<[Ring; 2]>,
    pub unsent: Arc<UnsentRequests>,
    pub notable: Arc<NotableRequests>,
}

#[derive(Default)]
struct Ring {
    decisions: VecDeque<Entry>,
    /// Number of candidates of all decisions.
    candidates: usize,
}

impl RecentDecisions {
    /// Adds a decision and drops the oldest decisions above the limits.
    pub(crate) fn push(&self, decision: Arc<PastDecision>, request: Arc<PastRequest>) {
        let ring = &mut self.rings.lock()[usize::from(decision.is_complete())];
        ring.candidates += decision.record.candidates.len();
        ring.decisions.push_back((decision, request));
        while ring.decisions.len() > DECISIONS_MAX || (ring.candidates > CANDIDATES_MAX && ring.decisions.len() > 1) {
            if let Some((old, _)) = ring.decisions.pop_front() {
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
    ) -> impl Iterator<Item = page::Summary> {
        let found = self.newest(filter, false, limit).into_iter();
        found.map(move |(decision, request)| decision.summary(fleet, request.ids()))
    }

    /// Up to `limit` requests with targets that match and never got a worker, newest first.
    pub(crate) fn find_unsent(&self, filter: &DecisionFilter, limit: usize) -> Vec<page::Unsent> {
        self.unsent
            .find(|one| filter.matches_ids(&one.request_id, one.trace, None), limit)
    }

    /// Up to `limit` notable requests that have the filter's id and no decision, newest first.
    pub(crate) fn find_undecided(&self, filter: &DecisionFilter, limit: usize) -> Vec<page::PastRequest> {
        let found = self.notable_with(filter).into_iter();
        let undecided = found.filter(|request| request.decisions().is_empty()).take(limit);
        undecided.map(|request| request.page()).collect()
    }

    /// Explains up to `limit` decisions that match, newest first. Without an id, only complete decisions match, which
    /// can be replayed.
    pub(crate) fn find(
        &self,
        fleet: &Fleet,
        filter: &DecisionFilter,
        limit: usize,
    ) -> impl Iterator<Item = page::Decided> {
        let found = self.newest(filter, !filter.has_id(), limit).into_iter();
        found.map(move |(decision, request)| page::Decided {
            decision: decision.explained(fleet),
            past: request.page(),
        })
    }

    /// Up to `limit` decisions that match, newest first. Each request needs the lock of the rings, so pages use these shared
    /// copies.
    fn newest(&self, filter: &DecisionFilter, must_be_complete: bool, limit: usize) -> Vec<Entry> {
        let mut found = Vec::new();
        for ring in &self.rings.lock()[usize::from(must_be_complete)..] {
            let entries = ring.decisions.iter();
            let matching = entries.filter(|(_, request)| filter.matches(request));
            found.extend(matching.rev().take(limit).cloned());
        }
        let recent: HashSet<u64> = found.iter().map(|(decision, _)| decision.record.ordinal).collect();
        for request in self.notable_with(filter) {
            let decisions = request.decisions().into_iter();
            let earlier = decisions.filter(|decision| !recent.contains(&decision.record.ordinal));
            found.extend(earlier.map(|decision| (decision, Arc::clone(&request))));
        }
        found.sort_by_key(|(decision, _)| std::cmp::Reverse(decision.record.ordinal));
        found.truncate(limit);
        found
    }

    /// Only an id finds a notable request.
    fn notable_with(&self, filter: &DecisionFilter) -> Vec<Arc<PastRequest>> {
        if !filter.has_id() {
            return Vec::new();
        }
        self.notable.find(|request| filter.matches(request))
    }
}
