//! `GET /cairn/queue`: who waits now, the demand on each pool, and an hour of samples of both.

use serde::{Deserialize, Serialize};

/// The router's queue.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Queue {
    /// Time of the page in ms since the Unix epoch.
    pub at_ms: u64,
    /// Time between two samples.
    pub step_ms: u64,
    /// The pools that have workers.
    pub pools: Vec<Pool>,
    /// The requests that wait now, the largest group first.
    pub waiting: Vec<Row>,
    /// The samples after the requested time, oldest first.
    pub samples: Vec<Sample>,
}

/// A pool with its demand.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Pool {
    /// The other fields.
    #[serde(flatten)]
    pub demand: Demand,
    /// Name of the pool.
    pub pool: String,
}

/// What a pool has and needs. The status has it too.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Demand {
    /// Engines that take requests.
    pub engines: usize,
    /// How many more the demand needs.
    pub engines_missing: usize,
    /// Which engines to add, in words.
    #[serde(default)]
    pub remedy: Option<String>,
    /// The requests in the queue.
    pub waiting: Waiting,
    /// Size of their bodies.
    pub bytes: u64,
    /// The longest wait among them.
    pub longest_wait_ms: u64,
    /// The ratio of needed to usable workers. Above 1, the pool is too small.
    pub saturation: f64,
    /// The larger of the two counts.
    pub engines_needed: Needed,
    /// `None` if the pool doesn't split requests.
    pub engines_needed_by_role: Option<NeededByRole>,
    /// Whether the need follows from the SLOs.
    pub is_sized_for_targets: bool,
    /// For each SLO that more engines wouldn't meet, the problem in words.
    pub targets_out_of_reach: Vec<String>,
    /// Tokens of the conversations that are in use.
    pub working_set_tokens: u64,
    /// The size from which new conversations wait, if there is one.
    pub working_set_limit: Option<u64>,
}

/// Numbers of queued requests, by what they wait for.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Waiting {
    /// For an engine with capacity.
    pub engines_busy: usize,
    /// For room in the pool's caches.
    pub working_set: usize,
}

/// The engines that a pool needs, by resource.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Needed {
    /// To compute the requests.
    pub compute: f64,
    /// To cache the conversations.
    pub working_set: f64,
}

/// The engines that a pool needs, by role.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct NeededByRole {
    /// Prefill engines.
    pub prefill: f64,
    /// Decode engines, and engines that serve whole requests.
    pub decode: f64,
}

/// The waiting requests of one group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Row {
    /// What the requests have in common.
    #[serde(flatten)]
    pub group: Group,
    /// Number of requests.
    pub requests: usize,
    /// The longest wait among them.
    pub longest_ms: u64,
}

/// Requests that wait alike.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Group {
    /// Name of the pool.
    pub pool: String,
    /// Number of the priority class.
    pub class: i32,
    /// Empty if there are no tenants.
    pub tenant: String,
    /// What the requests wait for.
    pub reason: String,
}

/// The queue at the end of a step.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Sample {
    /// End of the step in ms since the Unix epoch.
    pub at_ms: u64,
    /// The largest groups. The longest waits include waits that ended during the step.
    pub waiting: Vec<Row>,
    /// The largest working sets.
    pub working_sets: Vec<WorkingSet>,
}

/// The conversations that are in use in one pool.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WorkingSet {
    /// Name of the pool.
    pub pool: String,
    /// Their tokens.
    pub tokens: u64,
    /// The size from which new conversations wait, if there is one.
    pub limit: Option<u64>,
}
