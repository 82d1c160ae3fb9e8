//! The settings of the queue.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_routing::{Claim, Micros, TargetShare, Targets};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Default of `max_silent_wait_ms`.
const SILENT_WAIT_MS: u64 = Claim::SILENT_WAIT.0 / 1_000;
/// Default of `keep_alive_after_ms`: the usual idle timeout of load balancers, 60 s, less a margin.
const KEEP_ALIVE_AFTER_MS: u64 = 55_000;
/// A limit on waits below this time, in ms, is meant for latency and says nothing about a load balancer.
const SHORT_WAIT_MS: u64 = 20_000;

/// The queue, in which requests of pools with the policy `kv` wait while the engines have no room.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct QueueConfig {
    /// Whether requests wait in the router. If not, each goes to an engine at once.
    pub enabled: bool,
    /// Number of waiting requests with which the queue is full. Waiting bodies may take half of `body_memory_bytes`. One tenant may have three quarters of
    /// both.
    pub max_requests: usize,
    /// Whether a full queue refuses the request that ranks last, with status 429. If not, further requests wait in order too, and
    /// none is held for the working set. A lower class or a tenant then gets status 429 beyond its share.
    pub refuse_when_full: bool,
    /// SLO for the time to first token (TTFT), in ms. Requests that can still meet it go first, and late ones keep a tenth of the
    /// engines' time. No request is rejected for it. `cairn_router_engines_needed` sizes the pool for it. 0: no SLO.
    pub target_ttft_ms: u64,
    /// SLO for a response's mean time per output token (TPOT), in ms. Requests go where they make the fewest responses miss it, and
    /// long prompts may wait for that. `cairn_router_engines_needed` sizes the pool for it. 0: no SLO.
    pub target_tpot_ms: u64,
    /// SLO attainment to size the pool for, from 0.01 to 1. Changes only `cairn_router_engines_needed`.
    #[schemars(with = "f64")]
    pub target_share: TargetShare,
    /// SLOs by the name of a priority class, such as `{ batch = { target_ttft_ms = 0, target_tpot_ms = 0 } }`. These SLOs replace the pool's.
    #[schemars(with = "serde_json::Value")]
    pub class_targets: BTreeMap<String, TargetsConfig>,
    /// Time in ms within which a request needs its first token. One that can't have it gets status 429. 0: no deadline.
    pub deadline_ms: u64,
    /// Longest time in ms for which the working set holds a request that has a keep-alive. After that, it waits only for its turn. A value
    /// below 20000 also turns the keep-alive off.
    pub max_wait_ms: u64,
    /// Longest time in ms for which the working set holds a request without a stream in silence. The request then gets a keep-alive,
    /// or else waits only for its turn. Keep it below the idle time of a load balancer before the router.
    pub max_silent_wait_ms: u64,
    /// Whether such a request gets status 200 and whitespace before its JSON, and stays held. A later error breaks the connection.
    /// Unset: true unless `max_silent_wait_ms` is below 20000.
    #[schemars(example = false)]
    pub keep_alive_without_stream: Option<bool>,
    /// Time in ms after which a silent stream gets status 200 and keep-alive lines. Later errors arrive as events, which SDKs don't
    /// retry. A lowered `max_silent_wait_ms` replaces the default, down to 20000. 0: no keep-alive for any request.
    pub keep_alive_after_ms: u64,
    /// Time in ms for which a request waits while its pool has no engine, before it gets status 503. The two limits above apply.
    pub wait_for_engine_ms: u64,
    /// Time in ms for which requests wait after all engines of their pool were paused. Then the pool counts as having no engine.
    pub wait_for_pause_ms: u64,
    /// Priority classes by name, such as `{ interactive = 10, batch = -10 }`. Higher numbers go first; requests without a class
    /// have 0. If there are classes, the router removes the engines' priority field and headers from requests.
    #[schemars(with = "serde_json::Value")]
    pub classes: BTreeMap<String, i32>,
    /// The priority class for each `service_tier` in a request's body, such as `{ flex = "batch", priority = "interactive" }`.
    /// The tenant's `highest_class` applies, and a class in a header comes first. Other tiers select no class.
    #[schemars(with = "serde_json::Value")]
    pub service_tiers: BTreeMap<String, String>,
    /// Whether engines get each request's class as its priority. Start them with priority scheduling first.
    pub engine_priorities: bool,
    /// Whether to follow llm-d's headers for objective, fairness id and SLOs, and to let clients that aren't tenants name
    /// classes above 0. Set it if a gateway before the router controls these headers.
    pub trust_headers: bool,
}

