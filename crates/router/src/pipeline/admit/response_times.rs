//! How long responses take from their dispatch, so that no request is dispatched too late for its client's timeout.
//!
//! In a long queue, every request leaves at the last moment that is allowed. So the estimate is the longest recent
//! time and not the mean: each longer response would be generated for nobody.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Number of responses of a kind that are remembered.
const RESPONSES_KEPT: usize = 32;
/// Maximum number of kinds. Pools and classes come and go.
const KINDS_MAX: usize = 4_096;
/// The next response may take this many times as long. A response that its client has left also raises the estimate by
/// this factor.
const MARGIN: f64 = 1.25;
/// Least share of a timeout that is kept for the response, and for the wait.
const SHARE_MIN: f64 = 0.1;

/// Requests whose responses take similar times.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ResponseKind {
    pub pool: u64,
    pub class: i32,
    /// The binary logarithm of `max_tokens`.
    pub length: Option<u32>,
}

/// The times of the latest responses.
#[derive(Default)]
pub(crate) struct ResponseTimes(Mutex<HashMap<ResponseKind, VecDeque<Duration>>>);

/// Times a response until dropped.
pub(crate) struct Stopwatch {
    times: Arc<ResponseTimes>,
    kind: ResponseKind,
    started: Instant,
}

impl ResponseTimes {
    pub(crate) fn start(self: &Arc<Self>, kind: ResponseKind) -> Stopwatch {
        Stopwatch {
            times: Arc::clone(self),
            kind,
            started: Instant::now(),
        }
    }

    /// The longest wait after which a response still ends within `timeout`.
    pub(crate) fn longest_wait(&self, kind: &ResponseKind, timeout: Duration) -> Duration {
        let longest = self.0.lock().get(kind).and_then(|times| times.iter().max().copied());
        let share = MARGIN * longest.unwrap_or_default().as_secs_f64() / timeout.as_secs_f64().max(1e-9);
        timeout.mul_f64(1.0 - share.clamp(SHARE_MIN, 1.0 - SHARE_MIN))
    }

    fn add(&self, kind: &ResponseKind, time: Duration) {
        let mut kinds = self.0.lock();
        if kinds.len() >= KINDS_MAX {
            kinds.clear();
        }
        let times = kinds.entry(kind.clone()).or_default();
        times.truncate(RESPONSES_KEPT - 1);
        times.push_front(time);
    }
}

impl Drop for Stopwatch {
    fn drop(&mut self) {
        self.times.add(&self.kind, self.started.elapsed());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_leaves_time_for_the_longest_recent_response() {
        let times = ResponseTimes::default();
        let kind = |length| ResponseKind {
            pool: 1,
            class: 0,
            length,
        };
        let wait = |length| {
            let wait = times.longest_wait(&kind(length), Duration::from_secs(600));
            wait.as_secs_f64().round()
        };
        let add = |seconds| times.add(&kind(None), Duration::from_secs(seconds));
        [40, 200, 80].into_iter().for_each(add);
        assert_eq!([wait(None), wait(Some(4))], [350.0, 540.0]);
        add(900);
        assert_eq!(wait(None), 60.0);
        [80; RESPONSES_KEPT].into_iter().for_each(add);
        assert_eq!(wait(None), 500.0);
    }
}
