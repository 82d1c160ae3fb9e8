//! How long responses take from their dispatch, so that no request is dispatched too late for its client's timeout.
//!
//! In a long queue, every request leaves at the last moment that is allowed. So the estimate is the longest recent
//! time and not the mean: each longer response would be generated for nobody.
//!
//! That estimate is far too long for most responses, and in a short queue it would only reject requests that can be served.
//! So it applies only after several *near misses*: similar requests have waited, and have then ended close to their timeout.
//!
//! Tenants also learn from each other, since each may send only one request. Each counts once, so none decides for another alone.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Number of responses that a history keeps.
const RESPONSES_KEPT: usize = 32;
/// Maximum number of histories. Pools, classes and tenants come and go.
const HISTORIES_MAX: usize = 4_096;
/// The next response may take this many times as long. A response that its client has left also raises the estimate by
/// this factor.
const MARGIN: f64 = 1.25;
/// Least share of a timeout that is kept for the response, and for the wait.
const SHARE_MIN: f64 = 0.1;
/// A near miss has taken this share of its timeout. Responses that end in time after a shortened wait can reach it too,
/// so a lasting overload is rarely forgotten.
const NEAR_MISS_SHARE: f64 = 1.0 / MARGIN;
/// A near miss counts for this number of timeouts. A queue that stays long then
/// wastes little of the engines' time on the next ones.
const NEAR_MISS_TIMEOUTS: u32 = 10;
/// A response that ends after this share of its timeout has probably lost its client, whose clock starts earlier.
const CUT_SHARE: f64 = 0.98;
/// This number of near misses is an overload, and this number of others can speak for a tenant.
const SEVERAL: usize = 3;

/// Requests whose responses take similar times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ResponseKind {
    pub pool: u64,
    pub class: i32,
    /// The binary logarithm of `max_tokens`.
    pub length: Option<u32>,
    /// The binary logarithm of the timeout in milliseconds. It tells the applications of one tenant apart.
    pub timeout: Option<u32>,
}

/// A request whose client waits for a limited time.
pub(crate) struct TimedRequest {
    pub kind: ResponseKind,
    /// See [`cairn_routing::Claim::tenant`].
    pub tenant: u64,
    /// See [`cairn_routing::Claim::owner`].
    pub owner: u64,
    pub received: Instant,
    pub timeout: Duration,
}

/// Whose responses a history has.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Scope {
    Tenant(u64),
    Owner(u64),
    All,
}

/// The member of a scope that has sent a request. A history has one entry for each. `None` in a tenant's own history.
type Member = Option<u64>;

/// The times of the latest responses.
#[derive(Default)]
pub(crate) struct ResponseTimes(Mutex<HashMap<(ResponseKind, Scope), History>>);

/// The newest entries are first.
#[derive(Default)]
struct History {
    times: VecDeque<(Member, Response)>,
    near_misses: VecDeque<(Member, Instant)>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Response {
    time: Duration,
    /// Whether the whole response would have taken longer.
    is_cut: bool,
}

/// Times a response until dropped.
pub(crate) struct Stopwatch {
    times: Arc<ResponseTimes>,
    request: TimedRequest,
    started: Instant,
}

impl TimedRequest {
    /// The narrowest is first.
    fn scopes(&self) -> [(Scope, Member); 3] {
        [
            (Scope::Tenant(self.tenant), None),
            (Scope::Owner(self.owner), Some(self.tenant)),
            (Scope::All, Some(self.owner)),
        ]
    }
}

impl History {
    fn shows_overload(&self, request: &TimedRequest) -> bool {
        let is_recent = |at| request.received.saturating_duration_since(at) / NEAR_MISS_TIMEOUTS < request.timeout;
        self.near_misses.get(SEVERAL - 1).is_some_and(|(_, at)| is_recent(*at))
    }

