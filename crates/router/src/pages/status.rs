//! `GET /cairn/status`: the state of a router, its view, the pools and the workers.

use cairn_telemetry::ConfigWarning;
use serde::{Deserialize, Serialize};

use super::configuration::Configuration;
use super::finding::Finding;
use super::queue::Demand;
use super::savings::Savings;

/// The [`Worker::why_not`] of an engine that rejects the router's API key.
pub const API_KEY_MISSING: &str = "api key missing";

/// The state of a router.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Status {
    /// The router's name in the cluster.
    pub router: String,
    /// The name of its host.
    pub host: String,
    /// Its release of Cairn.
    pub release: String,
    /// What it serves with.
    pub configuration: Configuration,
    /// Whether it is stopping.
    pub draining: bool,
    /// Requests that it is serving.
    pub in_flight: usize,
    /// Its reservations on workers.
    pub reservations: usize,
    /// Wrong settings with which it runs all the same.
    pub config_warnings: Vec<ConfigWarning>,
    /// Its copy of the index.
    pub view: View,
    /// What is wrong at the moment, the worst first.
    pub findings: Vec<Finding>,
    /// Whether it serves a training job.
    pub training: bool,
    /// All pools.
    pub pools: Vec<Pool>,
    /// All workers, in the order of the pools.
    pub workers: Vec<Worker>,
    /// The stores of KV chunks that workers can read.
    pub stores: Vec<Store>,
    /// The savings since the router's start.
    pub savings: Savings,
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
    /// The view's digest at that entry, in hexadecimal.
    pub digest: String,
    /// Age of the view's data; 0 without an index.
    pub age_ms: u64,
}

/// Whether a router follows the index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ViewState {
    /// The view is up to date.
    Current,
    /// The feed is disconnected, and the router decides by its last view.
    Last,
    /// The router has no view yet, or no index.
    Absent,
    /// A word of a later release.
    #[serde(untagged)]
    Other(String),
}

impl From<cairn_routing::ViewState> for ViewState {
    fn from(state: cairn_routing::ViewState) -> Self {
        match state {
            cairn_routing::ViewState::Current => Self::Current,
            cairn_routing::ViewState::Last => Self::Last,
            cairn_routing::ViewState::Absent => Self::Absent,
        }
    }
}

/// One pool.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Pool {
    /// Name of the pool.
    pub pool: String,
    /// The names that its engines serve.
    pub models: Vec<String>,
    /// All names that lead to it, also aliases.
    pub names: Vec<String>,
    /// Its queue and demand.
    pub queue: Demand,
    /// Tokens of a block.
    pub block_size: u32,
    /// Most tokens of a request, if known.
    pub max_model_len: Option<u32>,
    /// Name of the routing policy, or why the pool's setting is invalid.
    pub policy: String,
    /// Whether a trial runs.
    pub in_trial: bool,
    /// How the router gets token ids, in words.
    pub tokenizer: String,
    /// Whether the router has all of the pool's tokenizers.
    pub tokenizer_loaded: bool,
    /// Whether it is still loading one, and none is missing for good.
    pub tokenizer_loading: bool,
    /// The kinds of prompts for which its token ids differ from the engines', such as `text`.
    pub tokens_differ: Vec<String>,
}

/// One worker, as the router sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Worker {
    /// The engine's URL and the rank.
    pub worker: String,
    /// The worker's id.
    pub id: u32,
    /// Base URL of the engine.
    pub engine_url: String,
    /// The data-parallel rank.
    pub rank: u32,
    /// Name of the worker's lockstep group.
    pub group: Option<String>,
    /// Whether the worker gets requests.
    pub eligible: bool,
    /// Why it gets none.
    pub why_not: Option<String>,
    /// Name of its pool.
    pub pool: String,
    /// Name of its stream of events.
    pub source: String,
    /// The stream's last batch in the view; `None` if the worker isn't in the index.
    pub applied_seq: Option<u64>,
    /// `both`, `prefill` or `decode`.
    pub role: String,
    /// `healthy`, `unhealthy` or `unknown`.
    pub health: String,
    /// Why the last health check has failed.
    pub health_check_failure: Option<String>,
    /// The factor by which the worker is slow, if it is.
    pub slowdown: Option<f64>,
    /// Most sequences that it runs at once, if known.
    pub max_num_seqs: Option<u32>,
    /// The number of long prompts that the queue gives it at once.
    pub prefill_depth: Option<u32>,
    /// Whether a batch job has borrowed it.
    pub lent: bool,
    /// Most tokens of a request, if known.
    pub max_model_len: Option<u32>,
    /// Whether an operator drains it.
    pub draining: bool,
    /// `exact`, or why the index doesn't know its caches exactly.
    pub claim: String,
    /// The incarnation of its stream of events.
    pub incarnation: u64,
    /// State of its circuit breaker.
    pub breaker: Option<String>,
    /// Requests from all routers.
    pub in_flight: u32,
    /// This router's requests.
    pub own_requests: u32,
    /// The part of `own_requests` that waits for a KV transfer.
    pub waiting_transfers: u32,
    /// The other routers' requests.
    pub other_requests: u32,
    /// Requests that the engine reports, and no router knows.
    pub unexplained: u32,
    /// The loaded adapters.
    pub adapters: Vec<String>,
}

/// A store of KV chunks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Store {
    /// The store's URL, or the name of a directory's source.
    pub store: String,
    /// The pool whose workers read it.
    pub pool: String,
    /// The kind of store, and the rule for its chunks' names.
    pub kind: String,
    /// `cpu` or `shared`.
    pub tier: String,
    /// The only host whose workers can read it, if there is one.
    pub host: Option<String>,
    /// Tokens of a chunk.
    pub chunk_tokens: u32,
    /// Number of chunks in the view.
    pub chunks: u64,
    /// Name of its stream of events.
    pub source: String,
    /// The stream's last batch in the view.
    pub applied_seq: u64,
    /// `exact`, or why the index doesn't know the store exactly.
    pub sync_state: String,
    /// The rule that the chunks' names really follow, if the router has found it.
    pub detected_chunks: Option<String>,
}
