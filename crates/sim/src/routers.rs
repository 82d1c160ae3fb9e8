//! Simulated routers: a view of the index that the feed updates, and `cairn-routing` for decisions.

use std::collections::BTreeMap;
use std::rc::Rc;

use cairn_blocks::{BlockKey, Chain, Namespace};
use cairn_index::{IndexState, LogIndex, Query, WorkerId, WorkerOverlap, codec};
use cairn_routing::{
    Admission, Claim, Ending, LoadReport, Micros, Plan as Choice, QueueId, Refusal, RequestFacts, RetryBudget,
    RouterFrame, RouterName, Routing, RoutingConfig, Ticket, TimeLimits, ViewState, WATCH_INTERVAL, WorkerFacts,
};

use crate::agents::{engine_url, source_name};
use crate::attempts::SILENCE_US;
use crate::model::{Event, FeedFrame, Generation, SentRequest};
use crate::plan::{Bug, Plan};
use crate::requests::Stage;
use crate::world::{BLOCK, Link, POOL, SEED, World};

/// Interval of frames to other routers, in microseconds.
const TICK_US: u64 = 50_000;
/// A router leaves a node that sent nothing or had no quorum for this time, in microseconds.
const STALE_US: u64 = 1_000_000;
/// Interval between retries of a request without eligible worker, in microseconds.
const RETRY_INTERVAL_US: u64 = 200_000;
/// Maximum number of these retries.
const RETRIES_MAX: u32 = 30;

/// A router process, running or stopped.
pub(crate) struct Router {
    pub(crate) generation: Generation,
    pub(crate) up: bool,
    pub(crate) view: IndexState,
    /// Registry version that `routing` has.
    registry_version: u64,
    pub(crate) routing: Routing,
    pub(crate) budget: RetryBudget,
    pub(crate) subscribed_to: Option<usize>,
    pub(crate) feed_conn: u64,
    /// Last log entry that its node sent.
    pub(crate) sent_index: u64,
    last_frame_at: u64,
    pub(crate) quorum_age_us: u64,
    /// Reservations of requests in progress, by request.
    pub(crate) tickets: BTreeMap<usize, Ticket>,
    /// Requests that wait in the queue of `routing`.
    pub(crate) queued: BTreeMap<QueueId, usize>,
    /// The queued request that is being routed.
    turn: Option<cairn_routing::Waiting>,
    /// Whether a gateway carries its requests, so that it can't repeat them.
    pub(crate) is_picker: bool,
    /// For each engine, since when its health checks fail.
    pub(crate) closed_since: Vec<Option<u64>>,
    /// For each engine, whether it was avoided at the last tick.
    pub(crate) avoids: Vec<bool>,
    watched: Micros,
    overlaps: Vec<WorkerOverlap>,
    chain: Chain,
}

fn routing(seed: u64, router: usize, boot: u64) -> Routing {
    let config = RoutingConfig {
        router: RouterName(format!("router-{router}")),
        boot,
        seed: seed ^ (router as u64) << 40 ^ boot,
        identity_seed: SEED.0,
    };
    let mut routing = Routing::new(config).expect("the default policies are valid");
    routing.set_time_limits(TimeLimits {
        silence: Some(Micros(SILENCE_US)),
        ..TimeLimits::default()
    });
    routing
}

impl Router {
    pub(crate) fn new(plan: &Plan, router: usize, boot: u64) -> Self {
        Self {
            generation: Generation(boot),
            up: true,
            view: IndexState::new(),
            registry_version: u64::MAX,
            routing: routing(plan.seed, router, boot),
            budget: RetryBudget::default(),
            subscribed_to: None,
            feed_conn: boot << 32,
            sent_index: 0,
            last_frame_at: 0,
            quorum_age_us: 0,
            tickets: BTreeMap::new(),
            queued: BTreeMap::new(),
            turn: None,
            is_picker: plan.pickers >> router & 1 == 1,
            closed_since: vec![None; plan.engines],
            avoids: vec![false; plan.engines],
            watched: Micros(0),
            overlaps: Vec::new(),
            chain: Chain::default(),
        }
    }
}

