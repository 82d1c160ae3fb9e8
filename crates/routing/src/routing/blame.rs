//! Draws the consequences of attempts: examines suspected workers, avoids those at fault, and decides about retries.

use cairn_index::WorkerId;

use super::{Routing, Ticket};
use crate::health::quarantine::{Incident, Kind};
use crate::{
    Attempts, Ending, Examination, Failure, Fingerprint, Liveness, Micros, Plan, RequestFacts, Retry, RetryBudget,
};

/// A worker that is stalled for this long counts as dead for the requests that it stalled with. A compilation takes less.
const DEAD_AFTER_STALL: Micros = Micros::from_ms(60_000);

/// The time limits that operators can set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TimeLimits {
    /// Time without progress after which an engine that has closed its port won't finish its requests; `None`: never.
    pub silence: Option<Micros>,
    /// Time for which a request is refused after engines have died with it; 0: none is.
    pub quarantine: Micros,
}

impl Default for TimeLimits {
    fn default() -> Self {
        Self {
            silence: Some(Micros::from_ms(15_000)),
            quarantine: Micros::from_ms(600_000),
        }
    }
}

impl Routing {
    /// Sets the time limits.
    pub fn set_time_limits(&mut self, limits: TimeLimits) {
        self.time_limits = limits;
    }

    /// For how much longer a request is refused because engines died with it; `None` if it isn't.
    #[must_use]
    pub fn quarantined(&self, now: Micros, request: Fingerprint) -> Option<Micros> {
        let until = self
            .quarantine
            .refused_since(request)?
            .plus(self.time_limits.quarantine);
        (now < until).then(|| until.since(now))
    }

    /// Whether a request has lately failed, or was on an engine that died.
    #[must_use]
    pub fn suspects_request(&self, request: Fingerprint) -> bool {
        self.quarantine.knows(request)
    }

    /// Whether [`Routing::examinations`] will have more.
    #[must_use]
    pub fn has_suspects(&self) -> bool {
        !self.suspects.is_empty()
    }

