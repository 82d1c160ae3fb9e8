//! The metric of requests with latency targets.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use super::queue::PoolLabel;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    InTime,
    LateFirstToken,
    SlowResponse,
    Unserved,
}

impl Outcome {
    const ALL: [Self; 4] = [Self::InTime, Self::LateFirstToken, Self::SlowResponse, Self::Unserved];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::InTime => "in_time",
            Self::LateFirstToken => "late_first_token",
            Self::SlowResponse => "slow_response",
            Self::Unserved => "unserved",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    outcome: &'static str,
    #[prometheus(flatten)]
    pool: PoolLabel,
}

/// The SLO counters. Clones share the values.
#[derive(Clone, Default)]
pub(crate) struct TargetMetrics {
    by_pool: Family<Labels, Counter>,
    /// The sums of all pools, for the console.
    pub all: Counter,
    pub in_time: Counter,
}

impl TargetMetrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let help = "Requests with a TTFT or TPOT SLO: in_time, late_first_token, slow_response, unserved";
        registry.register("target_requests", help, metrics.by_pool.clone());
        metrics
    }

    /// The number of a pool's requests that had an SLO, and the number that missed an SLO.
    pub(crate) fn judged_and_missed(&self, pool: &str) -> (u64, u64) {
        let [in_time, missed @ ..] = Outcome::ALL.map(|outcome| {
            let (outcome, pool) = (outcome.as_str(), PoolLabel::of(pool));
            let counter = self.by_pool.get(&Labels { outcome, pool });
            counter.map_or(0, |counter| counter.get())
        });
        let missed: u64 = missed.iter().sum();
        (in_time + missed, missed)
    }

    pub(crate) fn count(&self, pool: &str, outcome: Outcome) {
        // All series of a pool exist together. Otherwise a share of 0 would be no value at all.
        let mut labels = Labels {
            outcome: "",
            pool: PoolLabel::of(pool),
        };
        for other in Outcome::ALL {
            labels.outcome = other.as_str();
            self.by_pool.get_or_create(&labels).inc_by((other == outcome).into());
        }
        self.all.inc();
        self.in_time.inc_by((outcome == Outcome::InTime).into());
    }
}
