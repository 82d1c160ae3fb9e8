//! `GET /cairn/traffic`: work and latency by pool, priority class and tenant.

use serde::{Deserialize, Serialize};

/// The rows of all groups that had requests in a period.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Table {
    /// Length of the period, which ends now.
    pub seconds: u64,
    /// By name.
    pub rows: Vec<Row>,
}

/// The requests of one tenant to one pool, in one class. A name that doesn't apply is empty.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Row {
    /// Name of the pool.
    pub pool: String,
    /// Name of the priority class.
    pub class: String,
    /// Name of the tenant.
    pub tenant: String,
    /// Whether the class is meant to wait.
    pub is_batch: bool,
    /// Finished requests.
    pub requests: u64,
    /// Requests that got status 429 or 5xx, or whose response broke off.
    pub failed: u64,
    /// Requests that got another status of 400 or above.
    #[serde(default)]
    pub invalid: u64,
    /// Tokens of the prompts.
    pub input_tokens: u64,
    /// Tokens of the responses.
    pub output_tokens: u64,
    /// Requests with an SLO.
    pub slo_requests: u64,
    /// Requests that have met every SLO.
    pub slo_met: u64,
    /// Median TTFT. All quantiles are `None` without an observation.
    pub ttft_p50_ms: Option<f64>,
    /// 95th percentile of TTFT.
    pub ttft_p95_ms: Option<f64>,
    /// Median TPOT.
    pub tpot_p50_ms: Option<f64>,
    /// 95th percentile of TPOT.
    pub tpot_p95_ms: Option<f64>,
    /// Median time of a whole request.
    pub duration_p50_ms: Option<f64>,
    /// 95th percentile of that time.
    pub duration_p95_ms: Option<f64>,
    /// Unlike quantiles, buckets can be added up over rows and routers.
    pub ttft_buckets: Vec<Bucket>,
    /// The same for TPOT.
    pub tpot_buckets: Vec<Bucket>,
}

/// A bucket's lower and upper bound in ms, and its count. The last bucket has no upper bound.
pub type Bucket<N = u64> = (f64, Option<f64>, N);
