//! Updates the health of workers and the quarantine from an attempt's outcome.

use std::collections::BTreeSet;

use cairn_index::WorkerId;

use crate::fleet::{Fleet, WorkerState};
use crate::health::outcome::{Initiator, Outcome};
use crate::health::quarantine::{Incident, Kind, Quarantine};
use crate::{AttemptResult, Failure, Micros, Plan, Ticket};

/// Stall time after which a worker counts as dead for the requests that were there when the stall began. A compilation
/// takes less.
const DEAD_AFTER_STALL: Micros = Micros::from_ms(60_000);

/// The time limits that operators can set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TimeLimits {
    /// Time without progress after which an engine that has closed its port won't finish its requests; `None`: never.
    pub silence: Option<Micros>,
    /// Time for which a request that crashed engines is rejected; 0 turns the quarantine off.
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

/// The quarantine of requests, and the suspected workers.
#[derive(Debug, Default)]
pub(crate) struct Health {
    pub(crate) quarantine: Quarantine,
    /// The workers that are still to be examined.
    pub(crate) suspects: BTreeSet<WorkerId>,
    pub(crate) limits: TimeLimits,
}

impl WorkerState {
    pub(crate) fn on_tested(&mut self, now: Micros, ending: AttemptResult, may_eject: bool) {
        let suspicion = &mut self.suspicion;
        let breaker = &mut self.circuit_breaker;
        suspicion.on_tested(matches!(ending, AttemptResult::Done { .. }));
        match ending {
            // The health checks decide when the worker is back.
            _ if !self.facts.healthy => breaker.on_neutral(),
            AttemptResult::Failed(Failure::Broken | Failure::Errored | Failure::Empty) => {
                breaker.on_failure();
                breaker.on_proof(now, may_eject);
            }
            // The response comes from a dead engine's proxy, and the check has already opened the breaker.
            AttemptResult::Failed(Failure::Overloaded { .. }) if suspicion.is_dead => {}
            AttemptResult::Failed(Failure::Overloaded { after }) => {
                suspicion.on_overload_tested(now, true);
                breaker.on_backpressure(now, after);
            }
            AttemptResult::Done { .. } => {
                breaker.on_neutral();
                if breaker.has_rejected(now) || suspicion.overload(now).is_some() {
                    suspicion.on_overload_tested(now, false);
                }
                if suspicion.overload(now) == Some(false) {
                    breaker.on_no_overload();
                }
            }
            AttemptResult::Cancelled
            | AttemptResult::Interrupted
            | AttemptResult::Refused
            | AttemptResult::Failed(
                Failure::Unreachable | Failure::NotFound | Failure::TooLong | Failure::Stalled | Failure::Paused,
            ) => {
                breaker.on_neutral();
            }
        }
    }
}

impl Health {
    /// `blamed` is as in [`crate::AttemptReport`].
    pub(crate) fn judge(&mut self, fleet: &mut Fleet, ticket: &Ticket, outcome: &Outcome, blamed: Option<WorkerId>) {
        let now = outcome.at;
        let ending = outcome.ending;
        let (worker, other) = match (ticket.plan(), blamed) {
            (_, Some(worker)) | (Plan::Whole { worker }, None) => (worker, None),
            (Plan::Split { prefill, decode }, None) => (decode, (ticket.awaited.worker == prefill).then_some(prefill)),
        };
        if let AttemptResult::Done { .. } = ending {
            return self.on_served(now, fleet, ticket, worker);
        }
        let is_alone = other.is_none() && !ticket.has_failed_transfer;
        for worker in [worker].into_iter().chain(other) {
            self.on_unserved(fleet, ticket, outcome, worker, is_alone);
        }
    }

    fn on_served(&mut self, now: Micros, fleet: &mut Fleet, ticket: &Ticket, worker: WorkerId) {
        for id in [ticket.prefill_worker(), worker] {
            if let Some(state) = fleet.by_id_mut(id) {
                state.suspicion.on_served(now);
                state.circuit_breaker.on_success();
            }
        }
        if let Some(state) = fleet.by_id_mut(worker) {
            state.circuit_breaker.on_complete();
        }
        for (other, incident) in self.quarantine.acquit(ticket.fingerprint) {
            let may_eject = fleet.may_eject(now, other);
            if let Some(state) = fleet.by_id_mut(other)
                && incident.kind == Kind::Witness
            {
                let is_on_trial = state.circuit_breaker.is_on_trial();
                if state.suspicion.on_served_elsewhere(incident.at, is_on_trial) {
                    state.circuit_breaker.on_proof(now, may_eject);
                }
            }
        }
    }

    /// `is_alone`: the ending can't come from the other worker of a split, or from the transfer path.
    fn on_unserved(&mut self, fleet: &mut Fleet, ticket: &Ticket, outcome: &Outcome, worker: WorkerId, is_alone: bool) {
        let now = outcome.at;
        let ending = outcome.ending;
        let may_eject = ending == AttemptResult::Failed(Failure::Unreachable) && fleet.may_eject(now, worker);
        let Some(state) = fleet.by_id_mut(worker) else {
            return;
        };
        let suspicion = &mut state.suspicion;
        let breaker = &mut state.circuit_breaker;
        let kind = match ending {
            AttemptResult::Done { .. }
            | AttemptResult::Refused
            | AttemptResult::Failed(Failure::NotFound | Failure::TooLong) => {
                return breaker.on_success();
            }
            AttemptResult::Failed(Failure::Unreachable) if is_alone => return breaker.on_fault(now, may_eject),
            // A stalled worker is avoided until it shows progress, and no longer.
            AttemptResult::Failed(Failure::Stalled | Failure::Paused) => return breaker.on_neutral(),
            _ if outcome.by == Initiator::Client => return breaker.on_neutral(),
            AttemptResult::Cancelled | AttemptResult::Interrupted => {
                breaker.on_neutral();
                suspicion.check();
                Kind::Interrupted
            }
            AttemptResult::Failed(Failure::Overloaded { after }) => {
                // Engines also reject single requests, for example by priority.
                let is_believed = after.is_some() || suspicion.overload(now) != Some(false);
                match is_alone && is_believed && !suspicion.is_dead {
                    true => breaker.on_backpressure(now, after),
                    false => breaker.on_neutral(),
                }
                suspicion.on_failure(true);
                Kind::Ended
            }
            AttemptResult::Failed(Failure::Unreachable | Failure::Broken | Failure::Errored | Failure::Empty) => {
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
        if !ticket.has_stalled {
            self.add_incident(now, fleet, ticket, worker, kind);
        }
    }

    pub(crate) fn add_incident(&mut self, now: Micros, fleet: &Fleet, ticket: &Ticket, worker: WorkerId, kind: Kind) {
        let Some(state) = fleet.by_id(worker) else { return };
        let incident = Incident {
            engine: state.facts.engine,
            sent: ticket.sent,
            at: now,
            may_have_killed: ticket.found_sound && !state.progress.may_hang(ticket.sent),
            kind,
        };
        self.quarantine.add(ticket.fingerprint, worker, incident);
    }

    /// Checks whether the workers of recent incidents have died since.
    pub(crate) fn review_incidents(&mut self, now: Micros, fleet: &mut Fleet) {
        self.quarantine.expire(now, self.limits.quarantine);
        let watched: BTreeSet<WorkerId> = self.quarantine.watched(now).collect();
        for worker in watched {
            let Some(state) = fleet.by_id_mut(worker) else {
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
