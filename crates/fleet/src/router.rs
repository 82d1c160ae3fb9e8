//! A router process: the routing core, and the queue places, tickets and attempts of the open requests.

use std::collections::BTreeMap;

use cairn_index::{Role, WorkerId};
use cairn_routing::{
    Action, AttemptReport, AttemptResult, Attempts, BreakerState, Claim, Decision, Demand, Examination, FrameOutcome,
    Inquiry, Media, Micros, QueueId, Reach, Refusal, RequestEvent, RequestFacts, ResponseEvent, ReuseByWorker,
    RouterFrame, Routing, RoutingConfig, Setting, Shown, Status, Task, Ticket, Verdict, WaitReason, Waiting,
    WorkerEvent, WorkerFacts,
};

use crate::engine_model::hash::LookupMap;
use crate::{POOL, Report, Settings, SplitRule};

/// Why a router decides about a request.
#[derive(Debug)]
pub enum Occasion {
    /// The request is new.
    Arrival,
    /// The request is next in the queue.
    Turn(Waiting),
    /// The request's last attempt has failed.
    Retry,
}

/// The router's next step for a request.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost each request an allocation")]
pub enum Step {
    /// The request goes to the decision's workers. A copy may go to another worker; see [`Router::adopt_copy`].
    Send(Decision, Option<Ticket>),
    /// The request waits in the queue.
    Wait,
    /// The router decides about the retry at this time.
    Later(Micros),
    /// The router has rejected and dropped the request.
    Refuse(Refusal),
    /// The router has dropped the request: no further attempt is allowed, or too many requests are in flight.
    GiveUp,
}

/// Work that the driver has to do for a router.
#[derive(Debug)]
pub enum Work {
    /// Route this request now.
    Turn(usize, Waiting),
    /// Query these silent workers for progress.
    Inquire(Vec<(WorkerId, Inquiry)>),
    /// Examine these workers, on which requests have failed.
    Examine(Vec<(WorkerId, Examination)>),
    /// The router has aborted and dropped these waiting requests.
    Abort(Vec<usize>),
}

/// A request that a router knows.
#[derive(Default)]
struct Open {
    place: Option<QueueId>,
    ticket: Option<Ticket>,
    attempts: Attempts,
    is_copy: bool,
}

/// A simulated router. The driver identifies each request by a number. The router ignores responses to unknown
/// requests.
pub struct Router {
    /// Whether a gateway carries the requests. A picker can't retry or move a request.
    pub is_picker: bool,
    /// When the router may send an early frame; `None` while one is under way.
    pub(crate) early_frame_from: Option<Micros>,
    routing: Routing,
    open: LookupMap<u64, Open>,
    waiting: BTreeMap<QueueId, usize>,
    split: SplitRule,
}

/// The operator's interface.
impl Router {
    /// The state of the routing core.
    #[must_use]
    pub fn status(&self, now: Micros) -> Status<'_> {
        self.routing.status(now)
    }

    /// The demand on the default pool.
    pub fn demand(&mut self, now: Micros) -> Demand {
        self.demand_on(now, POOL)
    }

    /// The demand on a pool.
    pub fn demand_on(&mut self, now: Micros, pool: &str) -> Demand {
        self.routing.demand(now, pool)
    }

    /// Whether the router considers a worker stalled or slow.
    #[must_use]
    pub fn avoids(&self, now: Micros, worker: WorkerId) -> bool {
        let condition = self.status(now).condition(worker);
        condition.stalled.is_some() || condition.slowdown.is_some()
    }

    /// Whether a worker's circuit breaker is closed.
    #[must_use]
    pub fn trusts(&self, now: Micros, worker: WorkerId) -> bool {
        self.status(now).breaker(worker) == Some(BreakerState::Closed)
    }

    /// Asks whether a draining worker may stop, which keeps the hand-over going.
    pub fn is_drained(&mut self, now: Micros, worker: WorkerId, time_left: Micros) -> bool {
        self.routing.drain_progress(now, worker, time_left).may_stop()
    }

    /// Changes a setting.
    ///
    /// # Panics
    /// If the setting is an invalid policy.
    pub fn configure(&mut self, setting: Setting<'_>) {
        let result = self.routing.configure(setting);
        result.expect("the caller has validated the policy");
    }

    /// Begins to shut down.
    pub fn flush_queue(&mut self) {
        self.configure(Setting::Queue(None));
    }

    /// Whether the router has no open request, reservation or queue entry.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let status = self.status(Micros(0));
        self.open.is_empty() && status.reservations() == 0 && status.waiting() == 0
    }

    /// The requests in the queue, the oldest first.
    pub fn waiting(&self) -> impl ExactSizeIterator<Item = usize> {
        self.waiting.values().copied()
    }

    /// Why a request waits; `None` if the request isn't queued.
    #[must_use]
    pub fn wait_reason(&self, now: Micros, pool: &str, id: usize) -> Option<WaitReason> {
        self.status(now).wait_reason(pool, self.open.get(&(id as u64))?.place?)
    }
}