impl World {
    pub(crate) fn start_router(&mut self, router: usize) {
        let generation = self.routers[router].generation;
        self.after(1_000, Event::RouterSubscribe { router, generation });
        self.after(TICK_US, Event::RouterTick { router, generation });
    }

    /// Kills the process. Its connections break and its state is lost.
    pub(crate) fn router_crash(&mut self, router: usize) {
        if !self.routers[router].up {
            return;
        }
        let boot = self.routers[router].generation.0 + 1;
        let Router { tickets, queued, .. } = &self.routers[router];
        let interrupted: Vec<usize> = tickets.keys().chain(queued.values()).copied().collect();
        let mut fresh = Router::new(&self.plan, router, boot);
        fresh.up = false;
        self.routers[router] = fresh;
        self.record("router crashes", &[router as u64, interrupted.len() as u64]);
        // The router has forgotten which requests kill engines.
        self.requests.iter_mut().for_each(|request| request.deaths = 0);
        for request in interrupted {
            self.handle_router_crash(request);
        }
    }

    pub(crate) fn router_revive(&mut self, router: usize, generation: Generation) {
        if self.routers[router].generation == generation && !self.routers[router].up {
            self.routers[router].up = true;
            self.record("router starts", &[router as u64]);
            self.start_router(router);
        }
    }

    pub(crate) fn router_unsubscribe(&mut self, router: usize) {
        let process = &mut self.routers[router];
        process.subscribed_to = None;
        process.feed_conn += 1;
        let generation = process.generation;
        let soon = self.rng.range(5_000, 100_000);
        self.after(soon, Event::RouterSubscribe { router, generation });
    }

    pub(crate) fn router_subscribe(&mut self, router: usize, generation: Generation) {
        let process = &self.routers[router];
        if !process.up || process.generation != generation || process.subscribed_to.is_some() {
            return;
        }
        let node = self.rng.index(self.plan.nodes);
        if !self.cluster.nodes[node].up {
            self.after(50_000, Event::RouterSubscribe { router, generation });
            return;
        }
        let process = &mut self.routers[router];
        process.subscribed_to = Some(node);
        process.last_frame_at = self.now;
        process.sent_index = process.view.applied().0;
        self.record("router subscribes", &[router as u64, node as u64]);
        self.feed(node, router);
    }

    pub(crate) fn router_receive(
        &mut self,
        router: usize,
        generation: Generation,
        conn: u64,
        frame: FeedFrame,
        age: u64,
    ) {
        let process = &mut self.routers[router];
        if !process.up || process.generation != generation || process.feed_conn != conn {
            return;
        }
        process.last_frame_at = self.now;
        process.quorum_age_us = age;
        match frame {
            FeedFrame::Idle => {
                if age > STALE_US {
                    self.record("router leaves a stale node", &[router as u64]);
                    self.router_unsubscribe(router);
                }
                return;
            }
            FeedFrame::Snapshot { index, bytes } => match codec::decode_snapshot(bytes.as_slice()) {
                Ok(state) => {
                    if state.applied().0 != index || index < process.view.applied().0 {
                        return self.violated(
                            "INV-02",
                            format!("router {router}: a snapshot has the lower applied index {index}"),
                        );
                    }
                    process.view = state;
                }
                Err(error) => {
                    return self.violated(
                        "INV-03",
                        format!("router {router}: the snapshot can't be decoded: {error}"),
                    );
                }
            },
            FeedFrame::Entries(entries) => {
                for (at, bytes) in entries {
                    let process = &mut self.routers[router];
                    if at != process.view.applied().0 + 1 {
                        let what = format!(
                            "router {router}: got entry {at} after entry {:?}",
                            process.view.applied()
                        );
                        return self.violated("INV-02", what);
                    }
                    if self.plan.bug == Some(Bug::ViewSkipsEntry) && at.is_multiple_of(101) {
                        process.view.skip_to(LogIndex(at));
                        continue;
                    }
                    match codec::decode_command(&bytes) {
                        Ok(command) => {
                            process.view.apply(LogIndex(at), &command);
                        }
                        Err(error) => {
                            return self.violated(
                                "INV-02",
                                format!("router {router}: entry {at} can't be decoded: {error}"),
                            );
                        }
                    }
                }
            }
        }
        self.check_view(router);
        self.update_routing(router);
    }

