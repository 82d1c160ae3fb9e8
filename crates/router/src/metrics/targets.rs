//! The outcomes of requests with latency targets.

use prometheus_client::metrics::counter::Counter;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    InTime,
    LateFirstToken,
    SlowResponse,
    Unserved,
}

impl Outcome {
    pub(super) const ALL: [Self; 4] = [Self::InTime, Self::LateFirstToken, Self::SlowResponse, Self::Unserved];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::InTime => "in_time",
            Self::LateFirstToken => "late_first_token",
            Self::SlowResponse => "slow_response",
            Self::Unserved => "unserved",
        }
    }
}

/// The outcomes of all pools together, for the console's history. Clones share the values.
#[derive(Clone, Default)]
pub(crate) struct TargetMetrics {
    pub all: Counter,
    pub in_time: Counter,
}

impl TargetMetrics {
    pub(crate) fn count(&self, outcome: Outcome) {
        self.all.inc();
        self.in_time.inc_by((outcome == Outcome::InTime).into());
    }
}