    /// The requests of its own that the router should send now. Call it after each failure, and regularly while there are
    /// suspects.
    pub fn examinations(&mut self, now: Micros) -> Vec<(WorkerId, Examination)> {
        let mut due = Vec::new();
        self.suspects.retain(|worker| {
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
            // Health checks take a moment to notice, and a sidecar may pass them for a dead engine.
            state
                .suspicion
                .on_checked(liveness == Liveness::Dead && !state.fails_checks());
            if state.suspicion.is_dead {
                state.circuit_breaker.on_proof(now, true);
            }
        }
        if liveness == Liveness::Dead {
            self.quarantine.on_death(now, worker);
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
        let is_at_risk = self.time_limits.quarantine > Micros(0)
            && self.quarantine.is_at_risk(now, request.fingerprint, awaits_check);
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

    /// Draws the consequences of an ending. `blamed` is as for [`Routing::finish`].
    pub(super) fn assign_blame(&mut self, now: Micros, ticket: &Ticket, ending: Ending, blamed: Option<WorkerId>) {
        let (worker, other) = match (ticket.plan(), blamed) {
            (_, Some(worker)) | (Plan::Whole { worker }, None) => (worker, None),
            (Plan::Split { prefill, decode }, None) => (decode, (ticket.awaited.worker == prefill).then_some(prefill)),
        };
        if let Ending::Done { .. } = ending {
            return self.on_served(now, ticket, worker);
        }
        if let (Some(prefill), Ending::Failed(Failure::Errored), false) = (other, ending, ticket.fetches) {
            self.transfer_health.suspect(now, prefill, worker);
        }
        for worker in [worker].into_iter().chain(other) {
            self.on_unserved(now, ticket, ending, worker, other.is_none());
        }
    }

    fn on_served(&mut self, now: Micros, ticket: &Ticket, worker: WorkerId) {
        if let Plan::Split { prefill, decode } = ticket.plan() {
            self.transfer_health.acquit(prefill, decode);
        }
        for id in [ticket.prefill_worker(), worker] {
            if let Some(state) = self.fleet.by_id_mut(id) {
                state.suspicion.on_served(now);
                state.circuit_breaker.on_success();
            }
        }
        if let Some(state) = self.fleet.by_id_mut(worker) {
            state.circuit_breaker.on_complete();
        }
        for (other, incident) in self.quarantine.acquit(ticket.fingerprint) {
            let may_eject = self.fleet.may_eject(now, other);
            if let Some(state) = self.fleet.by_id_mut(other).filter(|_| incident.kind == Kind::Witness) {
                let is_on_trial = state.circuit_breaker.is_on_trial();
                if state.suspicion.on_served_elsewhere(incident.at, is_on_trial) {
                    state.circuit_breaker.on_proof(now, may_eject);
                }
            }
        }
    }

    /// `is_alone`: the ending can't come from the other worker of a split.
    fn on_unserved(&mut self, now: Micros, ticket: &Ticket, ending: Ending, worker: WorkerId, is_alone: bool) {
        let may_eject = ending == Ending::Failed(Failure::Unreachable) && self.fleet.may_eject(now, worker);
        let Some(state) = self.fleet.by_id_mut(worker) else {
            return;
        };
        let (suspicion, breaker) = (&mut state.suspicion, &mut state.circuit_breaker);
        let kind = match ending {
            Ending::Done { .. } | Ending::Refused | Ending::Failed(Failure::NotFound | Failure::TooLong) => {
                return breaker.on_success();
            }
            Ending::Failed(Failure::Unreachable) if is_alone => return breaker.on_fault(now, may_eject),
            // A stalled worker is avoided until it shows progress, and no longer.
            Ending::Failed(Failure::Stalled) => return breaker.on_neutral(),
            // A gateway ends the exchange in the same way when the engine dies.
            Ending::Cancelled => {
                breaker.on_neutral();
                Kind::Ended
            }
            Ending::Failed(Failure::Overloaded { after }) => {
                // Engines also reject single requests, for example for their priority.
                let is_believed = after.is_some() || suspicion.overload(now) != Some(false);
                match is_alone && is_believed && !suspicion.is_dead {
                    true => breaker.on_backpressure(now, after),
                    false => breaker.on_neutral(),
                }
                suspicion.on_failure(true);
                Kind::Ended
            }
            Ending::Failed(Failure::Unreachable | Failure::Broken | Failure::Errored | Failure::Empty) => {
                breaker.on_failure();
                suspicion.on_failure(false);
                if is_alone && !ticket.fetches {
                    Kind::Witness
                } else {
                    Kind::Ended
                }
            }
        };
        if suspicion.is_open() {
            self.suspects.insert(worker);
        }
        if kind == Kind::Witness {
            let earlier = self.quarantine.of(ticket.fingerprint);
            for (other, _) in earlier.filter(|(other, found)| *other != worker && found.kind == Kind::Witness) {
                if let Some(state) = self.fleet.by_id_mut(other) {
                    state.suspicion.on_failed_elsewhere();
                }
            }
        }
        if !ticket.has_stalled {
            self.add_incident(now, ticket, worker, kind);
        }
    }

    pub(super) fn add_incident(&mut self, now: Micros, ticket: &Ticket, worker: WorkerId, kind: Kind) {
        let Some(state) = self.fleet.by_id(worker) else { return };
        let incident = Incident {
            engine: state.facts.engine,
            sent: ticket.sent,
            at: now,
            may_have_killed: ticket.found_sound,
            kind,
        };
        self.quarantine.add(ticket.fingerprint, worker, incident);
    }

    /// Looks at the workers of recent incidents: their engines may have died since.
    pub(super) fn review_incidents(&mut self, now: Micros) {
        self.quarantine.expire(now, self.time_limits.quarantine);
        let watched: std::collections::BTreeSet<WorkerId> = self.quarantine.watched(now).collect();
        for worker in watched {
            let Some(state) = self.fleet.by_id_mut(worker) else {
                continue;
            };
            let is_stalled = state.is_stalled(now);
            if !state.facts.healthy || (is_stalled && state.progress.silence(now) >= DEAD_AFTER_STALL) {
                self.quarantine.on_death(now, worker);
            } else if is_stalled {
                self.quarantine.on_stalled(now, worker);
            } else if state.facts.fails_checks {
                state.suspicion.check();
                self.suspects.insert(worker);
            }
        }
    }
}
