//! `GET /cairn/fleet`: the workers with their state, load and caches, for the console and `cairn top`.

use cairn_proto::v1::PoolSummary;
use serde::{Deserialize, Serialize};

use super::configuration::Configuration;
use super::finding::Finding;
use super::status::ViewState;

/// The fleet, as one router sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Fleet {
    /// The router's name in the cluster.
    pub router: String,
    /// The number of further routers, whose requests this router's pages lack.
    pub other_routers: usize,
    /// Whether the history leaves out the TTFT of a class.
    pub has_batch_class: bool,
    /// The router's release of Cairn.
    pub version: String,
    /// What the router serves with.
    pub configuration: Configuration,
    /// Time of the page in ms since the Unix epoch.
    pub at_ms: u64,
    /// Whether the router is stopping.
    pub draining: bool,
    /// Requests that the router is serving.
    pub in_flight: usize,
    /// The router's copy of the index.
    pub view: View,
    /// The router's findings, and the silent agents.
    pub findings: Vec<Finding>,
    /// The SLOs in force, as texts.
    #[serde(default)]
    pub slos: Vec<String>,
    /// The operators' changes that the charts can show, newest first.
    #[serde(default)]
    pub changes: Vec<Entry>,
    /// All pools.
    pub pools: Vec<Pool>,
    /// The summary of each pool, with this router's requests.
    pub models: Vec<Model>,
    /// Number of all workers, listed or not.
    pub workers_total: usize,
    /// In the order of the pools.
    pub workers: Vec<Worker>,
}

/// A router's copy of the index.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct View {
    /// Whether the router follows the index.
    pub state: ViewState,
    /// Address of the index node that it follows; empty if there is none.
    pub node: String,
    /// The view's last log entry.
    pub applied_index: u64,
    /// Age of the view's data; 0 without an index.
    pub age_ms: u64,
}

/// One entry of the console's view *Events*, or one mark in the charts.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// Time in ms since the Unix epoch.
    pub at_ms: u64,
    /// `change`, `slos_changed`, or the kind of an event in the index's history.
    pub kind: String,
    /// Empty if the entry isn't about one pool.
    pub pool: String,
    /// What has happened, in words.
    pub detail: String,
}

/// The workers of one pool.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Pool {
    /// Name of the pool.
    pub pool: String,
    /// The names that its engines serve.
    pub models: Vec<String>,
    /// Number of workers.
    pub workers: usize,
    /// The workers in the state `ready`.
    pub ready: usize,
    /// Empty unless the pool disaggregates requests.
    #[serde(default)]
    pub roles: Vec<RoleSupply>,
}

/// The engines of one role of a pool.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RoleSupply {
    /// `prefill` or `decode`.
    pub role: String,
    /// Engines that take requests.
    pub engines: usize,
    /// Engines that the demand needs.
    pub needed: f64,
}

/// The last minute of one pool. `cairn status` shows the same for all routers together.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Model {
    /// Name of the pool.
    pub pool: String,
    /// Completed requests.
    pub requests: u64,
    /// Their prompt tokens.
    pub prompt_tokens: u64,
    /// Share of the requests with an SLO that have met it; `None` without such requests.
    pub slo_attainment: Option<f64>,
    /// Share of the prompt tokens that were cached; `None` without tokens, and for an encoder without a cache.
    pub reused: Option<f64>,
    /// Engines that take requests.
    pub engines: u32,
    /// Engines that the demand needs; `None` if the demand is unknown.
    pub engines_needed: Option<u32>,
}

impl From<&PoolSummary> for Model {
    fn from(pool: &PoolSummary) -> Self {
        let share = |part: u64, whole: u64| (whole > 0).then(|| part as f64 / whole as f64);
        let has_cache = pool.has_generated || pool.cached_tokens > 0;
        Self {
            pool: pool.pool.clone(),
            requests: pool.requests,
            prompt_tokens: pool.prompt_tokens,
            slo_attainment: share(pool.slo_met, pool.slo_requests),
            reused: if has_cache {
                share(pool.cached_tokens, pool.prompt_tokens)
            } else {
                None
            },
            engines: pool.engines,
            engines_needed: pool.engines_needed,
        }
    }
}

/// One worker.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Worker {
    /// The engine's URL and the rank.
    pub worker: String,
    /// The worker's id.
    pub id: u32,
    /// Name of its pool.
    pub pool: String,
    /// Name of its host.
    pub host: String,
    /// Name of its lockstep group.
    pub group: Option<String>,
    /// The engine's family.
    pub engine: String,
    /// `both`, `prefill` or `decode`.
    pub role: String,
    /// `ready`, or why the worker gets fewer or no requests.
    pub state: String,
    /// Whether an operator drains the worker, whatever the state.
    pub draining: bool,
    /// Whether a batch job has borrowed the worker.
    pub lent: bool,
    /// `exact`, or why the index doesn't know the caches exactly.
    pub sync_state: String,
    /// Requests from all routers.
    pub in_flight: u32,
    /// Requests in flight without a first token.
    pub waiting: u32,
    /// Share of the KV cache that running requests use, by the engine's report.
    pub kv_usage: Option<f32>,
    /// Absent if the worker isn't in the index.
    #[serde(flatten)]
    pub cached: Option<Cached>,
}

/// A worker's cached tokens by tier.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Cached {
    /// In GPU memory.
    pub gpu_tokens: u64,
    /// Most tokens that fit there; 0: unknown.
    pub gpu_capacity_tokens: u64,
    /// In CPU memory.
    pub cpu_tokens: u64,
    /// In shared storage.
    pub shared_tokens: u64,
}
