//! The router's page of workers, and what happened in the last minute.

use anyhow::Context;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The part of `/cairn/fleet` that the table shows.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Fleet {
    /// Name of the router.
    pub router: String,
    /// Number of the routers whose requests the summary lacks.
    #[serde(default)]
    pub other_routers: usize,
    /// Requests that the router is serving.
    pub in_flight: u64,
    /// The router's copy of the index.
    pub view: View,
    /// Number of all workers.
    pub workers_total: usize,
    /// The workers.
    pub workers: Vec<Worker>,
}

/// State of the router's copy of the index.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct View {
    /// `current`, `last` or `absent`.
    pub state: String,
}

/// One worker. Workers that aren't in the index have no cache data.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Worker {
    /// The engine's URL and the rank.
    pub worker: String,
    /// Name of the worker's pool.
    pub pool: String,
    /// `both`, `prefill` or `decode`.
    pub role: String,
    /// `ready`, or why the worker gets no requests.
    pub state: String,
    /// `exact`, or why the index doesn't know the worker's caches exactly.
    pub sync_state: String,
    /// Requests from all routers.
    pub in_flight: u64,
    /// Requests in flight without a first token.
    pub waiting: u64,
    /// Share of the KV cache that running requests use.
    pub kv_usage: Option<f64>,
    /// Cached tokens in GPU memory.
    pub gpu_tokens: Option<u64>,
    /// Most tokens that fit there; 0: unknown.
    pub gpu_capacity_tokens: Option<u64>,
    /// Cached tokens in CPU memory.
    pub cpu_tokens: Option<u64>,
    /// Cached tokens in shared storage.
    pub shared_tokens: Option<u64>,
}

impl Fleet {
    /// Reads the page.
    pub fn parse(page: Value) -> anyhow::Result<Self> {
        serde_json::from_value(page)
            .context("the router's page of workers has another format; use its release of cairn")
    }

    /// One line about the router.
    pub fn summary(&self, last_minute: &LastMinute) -> String {
        let ready = self.workers.iter().filter(|worker| worker.state == "ready").count();
        let optional = |value: Option<String>| value.unwrap_or_else(|| "-".to_owned());
        let part = match self.other_routers {
            0 => String::new(),
            others => format!(" (1 of {} routers)", others + 1),
        };
        format!(
            "{}{part}  {ready} of {} workers ready  {} in flight  {:.1} requests/s  {} tokens reused  TTFT p95 {}",
            self.router,
            self.workers_total,
            self.in_flight,
            last_minute.requests_per_s,
            optional(last_minute.reused_share.map(percent)),
            optional(last_minute.ttft_p95_ms.map(|ms| format!("{ms:.0} ms"))),
        )
    }

    /// The problem with the router's copy of the index; empty if there is none.
    pub fn view_problem(&self) -> &'static str {
        match self.view.state.as_str() {
            "current" => "",
            // Also if none is configured.
            "absent" => "without an index",
            _ => "the index doesn't respond",
        }
    }
}

/// A share as text.
pub fn percent(share: f64) -> String {
    format!("{:.0}%", share * 100.0)
}

/// Sums over the samples of a minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct LastMinute {
    /// Responses per second.
    pub requests_per_s: f64,
    /// Responses with status 429 or a server error.
    pub failures: f64,
    /// Share of prompt tokens that engines reused by the engines' reports, or by the router's prediction if none
    /// reported.
    pub reused_share: Option<f64>,
    /// The highest 95th percentile of the time to first token of all samples.
    pub ttft_p95_ms: Option<f64>,
}

impl LastMinute {
    /// Reads the samples of `/cairn/history`.
    pub fn parse(history: &Value) -> Self {
        let samples = history["samples"].as_array().map(Vec::as_slice).unwrap_or_default();
        let sum = |key: &str| samples.iter().filter_map(|sample| sample[key].as_f64()).sum::<f64>();
        let seconds = samples.len() as f64 * history["step_ms"].as_f64().unwrap_or_default() / 1e3;
        let share = |part: &str, whole: &str| {
            Some(sum(whole))
                .filter(|whole| *whole > 0.0)
                .map(|whole| sum(part) / whole)
        };
        Self {
            requests_per_s: if seconds > 0.0 { sum("requests") / seconds } else { 0.0 },
            failures: sum("failures"),
            reused_share: share("reported_cached_tokens", "reported_prompt_tokens")
                .or_else(|| share("predicted_tokens", "prompt_tokens")),
            ttft_p95_ms: samples
                .iter()
                .filter_map(|sample| sample["ttft_p95_ms"].as_f64())
                .max_by(f64::total_cmp),
        }
    }
}
