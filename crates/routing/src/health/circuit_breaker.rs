//! A worker's circuit breaker: opened by proof of a fault, and closed by a successful probe request.
//!
//! A failed request is no proof, because the request may be the cause; see [`super::suspicion`]. Status 503 and 429 are
//! backpressure, not failures: the worker is paused for the requested time.

use crate::Micros;

/// Consecutive failures from which proof opens the breaker in any case.
pub const FAULTS_TO_OPEN: u32 = 3;

/// Failures among the last 16 requests that are reported to operators, once there is proof.
pub const FREQUENT_FAULTS: u32 = 3;

/// Number of requests among which failures are counted: the bits of the history.
pub const FAULTS_AMONG: u32 = u16::BITS;

/// Time for which faults and rejections are reported to operators.
pub const REPORTED_FOR: Micros = Micros::from_ms(60_000);

/// Time for which the breaker opens at first. The time doubles with each opening, up to [`OPEN_TIME_MAX`], until 16
/// requests in a row have succeeded.
pub const OPEN_TIME_MIN: Micros = Micros::from_ms(1_000);

/// Maximum time between probes: a recovered worker gets requests again after this time at the latest.
pub const OPEN_TIME_MAX: Micros = Micros::from_ms(30_000);

/// Pause after backpressure without a `Retry-After` time.
pub const PAUSE_DEFAULT: Micros = Micros::from_ms(500);

/// Longest pause that an engine can request.
pub const PAUSE_MAX: Micros = Micros::from_ms(10_000);

/// Time after which an unfinished probe is abandoned and the next probe may start.
const TRIAL_TIMEOUT: Micros = Micros::from_ms(30_000);

/// Whether requests may be sent to a worker.
///
/// The router's status JSON contains the variant names in lowercase, so the variants can't be renamed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BreakerState {
    /// Requests may be sent.
    Closed,
    /// Half-open: one request may be sent as a probe.
    Trial,
    /// No requests, unless there is no other worker.
    Open,
    /// No requests until the pause ends, because the engine signalled backpressure.
    Paused,
}

/// The circuit breaker of one worker.
#[derive(Clone, Copy, Debug, Default)]
pub struct CircuitBreaker {
    faults: u32,
    open_until: Option<Micros>,
    open_for: Micros,
    trial_since: Option<Micros>,
    paused_until: Micros,
    /// Whether the engine has named the length of the last pause.
    has_named_pause: bool,
    /// A bit per recent request, set for a failure.
    history: u16,
    last_proof: Option<Micros>,
}

impl CircuitBreaker {
    /// The state at `now`.
    #[must_use]
    pub fn state(&self, now: Micros) -> BreakerState {
        match self.open_until {
            Some(until) if now < until => BreakerState::Open,
            Some(_) => match self.trial_since {
                Some(since) if now.since(since) < TRIAL_TIMEOUT => BreakerState::Open,
                Some(_) | None => BreakerState::Trial,
            },
            None if now < self.paused_until => BreakerState::Paused,
            None => BreakerState::Closed,
        }
    }

    /// Call when a request is sent to the worker.
    pub fn on_sent(&mut self, now: Micros) {
        if self.state(now) == BreakerState::Trial {
            self.trial_since = Some(now);
        }
    }

    /// Call when the worker has responded.
    pub fn on_success(&mut self) {
        (self.faults, self.open_until, self.trial_since) = (0, None, None);
    }

    /// Call when the worker has sent a whole response.
    pub fn on_complete(&mut self) {
        self.history <<= 1;
        if self.history == 0 {
            self.open_for = Micros(0);
        }
    }

    /// The failures among the last 16 requests, if failures are frequent and there is recent proof.
    #[must_use]
    pub fn failures(&self, now: Micros) -> Option<u32> {
        let is_recent = self.last_proof.is_some_and(|at| now.since(at) < REPORTED_FOR);
        Some(self.history.count_ones()).filter(|faults| *faults >= FREQUENT_FAULTS && is_recent)
    }

    /// Whether the worker has signalled backpressure recently.
    #[must_use]
    pub fn has_rejected(&self, now: Micros) -> bool {
        self.paused_until > Micros(0) && now.since(self.paused_until) < REPORTED_FOR
    }

    /// Whether the breaker has opened, and the worker has served nothing since.
    #[must_use]
    pub fn is_on_trial(&self) -> bool {
        self.open_until.is_some()
    }

    /// Call when a request has failed on the worker. A half-open breaker allows no new probe until the cause is known.
    pub fn on_failure(&mut self) {
        self.faults = self.faults.saturating_add(1);
        self.history = self.history << 1 | 1;
    }

    /// Call when the worker has refused a connection. Frequent refusals, or a refused probe, prove a fault.
    pub fn on_fault(&mut self, now: Micros, may_eject: bool) {
        self.on_failure();
        if self.is_on_trial() || self.history.count_ones() >= FREQUENT_FAULTS {
            self.on_proof(now, may_eject);
        }
    }

