//! Finds out whether a worker is to blame for a failed request.
//!
//! A bad request can fail on any engine. So a failure only triggers probes: a liveness check, and test requests for one
//! token. A failed test proves a fault. Several consecutive failures of requests that other workers then serve are
//! proof too, which covers faults that a test misses.

use crate::Micros;

/// Number of tests after a failure; a failed test ends the series. A worker that fails a fifth of all requests is
/// usually found within two failures.
const TESTS_PER_FAILURE: u8 = 4;
/// Shortest times between two checks and between two tests of a worker. The intervals bound the load that a client can
/// cause.
const CHECK_INTERVAL: Micros = Micros::from_ms(50);
const TEST_INTERVAL: Micros = Micros::from_ms(250);
/// Number of consecutive failures that prove a fault, if other workers then served each request. A request that fails
/// at random, at any rate, produces such a run at most once in 3^5 tries, and only on a worker that serves no other
/// request meanwhile.
const SERVED_ELSEWHERE_MIN: u8 = 5;
/// Time for which a test decides whether a worker's rejections mean overload.
const OVERLOAD_KNOWN_FOR: Micros = Micros::from_ms(60_000);

/// A probe that the router sends to a worker after a failed request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Examination {
    /// Check that the engine is alive, without involving the scheduler. The result is [`crate::WorkerEvent::Checked`].
    Check,
    /// Request one token, in the API of the failed request. The result is [`crate::WorkerEvent::Tested`].
    Test,
}

/// The result of a check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Liveness {
    /// The engine responds.
    Alive,
    /// The engine refuses the connection, or the engine or a proxy responds with an error.
    Dead,
    /// No response came in time.
    Unknown,
}

/// A worker's series of checks or of tests, which never overlap within the series.
#[derive(Clone, Copy, Debug, Default)]
struct Series {
    left: u8,
    started: Option<Micros>,
    is_running: bool,
}

impl Series {
    fn start(&mut self, now: Micros, interval: Micros) -> bool {
        let is_due = self.left > 0 && !self.is_running && self.started.is_none_or(|at| now.since(at) >= interval);
        if is_due {
            (self.left, self.started, self.is_running) = (self.left - 1, Some(now), true);
        }
        is_due
    }
}

/// The pending examinations of a worker, and the evidence so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Suspicion {
    checks: Series,
    tests: Series,
    /// Whether the last check found the engine dead before the regular health checks did.
    pub(crate) is_dead: bool,
    last_served: Micros,
    /// Requests that failed here since `last_served`, and were served elsewhere.
    served_elsewhere: u8,
    /// Whether a test was rejected as overload, and when. A rejection counts for longer than a later success.
    overload: Option<(bool, Micros)>,
}

impl Suspicion {
    /// Requests a check.
    pub(crate) fn check(&mut self) {
        self.checks.left = 1;
    }

    /// Schedules the examinations after a failure. A rejection needs only a single test.
    pub(crate) fn on_failure(&mut self, is_rejection: bool) {
        self.check();
        self.tests.left = self.tests.left.max(if is_rejection { 1 } else { TESTS_PER_FAILURE });
    }

    /// The examinations to start now.
    pub(crate) fn due(&mut self, now: Micros) -> impl Iterator<Item = Examination> + use<> {
        let check = self.checks.start(now, CHECK_INTERVAL).then_some(Examination::Check);
        let test = self.tests.start(now, TEST_INTERVAL).then_some(Examination::Test);
        check.into_iter().chain(test)
    }

    /// Whether further examinations will be due.
    pub(crate) fn is_open(&self) -> bool {
        self.checks.left > 0 || self.tests.left > 0
    }

    /// Whether no check has begun and ended since the last failure.
    pub(crate) fn awaits_check(&self) -> bool {
        self.checks.left > 0 || self.checks.is_running
    }

    /// When the latest check began.
    pub(crate) fn checked(&self) -> Micros {
        self.checks.started.unwrap_or_default()
    }

    pub(crate) fn on_checked(&mut self, is_dead: bool) {
        (self.checks.is_running, self.is_dead) = (false, is_dead);
    }

    /// Records the end of a test. The remaining tests follow only if the test `is_served`.
    pub(crate) fn on_tested(&mut self, is_served: bool) {
        self.tests.is_running = false;
        self.tests.left *= u8::from(is_served);
    }

    /// Records whether a test was rejected as overload.
    pub(crate) fn on_overload_tested(&mut self, now: Micros, is_overloaded: bool) {
        if is_overloaded || self.overload(now) != Some(true) {
            self.overload = Some((is_overloaded, now));
        }
    }

    /// Whether recent tests have confirmed the worker's rejections; `None` if there were none.
    pub(crate) fn overload(&self, now: Micros) -> Option<bool> {
        let recent = self.overload.filter(|(_, at)| now.since(*at) < OVERLOAD_KNOWN_FOR);
        recent.map(|(is_overloaded, _)| is_overloaded)
    }

    /// The worker has served a client's request.
    pub(crate) fn on_served(&mut self, now: Micros) {
        (self.last_served, self.served_elsewhere, self.is_dead) = (now, 0, false);
    }

    /// Another worker has served a request that `failed` here. Returns whether a fault is now proven. `is_on_trial`:
    /// the worker has served nothing since the last proof.
    pub(crate) fn on_served_elsewhere(&mut self, failed: Micros, is_on_trial: bool) -> bool {
        if failed < self.last_served {
            return false;
        }
        self.served_elsewhere = self.served_elsewhere.saturating_add(1);
        is_on_trial || self.served_elsewhere >= SERVED_ELSEWHERE_MIN
    }
}
