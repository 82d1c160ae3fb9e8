//! Clients, routers and engines with faults, in steps of 10 ms.

use std::collections::BTreeMap;

use cairn_blocks::BlockKey;
use cairn_index::WorkerId;
use cairn_replay::engine_model::{
    self, Completion, EngineHash, EngineModel, HashedPrompt, ModelConfig, Request, RequestId, Timing,
};
use cairn_routing::{
    Attempts, Counters, End, Ending, Examination, Fingerprint, Inquiry, Liveness, LoadReport, Micros, Observed,
    PolicyConfig, Probed, Reach, RequestFacts, Retry, RetryBudget, Reuse, RouterName, Routing, RoutingConfig, Ticket,
    Verdict, WorkerFacts,
};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

const TICK_MS: u64 = 10;
const BLOCK: u32 = 16;
const PREFIX_TOKENS: u32 = 2_000;
const SECONDS: u64 = 180;

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Fault {
    /// The scheduler stands still, and health checks pass.
    Hang,
    /// The whole process stands still.
    Freeze,
    Slow(f64),
    /// Every request gets status 503.
    Reject,
    /// This share of the requests gets status 500.
    Fail(f64),
    /// It hangs for 8 of every 20 seconds.
    FlapHang,
    /// It is down for 5 of every 25 seconds.
    FlapCrash,
    /// It serves, and health checks fail.
    FailChecks,
}

#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    pub engines: usize,
    pub requests_per_s: f64,
    /// Each begins at its second on the healthy engine that has had the most requests.
    pub faults: Vec<(u64, Fault)>,
    /// Whether the healthy engines are drained and restarted one after the other, with a greater `max_model_len`.
    pub rolls: bool,
    pub routers: usize,
    pub streamed: bool,
    /// Number of system prompts; 0 if all prompts are unique.
    pub prefixes: u64,
    pub output: u32,
    /// Whether requests name their `max_tokens`.
    pub has_limit: bool,
    pub has_agents: bool,
}

#[derive(Debug, Default)]
pub struct Outcome {
    pub requests: u32,
    pub failed: u32,
    /// Time to the first byte. Failed requests count with the client's timeout.
    pub p90_s: f64,
    /// How often a router considered a worker stalled or slow.
    pub avoided: u32,
}

struct Engine {
    model: EngineModel,
    /// Its own clock, which stands still while it hangs.
    clock: engine_model::Micros,
    fault: Option<(u64, Fault)>,
    received: u32,
    facts: WorkerFacts,
    stands: bool,
    /// Routers that wait for the answer to a probe.
    probes: Vec<usize>,
}

struct Call {
    id: u64,
    router: usize,
    sent: Micros,
    tokens: u32,
    output: u32,
    hashes: Vec<EngineHash>,
    attempts: Attempts,
    attempt: Option<(usize, Ticket)>,
    first_byte: Option<Micros>,
    has_output: bool,
}

struct World<'a> {
    plan: &'a Plan,
    now: Micros,
    random: SmallRng,
    engines: Vec<Engine>,
    routers: Vec<(Routing, RetryBudget)>,
    calls: BTreeMap<u64, Call>,
    timeout: Micros,
    waits: Vec<u64>,
    outcome: Outcome,
}

fn model() -> EngineModel {
    let config = ModelConfig {
        gpu_blocks: 20_001,
        max_model_len: 300_000,
        timing: Timing::llama_70b_8gpu(),
        tokens_in_events: false,
        ..ModelConfig::default()
    };
    EngineModel::new(config).unwrap()
}