    /// The longest response that `count` entries have reached.
    fn reached_by(&self, count: usize) -> Option<Response> {
        let mut responses = Vec::from_iter(self.times.iter().map(|(_, response)| *response));
        responses.sort_unstable();
        responses.into_iter().nth_back(count - 1)
    }
}

fn remember<T>(entries: &mut VecDeque<(Member, T)>, member: Member, value: T, kept: usize) {
    entries.retain(|(other, _)| member.is_none() || *other != member);
    entries.truncate(kept - 1);
    entries.push_front((member, value));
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
        let (timeout, response) = (request.timeout, self.estimate(request).unwrap_or_default());
        let share = MARGIN * response.as_secs_f64() / timeout.as_secs_f64().max(1e-9);
        timeout.mul_f64(1.0 - share.clamp(SHARE_MIN, 1.0 - SHARE_MIN))
    }

    /// The time to keep for the response. `None` without a reason to shorten the wait.
    fn estimate(&self, request: &TimedRequest) -> Option<Duration> {
        let histories = self.0.lock();
        let all = request.scopes().map(|(scope, _)| histories.get(&(request.kind, scope)));
        if !all.iter().flatten().any(|history| history.shows_overload(request)) {
            return None;
        }
        let [own, shared @ ..] = all;
        let of_others = || shared.iter().flatten().find_map(|others| others.reached_by(SEVERAL));
        let longest = match own.and_then(|own| own.reached_by(1)) {
            Some(whole) if !whole.is_cut => whole,
            cut => cut.max(of_others())?,
        };
        Some(longest.time)
    }