    /// Call when the worker is found to be at fault. Unless `may_eject` is set, the breaker opens only after
    /// consecutive failures or a failed probe.
    pub fn on_proof(&mut self, now: Micros, may_eject: bool) {
        self.last_proof = Some(now);
        let opens = may_eject || self.is_on_trial() || self.faults >= FAULTS_TO_OPEN;
        if !opens || self.open_until.is_some_and(|until| now < until) {
            return;
        }
        let doubled = Micros(
            self.open_for
                .0
                .saturating_mul(2)
                .clamp(OPEN_TIME_MIN.0, OPEN_TIME_MAX.0),
        );
        self.open_for = doubled;
        self.open_until = Some(now.plus(doubled));
        self.trial_since = None;
    }

    /// Call when the worker has signalled backpressure, with the requested pause.
    pub fn on_backpressure(&mut self, now: Micros, after: Option<Micros>) {
        let pause = Micros(after.unwrap_or(PAUSE_DEFAULT).0.min(PAUSE_MAX.0));
        self.paused_until = self.paused_until.max(now.plus(pause));
        self.has_named_pause = after.is_some();
        // An overloaded worker isn't broken: a probe that gets this response has succeeded.
        self.on_success();
    }

    /// Call when the worker's rejections have turned out to be no sign of overload.
    pub fn on_no_overload(&mut self) {
        if !self.has_named_pause {
            self.paused_until = Micros(0);
        }
    }

    /// Call when a request ended without information about the worker, for example because the client disconnected.
    pub fn on_neutral(&mut self) {
        self.trial_since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Micros {
        Micros::from_ms(ms)
    }

    fn opens(breaker: &mut CircuitBreaker, now: Micros, may_eject: bool) -> bool {
        let before = breaker.open_until;
        breaker.on_fault(now, may_eject);
        breaker.open_until != before
    }

    #[test]
    fn failures_without_proof_neither_open_it_nor_are_reported() {
        let mut b = CircuitBreaker::default();
        (0..16).for_each(|_| b.on_failure());
        assert_eq!((b.state(ms(0)), b.failures(ms(0))), (BreakerState::Closed, None));
        b.on_proof(ms(1), false);
        assert_eq!((b.state(ms(2)), b.failures(ms(2))), (BreakerState::Open, Some(16)));
    }

    #[test]
    fn three_faults_open_it_and_one_trial_may_close_it() {
        let mut b = CircuitBreaker::default();
        assert!(!opens(&mut b, ms(0), false) && !opens(&mut b, ms(1), false));
        assert_eq!(b.state(ms(2)), BreakerState::Closed);
        assert!(opens(&mut b, ms(2), false));
        assert_eq!(b.state(ms(900)), BreakerState::Open);
        assert_eq!(b.state(ms(1_002)), BreakerState::Trial);
        b.on_sent(ms(1_002));
        assert_eq!(b.state(ms(1_003)), BreakerState::Open);
        assert!(opens(&mut b, ms(1_010), false));
        assert_eq!(b.state(ms(3_009)), BreakerState::Open);
        b.on_sent(ms(3_010));
        b.on_success();
        assert_eq!(b.state(ms(3_011)), BreakerState::Closed);
    }

    #[test]
    fn success_resets_the_count_of_faults() {
        let mut b = CircuitBreaker::default();
        for i in 0..10 {
            assert!(!opens(&mut b, ms(i), false));
            assert!(!opens(&mut b, ms(i), false));
            b.on_success();
        }
    }

    #[test]
    fn frequent_faults_open_it_for_longer_each_time() {
        let mut b = CircuitBreaker::default();
        let mut opened = Vec::new();
        for second in (0..5).map(|round| 60 * round) {
            opened.push(opens(&mut b, ms(1_000 * second), true).then_some(b.open_for));
            b.on_success();
            b.on_complete();
        }
        assert_eq!(opened, [None, None, Some(ms(1_000)), Some(ms(2_000)), Some(ms(4_000))]);
        (0..16).for_each(|_| b.on_complete());
        assert_eq!((b.failures(ms(240_000)), b.open_for), (None, ms(0)));
    }

    #[test]
    fn open_time_doubles_up_to_its_maximum() {
        let mut b = CircuitBreaker::default();
        let mut now = ms(0);
        for _ in 0..20 {
            while !opens(&mut b, now, false) {}
            let mut open = 0;
            while b.state(now.plus(ms(open))) == BreakerState::Open {
                open += 500;
            }
            assert!(open <= 30_000);
            now = now.plus(ms(open));
        }
        assert_eq!(b.open_for, OPEN_TIME_MAX);
    }

    #[test]
    fn backpressure_pauses_without_counting_as_fault() {
        let mut b = CircuitBreaker::default();
        opens(&mut b, ms(0), false);
        opens(&mut b, ms(0), false);
        b.on_backpressure(ms(0), Some(ms(2_000)));
        assert_eq!(b.state(ms(1_999)), BreakerState::Paused);
        assert_eq!(b.state(ms(2_000)), BreakerState::Closed);
        b.on_backpressure(ms(5_000), Some(ms(3_600_000)));
        assert_eq!(b.state(ms(15_000)), BreakerState::Closed);
        assert!(
            !opens(&mut b, ms(15_000), false),
            "backpressure reset the count of faults"
        );
    }

    #[test]
    fn unfinished_trial_is_given_up() {
        let mut b = CircuitBreaker::default();
        while !opens(&mut b, ms(0), false) {}
        b.on_sent(ms(1_000));
        assert_eq!(b.state(ms(30_999)), BreakerState::Open);
        assert_eq!(b.state(ms(31_000)), BreakerState::Trial);
    }
}