pub fn run(plan: &Plan, policy: &PolicyConfig) -> Outcome {
    let mut world = World::new(plan, policy, Micros::from_ms(8_000 + 100 * u64::from(plan.output)));
    let mut arrivals = SmallRng::seed_from_u64(!plan.seed);
    while world.now.0 < SECONDS * 1_000_000 || !world.calls.is_empty() {
        if world.now.0 < SECONDS * 1_000_000 && arrivals.random_bool(plan.requests_per_s * TICK_MS as f64 / 1e3) {
            let prefix = (plan.prefixes > 0).then(|| arrivals.random_range(0..plan.prefixes));
            let output = arrivals.random_range(plan.output / 2..=plan.output * 3 / 2);
            world.arrive(prefix, PREFIX_TOKENS + arrivals.random_range(50..400), output);
        }
        world.tick();
    }
    world.finish()
}

/// One request that isn't streamed, whose prefill takes a minute.
pub fn run_long_request(has_agents: bool) -> Outcome {
    let plan = Plan {
        seed: 0,
        engines: 2,
        requests_per_s: 0.0,
        faults: Vec::new(),
        rolls: false,
        routers: 1,
        streamed: false,
        prefixes: 0,
        output: 0,
        has_limit: false,
        has_agents,
    };
    let mut world = World::new(&plan, &PolicyConfig::by_name("kv").unwrap(), Micros(u64::MAX));
    world.arrive(None, 230_000, 68_000);
    while !world.calls.is_empty() {
        world.tick();
    }
    world.finish()
}

impl<'a> World<'a> {
    fn new(plan: &'a Plan, policy: &PolicyConfig, timeout: Micros) -> Self {
        let engine = |at: usize| Engine {
            model: model(),
            clock: engine_model::Micros(0),
            fault: None,
            received: 0,
            facts: WorkerFacts {
                max_model_len: if plan.rolls { 2_600 } else { 0 },
                ..WorkerFacts::new(WorkerId(at as u32), "pool")
            },
            stands: false,
            probes: Vec::new(),
        };
        let router = |at: usize| {
            let config = RoutingConfig {
                router: RouterName(at.to_string()),
                boot: 1,
                seed: plan.seed + at as u64,
                identity_seed: 1,
            };
            let mut routing = Routing::new(config).unwrap();
            routing.set_pool_policy("pool", Some(policy.clone())).unwrap();
            (routing, RetryBudget::default())
        };
        let mut world = Self {
            plan,
            now: Micros(0),
            random: SmallRng::seed_from_u64(plan.seed),
            engines: (0..plan.engines).map(engine).collect(),
            routers: (0..plan.routers).map(router).collect(),
            calls: BTreeMap::new(),
            timeout,
            waits: Vec::new(),
            outcome: Outcome::default(),
        };
        world.apply_faults();
        world
    }

    fn finish(mut self) -> Outcome {
        assert!(self.routers.iter().all(|(routing, _)| routing.reservations() == 0));
        self.waits.sort_unstable();
        self.outcome.p90_s = self.waits[self.waits.len() * 9 / 10] as f64 / 1e6;
        self.outcome
    }

    fn arrive(&mut self, prefix: Option<u64>, tokens: u32, output: u32) {
        let id = u64::from(self.outcome.requests);
        self.outcome.requests += 1;
        let family = |block| prefix.filter(|_| block < PREFIX_TOKENS / BLOCK).unwrap_or(1_000 + id);
        let router = id as usize % self.routers.len();
        self.routers[router].1.on_request(self.now);
        let call = Call {
            id,
            router,
            sent: self.now,
            tokens,
            output,
            hashes: (0..tokens / BLOCK)
                .map(|at| EngineHash((family(at) << 20 | u64::from(at)).wrapping_mul(0x9e37_79b9_7f4a_7c15)))
                .collect(),
            attempts: Attempts::default(),
            attempt: None,
            first_byte: None,
            has_output: false,
        };
        self.send(id, call);
    }

    fn facts<'b>(&self, call: &Call, keys: &'b [BlockKey], excluded: &'b [WorkerId]) -> RequestFacts<'b> {
        RequestFacts {
            pool: "pool",
            prompt_tokens: call.tokens,
            block_tokens: BLOCK,
            keys,
            expected_output: if self.plan.has_limit { call.output.min(256) } else { 256 },
            max_output: u32::from(self.plan.has_limit) * call.output,
            streamed: self.plan.streamed,
            excluded,
            fingerprint: Fingerprint(call.id + 1),
            ..RequestFacts::default()
        }
    }

