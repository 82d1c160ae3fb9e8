//! Metrics by pool: of the queue, of the demand by which pools are scaled, and of the model behind both.

use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Metric, Registry};

use super::exits::Left;

/// Label of metrics by pool.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct PoolLabel {
    pool: String,
}

impl PoolLabel {
    pub(crate) fn of(pool: &str) -> Self {
        Self { pool: pool.to_owned() }
    }
}

/// Labels of metrics by pool and reason.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct PoolReason {
    /// One of the values in the metric's help text.
    pub reason: &'static str,
    #[prometheus(flatten)]
    pub pool: PoolLabel,
}

/// Labels of metrics by pool and role.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct PoolRole {
    pub role: &'static str,
    #[prometheus(flatten)]
    pub pool: PoolLabel,
}

/// Labels of metrics by pool and predicted time.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct PoolTime {
    pub time: &'static str,
    #[prometheus(flatten)]
    pub pool: PoolLabel,
}

/// The metrics by pool. Clones share the values.
#[derive(Clone)]
pub(crate) struct QueueMetrics {
    pub requests: Family<PoolReason, Gauge>,
    pub bytes: Family<PoolLabel, Gauge>,
    pub wait_seconds: Histogram,
    exits: Family<PoolReason, Counter>,
    /// The exits for a deadline in all pools. Only findings read this.
    pub missed_deadlines: Counter,
    pub saturation: Family<PoolLabel, Gauge<f64, AtomicU64>>,
    pub engines_needed: Family<PoolReason, Gauge<f64, AtomicU64>>,
    pub engines_needed_by_role: Family<PoolRole, Gauge<f64, AtomicU64>>,
    pub model_error_ratio: Family<PoolTime, Gauge<f64, AtomicU64>>,
}

impl QueueMetrics {
    pub(crate) fn count_exit(&self, pool: &str, left: Left) {
        let (reason, pool) = (left.as_str(), PoolLabel::of(pool));
        self.exits.get_or_create(&PoolReason { reason, pool }).inc();
        self.missed_deadlines.inc_by((left == Left::Deadline).into());
    }

    pub(crate) fn new(r: &mut Registry) -> Self {
        fn add<M: Metric + Clone>(registry: &mut Registry, name: &str, help: &str, metric: M) -> M {
            registry.register(name, help, metric.clone());
            metric
        }
        let waits = Histogram::new(exponential_buckets(0.01, 2.0, 17));
        Self {
            requests: add(
                r,
                "queue_requests",
                "Requests that wait in this router: engines_busy, working_set, no_engine",
                Family::default(),
            ),
            bytes: add(
                r,
                "queue_bytes",
                "Bodies of the requests that wait in this router",
                Family::default(),
            ),
            wait_seconds: add(
                r,
                "queue_wait_seconds",
                "Time in the queue, of the requests that waited",
                waits,
            ),
            exits: add(
                r,
                "queue_exits",
                "Requests that have waited, or that the queue has refused. Sent: turn, overdue, hold_ended, shutdown. \
                 Not sent: deadline, shed, queue_full, no_worker, quarantined, client_timeout, client_left",
                Family::default(),
            ),
            missed_deadlines: Counter::default(),
            saturation: add(
                r,
                "saturation",
                "Engines that a pool needs for each one that it has",
                Family::default(),
            ),
            engines_needed: add(
                r,
                "engines_needed",
                "Engines that a pool's demand needs: compute, working_set",
                Family::default(),
            ),
            engines_needed_by_role: add(
                r,
                "engines_needed_by_role",
                "Engines of each role that a pool with prefill engines needs: prefill, decode",
                Family::default(),
            ),
            model_error_ratio: add(
                r,
                "model_error_ratio",
                "Median error of the predicted times of a pool's last 128 responses: first_token, output_token",
                Family::default(),
            ),
        }
    }
}
