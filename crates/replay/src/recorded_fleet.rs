//! The file that `cairn record` writes next to a trace: what the routers knew about the engines that served it.

use cairn_routing::PolicyConfig;
use serde::{Deserialize, Serialize};

use cairn_fleet::engine_model::Timing;

/// The fleet of a recorded trace. What the routers didn't know is `None`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct RecordedFleet {
    /// Version of the format.
    pub version: u32,
    /// The model that the engines served.
    pub model: String,
    /// The policy of the routers.
    pub policy: PolicyConfig,
    /// Whether the routers had latency targets.
    #[serde(default)]
    pub has_targets: bool,
    /// Number of workers: each data-parallel rank counts as an engine.
    pub engines: u32,
    /// Number of routers that were recorded.
    pub routers: u32,
    /// The costs of one engine.
    pub timing: Option<Timing>,
    /// Whether the engines differed much from these costs, or from each other.
    #[serde(default)]
    pub is_timing_unfit: bool,
    /// Seconds that a first token takes outside the steps of `timing`: the network, the API server, and steps that are planned ahead.
    #[serde(default)]
    pub request_overhead_s: f64,
    /// Size of one engine's GPU cache in KV tokens.
    pub capacity_tokens: Option<u64>,
    /// Number of requests that one engine runs at a time.
    pub slots: Option<u32>,
    /// Number of requests that are missing in the trace.
    pub dropped: u64,
    /// The estimated share of the engines' load that no recording router saw.
    #[serde(default)]
    pub unseen_share: f64,
    /// What was guessed or not seen, as sentences that reports print next to their verdict. Replay leaves out those that
    /// its options settle, and knows them by their words.
    pub doubts: Vec<String>,
}

impl RecordedFleet {
    /// The version that this release writes.
    pub const VERSION: u32 = 1;
    /// The largest `unseen_share`.
    pub const UNSEEN_SHARE_MAX: f64 = 0.99;
    /// The file's name is that of the trace with this ending added.
    pub const SUFFIX: &str = ".fleet.json";
}
