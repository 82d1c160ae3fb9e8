//! Watches workers and open requests, to find stalled or slow workers and the requests that should stop waiting.

use cairn_index::WorkerId;

use super::blame::Health;
use crate::health::quarantine::Kind;
use crate::{Inquiry, Micros, Plan, Ticket, fleet::Fleet};

/// Time between two [`crate::ResponseEvent::Watch`] of each open request, and between two [`crate::Task::Inquire`].
pub const WATCH_INTERVAL: Micros = Micros::from_ms(500);

/// An engine's reachability, according to the health checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reach {
    /// The engine responds, perhaps late.
    Answers,
    /// The engine refuses connections or responds with an error, as also happens during a graceful shutdown.
    Closed,
    /// The engine hasn't responded at all for a long time.
    Frozen,
}

type Reaches<'a> = &'a dyn Fn(WorkerId) -> Reach;

/// The caller's next action for an open request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Keep waiting.
    Wait,
    /// This worker is stalled, and a better worker exists. End the attempt as stalled, and retry the request.
    Move(WorkerId),
    /// This worker won't respond. End the attempt as stalled.
    GiveUp(WorkerId),
}

/// A worker's health, judged by the outcomes of requests.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Condition {
    /// Whether the worker has made progress in the last seconds.
    pub serves: bool,
    /// Duration of the current stall; `None` without a stall.
    pub stalled: Option<Micros>,
    /// Whether the worker is avoided until the next progress, because a rank of the DP group is dead or stalled.
    pub has_failed_sibling: bool,
    /// The factor by which the worker is slower than usual for the role; `None` unless the worker is slow.
    pub slowdown: Option<f64>,
    /// Whether the worker has stayed slow, so that a single pause can't be the cause.
    pub stays_slow: bool,
    /// How the worker's last cache hits differed from the predictions.
    pub hits: crate::Contradictions,
    /// Failures among the last 16 requests; `None` unless failures are frequent and a fault is proven.
    pub failures: Option<u32>,
    /// Whether the worker has signalled overload in about the last minute.
    pub rejects: bool,
    /// Number of adapters that wait for an adapter slot.
    pub waiting_adapters: usize,
}

impl Health {
    pub(crate) fn inquiries(&mut self, now: Micros, fleet: &mut Fleet) -> Vec<(WorkerId, Inquiry)> {
        fleet.note_siblings(now);
        self.review_incidents(now, fleet);
        fleet.note_pauses(now);
        let mut due = Vec::new();
        for (slots, doubts_checks) in fleet.pools().map(|slots| (slots, fleet.doubts_checks(slots))) {
            let awaited = fleet
                .states(slots)
                .map(|state| &state.progress)
                .filter(|own| own.is_awaited());
            let silent = awaited
                .filter(|own| own.is_nearly_stalled(now))
                .min_by_key(|own| own.silence(now));
            for state in fleet.states(slots).filter(|state| !state.facts.asleep) {
                if state.progress.silence(now) >= WATCH_INTERVAL {
                    due.push((state.facts.worker, Inquiry::Events));
                }
                if !state.facts.healthy {
                    continue;
                }
                if state.progress.needs_counters(now) {
                    due.push((state.facts.worker, Inquiry::Counters));
                }
                let is_doubted = doubts_checks && state.facts.fails_checks;
                let silent = if state.is_usable() { silent } else { None };
                if state.progress.needs_probe(now, is_doubted, silent) {
                    due.push((state.facts.worker, Inquiry::Probe));
                }
            }
        }
        for (worker, _) in due.iter().filter(|(_, inquiry)| *inquiry == Inquiry::Probe) {
            if let Some(state) = fleet.by_id_mut(*worker) {
                state.progress.on_probe_sent(now);
            }
        }
        due
    }

    /// Judges an open request that has had no output since the last check.
    pub(crate) fn verdict(
        &mut self,
        now: Micros,
        fleet: &mut Fleet,
        ticket: &mut Ticket,
        reach: Reaches<'_>,
    ) -> Verdict {
        let worker = ticket.awaited.worker;
        let since = ticket.awaited.since;
        // SGLang's prefill engine waits for the decode engine.
        let (Plan::Whole { worker: last } | Plan::Split { decode: last, .. }) = ticket.plan();
        for awaited in [worker, last] {
            let limit = self.limits.silence;
            if reach(awaited) == Reach::Frozen
                && !fleet
                    .progress(awaited)
                    .is_some_and(|own| own.is_recent_within(now, limit))
            {
                self.note_stall(now, fleet, ticket, awaited);
                return Verdict::GiveUp(awaited);
            }
        }
        let state = fleet.by_id(worker);
        let (is_asleep, is_stalled) = state.map_or((false, false), |state| (state.facts.asleep, state.is_stalled(now)));
        let engine = state.map_or(0, |state| state.facts.engine);
        let limit = if reach(worker) == Reach::Closed {
            self.limits.silence
        } else {
            None
        };
        let Some(progress) = fleet.progress(worker) else {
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
        let came_later = progress.was_silent_at(since);
        let is_worth_it = progress.outweighs_work_since(now, since);
        if !came_later {
            self.note_stall(now, fleet, ticket, worker);
        }
        // A request that was there first may be the cause, for example of a compilation. So such a request moves only
        // once.
        if is_lost {
            Verdict::GiveUp(worker)
        } else if came_later || (is_worth_it && !self.quarantine.has_harmed_another(ticket.fingerprint, engine)) {
            Verdict::Move(worker)
        } else {
            Verdict::Wait
        }
    }

    fn note_stall(&mut self, now: Micros, fleet: &Fleet, ticket: &mut Ticket, worker: WorkerId) {
        if !std::mem::replace(&mut ticket.has_stalled, true) {
            self.add_incident(now, fleet, ticket, worker, Kind::Stall);
        }
    }
}