    /// Updates the workers in `routing` from the view.
    fn update_routing(&mut self, router: usize) {
        let now = self.us();
        let process = &mut self.routers[router];
        let registry = process.view.registry();
        if registry.version == process.registry_version {
            return;
        }
        process.registry_version = registry.version;
        let known: Vec<WorkerId> = process.routing.workers().map(|w| w.worker).collect();
        for worker in known {
            if !registry.workers.contains_key(&worker) {
                process.routing.remove_worker(now, worker);
            }
        }
        for (&id, worker) in &registry.workers {
            let mut facts = WorkerFacts::new(id, &worker.pool);
            if let Some(known) = process.routing.worker(id) {
                (facts.healthy, facts.fails_checks) = (known.healthy, known.fails_checks);
            }
            let engine = (0..self.engines.len()).find(|engine| engine_url(*engine) == worker.spec.engine_url);
            facts.engine = engine.unwrap_or(0) as u64;
            facts.draining = worker.draining;
            facts.sync_state = registry
                .sources
                .get(&worker.source)
                .map_or(facts.sync_state, cairn_index::Source::effective_sync_state);
            facts.max_num_seqs = worker.spec.max_num_seqs;
            facts.capacity_tokens = worker.spec.capacity_blocks * u64::from(worker.spec.engine_block_size);
            facts.max_model_len = 640;
            process.routing.set_worker(now, facts);
        }
    }

    pub(crate) fn router_tick(&mut self, router: usize, generation: Generation) {
        if !self.routers[router].up || self.routers[router].generation != generation {
            return;
        }
        self.after(TICK_US, Event::RouterTick { router, generation });
        let now = self.us();
        let process = &mut self.routers[router];
        if now.since(process.watched) >= WATCH_INTERVAL {
            process.watched = now;
            self.watch(router);
        }
        self.examine(router);
        self.check_avoidance(router);
        self.dispatch_queued(router);
        let process = &mut self.routers[router];
        let quiet = self.now - process.last_frame_at > STALE_US;
        process.routing.set_view(if quiet || process.quorum_age_us > STALE_US {
            ViewState::Last
        } else {
            ViewState::Current
        });
        let frame = Rc::new(process.routing.frame(now));
        if quiet && process.subscribed_to.is_some() {
            self.router_unsubscribe(router);
        }
        self.check_frame(router, &frame);
        for other in 0..self.routers.len() {
            if other != router && (self.faults_ended || !self.rng.percent(self.plan.load_loss_percent)) {
                let (generation, delay) = (self.routers[other].generation, self.delay());
                self.after(
                    delay,
                    Event::RouterReceiveFrame {
                        router: other,
                        generation,
                        frame: Rc::clone(&frame),
                    },
                );
            }
        }
    }

    pub(crate) fn router_receive_frame(&mut self, router: usize, generation: Generation, frame: &RouterFrame) {
        let now = self.us();
        let process = &mut self.routers[router];
        if process.up && process.generation == generation {
            process.routing.on_router_frame(now, frame);
        }
    }

    pub(crate) fn broadcast_load(&mut self, engine: usize, report: LoadReport) {
        for router in 0..self.routers.len() {
            if self.faults_ended || !self.rng.percent(self.plan.load_loss_percent) {
                let (generation, delay) = (self.routers[router].generation, self.delay());
                let report = LoadReport {
                    age: Micros(delay),
                    ..report
                };
                self.after(
                    delay,
                    Event::RouterReceiveLoad {
                        router,
                        generation,
                        source: engine,
                        report,
                    },
                );
            }
        }
    }

    pub(crate) fn router_receive_load(
        &mut self,
        router: usize,
        generation: Generation,
        engine: usize,
        report: &LoadReport,
    ) {
        if !self.routers[router].up || self.routers[router].generation != generation {
            return;
        }
        let now = self.us();
        if let Some(worker) = self.view_worker(router, engine) {
            self.routers[router].routing.on_load_report(now, worker, report);
        }
    }

