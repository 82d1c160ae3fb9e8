//! The events of a request that has no worker, and the action that follows each.

use super::{Admission, Decision, Routing, Ticket};
use crate::{
    Attempts, Claim, Failure, Micros, Plan, QueueId, Refusal, RequestFacts, Retry, ReuseByWorker, WaitReason, Waiting,
};

/// Time between two polls while a retry waits for the check of an engine.
const CHECK_POLL: Micros = Micros::from_ms(10);

/// Why a request needs a worker now.
#[derive(Debug)]
pub enum RequestEvent<'a> {
    /// A new request. Unless the request has waited before, the retry budget grows.
    Arrived(Claim),
    /// A new request that needs no GPU, and so skips the queue.
    Light,
    /// The request is next in the queue. This event answers [`crate::Task::Turn`].
    Turn(&'a Waiting),
    /// An attempt has ended without success. The retry skips the queue.
    Retry {
        /// The request's original claim.
        claim: Claim,
        /// The attempts so far. The failure noted by [`Attempts::record`] decides whether another attempt follows.
        attempts: &'a mut Attempts,
    },
    /// Like a retry, for a stream that has begun. A continuation takes nothing from the budget, because the client's
    /// own retry would cause more work.
    Continue {
        /// The request's original claim.
        claim: Claim,
        /// The attempts so far.
        attempts: &'a mut Attempts,
    },
}

/// The caller's next action for a request.
#[derive(Debug)]
#[must_use]
#[expect(clippy::large_enum_variant, reason = "a box would cost each request an allocation")]
pub enum Action {
    /// Send the request to the chosen workers.
    Send(Sent),
    /// Keep the request until a [`crate::Task`] names the id, or until [`Routing::withdraw`].
    Wait(QueueId, WaitReason),
    /// Reject the request.
    Refuse(Refusal),
    /// Reject the request, because this router has [`crate::MAX_RESERVATIONS`] requests in flight.
    AtLimit,
    /// Repeat the event at this time. Only a retry gets this action, while the engines of the failed attempts are
    /// checked.
    Later(Micros),
    /// Give the client the result of the last attempt. Only a retry gets this action.
    GiveUp(Retry),
}

/// A request whose workers are chosen and reserved.
#[derive(Debug)]
pub struct Sent {
    /// The workers and the reasons.
    pub decision: Decision,
    /// Why the queue has dispatched the request; `None` without a queue.
    pub exit: Option<crate::Exit>,
    /// The request's reservation on the chosen workers.
    pub ticket: Ticket,
    /// The ticket of a copy with one output token, if the request stays on a draining worker.
    pub copy: Option<Ticket>,
    /// Why the request got another attempt after a failure.
    pub retry: Option<Retry>,
}

impl Routing {
    /// Decides about a request. `reuse` says how much of the prompt each worker has cached.
    pub fn handle_request(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
        event: RequestEvent<'_>,
    ) -> Action {
        let admission = match event {
            RequestEvent::Arrived(claim) => {
                self.fleet.follow_trial(request);
                if claim.waited == Micros(0) {
                    self.budget.on_request(now);
                }
                self.offer(now, request, reuse, claim)
            }
            RequestEvent::Light => {
                self.budget.on_request(now);
                let decision = self.decide(now, request, reuse).map_err(Refusal::NoWorker);
                decision.map_or_else(Admission::Refuse, |decision| Admission::Send(decision, None))
            }
            RequestEvent::Turn(waiting) => self.examine(now, waiting, request, reuse),
            RequestEvent::Retry { claim, attempts } => {
                return self.try_again(now, request, reuse, claim, attempts, true);
            }
            RequestEvent::Continue { claim, attempts } => {
                return self.try_again(now, request, reuse, claim, attempts, false);
            }
        };
        self.act(now, request, reuse, admission, None)
    }

    fn try_again(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
        mut claim: Claim,
        attempts: &mut Attempts,
        uses_budget: bool,
    ) -> Action {
        self.review_transfer(now, request, attempts);
        let request = &RequestFacts {
            may_split: request.may_split && attempts.failed_pair.is_none(),
            ..request.clone()
        };
        let mut granted = None;
        if let Some(failed) = attempts.failed {
            if let Some(rest) = self.quarantined(now, request.fingerprint) {
                return Action::Refuse(Refusal::Quarantined(rest));
            }
            let excluded = attempts.excluded_of(request);
            match self.retry(now, &request.without(&excluded), failed, attempts, uses_budget) {
                Retry::Later => return Action::Later(now.plus(CHECK_POLL)),
                retry if retry.is_granted() => (granted, attempts.failed) = (Some(retry), None),
                retry => return Action::GiveUp(retry),
            }
        }
        // A retry after a stall has excluded further workers.
        let excluded = attempts.excluded_of(request);
        let request = &request.without(&excluded);
        claim.is_retry = true;
        let admission = self.offer(now, request, reuse, claim);
        self.act(now, request, reuse, admission, granted)
    }

    /// After a failed transfer, retries on a single worker if any can serve the whole request. An error there shows
    /// that the path wasn't the cause.
    fn review_transfer(&mut self, now: Micros, request: &RequestFacts<'_>, attempts: &mut Attempts) {
        let (Some(plan), Some((blamed, Failure::Errored))) = (attempts.plan.take(), attempts.failed) else {
            return;
        };
        match (plan, attempts.failed_pair) {
            (Plan::Split { prefill, decode }, None) if blamed == decode => {
                let whole = RequestFacts {
                    may_split: false,
                    ..request.clone()
                };
                let mut excluded = attempts.excluded_of(request);
                if self.spare(now, &whole.without(&excluded)).is_none() {
                    excluded.retain(|worker| *worker != decode);
                    if self.spare(now, &whole.without(&excluded)).is_none() {
                        return;
                    }
                    attempts.excluded.retain(|worker| *worker != decode);
                }
                (attempts.failed_pair, attempts.follows_transfer) = (Some((prefill, decode)), true);
            }
            (Plan::Whole { .. }, Some(pair)) => self
                .fleet
                .paths_mut(pair)
                .into_iter()
                .for_each(|paths| paths.pardon(pair)),
            (Plan::Whole { .. } | Plan::Split { .. }, _) => {}
        }
    }

    /// Turns an admission result into an action, and reserves the workers of a dispatched request.
    fn act(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
        admission: Admission,
        retry: Option<Retry>,
    ) -> Action {
        let (decision, dispatch) = match admission {
            Admission::Send(decision, dispatch) => (decision, dispatch),
            Admission::Wait(id, reason) => {
                self.timers.scan_at_once();
                return Action::Wait(id, reason);
            }
            Admission::Refuse(refusal) => return Action::Refuse(refusal),
        };
        let exit = dispatch.as_ref().map(|dispatch| dispatch.exit);
        let Some(mut ticket) = self.reserve(now, &decision, request, dispatch) else {
            return Action::AtLimit;
        };
        self.aborts.on_sent(&ticket);
        let copy = self.reserve_copy(now, &decision, request, reuse);
        if let Some((turn, copy)) = ticket.turn.as_mut().zip(copy.as_ref()) {
            turn.copied_to = Some(copy.prefill_worker());
        }
        Action::Send(Sent {
            copy,
            decision,
            exit,
            ticket,
            retry,
        })
    }
}
