//! Latency histograms with vLLM's bucket bounds.

use prometheus_client::metrics::histogram::Histogram;

/// Bucket bounds of `time_to_first_token_seconds`, in seconds.
const FIRST_TOKEN_EDGES: &[f64] = &[
    0.001, 0.005, 0.01, 0.02, 0.04, 0.06, 0.08, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0, 20.0, 40.0, 80.0,
    160.0, 640.0, 2560.0,
];
/// Bucket bounds of `inter_token_latency_seconds`, in seconds.
const INTER_TOKEN_EDGES: &[f64] = &[
    0.01, 0.025, 0.05, 0.075, 0.1, 0.15, 0.2, 0.3, 0.4, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0, 20.0, 40.0, 80.0,
];
/// Bucket bounds of `e2e_request_latency_seconds` and `request_queue_time_seconds`, in seconds.
const REQUEST_EDGES: &[f64] = &[
    0.3, 0.5, 0.8, 1.0, 1.5, 2.0, 2.5, 5.0, 10.0, 15.0, 20.0, 30.0, 40.0, 50.0, 60.0, 120.0, 240.0, 480.0, 960.0,
    1920.0, 7680.0,
];

/// The histograms of one rank, in seconds. Clones share the counts.
#[derive(Clone, Debug)]
pub(crate) struct Histograms {
    pub(crate) first_token: Histogram,
    pub(crate) inter_token: Histogram,
    pub(crate) queue: Histogram,
    pub(crate) prefill: Histogram,
    pub(crate) request: Histogram,
}

impl Default for Histograms {
    fn default() -> Self {
        Self {
            first_token: Histogram::new(FIRST_TOKEN_EDGES.iter().copied()),
            inter_token: Histogram::new(INTER_TOKEN_EDGES.iter().copied()),
            queue: Histogram::new(REQUEST_EDGES.iter().copied()),
            prefill: Histogram::new(REQUEST_EDGES.iter().copied()),
            request: Histogram::new(REQUEST_EDGES.iter().copied()),
        }
    }
}
