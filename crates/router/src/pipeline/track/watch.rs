//! Watches an open request from the decision to the end, in the proxy and in the picker.

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use cairn_index::WorkerId;
use cairn_routing::{Reach, Shown, WATCH_INTERVAL};

use crate::fleet::engines::Engine;
use crate::output::sse::TOKEN_FOLLOWS_WITHIN;
use crate::pipeline::choose::Chosen;
use crate::pipeline::choose::reservation::{Movable, Reservation};
use crate::runtime::timers::{CoarseTimers, Timer};

const INTERVAL: Duration = Duration::from_micros(WATCH_INTERVAL.0);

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
}

impl Watch {
    pub(crate) fn new(timers: &Arc<CoarseTimers>, chosen: &Chosen) -> Self {
        let choice = &chosen.choice;
        let since = Instant::now();
        let engine_of = |id| Some((id, Arc::clone(&chosen.fleet.worker(id)?.1.engine)));
        Self {
            timers: Arc::clone(timers),
            timer: None,
            since,
            first_token: None,
            opened: None,
            engines: [choice.prefill_worker(), choice.answering_worker()].map(engine_of),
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
        }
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