/// Updates from the fleet and from the other routers.
impl Router {
    /// A router without workers. Each pool has the default policy until [`Router::configure`] sets another.
    #[must_use]
    pub fn new(config: RoutingConfig, settings: &Settings) -> Self {
        let mut router = Self {
            is_picker: false,
            early_frame_from: Some(Micros(0)),
            routing: Routing::new(config).expect("the default policies are valid"),
            open: LookupMap::default(),
            waiting: BTreeMap::new(),
            split: settings.split,
        };
        router.configure(Setting::Queue(settings.queue));
        router.configure(Setting::Classes(settings.classes.clone()));
        router.configure(Setting::TimeLimits(settings.time_limits));
        router.configure(Setting::Training(settings.is_training));
        router
    }

    /// Applies an event of a worker.
    pub fn on_worker(&mut self, now: Micros, worker: WorkerId, event: WorkerEvent<'_>) {
        self.routing.handle_worker(now, worker, event);
    }

    /// Applies the report of a worker's agent.
    pub fn on_report(&mut self, now: Micros, worker: WorkerId, report: &Report) {
        let (slots, running) = (report.adapter_slots, &report.running_adapters);
        let (counters, age) = (report.counters, report.load.age);
        self.on_worker(now, worker, WorkerEvent::Load(report.load));
        self.on_worker(now, worker, WorkerEvent::AdapterSlots { slots, running });
        self.on_worker(now, worker, WorkerEvent::Counters { counters, age });
    }

    /// Builds this router's frame for the other routers.
    pub fn frame(&mut self, now: Micros) -> RouterFrame {
        self.routing.frame(now)
    }

    /// Applies the frame of another router.
    pub fn on_frame(&mut self, now: Micros, frame: &RouterFrame) -> FrameOutcome {
        self.routing.handle_frame(now, frame)
    }

    /// When [`Router::poll`] has work next. Each other call can change this time.
    #[must_use]
    pub fn poll_timeout(&self) -> Micros {
        self.routing.poll_timeout()
    }

    /// The next work that is due.
    ///
    /// # Panics
    /// If the core names a request that has left its queue.
    pub fn poll(&mut self, now: Micros) -> Option<Work> {
        if self.poll_timeout() > now {
            return None;
        }
        Some(match self.routing.poll(now)? {
            Task::Turn(waiting) => Work::Turn(self.take_waiting(waiting.id), waiting),
            Task::Inquire(inquiries) => Work::Inquire(inquiries),
            Task::Examine(examinations) => Work::Examine(examinations),
            Task::Abort { queued, .. } => {
                let ids: Vec<usize> = queued.into_iter().map(|place| self.take_waiting(place)).collect();
                for id in &ids {
                    self.open.remove(&(*id as u64));
                }
                Work::Abort(ids)
            }
        })
    }

    fn take_waiting(&mut self, place: QueueId) -> usize {
        self.waiting
            .remove(&place)
            .expect("only waiting requests leave the queue")
    }
}