    fn send(&mut self, id: u64, mut call: Call) {
        let keys: Vec<BlockKey> = call.hashes.iter().map(|hash| BlockKey(hash.0)).collect();
        let facts = self.facts(&call, &keys, &call.attempts.excluded);
        let reuse = |worker: WorkerId| Reuse {
            gpu: self.engines[worker.0 as usize].model.gpu_blocks_of(&call.hashes) as u32 * BLOCK,
            ..Reuse::default()
        };
        let routing = &mut self.routers[call.router].0;
        let Ok(choice) = routing.decide(self.now, &facts, &reuse) else {
            return self.end(call, None);
        };
        let at = choice.prefill_worker().0 as usize;
        call.attempt = Some((at, routing.reserve(self.now, &choice, &facts).unwrap()));
        self.engines[at].received += 1;
        if let Some(status) = self.error_status(at) {
            return self.retry(id, call, Observed::with_status(status));
        }
        let engine = &mut self.engines[at];
        let prompt = HashedPrompt {
            tokens: call.tokens,
            hashes: call.hashes.clone(),
        };
        let completion = Completion::Seeded {
            seed: id,
            len: call.output,
        };
        engine
            .model
            .submit(engine.clock, Request::from_hashes(RequestId(id), prompt, completion))
            .unwrap();
        self.calls.insert(id, call);
    }

    /// The status with which an engine fails the next request, of a client or of a router.
    fn error_status(&mut self, at: usize) -> Option<u16> {
        match self.engines[at].fault {
            Some((_, Fault::Reject)) => Some(503),
            Some((_, Fault::Fail(share))) => self.random.random_bool(share).then_some(500),
            _ => None,
        }
    }

    /// A router examines the workers on which requests have failed.
    fn examine(&mut self, router: usize) {
        for (worker, examination) in self.routers[router].0.examinations(self.now) {
            let at = worker.0 as usize;
            let (is_up, stands) = (self.engines[at].facts.healthy, self.engines[at].stands);
            let status = self.error_status(at).unwrap_or(200);
            let routing = &mut self.routers[router].0;
            match examination {
                Examination::Check if is_up => routing.on_checked(self.now, worker, Liveness::Alive),
                Examination::Check => routing.on_checked(self.now, worker, Liveness::Dead),
                Examination::Test if stands => routing.on_tested(self.now, worker, Ending::Cancelled),
                Examination::Test => {
                    routing.on_tested(self.now, worker, Observed::with_status(status).ending().unwrap())
                }
            }
        }
    }

    fn retry(&mut self, id: u64, mut call: Call, observed: Observed) {
        let (at, ticket) = call.attempt.take().unwrap();
        let engine = &mut self.engines[at];
        engine.model.cancel(engine.clock, RequestId(id));
        call.attempts.excluded.push(WorkerId(at as u32));
        let (excluded, ending) = (call.attempts.excluded.clone(), observed.ending().unwrap());
        let facts = self.facts(&call, &[], &excluded);
        self.routers[call.router].0.finish(self.now, ticket, ending, None);
        self.examine(call.router);
        let (routing, budget) = &mut self.routers[call.router];
        let failed = (WorkerId(at as u32), ending.failure().unwrap());
        // A check that has to wait for its turn finds what the last one found.
        let times = [self.now, self.now.plus(Micros::from_ms(2_000))].into_iter();
        let mut retries = times.map(|now| routing.retry(now, &facts, failed, &mut call.attempts, budget));
        if call.first_byte.is_none()
            && retries
                .find(|retry| *retry != Retry::Later)
                .is_some_and(Retry::is_granted)
        {
            self.send(id, call);
        } else {
            self.end(call, None);
        }
    }

