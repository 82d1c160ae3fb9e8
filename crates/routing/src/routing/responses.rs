//! The events of a request that has a ticket, up to its end.

use cairn_index::WorkerId;

use super::{Routing, Ticket};
use crate::{Attempts, Ending, Micros, Reach, RequestFacts, Times, Verdict};

/// What a router sees of an open request. An event that comes twice counts once, except for a failed transfer.
pub enum ResponseEvent<'a> {
    /// The prefill worker of a split request has responded.
    PrefillDone,
    /// The KV transfer between the two workers of a split request has failed.
    TransferFailed,
    /// The first token of a stream has come.
    FirstToken,
    /// The first token must exist, although it wasn't seen. A request that one worker serves without a stream needs no such event.
    FirstTokenDue,
    /// The engine has aborted it.
    Aborted,
    /// The caller's look at it, every [`crate::WATCH_INTERVAL`].
    Watch {
        /// The number of events with output that it has had so far.
        events: u64,
        /// What the health checks say about its workers.
        reach: &'a dyn Fn(WorkerId) -> Reach,
        /// Its facts and attempts, if it can still be sent to another worker.
        movable: Option<(&'a RequestFacts<'a>, &'a Attempts)>,
    },
}

/// The end of an attempt.
#[derive(Clone, Copy, Debug)]
pub struct Ended {
    /// What it was.
    pub ending: Ending,
    /// The worker that the ending comes from. With `None`, that is the worker that sends the response, or either worker of a split
    /// whose prefill wasn't seen to end.
    pub blamed: Option<WorkerId>,
    /// The length of the response, from the engine's usage report.
    pub output_tokens: Option<u32>,
    /// The number of a stream's events with output.
    pub events: u32,
}

impl From<Ending> for Ended {
    fn from(ending: Ending) -> Self {
        Self {
            ending,
            blamed: None,
            output_tokens: None,
            events: 0,
        }
    }
}

impl Routing {
    /// Applies an event of an open request. Only [`ResponseEvent::Watch`] can have another verdict than [`Verdict::Wait`].
    pub fn handle_response(&mut self, now: Micros, ticket: &mut Ticket, event: ResponseEvent<'_>) -> Verdict {
        match event {
            ResponseEvent::PrefillDone => self.prefill_done(now, ticket),
            ResponseEvent::FirstToken => self.first_token(now, ticket),
            ResponseEvent::FirstTokenDue => self.assume_first_token(now, ticket),
            ResponseEvent::TransferFailed => self.transfer_failed(now, ticket),
            ResponseEvent::Aborted => {
                self.aborts.on_aborted(now, ticket, &self.fleet);
                self.timers.look_at_once();
            }
            ResponseEvent::Watch { events, reach, movable } => {
                return self.look_at(now, ticket, events, reach, movable);
            }
        }
        self.timers.on_room();
        Verdict::Wait
    }

    /// Releases a request. Returns the real times of its response.
    pub fn handle_end(&mut self, now: Micros, mut ticket: Ticket, ended: Ended) -> Times {
        (ticket.output_tokens, ticket.events) = (ended.output_tokens, ended.events);
        let (times, is_served) = (ticket.times(now), matches!(ended.ending, Ending::Done { .. }));
        if let Some(pass) = ticket.pass.as_ref().filter(|_| is_served && !self.was_paused(&ticket)) {
            let (worker, waited) = (ticket.awaited.worker, ticket.sent.since(pass.arrived));
            self.sizer(now).count_times(worker, waited, &times);
        }
        self.aborts.on_ended(&ticket, is_served, &self.fleet);
        self.finish(now, ticket, ended.ending, ended.blamed);
        self.timers.on_room();
        times
    }

    fn look_at(
        &mut self,
        now: Micros,
        ticket: &mut Ticket,
        events: u64,
        reach: &dyn Fn(WorkerId) -> Reach,
        movable: Option<(&RequestFacts<'_>, &Attempts)>,
    ) -> Verdict {
        let has_output = std::mem::replace(&mut ticket.watched_events, events) != events;
        self.on_events(now, ticket, u32::try_from(events).unwrap_or(u32::MAX));
        let verdict = self.watch(now, ticket, has_output, reach);
        let Verdict::Move(from) = verdict else { return verdict };
        let has_better_worker = movable.is_some_and(|(request, attempts)| {
            self.may_move(now, &request.without(&attempts.excluded_of(request)), from, attempts)
        });
        if has_better_worker { verdict } else { Verdict::Wait }
    }
}
