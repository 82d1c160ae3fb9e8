//! A router process. It makes all calls of the routing core, as `cairn-router` makes them.

use std::collections::BTreeMap;

use cairn_index::WorkerId;
use cairn_routing::{
    Admission, BreakerState, Claim, Counters, Demand, Ending, Examination, Fingerprint, FrameOutcome, Inquiry,
    Liveness, LoadReport, Micros, Observed, PolicyConfig, Probed, QueueId, QueueLimits, Reach, RequestFacts, Retry,
    RetryBudget, Reuse, RouterName, Routing, RoutingConfig, Ticket, TimeLimits, Verdict, WaitReason, WorkerFacts,
};

use super::{Call, Engine, Outcome, POOL, State};

/// The length that a router assumes for a response, unless the request's limit is lower.
const EXPECTED_OUTPUT: u32 = 256;

/// The settings of all routers.
#[derive(Clone, Debug)]
pub struct Settings {
    pub seed: u64,
    pub routers: usize,
    pub policy: &'static str,
    pub queue: Option<QueueLimits>,
    pub time_limits: TimeLimits,
    /// Whether agents report the engines' load.
    pub has_agents: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            seed: 0,
            routers: 1,
            policy: "kv",
            queue: Some(QueueLimits::default()),
            time_limits: TimeLimits::default(),
            has_agents: true,
        }
    }
}

/// What happens to a call next.
pub(super) enum Step {
    Send {
        ticket: Box<Ticket>,
        copy: Option<Box<Ticket>>,
    },
    Wait(QueueId),
    End(Outcome),
}

pub struct Router {
    routing: Routing,
    budget: RetryBudget,
    has_agents: bool,
    /// The workers that haven't answered a probe yet.
    probed: Vec<WorkerId>,
    /// The calls in its queue.
    pub(super) waiting: BTreeMap<QueueId, usize>,
    /// Whether something has woken its queue.
    pub(super) has_news: bool,
}

/// What operators can see and do.
impl Router {
    pub fn demand(&mut self, now: Micros) -> Demand {
        self.routing.demand(now, POOL)
    }

    /// Whether it considers a worker stalled or slow.
    pub fn avoids(&self, now: Micros, worker: WorkerId) -> bool {
        let condition = self.routing.condition(now, worker);
        condition.stalled.is_some() || condition.slowdown.is_some()
    }

    /// Whether a worker's circuit breaker is closed.
    pub fn trusts(&self, now: Micros, worker: WorkerId) -> bool {
        self.routing.breaker(now, worker) == Some(BreakerState::Closed)
    }

    /// Asks whether a draining worker may stop, which keeps its hand-over going.
    pub fn is_drained(&mut self, now: Micros, worker: WorkerId, time_left: Micros) -> bool {
        self.routing.drain_progress(now, worker, time_left).may_stop()
    }

    /// Begins to shut down.
    pub fn flush_queue(&mut self) {
        self.routing.set_queue(None);
    }

    pub fn is_empty(&self) -> bool {
        self.routing.reservations() == 0 && self.routing.waiting() == 0
    }

    pub(super) fn holds(&self, place: QueueId) -> bool {
        self.routing.wait_reason(POOL, place) == Some(WaitReason::WorkingSet)
    }
}

/// The path of a request.
impl Router {
    pub(super) fn offer(&mut self, now: Micros, call: &Call, engines: &[Engine]) -> Step {
        self.budget.on_request(now);
        self.has_news = true;
        let admission = self
            .routing
            .offer(now, &facts(call, engines), &reuse(call, engines), call.request.claim);
        self.admit(now, call, engines, admission)
    }

    pub(super) fn examine_next(&mut self, now: Micros, calls: &[Call], engines: &[Engine]) -> Option<(usize, Step)> {
        let waiting = self.routing.next_waiting(now)?;
        let call = &calls[self.waiting.remove(&waiting.id).unwrap()];
        let admission = self
            .routing
            .examine(now, &waiting, &facts(call, engines), &reuse(call, engines));
        Some((call.id, self.admit(now, call, engines, admission)))
    }