    fn end(&mut self, call: Call, ending: Option<Ending>) {
        let is_done = matches!(ending, Some(Ending::Done { .. }));
        self.outcome.failed += u32::from(!is_done);
        let wait = call.first_byte.unwrap_or(self.now).since(call.sent);
        self.waits.push(if is_done { wait.0 } else { self.timeout.0 });
        if let (Some((_, mut ticket)), Some(ending)) = (call.attempt, ending) {
            ticket.set_output(call.output);
            self.routers[call.router].0.finish(self.now, ticket, ending, None);
        }
    }

    fn tick(&mut self) {
        self.now = self.now.plus(Micros::from_ms(TICK_MS));
        let ms = self.now.0 / 1_000;
        if ms.is_multiple_of(1_000) {
            self.apply_faults();
        }
        (0..self.engines.len()).for_each(|at| self.step(at));
        if ms.is_multiple_of(50) {
            (0..self.routers.len()).for_each(|router| self.examine(router));
            let frames: Vec<_> = self
                .routers
                .iter_mut()
                .map(|(routing, _)| routing.frame(self.now))
                .collect();
            for (routing, _) in &mut self.routers {
                frames
                    .iter()
                    .for_each(|frame| _ = routing.on_router_frame(self.now, frame));
            }
        }
        if ms.is_multiple_of(250) {
            self.report(ms.is_multiple_of(500));
        }
        let is_due = |call: &Call| self.now.since(call.sent).0.is_multiple_of(100_000);
        let due: Vec<u64> = self
            .calls
            .iter()
            .filter(|(_, call)| is_due(call))
            .map(|(id, _)| *id)
            .collect();
        for id in due {
            self.watch(id);
        }
    }

    fn apply_faults(&mut self) {
        let second = self.now.0 / 1_000_000;
        for fault in self.plan.faults.iter().filter(|(start, _)| *start == second) {
            let healthy = self.engines.iter_mut().filter(|engine| engine.fault.is_none());
            healthy.max_by_key(|engine| engine.received).unwrap().fault = Some(*fault);
        }
        for at in 0..self.engines.len() {
            let engine = &mut self.engines[at];
            let (age, fault) = engine
                .fault
                .map_or((0, None), |(start, fault)| (second - start, Some(fault)));
            let rolled = (self.plan.rolls && fault.is_none()).then(|| second.wrapping_sub(40 + 15 * at as u64));
            let is_down = (fault == Some(Fault::FlapCrash) && age % 25 < 5) || matches!(rolled, Some(10..14));
            let is_frozen = fault == Some(Fault::Freeze);
            engine.stands = is_frozen || fault == Some(Fault::Hang) || (fault == Some(Fault::FlapHang) && age % 20 < 8);
            engine.facts.draining = matches!(rolled, Some(0..10));
            engine.facts.fails_checks = (is_frozen && age >= 5) || (fault == Some(Fault::FailChecks) && age >= 2);
            engine.facts.healthy = !(is_down || (is_frozen && age >= 16));
            if let Some(Fault::Slow(factor)) = fault {
                engine.model.set_slowdown(factor);
            }
            if rolled == Some(10) {
                engine.facts.max_model_len = 8_192;
            }
            for (routing, _) in &mut self.routers {
                routing.set_worker(self.now, engine.facts.clone());
            }
            if is_down {
                engine.model = model();
                let is_lost = |(_, call): &(u64, Call)| call.attempt.as_ref().is_some_and(|(on, _)| *on == at);
                let lost: BTreeMap<u64, Call>;
                (lost, self.calls) = std::mem::take(&mut self.calls).into_iter().partition(is_lost);
                for (id, call) in lost {
                    self.retry(id, call, Observed::without_response(End::Cut));
                }
            }
        }
    }

