//! Watches an open request from the decision to the end, in the proxy and in the picker.

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use cairn_index::WorkerId;
use cairn_routing::{Reach, Shown, WATCH_INTERVAL};

use super::Tracker;
use crate::fleet::engines::Engine;
use crate::output::sse::TOKEN_FOLLOWS_WITHIN;
use crate::pipeline::choose::Chosen;
use crate::pipeline::choose::reservation::{Movable, Reservation};
use crate::runtime::timers::{CoarseTimers, Timer};

const INTERVAL: Duration = Duration::from_micros(WATCH_INTERVAL.0);
/// A request stays on a paused engine for at least this time, also after the engine's last progress. A pause of a whole pool
/// shows only after a round of checks.
const PAUSE_GRACE: Duration = Duration::from_secs(3);

/// The watch over one attempt.
pub(crate) struct Watch {
    timers: Arc<CoarseTimers>,
    /// `None` until the engine is awaited.
    timer: Option<Arc<Timer>>,
    /// When the attempt began.
    pub since: Instant,
    /// When a hidden first token is assumed to exist.
    first_token: Option<Instant>,
    /// When a stream has opened the output.
    opened: Option<Instant>,
    /// The engines of the prefill and of the response. Either engine may have left the fleet.
    engines: [Option<(WorkerId, Arc<Engine>)>; 2],
    /// How long a request waits for a paused or sleeping engine; `None` if a trainer decides that.
    pause_max: Option<Duration>,
    /// Since when an engine has been paused or asleep.
    paused_since: Option<Instant>,
    /// Number of the response's parts at the last look.
    parts: u64,
}

impl Watch {
    pub(crate) fn new(tracker: &Tracker, chosen: &Chosen) -> Self {
        let pause_max = Duration::from_millis(tracker.live.sections().queue.wait_for_pause_ms);
        let choice = &chosen.choice;
        let since = Instant::now();
        let engine_of = |id| Some((id, Arc::clone(&chosen.fleet.worker(id)?.1.engine)));
        Self {
            timers: Arc::clone(&tracker.timers),
            timer: None,
            since,
            first_token: None,
            opened: None,
            engines: [choice.prefill_worker(), choice.answering_worker()].map(engine_of),
            pause_max: (!chosen.fleet.is_training).then_some(pause_max),
            paused_since: None,
            parts: 0,
        }
    }

    /// Assumes the first token after this time, unless the token is seen before.
    pub(crate) fn expect_first_token(&mut self, within: Duration) {
        (self.first_token, self.timer) = (Instant::now().checked_add(within), None);
    }

    /// Records when a stream `opened` the output. That event counts as the first token, unless an error follows. `None`
    /// ends the wait for the text.
    pub(crate) fn expect_text(&mut self, opened: Option<Instant>) {
        (self.opened, self.first_token) = (opened, opened.map(|at| at + TOKEN_FOLLOWS_WITHIN));
        self.timer.take_if(|_| opened.is_some());
    }

    /// Ready with the worker that the request shouldn't wait for any longer. `shown` is the output received so far.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        reservation: &Reservation,
        shown: Shown,
        movable: Option<Movable<'_>>,
    ) -> Poll<WorkerId> {
        loop {
            let timer = self.timer.get_or_insert_with(|| {
                let left = self
                    .first_token
                    .map(|due| due.saturating_duration_since(Instant::now()));
                self.timers.start(left.unwrap_or(INTERVAL).min(INTERVAL))
            });
            ready!(timer.poll(cx));
            self.timer = None;
            if self.first_token.take_if(|due| *due <= Instant::now()).is_some() {
                match self.opened {
                    Some(at) => reservation.first_token_held(at.elapsed()),
                    None => reservation.assume_first_token(),
                }
            }
            if let Some(worker) = reservation.watch(shown, &|worker| self.reach(worker), movable) {
                return Poll::Ready(worker);
            }
            if let Some(worker) = self.sleeper(reservation, shown, movable) {
                return Poll::Ready(worker);
            }
        }
    }

    /// The paused or sleeping worker that the request shouldn't wait for any longer. Such an engine holds its requests
    /// until somebody wakes it, which may never happen.
    fn sleeper(&mut self, reservation: &Reservation, shown: Shown, movable: Option<Movable<'_>>) -> Option<WorkerId> {
        let pause_max = self.pause_max?;
        let has_output = std::mem::replace(&mut self.parts, shown.parts) != shown.parts;
        let is_needed =
            |id| reservation.prefilled().is_none() || self.engines[1].as_ref().is_some_and(|(last, _)| *last == id);
        let mut engines = self.engines.iter().flatten();
        let asleep = engines.find(|(id, engine)| engine.is_asleep() && is_needed(*id));
        let Some(&(worker, ref engine)) = asleep else {
            self.paused_since = None;
            return None;
        };
        if has_output {
            engine.pause.note_output();
        }

        // In a graceful pause, the engine finishes its running requests. Only a stream shows that it isn't one of them.
        let since = *self.paused_since.get_or_insert_with(Instant::now);
        let idle = engine.pause.progressed().map_or(since, |at| at.max(since)).elapsed();
        let seems_queued = movable.is_some_and(|(request, _)| request.streamed) && engine.pause.has_queue();
        let waited = if seems_queued { since.elapsed() } else { idle };
        let can_move = || movable.is_some_and(|movable| reservation.has_substitute(worker, movable));
        (waited >= PAUSE_GRACE && (idle >= pause_max.max(PAUSE_GRACE) || can_move())).then_some(worker)
    }

    /// Like [`Watch::poll`], for a request that can't move. Has the worker that won't answer.
    pub(crate) fn poll_given_up(
        &mut self,
        cx: &mut Context<'_>,
        reservation: &Reservation,
        shown: Shown,
    ) -> Poll<WorkerId> {
        self.poll(cx, reservation, shown, None)
    }

    fn reach(&self, worker: WorkerId) -> Reach {
        let found = self.engines.iter().flatten().find(|(id, _)| *id == worker);
        found.map_or(Reach::Answers, |(_, engine)| {
            engine.set_awaited();
            engine.reach()
        })
    }
}