    /// `None` if it can't decide yet.
    pub(super) fn retry(&mut self, now: Micros, call: &mut Call, engines: &[Engine]) -> Option<Step> {
        let State::Failing(worker, failure) = call.state else {
            return None;
        };
        let mut attempts = call.attempts.clone();
        let retry = self.routing.retry(
            now,
            &facts(call, engines),
            (worker, failure),
            &mut attempts,
            &mut self.budget,
        );
        call.attempts = attempts;
        if !retry.is_granted() {
            return (retry != Retry::Later).then_some(Step::End(Outcome::Failed));
        }
        let claim = Claim {
            is_retry: true,
            ..call.request.claim
        };
        let admission = self
            .routing
            .offer(now, &facts(call, engines), &reuse(call, engines), claim);
        Some(self.admit(now, call, engines, admission))
    }

    fn admit(&mut self, now: Micros, call: &Call, engines: &[Engine], admission: Admission) -> Step {
        match admission {
            Admission::Send(decision) => {
                let facts = facts(call, engines);
                let ticket = Box::new(self.routing.reserve(now, &decision, &facts).unwrap());
                let copy = self.routing.reserve_copy(now, &decision, &facts, &reuse(call, engines));
                Step::Send {
                    ticket,
                    copy: copy.map(Box::new),
                }
            }
            Admission::Wait(place, _) => {
                self.waiting.insert(place, call.id);
                Step::Wait(place)
            }
            Admission::Refuse(refusal) => Step::End(Outcome::Refused(refusal)),
        }
    }

    pub(super) fn withdraw(&mut self, now: Micros, place: QueueId) {
        self.waiting.remove(&place);
        assert!(self.routing.withdraw(now, place), "the queue has lost a request");
    }

    /// An event of a stream passes.
    pub(super) fn on_output(&mut self, now: Micros, call: &mut Call) {
        call.has_output = true;
        if let (State::Running(_, ticket), 1) = (&mut call.state, call.generated) {
            self.routing.first_token(now, ticket);
            self.has_news = true;
        }
    }

    /// Whether it ends the attempt of a call, because the engine is silent.
    pub(super) fn gives_up(&mut self, now: Micros, call: &mut Call, engines: &[Engine]) -> bool {
        let State::Running(engine, ticket) = &mut call.state else {
            return false;
        };
        self.routing.on_events(now, ticket, call.generated);
        let reach = match (engines[*engine].facts.healthy, engines[*engine].is_frozen) {
            (true, _) => Reach::Answers,
            (false, true) => Reach::Frozen,
            (false, false) => Reach::Closed,
        };
        match self
            .routing
            .watch(now, ticket, std::mem::take(&mut call.has_output), |_| reach)
        {
            Verdict::Wait => false,
            Verdict::GiveUp(_) => true,
            Verdict::Move(worker) => {
                call.first_byte.is_none()
                    && self
                        .routing
                        .may_move(now, &facts(call, engines), worker, &call.attempts)
            }
        }
    }

    pub(super) fn finish(&mut self, now: Micros, call: &Call, mut ticket: Ticket, ending: Ending) {
        if call.request.streamed {
            ticket.set_events(call.generated);
        }
        // Engines report the usage only at the end of a response.
        if matches!(ending, Ending::Done { .. }) && !call.is_copy {
            ticket.set_output(call.generated);
        }
        self.routing.finish(now, ticket, ending, None);
        self.has_news = true;
    }
}

/// How it follows the fleet and the other routers.
impl Router {
    pub(super) fn new(number: usize, settings: &Settings) -> Self {
        let config = RoutingConfig {
            router: RouterName(format!("router-{number}")),
            boot: 1,
            seed: settings.seed + number as u64,
            identity_seed: 1,
        };
        let (mut routing, policy) = (
            Routing::new(config).unwrap(),
            PolicyConfig::by_name(settings.policy).unwrap(),
        );
        routing.set_pool_policy(POOL, Some(policy)).unwrap();
        routing.set_queue(settings.queue);
        routing.set_time_limits(settings.time_limits);
        Self {
            routing,
            budget: RetryBudget::default(),
            has_agents: settings.has_agents,
            probed: Vec::new(),
            waiting: BTreeMap::new(),
            has_news: false,
        }
    }