    pub(crate) fn view_worker(&self, router: usize, engine: usize) -> Option<WorkerId> {
        let registry = self.routers[router].view.registry();
        let name = source_name(engine);
        registry.sources.values().find(|s| s.name == name).map(|s| s.worker)
    }

    pub(crate) fn engine_of(&self, router: usize, worker: WorkerId) -> Option<usize> {
        let url = &self.routers[router]
            .view
            .registry()
            .workers
            .get(&worker)?
            .spec
            .engine_url;
        (0..self.engines.len()).find(|e| engine_url(*e) == *url)
    }

    /// Routes the requests that have their turn in a router's queue.
    pub(crate) fn dispatch_queued(&mut self, router: usize) {
        let now = self.us();
        while let Some(next) = self.routers[router].routing.next_waiting(now) {
            let id = self.routers[router].turn.insert(next).id;
            let Some(request) = self.routers[router].queued.remove(&id) else {
                return self.violated(
                    "INV-15",
                    format!("router {router}: {id:?} has a turn, but has left the queue"),
                );
            };
            self.count_check("INV-15");
            self.route(request);
        }
    }

    /// Routes a new request, one that has its turn in the queue, or one that is retried after a failure.
    pub(crate) fn route(&mut self, request: usize) {
        let router = self.requests[request].router;
        let now = self.us();
        let entry = &self.requests[request];
        let (prompt, salt, excluded) = (
            Rc::clone(&entry.prompt),
            entry.salt.clone(),
            entry.attempts.excluded.clone(),
        );
        let salted = self.plan.bug != Some(Bug::SaltIgnored);
        let root = Namespace {
            seed: SEED,
            pool: POOL,
            block_size: BLOCK,
            adapter: "",
            salt: salt.as_deref().filter(|_| salted).unwrap_or(""),
        }
        .root();
        let process = &mut self.routers[router];
        process.chain.extend(root, BLOCK, &prompt, &[]);
        let prompt_tokens = prompt.len() as u32;
        let query = Query {
            pool: POOL,
            keys: &process.chain.keys,
            prompt_tokens,
            block_size: BLOCK,
            chunks: &[],
        };
        let mut overlaps = std::mem::take(&mut process.overlaps);
        process.view.overlap(&query, &mut overlaps);
        if self.plan.bug == Some(Bug::OverlapExceedsPrompt) {
            for overlap in overlaps.iter_mut().filter(|o| o.overlap.gpu > 0) {
                overlap.overlap.gpu = prompt_tokens;
            }
        }
        self.check_overlaps(request, &overlaps);
        let keys = std::mem::take(&mut self.routers[router].chain.keys);
        let chosen = self.decide_and_reserve(router, request, &keys, &overlaps, &excluded, now);
        let process = &mut self.routers[router];
        process.chain.keys = keys;
        process.overlaps = overlaps;
        let Some((worker, predicted)) = chosen else {
            if self.requests[request].stage == Stage::Waiting {
                self.wait_for_worker(request);
            }
            return;
        };
        let Some(engine) = self.engine_of(router, worker) else {
            return self.violated(
                "INV-06",
                format!(
                    "router {router} chose worker {}, which its view doesn't contain",
                    worker.0
                ),
            );
        };
        let salt = self.requests[request].salt.as_deref().unwrap_or("").to_owned();
        self.check_tenancy(engine, &salt, predicted);
        self.served.insert((engine, salt));
        let entry = &mut self.requests[request];
        entry.attempt += 1;
        entry.engine = engine;
        entry.worker = Some(worker);
        entry.predicted = predicted;
        (entry.stage, entry.sent_at, entry.has_output) = (Stage::Sent, self.now, false);
        let attempt = entry.attempt;
        self.record(
            "router sends request",
            &[router as u64, request as u64, engine as u64, u64::from(predicted)],
        );
        let generation = self.engines[engine].generation;
        let sent = SentRequest {
            request,
            attempt,
            router,
            router_generation: self.routers[router].generation,
        };
        let event = Event::EngineReceive {
            engine,
            generation,
            sent,
        };
        self.send(Link::ToEngine, router, engine, request as u64, event);
    }