    fn add(&self, request: &TimedRequest, started: Instant, ended: Instant) {
        let (scopes, mut histories) = (request.scopes(), self.0.lock());
        if histories.len() + scopes.len() > HISTORIES_MAX {
            histories.retain(|_, history| !history.near_misses.is_empty());
            if histories.len() >= HISTORIES_MAX / 2 {
                histories.clear();
            }
        }
        let [waited, took] = [started, ended].map(|at| at.saturating_duration_since(request.received));
        let is_near_miss =
            waited > request.timeout.mul_f64(SHARE_MIN) && took > request.timeout.mul_f64(NEAR_MISS_SHARE);
        let response = Response {
            time: took.saturating_sub(waited),
            is_cut: took > request.timeout.mul_f64(CUT_SHARE),
        };
        for (scope, member) in scopes {
            let history = histories.entry((request.kind, scope)).or_default();
            remember(&mut history.times, member, response, RESPONSES_KEPT);
            if is_near_miss {
                remember(&mut history.near_misses, member, ended, SEVERAL);
            }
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

    const KIND: ResponseKind = ResponseKind {
        pool: 1,
        class: 0,
        length: None,
        timeout: None,
    };
    const FULL_WAIT: f64 = 540.0;

    /// Requests with a timeout of 600 s. Times are in seconds.
    struct Clients {
        times: ResponseTimes,
        now: Instant,
        owner_of: fn(u64) -> u64,
    }

    impl Clients {
        fn new(owner_of: fn(u64) -> u64) -> Self {
            Self {
                times: ResponseTimes::default(),
                now: Instant::now(),
                owner_of,
            }
        }

        /// Tenants that own their requests, and fairness ids behind one key.
        fn of_both_sorts() -> [Self; 2] {
            [Self::new(|tenant| tenant), Self::new(|_| 0)]
        }

        fn request(&self, tenant: u64) -> TimedRequest {
            TimedRequest {
                kind: KIND,
                tenant,
                owner: (self.owner_of)(tenant),
                received: self.now,
                timeout: Duration::from_secs(600),
            }
        }

        fn serve(&self, tenant: u64, waited: u64, response: u64) {
            let [started, ended] = [waited, waited + response].map(|after| self.now + Duration::from_secs(after));
            self.times.add(&self.request(tenant), started, ended);
        }

        fn wait(&self, tenant: u64) -> f64 {
            self.times.longest_wait(&self.request(tenant)).as_secs_f64().round()
        }
    }

    #[test]
    fn overload_leaves_time_for_the_longest_recent_response() {
        for clients in Clients::of_both_sorts() {
            clients.serve(1, 0, 200);
            (0..SEVERAL).for_each(|_| clients.serve(1, 500, 80));
            assert_eq!(clients.wait(1), 350.0);
            clients.serve(1, 0, 900);
            assert_eq!(clients.wait(1), 60.0);
            (0..RESPONSES_KEPT).for_each(|_| clients.serve(1, 0, 80));
            assert_eq!(clients.wait(1), 500.0);
        }
    }

    #[test]
    fn long_responses_in_a_short_queue_shorten_no_wait() {
        for clients in Clients::of_both_sorts() {
            for tenant in [1, 1, 1, 2, 3] {
                clients.serve(tenant, 0, 590);
                clients.serve(tenant, 170, 300);
            }
            assert_eq!([clients.wait(1), clients.wait(4)], [FULL_WAIT; 2]);
        }
    }

    #[test]
    fn few_near_misses_shorten_no_wait() {
        for clients in Clients::of_both_sorts() {
            (1..SEVERAL).for_each(|_| clients.serve(1, 190, 380));
            clients.serve(2, 190, 380);
            assert_eq!([1, 2, 9].map(|tenant| clients.wait(tenant)), [FULL_WAIT; 3]);
        }
    }

    #[test]
    fn one_tenant_shortens_no_wait_of_another() {
        for clients in Clients::of_both_sorts() {
            (2..6).for_each(|tenant| clients.serve(tenant, 0, 200));
            (0..RESPONSES_KEPT).for_each(|_| clients.serve(1, 100, 500));
            assert_eq!(
                [1, 2, 9].map(|tenant| clients.wait(tenant)),
                [60.0, FULL_WAIT, FULL_WAIT]
            );
        }
    }

    #[test]
    fn fairness_ids_of_one_key_shorten_no_wait_of_another_key() {
        let clients = Clients::new(|tenant| tenant / 10);
        (0..9).for_each(|tenant| clients.serve(tenant, 100, 500));
        assert_eq!([clients.wait(9), clients.wait(10)], [60.0, FULL_WAIT]);
    }

    #[test]
    fn tenant_without_history_learns_what_several_others_have_seen() {
        for clients in Clients::of_both_sorts() {
            clients.serve(1, 0, 6);
            clients.serve(2, 100, 500);
            clients.serve(3, 400, 160);
            assert_eq!(clients.wait(9), FULL_WAIT);
            clients.serve(4, 400, 160);
            assert_eq!([clients.wait(9), clients.wait(1)], [400.0, FULL_WAIT]);
        }
    }

    #[test]
    fn response_that_lost_its_client_is_no_proof_of_short_responses() {
        for clients in Clients::of_both_sorts() {
            (1..4).for_each(|tenant| clients.serve(tenant, 400, 160));
            clients.serve(4, 540, 60);
            clients.serve(5, 540, 6);
            assert_eq!([clients.wait(4), clients.wait(5)], [400.0, FULL_WAIT]);
        }
    }

    #[test]
    fn responses_that_end_in_time_keep_an_overload_known() {
        for mut clients in Clients::of_both_sorts() {
            (1..4).for_each(|tenant| clients.serve(tenant, 540, 160));
            for tenant in 4..100 {
                assert_eq!(clients.wait(tenant), 400.0);
                clients.serve(tenant, 400, 160);
                clients.now += Duration::from_secs(600);
            }
        }
    }

    #[test]
    fn near_misses_are_forgotten_even_if_nothing_is_served() {
        for mut clients in Clients::of_both_sorts() {
            (1..4).for_each(|tenant| clients.serve(tenant, 100, 500));
            assert_eq!([clients.wait(1), clients.wait(9)], [60.0; 2]);
            clients.now += Duration::from_secs(600) * (NEAR_MISS_TIMEOUTS + 1);
            assert_eq!([clients.wait(1), clients.wait(9)], [FULL_WAIT; 2]);
        }
    }

    #[test]
    fn many_owners_neither_fill_memory_nor_erase_near_misses() {
        let (clients, many) = (Clients::new(|tenant| tenant), 2..3 * HISTORIES_MAX as u64);
        (0..SEVERAL).for_each(|_| clients.serve(1, 100, 500));
        many.clone().for_each(|owner| clients.serve(owner, 0, 1));
        assert_eq!(clients.wait(1), 60.0);
        many.for_each(|owner| clients.serve(owner, 100, 500));
        assert!(clients.times.0.lock().len() <= HISTORIES_MAX);
    }
}