    pub(super) fn set_worker(&mut self, now: Micros, facts: &WorkerFacts) {
        self.routing.set_worker(now, facts.clone());
    }

    pub(super) fn forget_cache(&mut self, worker: WorkerId) {
        self.routing.forget_cache(worker);
    }

    pub(super) fn exchange_frames(now: Micros, routers: &mut [Self]) {
        let frames: Vec<_> = routers.iter_mut().map(|router| router.routing.frame(now)).collect();
        for (from, frame) in frames.iter().enumerate() {
            for (to, router) in routers.iter_mut().enumerate() {
                let outcome = router.routing.on_router_frame(now, frame);
                assert_eq!(outcome == FrameOutcome::Applied, from != to);
            }
        }
    }

    pub(super) fn read_reports(&mut self, now: Micros, engines: &[Engine]) {
        if !self.has_agents {
            return;
        }
        for engine in engines
            .iter()
            .filter(|engine| engine.facts.healthy && !engine.is_frozen)
        {
            let (gauges, counters) = (engine.model.gauges(), counters(engine));
            let report = LoadReport {
                running: gauges.running as u32,
                waiting: gauges.waiting as u32,
                kv_usage: counters.kv_usage,
                age: Micros(0),
                generated_tokens: Some(counters.tokens),
            };
            self.routing.on_load_report(now, engine.facts.worker, &report);
            self.routing.on_counters(now, engine.facts.worker, counters, Micros(0));
        }
    }

    /// Asks the silent workers.
    pub(super) fn inquire(&mut self, now: Micros, engines: &[Engine]) {
        for (worker, inquiry) in self.routing.inquiries(now) {
            let engine = &engines[worker.0 as usize];
            match inquiry {
                Inquiry::Counters if !engine.is_frozen => {
                    self.routing.on_counters(now, worker, counters(engine), Micros(0))
                }
                Inquiry::Probe => self.probed.push(worker),
                Inquiry::Counters | Inquiry::Events => {}
            }
        }
    }

    pub(super) fn read_probes(&mut self, now: Micros, engines: &[Engine]) {
        for worker in self.probed.extract_if(.., |worker| !engines[worker.0 as usize].hangs) {
            self.routing.on_probed(now, worker, Probed::Served);
        }
    }

    /// Examines the workers on which requests have failed.
    pub(super) fn examine_suspects(&mut self, now: Micros, engines: &mut [Engine]) {
        for (worker, examination) in self.routing.examinations(now) {
            let (engine, routing) = (&mut engines[worker.0 as usize], &mut self.routing);
            match examination {
                Examination::Check if engine.facts.healthy => routing.on_checked(now, worker, Liveness::Alive),
                Examination::Check => routing.on_checked(now, worker, Liveness::Dead),
                Examination::Test if engine.hangs => routing.on_tested(now, worker, Ending::Cancelled),
                Examination::Test => {
                    routing.on_tested(now, worker, Observed::with_status(engine.status()).ending().unwrap())
                }
            }
        }
    }
}

fn facts<'a>(call: &'a Call, engines: &[Engine]) -> RequestFacts<'a> {
    let request = &call.request;
    RequestFacts {
        pool: POOL,
        adapter: request.adapter,
        prompt_tokens: request.tokens,
        block_tokens: engines[0].model.config().block_size,
        keys: &request.keys,
        expected_output: request.max_tokens.unwrap_or(EXPECTED_OUTPUT).min(EXPECTED_OUTPUT),
        max_output: request.max_tokens.unwrap_or(0),
        streamed: request.streamed,
        excluded: &call.attempts.excluded,
        fingerprint: Fingerprint(request.body.map_or(call.id as u64 + 1, |body| !body)),
        ..RequestFacts::default()
    }
}

fn reuse(call: &Call, engines: &[Engine]) -> impl Fn(WorkerId) -> Reuse {
    |worker| engines[worker.0 as usize].reuse(&call.request)
}

fn counters(engine: &Engine) -> Counters {
    Counters {
        tokens: engine.model.counters().generation_tokens,
        kv_usage: engine.model.gauges().kv_usage as f32,
    }
}