/// SLOs in ms that replace more general ones. 0: no SLO.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TargetsConfig {
    /// For the first token.
    pub target_ttft_ms: Option<u64>,
    /// For each later one.
    pub target_tpot_ms: Option<u64>,
}

impl TargetsConfig {
    /// These targets, and the `general` ones where there are none.
    pub(crate) fn over(self, general: Targets) -> Targets {
        let time = |ms| (ms > 0).then(|| Micros::from_ms(ms));
        Targets {
            first_token: self.target_ttft_ms.map_or(general.first_token, time),
            output_token: self.target_tpot_ms.map_or(general.output_token, time),
            share: general.share,
        }
    }
}

impl QueueConfig {
    /// The silence after which a stream gets its first keep-alive. `None`: the keep-alive is off.
    pub(crate) fn keep_alive_after(&self) -> Option<Duration> {
        let ms = match self.keep_alive_after_ms {
            // Operators lower that limit for a load balancer with a shorter idle timeout.
            KEEP_ALIVE_AFTER_MS if self.max_silent_wait_ms < SILENT_WAIT_MS => {
                self.max_silent_wait_ms.max(SHORT_WAIT_MS)
            }
            ms => ms,
        };
        (ms > 0 && self.max_wait_ms >= SHORT_WAIT_MS).then(|| Duration::from_millis(ms))
    }

    /// Whether a request without a stream may get a keep-alive.
    pub(crate) fn keeps_json_alive(&self) -> bool {
        let by_default = self.max_silent_wait_ms >= SHORT_WAIT_MS;
        self.keep_alive_without_stream.unwrap_or(by_default) && self.keep_alive_after().is_some()
    }

    pub(crate) fn targets(&self) -> Targets {
        let (target_ttft_ms, target_tpot_ms) = (Some(self.target_ttft_ms), Some(self.target_tpot_ms));
        TargetsConfig {
            target_ttft_ms,
            target_tpot_ms,
        }
        .over(Targets {
            share: self.target_share,
            ..Targets::default()
        })
    }
}

impl Default for QueueConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            max_requests: 10_000,
            refuse_when_full: false,
            target_ttft_ms: 0,
            target_tpot_ms: 0,
            target_share: TargetShare::default(),
            class_targets: BTreeMap::new(),
            deadline_ms: 0,
            max_wait_ms: 3_600_000,
            max_silent_wait_ms: SILENT_WAIT_MS,
            keep_alive_without_stream: None,
            keep_alive_after_ms: KEEP_ALIVE_AFTER_MS,
            wait_for_engine_ms: 0,
            wait_for_pause_ms: 120_000,
            classes: BTreeMap::new(),
            service_tiers: BTreeMap::new(),
            engine_priorities: false,
            trust_headers: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_alive_begins_just_before_the_idle_timeout() {
        for (settings, seconds) in [
            ("", Some(55)),
            ("max_silent_wait_ms = 3600000", Some(55)),
            ("max_silent_wait_ms = 25000", Some(25)),
            ("max_silent_wait_ms = 100", Some(20)),
            ("max_silent_wait_ms = 100\nkeep_alive_after_ms = 290000", Some(290)),
            ("keep_alive_after_ms = 0", None),
            ("max_wait_ms = 19000", None),
        ] {
            let queue: QueueConfig = toml::from_str(settings).unwrap();
            assert_eq!(queue.keep_alive_after(), seconds.map(Duration::from_secs), "{settings}");
        }
    }
}
