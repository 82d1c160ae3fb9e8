//! How long responses take from their dispatch, so that no request is dispatched too late for its client's timeout.
//!
//! In a long queue, every request leaves at the last moment that is allowed. So the estimate is the longest recent
//! time and not the mean: each longer response would be generated for nobody.
//!
//! That estimate is far too long for most responses, and in a short queue it would only reject requests that can be served.
//! So it applies only after a *near miss*: a request of the same kind has waited, and has then ended close to its timeout.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Number of responses of a kind that are remembered.
const RESPONSES_KEPT: usize = 32;
/// Maximum number of kinds. Pools, classes and owners come and go.
const KINDS_MAX: usize = 4_096;
/// The next response may take this many times as long. A response that its client has left also raises the estimate by
/// this factor.
const MARGIN: f64 = 1.25;
/// Least share of a timeout that is kept for the response, and for the wait.
const SHARE_MIN: f64 = 0.1;
/// A near miss counts for this number of timeouts. A queue that stays long then
/// wastes less than a tenth of the engines' time on the next one.
const NEAR_MISS_TIMEOUTS: u32 = 10;

/// Requests whose responses take similar times.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ResponseKind {
    pub pool: u64,
    pub class: i32,
    /// See [`cairn_routing::Claim::owner`].
    pub owner: u64,
    /// The binary logarithm of `max_tokens`.
    pub length: Option<u32>,
    /// The binary logarithm of the timeout in milliseconds. It tells the applications of one owner apart.
    pub timeout: Option<u32>,
}

/// A request whose client waits for a limited time.
pub(crate) struct TimedRequest {
    pub kind: ResponseKind,
    pub received: Instant,
    pub timeout: Duration,
}

/// The times of the latest responses.
#[derive(Default)]
pub(crate) struct ResponseTimes(Mutex<HashMap<ResponseKind, RecentResponses>>);

#[derive(Default)]
struct RecentResponses {
    /// The newest first.
    times: VecDeque<Duration>,
    near_miss: Option<Instant>,
}

/// Times a response until dropped.
pub(crate) struct Stopwatch {
    times: Arc<ResponseTimes>,
    request: TimedRequest,
    started: Instant,
}

impl ResponseTimes {
    pub(crate) fn start(self: &Arc<Self>, request: TimedRequest) -> Stopwatch {
        Stopwatch {
            times: Arc::clone(self),
            request,
            started: Instant::now(),
        }
    }

    /// The longest wait after which a response still ends within the request's timeout.
    pub(crate) fn longest_wait(&self, request: &TimedRequest) -> Duration {
        let timeout = request.timeout;
        let is_recent = |at| request.received.saturating_duration_since(at) / NEAR_MISS_TIMEOUTS < timeout;
        let longest = (self.0.lock().get(&request.kind))
            .filter(|recent| recent.near_miss.is_some_and(is_recent))
            .and_then(|recent| recent.times.iter().max().copied());
        let share = MARGIN * longest.unwrap_or_default().as_secs_f64() / timeout.as_secs_f64().max(1e-9);
        timeout.mul_f64(1.0 - share.clamp(SHARE_MIN, 1.0 - SHARE_MIN))
    }

    fn add(&self, request: &TimedRequest, started: Instant, ended: Instant) {
        let mut kinds = self.0.lock();
        if kinds.len() >= KINDS_MAX {
            kinds.retain(|_, recent| recent.near_miss.is_some());
            if kinds.len() >= KINDS_MAX / 2 {
                kinds.clear();
            }
        }
        let recent = kinds.entry(request.kind.clone()).or_default();
        recent.times.truncate(RESPONSES_KEPT - 1);
        recent.times.push_front(ended.saturating_duration_since(started));
        let [waited, took] = [started, ended].map(|at| at.saturating_duration_since(request.received));
        if waited > request.timeout.mul_f64(SHARE_MIN) && took > request.timeout.mul_f64(1.0 - SHARE_MIN) {
            recent.near_miss = Some(ended);
        }
    }
}

impl Drop for Stopwatch {
    fn drop(&mut self) {
        self.times.add(&self.request, self.started, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Requests with a timeout of 600 s. Times are in seconds.
    struct Clients {
        times: ResponseTimes,
        now: Instant,
    }

    impl Clients {
        fn new() -> Self {
            Self {
                times: ResponseTimes::default(),
                now: Instant::now(),
            }
        }

        fn request(&self, owner: u64) -> TimedRequest {
            let kind = ResponseKind {
                pool: 1,
                class: 0,
                owner,
                length: None,
                timeout: None,
            };
            TimedRequest {
                kind,
                received: self.now,
                timeout: Duration::from_secs(600),
            }
        }

        fn serve(&self, owner: u64, waited: u64, response: u64) {
            let [started, ended] = [waited, waited + response].map(|after| self.now + Duration::from_secs(after));
            self.times.add(&self.request(owner), started, ended);
        }

        fn wait(&self, owner: u64) -> f64 {
            self.times.longest_wait(&self.request(owner)).as_secs_f64().round()
        }
    }

    #[test]
    fn near_miss_leaves_time_for_the_longest_recent_response() {
        let clients = Clients::new();
        clients.serve(1, 0, 200);
        clients.serve(1, 500, 80);
        assert_eq!([clients.wait(1), clients.wait(2)], [350.0, 540.0]);
        clients.serve(1, 0, 900);
        assert_eq!(clients.wait(1), 60.0);
        (0..RESPONSES_KEPT).for_each(|_| clients.serve(1, 0, 80));
        assert_eq!(clients.wait(1), 500.0);
    }

    #[test]
    fn long_responses_in_a_short_queue_shorten_no_wait() {
        let clients = Clients::new();
        clients.serve(1, 0, 590);
        clients.serve(1, 200, 300);
        assert_eq!(clients.wait(1), 540.0);
    }

    #[test]
    fn near_miss_is_forgotten_even_if_nothing_is_served() {
        let mut clients = Clients::new();
        clients.serve(1, 100, 500);
        assert_eq!(clients.wait(1), 60.0);
        clients.now += Duration::from_secs(600) * (NEAR_MISS_TIMEOUTS + 1);
        assert_eq!(clients.wait(1), 540.0);
    }

    #[test]
    fn many_owners_neither_fill_memory_nor_erase_a_near_miss() {
        let (clients, many) = (Clients::new(), 2..3 * KINDS_MAX as u64);
        clients.serve(1, 100, 500);
        many.clone().for_each(|owner| clients.serve(owner, 0, 1));
        assert_eq!(clients.wait(1), 60.0);
        many.for_each(|owner| clients.serve(owner, 100, 500));
        assert!(clients.times.0.lock().len() <= KINDS_MAX);
    }
}
