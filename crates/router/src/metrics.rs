//! The router's metrics: names, units, label values and bucket borders. Label values are constants, or names from
//! the configuration or the fleet.

pub(crate) mod at_zero;
pub(crate) mod deleted;
pub(crate) mod distribution;
pub(crate) mod exits;
pub(crate) mod features;
pub(crate) mod history;
pub(crate) mod interruption;
mod latency;
pub(crate) mod queue;
pub(crate) mod savings;
pub(crate) mod targets;
pub(crate) mod traffic;
mod traffic_series;

use std::hash::Hash;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use cairn_telemetry::SharedRegistry;
use cairn_telemetry::metrics::LATENCY_SECONDS;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Metric, Registry};

pub(crate) use crate::metrics::queue::PoolLabel;
use crate::metrics::savings::Savings;

/// Label of metrics by cache tier.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct TierLabel {
    /// One of the values in the metric's help text.
    pub tier: &'static str,
}

/// Labels of the requests metric.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct RequestLabels {
    /// `chat`, `completions`, `responses`, `messages`, `generate`, `embeddings`, `tokens`, `invocations`, `other`.
    pub endpoint: &'static str,
    /// Status code or status class: `2xx`, `4xx`, `429`, `5xx`, `503`, `other`.
    pub status: &'static str,
}

/// A single `reason` label.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct Reason {
    /// One of the values in the metric's help text.
    pub reason: &'static str,
}

/// Labels of the findings metric.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct FindingLabels {
    #[prometheus(flatten)]
    pub pool: PoolLabel,
    /// Name of the fault.
    pub check: String,
    /// `error`, `warning` or `note`.
    pub severity: String,
}

/// Labels of the decisions metric.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct PolicyLabel {
    /// Name of the policy.
    pub policy: &'static str,
    /// The known form of the prompt: `tokens`, `partial_tokens` or `text`.
    pub basis: &'static str,
}

/// Number of label sets whose counters are cached. The first label sets to appear cover most requests.
const CACHED_LABEL_SETS: usize = 8;

/// A family of counters for metrics that every request increments. A lookup in the family itself hashes the labels and
/// takes a lock; the cache avoids both.
pub(crate) struct CachedFamily<L> {
    family: Family<L, Counter>,
    cached: Arc<[OnceLock<(L, Counter)>; CACHED_LABEL_SETS]>,
}

impl<L: Clone + Eq + Hash> CachedFamily<L> {
    /// Caches counters of `family`.
    fn new(family: Family<L, Counter>) -> Self {
        Self {
            family,
            cached: Arc::default(),
        }
    }

    /// Increments the counter of `labels`.
    pub(crate) fn inc(&self, labels: &L) {
        for slot in &*self.cached {
            let (known, counter) = slot.get_or_init(|| (labels.clone(), self.family.get_or_create(labels).clone()));
            if known == labels {
                counter.inc();
                return;
            }
        }
        self.family.get_or_create(labels).inc();
    }
}

impl<L> Clone for CachedFamily<L> {
    fn clone(&self) -> Self {
        Self {
            family: self.family.clone(),
            cached: Arc::clone(&self.cached),
        }
    }
}

/// All metrics. Clones share the values.
#[derive(Clone)]
pub(crate) struct Metrics {
    pub registry: SharedRegistry,
    pub requests: CachedFamily<RequestLabels>,
    pub rejected: Family<Reason, Counter>,
    pub no_engine: Family<PoolLabel, Counter>,
    pub findings: Family<FindingLabels, Gauge>,
    /// All responses, and the failed responses: status 429 or 5xx, or broken off later. Findings and the history use
    /// both counters. Dashboard and alerts add up the same from `requests` and `responses_ended`.
    pub answered: Counter,
    pub failed: Counter,
    pub responses_ended: CachedFamily<Reason>,
    pub retries: Family<Reason, Counter>,
    pub interrupted: Family<Reason, Counter>,
    pub kept_bytes: Gauge,
    pub decisions: CachedFamily<PolicyLabel>,
    pub features: features::Features,
    pub hand_over_copies: Family<Reason, Counter>,
    pub shadow: Family<Reason, Counter>,
    pub shadow_new_tokens: Counter,
    pub new_tokens: Counter,
    pub tokenize_degraded: Family<Reason, Counter>,
    pub ready: Gauge,
    pub configuration_version: Gauge,
    pub in_flight: Gauge,
    pub reservations: Gauge,
    pub router_seconds: Histogram,
    pub tokenize_seconds: Histogram,
    pub overlap_tokens: Counter,
    pub overlap_tier_tokens: Family<TierLabel, Counter>,
    pub prompt_tokens: Counter,
    pub predicted_tokens: Counter,
    pub cached_tokens: Counter,
    pub audited_prompt_tokens: Counter,
    pub prediction_error_ratio: Gauge<f64, AtomicU64>,
    pub splits: Family<Reason, Counter>,
    /// Requests for another router, by outcome.
    pub passed_through: Family<Reason, Counter>,
    pub key_checks: Counter,
    pub view_applied_index: Gauge,
    pub view_age_ms: Gauge,
    pub view_switches: Family<Reason, Counter>,
    pub bounded: Family<Reason, Counter>,
    pub samples: Family<Reason, Counter>,
    pub queue: queue::QueueMetrics,
    pub targets: targets::TargetMetrics,
    pub savings: Arc<Savings>,
    pub traffic: Arc<traffic::Traffic>,
}

