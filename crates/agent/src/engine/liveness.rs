//! Whether an engine is alive although a metrics request failed.

use std::time::Duration;

use tokio::time::Instant;

use crate::engine_http::EngineHttpError;

/// An engine that neither answers nor publishes an event for this long is down. A long scheduler step or a large
/// request can block the API for some seconds.
const SILENCE_MAX: Duration = Duration::from_secs(6);

/// The last signs of life of one engine.
#[derive(Debug)]
pub(super) struct Liveness {
    last_sign: Instant,
    /// Number of event messages from the engine, as last seen.
    events: u64,
}

impl Liveness {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            last_sign: now,
            events: 0,
        }
    }

    /// The engine answered a request. `events` is the number of event messages so far.
    pub(super) fn answered(&mut self, now: Instant, events: u64) {
        (self.last_sign, self.events) = (now, events);
    }

    /// A request failed. Returns whether the engine still counts as alive.
    pub(super) fn failed(&mut self, now: Instant, error: &EngineHttpError, events: u64) -> bool {
        if events != self.events {
            self.answered(now, events);
        }
        error.is_late() && now.duration_since(self.last_sign) < SILENCE_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_answers_count_only_without_other_signs_of_life() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let late = EngineHttpError::Failed {
            path: "/metrics".to_owned(),
            cause: cairn_net::http::Error::Timeout(Duration::from_secs(3)),
        };
        let refused = EngineHttpError::Status {
            path: "/metrics".to_owned(),
            status: http::StatusCode::SERVICE_UNAVAILABLE,
        };
        let mut liveness = Liveness::new(start);
        liveness.answered(at(1), 10);
        assert!(liveness.failed(at(4), &late, 10));
        assert!(liveness.failed(at(6), &late, 11), "an event arrived");
        assert!(liveness.failed(at(11), &late, 11));
        assert!(!liveness.failed(at(12), &late, 11));
        liveness.answered(at(13), 11);
        assert!(
            !liveness.failed(at(14), &refused, 11),
            "the engine says that it is down"
        );
    }
}
