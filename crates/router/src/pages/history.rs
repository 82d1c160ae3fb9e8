//! `GET /cairn/history`: an hour of samples of requests, cache hits and latencies.

use serde::{Deserialize, Serialize};

/// The samples after the requested time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Samples {
    /// Time between two samples.
    pub step_ms: u64,
    /// Oldest first.
    pub samples: Vec<Sample>,
}

/// The measurements of one step.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Sample {
    /// End of the step in ms since the Unix epoch.
    pub at_ms: u64,
    /// Requests that the router was serving then.
    pub in_flight: usize,
    /// The increase during the step.
    #[serde(flatten)]
    pub counts: Counts,
    /// Median TTFT of streams, without batch classes. All quantiles are `None` without an observation.
    pub ttft_p50_ms: Option<f64>,
    /// 95th percentile of TTFT.
    pub ttft_p95_ms: Option<f64>,
    /// Median TPOT.
    #[serde(default)]
    pub tpot_p50_ms: Option<f64>,
    /// 95th percentile of TPOT.
    #[serde(default)]
    pub tpot_p95_ms: Option<f64>,
}

/// Counters of prompt tokens and requests.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Counts {
    /// All responses.
    pub requests: u64,
    /// Responses with status 429 or a server error.
    pub failures: u64,
    /// Prompt tokens of all decisions.
    pub prompt_tokens: u64,
    /// Prompt tokens that the chosen worker had cached, by the router's view.
    pub predicted_tokens: u64,
    /// Prompt tokens of responses whose engine reported how many were cached.
    pub reported_prompt_tokens: u64,
    /// The part of `reported_prompt_tokens` that was cached.
    pub reported_cached_tokens: u64,
    /// The part of `reported_prompt_tokens` that the router had predicted as cached.
    pub reported_predicted_tokens: u64,
    /// Requests with an SLO.
    pub target_requests: u64,
    /// Requests that have met every SLO.
    pub requests_in_time: u64,
}
