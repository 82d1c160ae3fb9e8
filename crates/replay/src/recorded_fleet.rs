//! The file that `cairn record` writes next to a trace: what the routers knew about the engines that served it.

use cairn_routing::PolicyConfig;
use serde::{Deserialize, Serialize};

use crate::engine_model::Timing;

/// The fleet of a recorded trace. What the routers didn't know is `None`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct RecordedFleet {
    /// Version of the format.
    pub version: u32,
    /// The model that the engines served.
    pub model: String,
    /// The policy of the routers.
    pub policy: PolicyConfig,
    /// Number of engines.
    pub engines: u32,
    /// Number of routers that were recorded.
    pub routers: u32,
    /// The costs of one engine.
    pub timing: Option<Timing>,
    /// Seconds that a first token takes outside the steps of `timing`: the network, the API server, and steps that are planned ahead.
    #[serde(default)]
    pub request_overhead_s: f64,
    /// Size of one engine's GPU cache in KV tokens.
    pub capacity_tokens: Option<u64>,
    /// Number of requests that one engine runs at a time.
    pub slots: Option<u32>,
    /// Number of requests that are missing in the trace.
    pub dropped: u64,
    /// What was guessed or not seen, as sentences that reports print next to their verdict.
    pub doubts: Vec<String>,
}

impl RecordedFleet {
    /// The version that this release writes.
    pub const VERSION: u32 = 1;
    /// The file's name is that of the trace with this ending added.
    pub const SUFFIX: &str = ".fleet.json";
}
