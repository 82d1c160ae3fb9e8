//! `GET /cairn/decisions`: past decisions, and the requests as their clients saw them.

use serde::{Deserialize, Serialize};

use super::explanation::{Explanation, PeerFetch, Times};

/// The requests that match a query, newest first. With `summary=true`, `D` is [`Summary`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Decisions<D = Decided> {
    /// One for each attempt.
    pub decisions: Vec<D>,
    /// Requests with an SLO that ended before they got a worker.
    pub unsent: Vec<Unsent>,
    /// Failed, late and slow requests without a decision. Only an id finds them.
    pub undecided: Vec<PastRequest>,
}

/// A decision with its request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Decided {
    /// The decision of one attempt.
    #[serde(flatten)]
    pub decision: Decision,
    /// The request with all attempts.
    #[serde(flatten)]
    pub past: PastRequest,
}

/// A past decision with its candidates.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Decision {
    /// The choice and the candidates.
    #[serde(flatten)]
    pub explanation: Explanation,
    /// When the decision was made, and for what.
    #[serde(flatten)]
    pub circumstances: Circumstances,
    /// The view's last log entry at the decision.
    pub applied_index: u64,
    /// The worker that the shadow policy would have chosen.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shadow: Option<String>,
    /// The real times, once the response is complete.
    pub real: Option<Times>,
    /// Number of all candidates, listed or not.
    pub workers: usize,
    /// The inputs for a replay, if all candidates were kept. Its format has its own versions.
    pub record: Option<serde_json::Value>,
}

/// A past decision without its candidates.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Summary {
    /// Name of the pool.
    pub pool: String,
    /// Length of the prompt.
    pub tokens: u32,
    /// The tokens that the chosen worker had to compute.
    pub new_tokens: Option<u32>,
    /// The chosen worker's cost.
    pub cost_ms: Option<f64>,
    /// The worker that computed the prompt.
    pub chosen: String,
    /// The decode worker, if the request was split.
    pub decode: Option<String>,
    /// What has decided.
    pub reason: String,
    /// Why token ids were missing or incomplete.
    pub degraded: Option<String>,
    /// Number of candidates.
    pub candidates: usize,
    /// When the decision was made, and for what.
    #[serde(flatten)]
    pub circumstances: Circumstances,
    /// The request's ids.
    #[serde(flatten)]
    pub ids: Ids,
}

/// When a decision was made, and for what.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Circumstances {
    /// Time of the decision in ms since the Unix epoch.
    pub at_ms: u64,
    /// The request's endpoint.
    pub endpoint: String,
    /// The peer fetch that the request has asked for.
    pub peer: Option<PeerFetch>,
    /// Duration of the decision.
    pub took_us: u64,
    /// Time in the queue before it, if the request has waited.
    pub wait_ms: Option<u64>,
    /// What the request has waited for.
    pub wait_reason: Option<String>,
    /// Number of the request's priority class, if that matters.
    pub class: Option<i32>,
    /// The configured name of that class.
    pub class_name: Option<String>,
    /// The request's SLOs, if it has any.
    pub targets: Option<Targets>,
}

/// A request's SLOs, and whether it has met them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Targets {
    /// The TTFT SLO.
    pub ttft_ms: Option<u64>,
    /// The TPOT SLO.
    pub tpot_ms: Option<u64>,
    /// Number of the request's priority class.
    pub class: i32,
    /// The configured name of that class.
    pub class_name: Option<String>,
    /// Whether the request has ended.
    pub ended: bool,
    /// Such as `in_time`; `None` while the request runs, and if it can't be judged.
    pub outcome: Option<String>,
}

/// A request with its ids.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PastRequest {
    /// The request's ids.
    #[serde(flatten)]
    pub ids: Ids,
    /// What its client saw.
    pub request: Course,
}

/// The names by which a request is found.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ids {
    /// Its `x-request-id`.
    pub request_id: String,
    /// Its trace id, in hexadecimal.
    pub trace_id: String,
    /// The hash of its session's id, as in the access log.
    #[serde(default)]
    pub session_hash: Option<String>,
    /// Name of its tenant.
    pub tenant: Option<String>,
}

/// A request as its client saw it. Times count from the arrival, and are `None` until the request has ended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Course {
    /// The arrival in ms since the Unix epoch.
    pub arrived_ms: u64,
    /// The response's status; `None` while the request runs.
    pub status: Option<u16>,
    /// Code of the router's own error, or how the response broke.
    pub code: Option<String>,
    /// Time in the queue.
    pub wait_ms: Option<f64>,
    /// What the request has waited for.
    pub wait_reason: Option<String>,
    /// Time to first token.
    pub ttft_ms: Option<f64>,
    /// Time to the end.
    pub e2e_ms: Option<f64>,
    /// The first one first.
    pub attempts: Vec<Attempt>,
}

/// One attempt of a request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Attempt {
    /// Time from the request's arrival to the decision.
    pub after_ms: f64,
    /// The chosen worker, also if it has been removed since.
    pub worker: Option<String>,
    /// The decode worker, if the request was split.
    pub decode: Option<String>,
    /// Why the attempt needed a further one.
    pub failure: Option<String>,
}

/// A request with an SLO that never got a worker.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Unsent {
    /// Its `x-request-id`.
    pub request_id: String,
    /// Its trace id, in hexadecimal.
    pub trace_id: String,
    /// Its end in ms since the Unix epoch.
    pub at_ms: u64,
    /// Name of the pool.
    pub pool: String,
    /// Name of its tenant.
    pub tenant: Option<String>,
    /// The response's status.
    pub status: u16,
    /// Code of the router's error.
    pub code: Option<String>,
    /// Its SLOs.
    pub targets: Targets,
}
