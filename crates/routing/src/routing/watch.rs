//! Watches workers and their open requests: who makes progress, who is slow, and which requests shouldn't wait any longer.

use cairn_index::WorkerId;

use super::{Routing, Ticket};
use crate::health::quarantine::Kind;
use crate::{BreakerState, Counters, Inquiry, Micros, Plan, Probed};

/// How often the caller asks [`Routing::watch`] about each open request, and [`Routing::inquiries`] about the workers.
pub const WATCH_INTERVAL: Micros = Micros::from_ms(500);

/// What the health checks say about an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reach {
    /// It answers, perhaps late.
    Answers,
    /// It refuses connections or answers with an error. An engine that shuts down does that while it finishes its requests.
    Closed,
    /// It has long answered nothing at all.
    Frozen,
}

/// What to do with an open request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Keep waiting.
    Wait,
    /// The request waits behind a stall of this worker. Send it to another one if that is possible, else keep waiting.
    Move(WorkerId),
    /// This worker won't answer.
    GiveUp(WorkerId),
}

/// What the outcomes of requests say about a worker.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Condition {
    /// Whether it has made progress in the last seconds.
    pub serves: bool,
    /// For how long it has been stalled; `None` if it isn't.
    pub stalled: Option<Micros>,
    /// By which factor it is slower than its pool; `None` if it isn't slow.
    pub slowdown: Option<f64>,
    /// How many of its last 16 requests failed, if that is too many.
    pub failures: Option<u32>,
    /// Whether it has rejected a request as overloaded in the last seconds.
    pub rejects: bool,
    /// Adapters that wait for one of its slots.
    pub waiting_adapters: usize,
}

impl Routing {
    /// Call when a worker shows progress that no request of this router shows, such as a KV event.
    pub fn on_progress(&mut self, now: Micros, worker: WorkerId) {
        let has_prefills = self.load(now, worker).own.waiting > 0;
        if let Some(progress) = self.fleet.progress(worker) {
            progress.on_progress(now, has_prefills);
        }
    }

    /// Applies a worker's counters, which were read `age` ago.
    pub fn on_counters(&mut self, now: Micros, worker: WorkerId, counters: Counters, age: Micros) {
        let state = self.fleet.by_id_mut(worker);
        if state.is_some_and(|state| state.progress.on_counters(now.since(age), counters)) {
            self.on_progress(now, worker);
        }
    }

    /// Applies a worker's number of adapter slots, and the adapters that run in them.
    pub fn on_adapter_slots(&mut self, worker: WorkerId, slots: u32, running: &[String]) {
        if let Some(state) = self.fleet.by_id_mut(worker) {
            state.adapter_slots.on_report(slots, running);
        }
    }

    /// What the caller should find out about silent workers. It reports the end of each probe to [`Routing::on_probed`].
    pub fn inquiries(&mut self, now: Micros) -> Vec<(WorkerId, Inquiry)> {
        self.health.review_incidents(now, &mut self.fleet);
        let mut due = Vec::new();
        for (slots, doubts_checks) in self.fleet.pools().map(|slots| (slots, self.fleet.doubts_checks(slots))) {
            for state in self.fleet.states(slots).filter(|state| !state.facts.asleep) {
                if state.progress.silence(now) >= WATCH_INTERVAL {
                    due.push((state.facts.worker, Inquiry::Events));
                }
                if !state.facts.healthy {
                    continue;
                }
                if state.progress.needs_counters(now) {
                    due.push((state.facts.worker, Inquiry::Counters));
                }
                if state
                    .progress
                    .needs_probe(now, doubts_checks && state.facts.fails_checks)
                {
                    due.push((state.facts.worker, Inquiry::Probe));
                }
            }
        }
        for (worker, _) in due.iter().filter(|(_, inquiry)| *inquiry == Inquiry::Probe) {
            if let Some(state) = self.fleet.by_id_mut(*worker) {
                state.progress.on_probe_sent(now);
            }
        }
        due
    }

    /// Call at the end of a probe.
    pub fn on_probed(&mut self, now: Micros, worker: WorkerId, probed: Probed) {
        if let Some(state) = self.fleet.by_id_mut(worker) {
            state.progress.on_probe_ended(now, probed);
        }
        if probed == Probed::Served {
            self.on_progress(now, worker);
        }
    }