impl Metrics {
    /// Ends the series of the tenants and models that no longer exist, after time for a last scrape.
    pub(crate) fn forget_deleted(&self, existing: deleted::Existing<'_>, now: std::time::Instant) {
        self.traffic.forget_deleted(existing, now);
        self.savings.forget_deleted(existing, now);
    }

    /// Registers all metrics in a new registry.
    pub(crate) fn new() -> Self {
        let registry = SharedRegistry::new();
        registry.with(|r| {
            let r = r.sub_registry_with_prefix("cairn_router");
            let traffic = Arc::new(traffic::Traffic::new(Instant::now()));
 traffic_series::register(r, &traffic);
            Self {
                registry: registry.clone(),
                requests: CachedFamily::new(add(r, "requests", "Responses by endpoint and status class")),
                rejected: add(
                    r,
                    "refused",
                    "Requests that the router answered with an error of its own, by error code",
                ),
                no_engine: add(r, "no_engine", "Requests for a known model that no engine could take, by pool"),
                findings: add(r, "findings", "Workers and pools with a fault that `cairn doctor` reports, by its name"),
                answered: Counter::default(),
                failed: Counter::default(),
                responses_ended: CachedFamily::new(add(
                    r,
                    "streams_ended",
                    "Engine responses by outcome: done, client_gone (client disconnected), upstream_cut \
                     (engine's connection broke, or it was given up), aborted, failed (error after status 200), empty (status \
                     200 without a token)",
                )),
                retries: add(
                    r,
                    "retries",
                    "Retries by cause: cut (engine's connection broke), error (status 5xx, or an error before any \
                     output), empty (status 200 without a token), edit (engine refused what the router added), back_pressure (status 429 or 503), stalled (engine \
                     makes no progress), gateway (a gateway used another endpoint than the picked one). \
                     no_budget: retries that the retry budget prevented. Retries after refused connections \
                     aren't counted",
                ),
                interrupted: add(
                    r,
                    "streams_interrupted",
                    "With continue_streams, streams whose engine failed: continued, or why not. Because of the request: api, \
                     several, structured, sampling, details, prompt. Because of the answer: tool_call, text_differs. Otherwise: \
                     no_tokenizer, memory, no_ids, no_engine, attempts, ids_ignored, failed_again",
                ),
                kept_bytes: add(r, "kept_bytes", "Memory of the bodies and token ids that are kept to continue streams"),
                decisions: CachedFamily::new(add(
                    r,
                    "decisions",
                    "Routing decisions by policy and by what was known of the prompt: tokens, partial_tokens, \
                     text",
                )),
                features: features::Features::default(),
                hand_over_copies: add(
                    r,
                    "hand_over_copies",
                    "Copies of turns that stayed on a draining engine, sent to another one with one output token: done or failed",
                ),
                shadow: add(
                    r,
                    "shadow",
                    "Routing decisions by the shadow policy's choice: same (worker), other",
                ),
                shadow_new_tokens: add(
                    r,
                    "shadow_new_tokens",
                    "Prompt tokens that engines would have computed under the shadow policy",
                ),
                new_tokens: add(
                    r,
                    "shadowed_new_tokens",
                    "Prompt tokens that engines had to compute under the live policy while there was a shadow \
                     policy",
                ),
                tokenize_degraded: add(
                    r,
                    "tokenize_degraded",
                    "Requests with missing or incomplete token ids: budget (tokenizing took too long), \
                     no_tokenizer, template (template or tokenizer failed), mismatch (ids differ from the \
                     engine's), media (image, audio or video), unsupported (the engine makes the prompt from \
                     more than the request)",
                ),
                configuration_version: add(r, "configuration_version", "Version of the cluster's configuration that the router serves with; 0 for none"),
                ready: add(r, "ready", "1 if the router can serve requests, like /readyz, else 0"),
                in_flight: add(r, "in_flight", "Requests whose response hasn't ended"),
                reservations: add(r, "reservations", "Requests that are counted as load of a worker"),
                router_seconds: add_seconds(
                    r,
                    "overhead_seconds",
                    "Time from a request's arrival until the router sends it to an engine or lets it wait",
                ),
                tokenize_seconds: add_seconds(r, "tokenize_seconds", "Time to tokenize a request's prompts"),
                overlap_tokens: add(
                    r,
                    "overlap_tokens",
                    "Prompt tokens that the chosen worker had cached according to the router's copy of the \
                     index",
                ),
                overlap_tier_tokens: add(
                    r,
                    "overlap_tier_tokens",
                    "Prompt tokens that the chosen worker could reuse according to the router's copy of the index, by \
                     tier: gpu, cpu, peer, shared",
                ),
                prompt_tokens: add(r, "prompt_tokens", "Prompt tokens of all routing decisions"),
                predicted_tokens: add(
                    r,
                    "predicted_tokens",
                    "Predicted number of cached prompt tokens, for requests whose engine reported the actual \
                     one",
                ),
                cached_tokens: add(
                    r,
                    "cached_tokens",
                    "Actual number of cached prompt tokens, for requests whose engine reported it",
                ),
                audited_prompt_tokens: add(
                    r,
                    "audited_prompt_tokens",
                    "Prompt tokens of requests whose engine reported the number of cached ones",
                ),
                prediction_error_ratio: add(
                    r,
                    "prediction_drift_ratio",
                    "Running mean of |predicted - cached| / prompt tokens per request",
                ),
                passed_through: add(
                    r,
                    "passed_through",
                    "Requests for another router: passed, failed, or routed by Cairn because of unreachable, broken, frozen or loop",
                ),
key_checks: add(r, "key_checks", "Requests for one token that asked another router whether it serves a client"),
                splits: add(
                    r,
                    "splits",
                    "Attempts at disaggregated requests: done, no_transfer (the prefill engine has no KV \
                     connector, so the decode engine computed the prompt), transfer_failed (it computed the \
                     prompt because it couldn't fetch the blocks), prefill_refused and decode_refused (rejected by \
                     that engine), prefill_failed, decode_failed, bootstrap_failed (either engine failed, \
                     with SGLang), sidecar (left to llm-d's sidecar by the picker)",
                ),
                view_applied_index: add(
                    r,
                    "view_applied_index",
                    "Log index up to which the router's copy of the index is applied",
                ),
                view_age_ms: add(
                    r,
                    "view_age_ms",
                    "Age of the router's copy of the index: time since its index node last had contact with a \
                     quorum",
                ),
                view_switches: add(
                    r,
                    "view_switches",
                    "Switches to the next index node by cause: unreachable, broken, closed, silent, behind, incomplete, stale (no \
                     quorum), unreadable",
                ),
                bounded: add(
                    r,
                    "bounded",
                    "Limits that were hit: soft (load frame dropped, index node too slow), reused (cache \
                     reuse report dropped), asked_tokens (cache of engines' token ids cleared)",
                ),
                samples: add(
                    r,
                    "tokenizer_samples",
                    "Sampled prompts whose token ids were compared with the reference encoder's: same, \
                     different",
                ),
                queue: queue::QueueMetrics::new(r),
                targets: targets::TargetMetrics::default(),
 traffic,
                savings: Arc::new(Savings::new(r)),
            }
        })
    }
}

/// Registers and returns a metric.
fn add<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
    let metric = M::default();
    registry.register(name, help, metric.clone());
    metric
}

/// Registers and returns a histogram of latencies.
fn add_seconds(registry: &mut Registry, name: &str, help: &str) -> Histogram {
    let histogram = Histogram::new(LATENCY_SECONDS);
    registry.register(name, help, histogram.clone());
    histogram
}

/// Label value of a status code.
pub(crate) fn status_class(status: http::StatusCode) -> &'static str {
    match status.as_u16() {
        429 => "429",
        503 => "503",
        200..=299 => "2xx",
        400..=499 => "4xx",
        500..=599 => "5xx",
        _ => "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_sets_count_whether_cached_or_not() {
        const NAMES: [&str; CACHED_LABEL_SETS + 2] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
        let counters = CachedFamily::new(Family::default());
        for reason in NAMES.iter().chain(&NAMES) {
            counters.inc(&Reason { reason });
        }
        for reason in NAMES {
            assert_eq!(counters.family.get_or_create(&Reason { reason }).get(), 2, "{reason}");
        }
    }
}
