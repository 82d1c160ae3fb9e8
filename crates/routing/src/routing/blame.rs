//! Has suspected workers examined, and decides about retries.

use cairn_index::WorkerId;

use super::Routing;
use crate::{
    Attempts, Ending, Examination, Failure, Fingerprint, Liveness, Micros, RequestFacts, Retry, RetryBudget, TimeLimits,
};

impl Routing {
    /// Sets the time limits.
    pub fn set_time_limits(&mut self, limits: TimeLimits) {
        self.health.limits = limits;
    }

    /// For how much longer a request is refused because engines died with it; `None` if it isn't.
    #[must_use]
    pub fn quarantined(&self, now: Micros, request: Fingerprint) -> Option<Micros> {
        let until = self.health.quarantine.refused_since(request)?;
        let until = until.plus(self.health.limits.quarantine);
        (now < until).then(|| until.since(now))
    }

    /// Whether a request has lately failed, or was on an engine that died.
    #[must_use]
    pub fn suspects_request(&self, request: Fingerprint) -> bool {
        self.health.quarantine.knows(request)
    }

    /// Whether [`Routing::examinations`] will have more.
    #[must_use]
    pub fn has_suspects(&self) -> bool {
        !self.health.suspects.is_empty()
    }

    /// The requests of its own that the router should send now. Call it after each failure, and regularly while there are
    /// suspects.
    pub fn examinations(&mut self, now: Micros) -> Vec<(WorkerId, Examination)> {
        let mut due = Vec::new();
        self.health.suspects.retain(|worker| {
            self.fleet.by_id_mut(*worker).is_some_and(|state| {
                due.extend(state.suspicion.due(now).map(|examination| (*worker, examination)));
                state.suspicion.is_open()
            })
        });
        due
    }

    /// Call at the end of a check.
    pub fn on_checked(&mut self, now: Micros, worker: WorkerId, liveness: Liveness) {
        if let Some(state) = self.fleet.by_id_mut(worker) {
            if liveness == Liveness::Alive {
                self.health.quarantine.on_alive(state.suspicion.checked(), worker);
            }
            // Health checks take a moment to notice, and a sidecar may pass them for a dead engine.
            state
                .suspicion
                .on_checked(liveness == Liveness::Dead && !state.fails_checks());
            if state.suspicion.is_dead {
                state.circuit_breaker.on_proof(now, true);
            }
        }
        if liveness == Liveness::Dead {
            self.health.quarantine.on_death(now, worker);
        }
    }

    /// Call at the end of a test. One that got no answer in time is [`Ending::Cancelled`].
    pub fn on_tested(&mut self, now: Micros, worker: WorkerId, ending: Ending) {
        let may_eject = self.fleet.may_eject(now, worker);
        let Some(state) = self.fleet.by_id_mut(worker) else {
            return;
        };
        let (suspicion, breaker) = (&mut state.suspicion, &mut state.circuit_breaker);
        suspicion.on_tested(matches!(ending, Ending::Done { .. }));
        match ending {
            // The health checks decide when it is back.
            _ if !state.facts.healthy => breaker.on_neutral(),
            Ending::Failed(Failure::Broken | Failure::Errored | Failure::Empty) => {
                breaker.on_failure();
                breaker.on_proof(now, may_eject);
            }
            // Its proxy says that, and the check has opened the breaker.
            Ending::Failed(Failure::Overloaded { .. }) if suspicion.is_dead => {}
            Ending::Failed(Failure::Overloaded { after }) => {
                suspicion.on_overload_tested(now, true);
                breaker.on_backpressure(now, after);
            }
            Ending::Done { .. } => {
                breaker.on_neutral();
                if breaker.has_rejected(now) || suspicion.overload(now).is_some() {
                    suspicion.on_overload_tested(now, false);
                }
                if suspicion.overload(now) == Some(false) {
                    breaker.on_no_overload();
                }
                self.on_progress(now, worker);
            }
            Ending::Cancelled
            | Ending::Interrupted
            | Ending::Refused
            | Ending::Failed(Failure::Unreachable | Failure::NotFound | Failure::TooLong | Failure::Stalled) => {
                breaker.on_neutral();
            }
        }
    }

    /// Decides whether a request gets another attempt after it has failed at `worker`, and [`Routing::finish`] was called.
    /// `request` excludes the workers of its earlier attempts. After [`Retry::Later`], call again in a moment.
    pub fn retry(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        (worker, failure): (WorkerId, Failure),
        attempts: &mut Attempts,
        budget: &mut RetryBudget,
    ) -> Retry {
        if self.quarantined(now, request.fingerprint).is_some() {
            return Retry::Quarantined;
        }
        let awaits_check = |worker| self.fleet.by_id(worker).is_some_and(|w| w.suspicion.awaits_check());
        let is_at_risk = self.health.limits.quarantine > Micros(0)
            && self
                .health
                .quarantine
                .is_at_risk(now, request.fingerprint, awaits_check);
        let is_error = matches!(failure, Failure::Errored | Failure::Empty);
        if is_at_risk || (is_error && awaits_check(worker)) {
            if attempts.may_wait(now) {
                return Retry::Later;
            } else if is_at_risk {
                return Retry::LimitReached;
            }
        }
        // The error of a worker that is dead or at fault is no request's doing.
        let is_at_fault = self
            .fleet
            .by_id(worker)
            .is_none_or(|state| state.suspicion.is_dead || state.fails_checks() || state.circuit_breaker.is_on_trial());
        let failure = if is_error && is_at_fault {
            Failure::Broken
        } else {
            failure
        };
        match self.spare(now, request) {
            Some(spare) => attempts.retry(now, failure, spare, budget),
            None => Retry::NoWorker,
        }
    }
}
