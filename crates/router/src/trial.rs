//! The messages of `POST /cairn/trial`, with which `cairn trial` steers a router and collects the requests.
//!
//! Each poll renews a lease. A router without a lease follows the configuration, so a trial ends with the command. All
//! times are in ms since the command began, so the hosts' clocks needn't agree.

use serde::{Deserialize, Serialize};

/// Time in ms for which a poll holds.
pub const LEASE_MS: u64 = 5_000;

/// The command's request to a router.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Poll {
    /// Random, and equal in all polls of one trial.
    pub id: u64,
    /// Name of the pool or its model; `None` for the only pool.
    pub pool: Option<String>,
    /// A policy, `pass-through`, or the URL that the router's configuration has for passing requests through.
    pub against: String,
    /// TTFT and TPOT SLO in ms. In the trial's slices, these SLOs apply where the pool has none.
    pub slos_ms: [Option<u64>; 2],
    /// The present time.
    pub now_ms: u64,
    /// The turns around that time, in order.
    pub turns: Vec<Turn>,
    /// Ids of the engines that Cairn's side leaves unused.
    pub spare: Vec<u64>,
    /// The command has all requests of [`Page::part`] before this position, so the router can forget these requests.
    pub received: Option<(u64, u64)>,
    /// Ends the lease at once.
    pub is_last: bool,
}

/// The side that routes the requests that arrive from a time on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    /// The turn's start in ms.
    pub from_ms: u64,
    /// `None`: the router's configuration.
    pub side: Option<Side>,
}

/// A side of the trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Side {
    /// The policy `kv`, without the spare engines.
    Cairn,
    /// The other router or policy, on all engines.
    Rival,
}

/// A router's response to a poll.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Page {
    /// The router's name.
    pub router: String,
    /// A random id, which changes if the router has restarted or the lease has lapsed.
    pub part: u64,
    /// The pool's name.
    pub pool: String,
    /// The other router's URL; `None` if the rival is a policy.
    pub rival_url: Option<String>,
    /// The TTFT and TPOT SLO in ms that the router's configuration has for the pool.
    pub slos_ms: [Option<u64>; 2],
    /// Requests that have ended.
    pub ended: Vec<Request>,
    /// The position of the first ended request among all requests of this part.
    pub first: u64,
    /// Requests that haven't ended.
    pub open: Vec<Request>,
    /// Requests of this part that a full buffer has dropped.
    pub dropped: u64,
    /// Requests of the rival's slices that Cairn has routed, because the other router didn't respond.
    pub rescued: u64,
    /// Requests on the engines that no router of this cluster has sent there itself.
    pub unexplained: u64,
    /// The pool's engines.
    pub engines: Vec<Engine>,
    /// The counters of the engines that generate output; `None` if an engine has none.
    pub decoding: Option<Decoding>,
    /// Prefill and decode engines that the traffic needs; `None` without P/D disaggregation.
    pub needed_by_role: Option<[f64; 2]>,
    /// The cluster's other routers; `None` if the router has no index that would name other routers.
    pub routers: Option<Vec<Router>>,
    /// The changes that clients see in Cairn's turns.
    pub changes: Vec<ClientChange>,
}

/// One request of the pool.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Request {
    /// The arrival time in ms.
    pub arrival_ms: u64,
    /// The side of that time.
    pub side: Option<Side>,
    /// Whether that side couldn't route the request, or needed a spare engine.
    pub is_crossover: bool,
    /// Whether the client asked for a stream.
    pub is_streamed: bool,
    /// Time since the previous turn of the conversation arrived. The gap is only measured before the first slice.
    pub turn_gap_ms: Option<f64>,
    /// Whether the other router has the request.
    pub is_passed: bool,
    /// `None` unless the request was rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejection: Option<Rejection>,
    /// Time in ms for which the request waited for the other router's approval; `None` without a notable wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_check_ms: Option<f64>,
    /// How the request has ended.
    pub outcome: Outcome,
    /// TTFT in ms; `None` if the response doesn't show the first token.
    pub ttft_ms: Option<f64>,
    /// Time in ms from the arrival to the end, or until now.
    pub age_ms: f64,
    /// Length of the prompts in tokens.
    pub prompt_tokens: u64,
    /// Prompt tokens that the engine has reused, if reported.
    pub cached_tokens: Option<u64>,
    /// Length of the longest choice in tokens; 0 unless the response is complete.
    pub output_tokens: u64,
    /// The pace of an open stream; `None` at its start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
    /// Number of choices, for all prompts together.
    pub sequences: u32,
    /// Name of the request's priority class.
    pub class: Option<String>,
    /// TTFT and TPOT SLO in ms from the request's priority class or headers. 0: no SLO.
    pub slos_ms: [Option<u64>; 2],
}

/// A stream's output from its first event with output to a recent one. Tokens that an engine hides or holds back look
/// like a stall, so the time before and after these events is left out.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Progress {
    /// The tokens after the first event, estimated unless the events have a count.
    pub tokens: u32,
    /// The time that these tokens took.
    pub took_ms: f64,
}

/// The counters of several engines, added up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decoding {
    /// The output tokens since the engines started.
    pub tokens: u64,
    /// The requests that the engines are running.
    pub running: u64,
}

/// The subject of a rejection with a status such as 401 or 400. Overload and server errors are no rejections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rejection {
    /// The other router has denied the caller: for a key, a right or a quota.
    Caller,
    /// The request is invalid, or against a rule of the other router.
    Request,
}

impl Rejection {
    pub(crate) fn is_denial(self) -> bool {
        self == Self::Caller
    }
}

/// Start of the names of the findings that say what a switch from the other router changes for clients.
const SWITCH_FINDINGS: &str = "switch_";

/// A finding about a switch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientChange {
    /// The finding's name.
    pub check: String,
    /// Whether clients notice the change as soon as Cairn routes.
    pub is_immediate: bool,
    /// A description of the change.
    pub problem: String,
    /// The setting that prevents the change.
    pub remedy: String,
}

impl ClientChange {
    /// `None` for other findings.
    #[must_use]
    pub fn of(finding: cairn_proto::v1::Finding) -> Option<Self> {
        finding.check.starts_with(SWITCH_FINDINGS).then(|| Self {
            is_immediate: finding.severity != "note",
            check: finding.check,
            problem: finding.problem,
            remedy: finding.change,
        })
    }
}

/// How a request has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The request is still open.
    #[default]
    Open,
    /// The response is complete.
    Done,
    /// The request got an error, or the response broke off.
    Failed,
    /// The client has left.
    Abandoned,
}

/// An engine, or a whole DP group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Engine {
    /// Equal on all routers.
    pub id: u64,
    /// The engine's URL, or the group's name.
    pub name: String,
    /// Whether the engine only prefills.
    pub is_prefill: bool,
    /// The number of ranks that take requests.
    pub ranks: u32,
    /// Changes when an engine with an agent restarts.
    pub incarnation: u64,
}

/// Another router of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Router {
    /// The router's name in the cluster.
    pub name: String,
    /// The router's base URL; empty until the router has named it.
    pub url: String,
}