    fn step(&mut self, at: usize) {
        let engine = &mut self.engines[at];
        if engine.stands {
            return;
        }
        for router in engine.probes.drain(..) {
            self.routers[router]
                .0
                .on_probed(self.now, engine.facts.worker, Probed::Served);
        }
        engine.clock = engine.clock.plus(engine_model::Micros(TICK_MS * 1_000));
        let clock = engine.clock;
        for output in engine.model.step(clock).outputs {
            let call = self.calls.get_mut(&output.id.0).unwrap();
            let exactly = self.now.since(Micros(clock.0 - output.at.0));
            if self.plan.streamed || output.finish.is_some() {
                call.first_byte.get_or_insert(exactly);
            }
            if self.plan.streamed {
                call.has_output = true;
                self.routers[call.router]
                    .0
                    .first_token(self.now, &mut call.attempt.as_mut().unwrap().1);
            }
            if let Some(finish) = output.finish {
                let call = self.calls.remove(&output.id.0).unwrap();
                let cached_tokens = Some(finish.cached.total());
                self.end(call, Some(Ending::Done { cached_tokens }));
            }
        }
    }

    /// Agents report, and routers make their inquiries.
    fn report(&mut self, inquires: bool) {
        for (router, (routing, _)) in self.routers.iter_mut().enumerate() {
            let inquiries = if inquires {
                routing.inquiries(self.now)
            } else {
                Vec::new()
            };
            for engine in &mut self.engines {
                let (worker, gauges) = (engine.facts.worker, engine.model.gauges());
                let answers = !matches!(engine.fault, Some((_, Fault::Freeze)));
                let report = LoadReport {
                    running: gauges.running as u32,
                    waiting: gauges.waiting as u32,
                    kv_usage: gauges.kv_usage as f32,
                    age: Micros(0),
                    generated_tokens: Some(engine.model.counters().generation_tokens),
                };
                if answers && self.plan.has_agents {
                    routing.on_load_report(self.now, worker, &report);
                }
                if answers && (self.plan.has_agents || inquiries.contains(&(worker, Inquiry::Counters))) {
                    let (tokens, kv_usage) = (engine.model.counters().generation_tokens, report.kv_usage);
                    routing.on_counters(self.now, worker, Counters { tokens, kv_usage }, Micros(0));
                }
                if inquiries.contains(&(worker, Inquiry::Probe)) {
                    engine.probes.push(router);
                }
                let condition = routing.condition(self.now, worker);
                self.outcome.avoided += u32::from(condition.stalled.is_some() || condition.slowdown.is_some());
            }
        }
    }

    /// What the client and the router's task of one request do.
    fn watch(&mut self, id: u64) {
        let mut call = self.calls.remove(&id).unwrap();
        let (at, ticket) = call.attempt.as_mut().unwrap();
        let (at, age, routing) = (*at, self.now.since(call.sent), &mut self.routers[call.router].0);
        if age >= self.timeout {
            let engine = &mut self.engines[at];
            engine.model.cancel(engine.clock, RequestId(id));
            return self.end(call, Some(Ending::Cancelled));
        }
        let verdict = match age.0 % cairn_routing::WATCH_INTERVAL.0 {
            0 => routing.watch(self.now, ticket, std::mem::take(&mut call.has_output), |_| {
                if self.engines[at].facts.healthy {
                    Reach::Answers
                } else {
                    Reach::Frozen
                }
            }),
            _ => Verdict::Wait,
        };
        let leaves = match verdict {
            Verdict::Wait => false,
            Verdict::GiveUp(_) => true,
            Verdict::Move(worker) => {
                let excluded = [&call.attempts.excluded[..], &[worker]].concat();
                let facts = self.facts(&call, &[], &excluded);
                let spare = self.routers[call.router].0.spare(self.now, &facts);
                call.first_byte.is_none() && spare.is_some_and(|spare| call.attempts.may_move(spare))
            }
        };
        if leaves {
            self.retry(id, call, Observed::without_response(End::GivenUp));
        } else {
            self.calls.insert(id, call);
        }
    }
}