    fn decide_and_reserve(
        &mut self,
        router: usize,
        request: usize,
        keys: &[BlockKey],
        overlaps: &Vec<WorkerOverlap>,
        excluded: &[WorkerId],
        now: Micros,
    ) -> Option<(WorkerId, u32)> {
        let entry = &self.requests[request];
        let process = &mut self.routers[router];
        let all: Vec<WorkerId> = process.routing.workers().map(|w| w.worker).collect();
        let stale = self.plan.bug == Some(Bug::StaleViewRefuses) && self.now - process.last_frame_at > 200_000;
        let facts = RequestFacts {
            pool: POOL,
            prompt_tokens: entry.prompt.len() as u32,
            block_tokens: BLOCK.tokens(),
            keys,
            expected_output: entry.output_tokens,
            max_output: entry.output_tokens,
            streamed: entry.is_streamed,
            fingerprint: entry.fingerprint,
            excluded: if stale { &all } else { excluded },
            ..RequestFacts::default()
        };
        let claim = Claim {
            tenant: entry.salt.as_ref().map_or(0, |salt| salt.bytes().map(u64::from).sum()),
            ..Claim::default()
        };
        let (admission, since) = match (entry.stage, process.turn.take()) {
            (Stage::Queued(_, since), Some(turn)) => {
                (Some(process.routing.examine(now, &turn, &facts, overlaps)), since)
            }
            _ if excluded.is_empty() => (Some(process.routing.offer(now, &facts, overlaps, claim)), self.now),
            _ => (
                process.routing.decide(now, &facts, overlaps).ok().map(Admission::Send),
                self.now,
            ),
        };
        self.requests[request].stage = Stage::Waiting;
        let choice = match admission {
            Some(Admission::Send(choice)) => choice,
            Some(Admission::Wait(id, _)) => {
                process.queued.insert(id, request);
                self.requests[request].stage = Stage::Queued(id, since);
                return None;
            }
            Some(Admission::Refuse(Refusal::Quarantined(_))) => {
                self.requests[request].stage = Stage::Failed;
                return None;
            }
            Some(Admission::Refuse(_)) | None => {
                self.check_refusal(router, excluded);
                return None;
            }
        };
        let Choice::Whole { worker } = choice.plan else {
            return None;
        };
        let record = (self.rng.percent(5)).then(|| process.routing.record(now, &choice, &facts));
        let ticket = process.routing.reserve(now, &choice, &facts)?;
        process.tickets.insert(request, ticket);
        self.requests[request].expected_us =
            choice.terms.ttft().0 + u64::from(facts.max_output) * u64::from(choice.terms.token_us);
        self.check_decision(router, &choice, record.as_ref());
        Some((worker, choice.predicted.tokens()))
    }

    /// Retries a request without eligible worker later.
    fn wait_for_worker(&mut self, request: usize) {
        let entry = &mut self.requests[request];
        entry.waits += 1;
        entry.stage = Stage::Waiting;
        // All workers failed or are excluded. The next retry may use all of them again.
        entry.attempts.excluded.clear();
        if entry.waits > RETRIES_MAX {
            entry.stage = Stage::Failed;
            return;
        }
        self.after(RETRY_INTERVAL_US, Event::Arrive { request });
    }

    /// Releases the reservation of a request.
    pub(crate) fn release_reservation(&mut self, request: usize, ending: Ending) {
        let now = self.us();
        let router = self.requests[request].router;
        let process = &mut self.routers[router];
        if self.plan.bug == Some(Bug::AbortLeaks) && ending == Ending::Cancelled {
            process.tickets.remove(&request);
            return;
        }
        if let Some(ticket) = process.tickets.remove(&request) {
            process.routing.finish(now, ticket, ending, None);
        }
        if self.plan.bug == Some(Bug::DoubleRelease)
            && request.is_multiple_of(7)
            && let Some((&twin, _)) = process.tickets.first_key_value()
            && let Some(ticket) = process.tickets.remove(&twin)
        {
            process.routing.finish(now, ticket, ending, None);
        }
    }
}