/// The path of a request.
impl Router {
    /// Decides about a request.
    pub fn route(
        &mut self,
        now: Micros,
        (id, occasion): (usize, Occasion),
        (facts, claim): (&RequestFacts<'_>, Claim),
        reuse: &(impl ReuseByWorker + ?Sized),
    ) -> Step {
        let mut facts = facts.clone();
        let must_split = facts.may_split && self.must_split(now, &facts, claim, reuse);
        facts.may_split &= must_split || self.split == SplitRule::Auto;
        if must_split {
            self.let_decoders_serve_whole(now, false);
        }
        let open = self.open.entry(id as u64).or_default();
        let attempts = &mut open.attempts;
        let event = match &occasion {
            Occasion::Arrival => RequestEvent::Arrived(claim),
            Occasion::Turn(waiting) => RequestEvent::Turn(waiting),
            Occasion::Retry => RequestEvent::Retry { claim, attempts },
        };
        let action = self.routing.handle_request(now, &facts, reuse, event);
        open.place = None;
        let step = match action {
            Action::Send(sent) => {
                open.ticket = Some(sent.ticket);
                Step::Send(sent.decision, sent.copy)
            }
            Action::Wait(place, _) => {
                open.place = Some(place);
                self.waiting.insert(place, id);
                Step::Wait
            }
            Action::Later(at) => Step::Later(at),
            Action::Refuse(refusal) => Step::Refuse(refusal),
            Action::GiveUp(_) | Action::AtLimit => Step::GiveUp,
        };
        if matches!(step, Step::Refuse(_) | Step::GiveUp) {
            self.open.remove(&(id as u64));
        }
        if must_split {
            self.let_decoders_serve_whole(now, true);
        }
        step
    }

    /// Gives the media of a request their latest sizes.
    pub fn size_media(&self, media: &mut Media) {
        self.routing.size_media(media);
    }

    /// Gives a number to the copy of a request.
    pub fn adopt_copy(&mut self, id: usize, ticket: Ticket) {
        let open = Open {
            ticket: Some(ticket),
            is_copy: true,
            ..Open::default()
        };
        self.open.insert(id as u64, open);
    }

    /// Applies an event of a response. The verdict is `Wait` unless the event is a watch.
    pub fn on_response(&mut self, now: Micros, id: usize, event: ResponseEvent<'_>) -> Verdict {
        match self.open.get_mut(&(id as u64)).and_then(|open| open.ticket.as_mut()) {
            Some(ticket) => self.routing.handle_response(now, ticket, event),
            None => Verdict::Wait,
        }
    }

    /// Checks an open request with the output `shown`. `movable` has the request's facts if a move is still possible.
    /// Returns whether the router stops waiting for the engine.
    pub fn gives_up(
        &mut self,
        now: Micros,
        (id, shown): (usize, Shown),
        movable: Option<&RequestFacts<'_>>,
        reach: &dyn Fn(WorkerId) -> Reach,
    ) -> bool {
        let Some(Open {
            ticket: Some(ticket),
            attempts,
            is_copy,
            ..
        }) = self.open.get_mut(&(id as u64))
        else {
            return false;
        };
        let event = ResponseEvent::Watch {
            shown,
            reach,
            movable: movable
                .filter(|_| !*is_copy && !self.is_picker)
                .map(|facts| (facts, &*attempts)),
        };
        self.routing.handle_response(now, ticket, event) != Verdict::Wait
    }

    /// The attempt of a request has ended. Returns whether [`Occasion::Retry`] has to follow; if not, the router has forgotten the
    /// request. Only a failure of a request that is `repeatable` and that blames a worker can lead to a retry.
    pub fn end_attempt(&mut self, now: Micros, id: usize, ended: AttemptReport, repeatable: bool) -> bool {
        let Some(mut open) = self.open.remove(&(id as u64)) else {
            return false;
        };
        if let Some(place) = open.place {
            self.take_waiting(place);
            assert!(self.routing.withdraw(now, place), "the queue has lost a request");
        }
        // A copy teaches nothing, and its failure blames no engine.
        let ended = match ended.ending {
            AttemptResult::Done { .. } if open.is_copy => AttemptResult::Done { cached_tokens: None }.into(),
            AttemptResult::Failed(_) if open.is_copy => AttemptResult::Refused.into(),
            AttemptResult::Done { .. }
            | AttemptResult::Failed(_)
            | AttemptResult::Cancelled
            | AttemptResult::Interrupted
            | AttemptResult::Refused => ended,
        };
        let retried = ended
            .blamed
            .zip(ended.ending.failure())
            .filter(|_| repeatable && !self.is_picker);
        if let Some(ticket) = open.ticket.take() {
            open.attempts.record_plan(ticket.plan());
            self.routing.handle_end(now, ticket, ended);
        }
        if let Some((worker, failure)) = retried {
            open.attempts.record(worker, failure);
            self.open.insert(id as u64, open);
        }
        retried.is_some()
    }

    /// The client of a request has left, wherever the request is.
    pub fn cancel(&mut self, now: Micros, id: usize, shown: Shown) {
        let ended = AttemptReport {
            shown,
            ..AttemptResult::Cancelled.into()
        };
        self.end_attempt(now, id, ended, false);
    }

    /// Whether a fixed rule splits a request.
    fn must_split(
        &mut self,
        now: Micros,
        facts: &RequestFacts<'_>,
        claim: Claim,
        reuse: &(impl ReuseByWorker + ?Sized),
    ) -> bool {
        let SplitRule::Above(limit) = self.split else {
            return false;
        };
        let whole = RequestFacts {
            may_split: false,
            ..facts.clone()
        };
        let explained = self.routing.explain(now, &whole, reuse, claim);
        explained.is_ok_and(|(decision, _)| decision.terms.new_tokens > limit)
    }

    fn let_decoders_serve_whole(&mut self, now: Micros, serves_whole: bool) {
        let decoders = self.status(now).workers().filter(|facts| facts.role == Role::Decode);
        let change = |facts: &mut WorkerFacts| facts.decode_serves_whole = serves_whole;
        for worker in decoders.map(|facts| facts.worker).collect::<Vec<_>>() {
            self.on_worker(now, worker, WorkerEvent::Changed(&change));
        }
    }
}