    /// Judges an open request. `has_output`: it has had output since the last call.
    pub fn watch(
        &mut self,
        now: Micros,
        ticket: &mut Ticket,
        has_output: bool,
        reach: impl Fn(WorkerId) -> Reach,
    ) -> Verdict {
        let (worker, since) = (ticket.awaited.worker, ticket.awaited.since);
        if has_output {
            ticket.has_stalled = false;
            self.on_progress(now, worker);
            return Verdict::Wait;
        }
        self.catch_up(now);
        self.observe_overdue(now, ticket, ticket.max_output);
        // SGLang's prefill engine waits for the decode engine.
        let (Plan::Whole { worker: last } | Plan::Split { decode: last, .. }) = ticket.plan();
        for awaited in [worker, last] {
            if reach(awaited) == Reach::Frozen && !self.fleet.progress(awaited).is_some_and(|own| own.is_recent(now)) {
                self.note_stall(now, ticket, awaited);
                return Verdict::GiveUp(awaited);
            }
        }
        let state = self.fleet.by_id(worker);
        let (is_asleep, is_stalled) = state.map_or((false, false), |state| (state.facts.asleep, state.is_stalled(now)));
        let engine = state.map_or(0, |state| state.facts.engine);
        let limit = self.health.limits.silence.filter(|_| reach(worker) == Reach::Closed);
        let Some(progress) = self.fleet.progress(worker) else {
            return Verdict::Wait;
        };
        let has_stopped = limit.is_some_and(|limit| progress.is_silent_for(now, limit));
        progress.is_gone |= has_stopped && ticket.first_token.is_some();
        let is_lost = match has_stopped {
            true => progress.is_gone || now >= ticket.output_is_due(),
            false => !is_asleep && progress.is_hopeless(now, ticket.first_token.is_some()),
        };
        if !is_lost && !has_stopped && (is_asleep || !is_stalled) {
            ticket.has_stalled = false;
            return Verdict::Wait;
        }
        let (came_later, is_worth_it) = (progress.was_silent_at(since), progress.outweighs_work_since(now, since));
        if !came_later {
            self.note_stall(now, ticket, worker);
        }
        // A request that was there first may be the cause, for example of a compilation. So it moves only once.
        if is_lost {
            Verdict::GiveUp(worker)
        } else if came_later || (is_worth_it && !self.health.quarantine.has_harmed_another(ticket.fingerprint, engine))
        {
            Verdict::Move(worker)
        } else {
            Verdict::Wait
        }
    }

    fn note_stall(&mut self, now: Micros, ticket: &mut Ticket, worker: WorkerId) {
        if !std::mem::replace(&mut ticket.has_stalled, true) {
            self.health.add_incident(now, &self.fleet, ticket, worker, Kind::Stall);
        }
    }

    /// Whether the worker that a request waits for shows no progress at the moment, so that the request may still have to move.
    #[must_use]
    pub fn is_silent(&self, now: Micros, ticket: &Ticket) -> bool {
        let state = self.fleet.by_id(ticket.awaited.worker);
        state.is_some_and(|state| !state.facts.asleep && !state.progress.is_recent(now))
    }

    /// What the outcomes of requests say about a worker.
    #[must_use]
    pub fn condition(&self, now: Micros, worker: WorkerId) -> Condition {
        let Some(state) = self.fleet.by_id(worker) else {
            return Condition::default();
        };
        let breaker = &state.circuit_breaker;
        Condition {
            serves: state.progress.is_recent(now),
            stalled: state.is_stalled(now).then(|| state.progress.silence(now)),
            slowdown: Some(state.pace.slowdown).filter(|slowdown| *slowdown > 1.0),
            failures: breaker.failures(now),
            rejects: breaker.state(now) == BreakerState::Paused || breaker.has_rejected(now),
            waiting_adapters: state.adapter_slots.waiting(),
        }
    }

    /// Learns from a request that hasn't ended, and can have at most `output` tokens; 0 if there is no limit.
    pub(super) fn observe_overdue(&mut self, now: Micros, ticket: &mut Ticket, output: u32) {
        let Some(slot) = self.fleet.slot(ticket.awaited.worker) else {
            return;
        };
        if let Some(state) = self.fleet.get_mut(slot) {
            state.pace.response_time = state.pace.response_time.max(now.since(ticket.awaited.since));
        }
        let output = if ticket.is_streamed && ticket.first_token.is_none() {
            1
        } else {
            output
        };
        if output > 0
            && !ticket.is_overdue
            && let Some(progressed) = self.progressed(now, ticket)
        {
            ticket.is_overdue = self.fleet.observe_overdue(now, slot, &progressed, output);
        }
    }
}
