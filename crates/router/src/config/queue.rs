//! The settings of the queue.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The queue, in which requests of pools with the policy `kv` wait while the engines have no room.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct QueueConfig {
    /// Whether requests wait in the router. If not, each goes to an engine at once.
    pub enabled: bool,
    /// Number of waiting requests with which the queue is full. Their bodies may take half of `body_memory_bytes`. One tenant may have three quarters of
    /// both.
    pub max_requests: usize,
    /// Whether a full queue refuses the request that ranks last, with status 429. If not, further requests wait in order too, and
    /// none is held for the working set.
    pub refuse_when_full: bool,
    /// Time in ms within which a request should have its first token. Those that can still meet it go first, and the late ones keep a
    /// tenth of the engines' time. It refuses nothing. `cairn_router_engines_needed` then counts the engines with which nine requests
    /// in ten meet it. 0: no target.
    pub target_ttft_ms: u64,
    /// Mean time in ms that a response should take for each output token. It changes only `cairn_router_engines_needed`. 0: no target.
    pub target_tpot_ms: u64,
    /// Time in ms within which a request needs its first token. One that can't have it gets status 429. 0: no deadline.
    pub deadline_ms: u64,
    /// Longest wait in ms of a streamed request for room in the working set. After that, it waits only for its turn. Comments keep its
    /// connection open, unless this is below 20000.
    pub max_wait_ms: u64,
    /// The same for a request that isn't streamed. Keep it below the idle time of a load balancer before the router.
    pub max_silent_wait_ms: u64,
    /// Time in ms for which a request waits while its pool has no engine, before it gets status 503. The two limits above apply.
    pub wait_for_engine_ms: u64,
    /// Priority classes by name, such as `{ interactive = 10, batch = -10 }`. Higher numbers go first; requests without a class
    /// have 0. If there are classes, the router removes the engines' priority field and headers from requests.
    #[schemars(with = "serde_json::Value")]
    pub classes: BTreeMap<String, i32>,
    /// Whether engines get each request's class as its priority. Start them with priority scheduling first.
    pub engine_priorities: bool,
    /// Whether to follow llm-d's headers for objective, fairness id and target, and to let clients that aren't tenants name
    /// classes above 0. Set it if a gateway before the router controls these headers.
    pub trust_headers: bool,
}

impl Default for QueueConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            max_requests: 10_000,
            refuse_when_full: false,
            target_ttft_ms: 0,
            target_tpot_ms: 0,
            deadline_ms: 0,
            max_wait_ms: 3_600_000,
            max_silent_wait_ms: 45_000,
            wait_for_engine_ms: 0,
            classes: BTreeMap::new(),
            engine_priorities: false,
            trust_headers: false,
        }
    }
}
