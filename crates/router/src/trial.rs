//! The messages of `POST /cairn/trial`, with which `cairn trial` steers a router and collects its requests.
//!
//! Each poll renews a lease. A router without a lease follows its configuration, so a trial ends with its command. All times are in
//! ms since the command began, so the hosts' clocks needn't agree.

use serde::{Deserialize, Serialize};

/// Time in ms for which a poll holds.
pub const LEASE_MS: u64 = 5_000;

/// What the command wants of a router.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Poll {
    /// Random, and equal in all polls of one trial.
    pub id: u64,
    /// Name of the pool or its model; `None` for the only one.
    pub pool: Option<String>,
    /// A policy, `pass-through`, or the URL that the router's configuration has for passing requests through.
    pub against: String,
    /// TTFT and TPOT SLO in ms. In the trial's slices, they stand in for those that the pool lacks.
    pub slos_ms: [Option<u64>; 2],
    /// The present time.
    pub now_ms: u64,
    /// The turns around that time, in their order.
    pub turns: Vec<Turn>,
    /// Ids of the engines that Cairn's side leaves unused.
    pub spare: Vec<u64>,
    /// The command has all requests of [`Page::part`] before this position, so the router can forget them.
    pub received: Option<(u64, u64)>,
    /// Ends the lease at once.
    pub is_last: bool,
}

/// Who routes the requests that arrive from a time on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    /// Its start.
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
    /// Random. It changes if the router has restarted or its lease has lapsed.
    pub part: u64,
    /// The pool's name.
    pub pool: String,
    /// The other router's URL; `None` if the rival is a policy.
    pub rival_url: Option<String>,
    /// The TTFT and TPOT SLO in ms that the router's configuration has for the pool.
    pub slos_ms: [Option<u64>; 2],
    /// Requests that have ended.
    pub ended: Vec<Request>,
    /// The position of the first of them among all of this part.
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
    /// Prefill and decode engines that the traffic needs; `None` without P/D disaggregation.
    pub needed_by_role: Option<[f64; 2]>,
    /// The cluster's other routers; `None` if the router has no index that would name them.
    pub routers: Option<Vec<Router>>,
    /// What Cairn's turns change for clients; `None` from release 0.6.0, which bypasses the other router's keys.
    #[serde(default)]
    pub changes: Option<Vec<ClientChange>>,
}

/// One request of the pool.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Request {
    /// When it arrived.
    pub arrival_ms: u64,
    /// The side of that time.
    pub side: Option<Side>,
    /// Whether that side couldn't route it, or needed a spare engine for it.
    pub is_crossover: bool,
    /// Whether its client asked for a stream.
    pub is_streamed: bool,
    /// Time since the previous turn of its conversation arrived. It is only measured before the first slice.
    pub turn_gap_ms: Option<f64>,
    /// Whether the other router has it.
    pub is_passed: bool,
    /// `None` unless the request was rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejection: Option<Rejection>,
    /// How it has ended.
    pub outcome: Outcome,
    /// `None` if its response doesn't show the first token.
    pub ttft_ms: Option<f64>,
    /// Time from its arrival to its end, or until now.
    pub age_ms: f64,
    /// Length of its prompts.
    pub prompt_tokens: u64,
    /// Those that the engine has reused, if it reports them.
    pub cached_tokens: Option<u64>,
    /// Length of its longest choice; 0 unless it is complete.
    pub output_tokens: u64,
    /// Number of its choices, for all prompts together.
    pub sequences: u32,
    /// Name of its priority class.
    pub class: Option<String>,
    /// TTFT and TPOT SLO in ms of its class or its headers. 0: it has none.
    pub slos_ms: [Option<u64>; 2],
}

/// What a status such as 401 or 400 has rejected. Overload and server errors are no rejections.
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
    /// What changes.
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
    /// It hasn't.
    #[default]
    Open,
    /// Its response is complete.
    Done,
    /// It got an error, or its response broke off.
    Failed,
    /// Its client has left.
    Abandoned,
}

/// An engine, or a whole DP group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Engine {
    /// Equal on all routers.
    pub id: u64,
    /// Its URL, or the name of its group.
    pub name: String,
    /// Whether it only prefills.
    pub is_prefill: bool,
    /// Its ranks that take requests.
    pub ranks: u32,
    /// Changes when it restarts, if an agent follows it.
    pub incarnation: u64,
}

/// Another router of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Router {
    /// Its name.
    pub name: String,
    /// Its base URL; empty if it or an index node has an earlier release.
    pub url: String,
}
