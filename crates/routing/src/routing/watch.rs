//! Updates the health of workers and open requests from the caller's observations.

use cairn_index::WorkerId;

use super::ticket::UploadStage;
use super::{Routing, Ticket};
use crate::{
    AttemptResult, Attempts, BreakerState, Condition, Counters, Examination, Failure, Fingerprint, Inquiry, Liveness,
    Micros, Probed, Reach, RequestFacts, Retry, RetryBudget, Verdict,
};

impl Routing {
    /// The remaining quarantine time of a request that crashed engines; `None` if not quarantined.
    pub(super) fn quarantined(&self, now: Micros, request: Fingerprint) -> Option<Micros> {
        // A caller may have read the clock before another thread made the charge.
        let passed = now.since(self.health.quarantine.refused_since(request)?);
        let limit = self.health.limits.quarantine;
        (passed < limit).then(|| limit.since(passed))
    }

    /// Whether [`Routing::examinations`] will have more.
    pub(super) fn has_suspects(&self) -> bool {
        !self.health.suspects.is_empty()
    }

    /// The checks and tests that the router should send now.
    pub(super) fn examinations(&mut self, now: Micros) -> Vec<(WorkerId, Examination)> {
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
    pub(super) fn on_checked(&mut self, now: Micros, worker: WorkerId, liveness: Liveness) {
        if let Some(state) = self.fleet.by_id_mut(worker) {
            if liveness == Liveness::Alive {
                self.health.quarantine.on_alive(state.suspicion.checked(), worker);
            }
            // Health checks take a moment to notice, and a sidecar may pass the checks for a dead engine.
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

    /// Call at the end of a test. A test that timed out is [`AttemptResult::Cancelled`].
    pub(super) fn on_tested(&mut self, now: Micros, worker: WorkerId, ending: AttemptResult) {
        let may_eject = self.fleet.may_eject(now, worker);
        if let Some(state) = self.fleet.by_id_mut(worker) {
            state.on_tested(now, ending, may_eject);
            if state.facts.healthy && matches!(ending, AttemptResult::Done { .. }) {
                self.on_progress(now, worker);
            }
        }
    }

    /// Call when a worker shows progress that no request of this router shows, such as a KV event.
    pub(super) fn on_progress(&mut self, now: Micros, worker: WorkerId) {
        self.on_progress_since(now, worker, now);
    }

    fn on_progress_since(&mut self, now: Micros, worker: WorkerId, since: Micros) {
        let load = self.load(now, worker);
        let has_prefills = load.own.waiting + load.group.own_waiting > 0;
        let Some(progress) = self.fleet.progress(worker) else {
            return;
        };
        let worked = progress.working_time(now);
        progress.on_progress(now, since, has_prefills);
        // With speculation, SGLang's other ranks generate nothing while one computes a prompt.
        if let Some(slot) = self.fleet.slot(worker)
            && load.group.exists()
            && load.waiting() > 0
        {
            for rank in self.ledger.ranks(&slot) {
                if let Some(state) = self.fleet.get_mut(*rank) {
                    state.progress.excuse(now, worked);
                }
            }
        }
    }

    /// Applies a worker's counters, which were read `age` ago.
    pub(super) fn on_counters(&mut self, now: Micros, worker: WorkerId, counters: Counters, age: Micros) {
        let state = self.fleet.by_id_mut(worker);
        if let Some(since) = state.and_then(|state| state.progress.on_counters(now.since(age), counters)) {
            self.on_progress_since(now, worker, since);
        }
    }

    /// Applies a worker's number of adapter slots, and the running adapters.
    pub(super) fn on_adapter_slots(&mut self, worker: WorkerId, slots: u32, running: &[String]) {
        if let Some(state) = self.fleet.by_id_mut(worker) {
            state.adapter_slots.on_report(slots, running);
        }
    }

    /// Call at the end of a probe.
    pub(super) fn on_probed(&mut self, now: Micros, worker: WorkerId, probed: Probed) {
        if let Some(state) = self.fleet.by_id_mut(worker) {
            state.progress.on_probe_ended(now, probed);
        }
        if probed == Probed::Served {
            self.on_progress(now, worker);
        }
    }

    /// A worker's health, judged by the outcomes of requests.
    pub(super) fn condition(&self, now: Micros, worker: WorkerId) -> Condition {
        let Some(state) = self.fleet.by_id(worker) else {
            return Condition::default();
        };
        let breaker = &state.circuit_breaker;
        Condition {
            serves: state.progress.is_recent(now),
            stalled: state.is_stalled(now).then(|| state.progress.silence(now)),
            has_failed_sibling: state.progress.may_hang(now),
            slowdown: Some(state.pace.slowdown).filter(|slowdown| *slowdown > 1.0),
            stays_slow: state.pace.slowdown > 1.0 && state.pace.is_confirmed,
            hits: state.contradictions,
            failures: breaker.failures(now),
            rejects: breaker.state(now) == BreakerState::Paused || breaker.has_rejected(now),
            waiting_adapters: state.adapter_slots.waiting(),
        }
    }

    /// Stops waiting for the worker, which waits for the client.
    pub(super) fn upload_started(&mut self, now: Micros, ticket: &mut Ticket) {
        if ticket.upload.is_none() {
            ticket.upload = Some(UploadStage::Arriving);
            self.fleet.stop_awaiting(now, ticket.awaited.worker, false);
        }
    }

    /// Frees the slot of an upload that is still arriving at a periodic check. A faster upload keeps its slot, because a whole queue
    /// of uploads would otherwise be dispatched before the first one has ended.
    fn note_slow_upload(&mut self, now: Micros, ticket: &mut Ticket) {
        if ticket.upload != Some(UploadStage::Arriving) {
            return;
        }
        ticket.upload = Some(UploadStage::Slow);
        self.assume_first_token(now, ticket);
        self.ledger.set_slow_upload(ticket.prefill, true);
        self.timers.on_room();
    }

    /// Waits for the worker again, if an upload was arriving.
    pub(super) fn upload_ended(&mut self, now: Micros, ticket: &mut Ticket) {
        match ticket.upload {
            Some(UploadStage::Arriving | UploadStage::Slow) => ticket.upload = Some(UploadStage::Ended),
            Some(UploadStage::Ended) | None => return,
        }
        self.ledger.set_slow_upload(ticket.prefill, false);
        ticket.awaited.since = now;
        if let Some(progress) = self.fleet.progress(ticket.awaited.worker) {
            progress.on_sent(now, ticket.awaited.first_token_us);
        }
    }

    /// Learns from a request that hasn't ended, and can have at most `output` tokens; 0 if there is no limit.
    pub(super) fn observe_overdue(&mut self, now: Micros, ticket: &mut Ticket, output: u32) {
        if ticket.upload.is_some() {
            return;
        }
        let Some(slot) = self.fleet.slot(ticket.awaited.worker) else {
            return;
        };
        if let Some(state) = self.fleet.get_mut(slot) {
            if state.progress.has_paused_since(ticket.sent) {
                return;
            }
            state.pace.response_time = state.pace.response_time.max(now.since(ticket.awaited.since));
        }
        let output = if ticket.is_streamed && ticket.first_token.is_none() && ticket.progress.shown.events == 0 {
            1
        } else {
            output
        };
        if output > 0
            && !ticket.is_overdue
            && let Some(progressed) = self.progressed(now, ticket)
        {
            ticket.is_overdue = self.fleet.observe_overdue(now, slot, &progressed, output, &self.ledger);
        }
    }

    /// The inquiries that the caller should make about silent workers.
    pub(super) fn inquiries(&mut self, now: Micros) -> Vec<(WorkerId, Inquiry)> {
        self.fleet.bound_steps(now, &self.ledger, self.aborts.is_on);
        self.health.inquiries(now, &mut self.fleet)
    }

    /// Judges an open request. `has_output`: the request has had output since the last call.
    pub(super) fn watch(
        &mut self,
        now: Micros,
        ticket: &mut Ticket,
        has_output: bool,
        reach: impl Fn(WorkerId) -> Reach,
    ) -> Verdict {
        if has_output {
            ticket.has_stalled = false;
            self.on_progress(now, ticket.awaited.worker);
            return Verdict::Wait;
        }
        self.catch_up(now);
        self.note_slow_upload(now, ticket);
        self.observe_overdue(now, ticket, ticket.max_output);
        self.health.verdict(now, &mut self.fleet, ticket, &reach)
    }

    /// Whether a request has a better worker than the worker that [`Verdict::Move`] names.
    pub(super) fn may_move(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        from: WorkerId,
        attempts: &Attempts,
    ) -> bool {
        let excluded = &self.fleet.no_better_than(now, request, from);
        let spare = self.spare(
            now,
            &RequestFacts {
                excluded,
                ..request.clone()
            },
        );
        spare.is_some_and(|spare| attempts.may_move(spare))
    }

    /// Decides whether a request gets another attempt after a failure at `worker`. Call after [`Routing::finish`].
    /// `request` excludes the workers of earlier attempts.
    pub(super) fn retry(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        (worker, failure): (WorkerId, Failure),
        attempts: &mut Attempts,
        uses_budget: bool,
    ) -> Retry {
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
        // The error of a worker that is dead or at fault isn't the request's fault.
        let is_at_fault = self
            .fleet
            .by_id(worker)
            .is_none_or(|state| state.suspicion.is_dead || state.fails_checks() || state.circuit_breaker.is_on_trial());
        let failure = if is_error && is_at_fault {
            Failure::Broken
        } else {
            failure
        };
        if failure == Failure::Stalled && self.may_move(now, request, worker, attempts) {
            attempts.excluded = self.fleet.no_better_than(now, request, worker);
        }
        match self.spare(now, request) {
            Some(spare) if uses_budget => attempts.retry(now, failure, spare, &mut self.budget),
            Some(spare) => attempts.retry(now, failure, spare, &mut RetryBudget::default()),
            None => Retry::NoWorker,
        }
    }
}
