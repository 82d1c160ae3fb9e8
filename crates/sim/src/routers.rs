//! Simulated routers: a view of the index that the feed updates, and the router of `cairn-fleet` for decisions.

use std::rc::Rc;

use cairn_blocks::Chain;
use cairn_fleet::{Report, Settings};
use cairn_index::{IndexState, LogIndex, WorkerId, WorkerOverlap, codec};
use cairn_routing::{
    Micros, RouterFrame, RouterName, RoutingConfig, Setting, Status, TimeLimits, ViewState, WATCH_INTERVAL,
    WorkerEvent, WorkerFacts,
};

use crate::agents::{engine_url, source_name};
use crate::attempts::SILENCE_US;
use crate::model::{Event, FeedFrame, Generation};
use crate::plan::{Bug, Plan};
use crate::requests::Stage;
use crate::world::{SEED, World};

/// Interval of frames to other routers, in microseconds.
const TICK_US: u64 = 50_000;
/// A router leaves a node that sent nothing or had no quorum for this time, in microseconds.
const STALE_US: u64 = 1_000_000;

/// A router process, running or stopped.
pub(crate) struct Router {
    pub(crate) generation: Generation,
    pub(crate) up: bool,
    pub(crate) view: IndexState,
    /// Registry version that `core` has.
    registry_version: u64,
    pub(crate) core: cairn_fleet::Router,
    pub(crate) subscribed_to: Option<usize>,
    pub(crate) feed_conn: u64,
    /// Last log entry that its node sent.
    pub(crate) sent_index: u64,
    pub(crate) last_frame_at: u64,
    pub(crate) quorum_age_us: u64,
    /// Whether a gateway carries its requests, so that it can't repeat them.
    pub(crate) is_picker: bool,
    /// For each engine, since when its health checks fail.
    pub(crate) closed_since: Vec<Option<u64>>,
    /// For each engine, whether it was avoided at the last tick.
    pub(crate) avoids: Vec<bool>,
    watched: Micros,
    pub(crate) overlaps: Vec<WorkerOverlap>,
    pub(crate) chain: Chain,
}

fn core(seed: u64, router: usize, boot: u64) -> cairn_fleet::Router {
    let config = RoutingConfig {
        router: RouterName(format!("router-{router}")),
        boot,
        seed: seed ^ (router as u64) << 40 ^ boot,
        identity_seed: SEED.0,
    };
    let settings = Settings {
        time_limits: TimeLimits {
            silence: Some(Micros(SILENCE_US)),
            ..TimeLimits::default()
        },
        ..Settings::default()
    };
    cairn_fleet::Router::new(config, &settings)
}

impl Router {
    pub(crate) fn new(plan: &Plan, router: usize, boot: u64) -> Self {
        Self {
            generation: Generation(boot),
            up: true,
            view: IndexState::new(),
            registry_version: u64::MAX,
            core: core(plan.seed, router, boot),
            subscribed_to: None,
            feed_conn: boot << 32,
            sent_index: 0,
            last_frame_at: 0,
            quorum_age_us: 0,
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
    /// What the routing core of a router knows now.
    pub(crate) fn status(&self, router: usize) -> Status<'_> {
        self.routers[router].core.status(self.us())
    }

    pub(crate) fn tell_router(&mut self, router: usize, worker: WorkerId, event: WorkerEvent<'_>) {
        let now = self.us();
        self.routers[router].core.on_worker(now, worker, event);
    }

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
        let is_interrupted = |request: &usize| {
            let entry = &self.requests[*request];
            entry.router == router && (entry.reserved() || matches!(entry.stage, Stage::Queued(_)))
        };
        let interrupted: Vec<usize> = (0..self.requests.len()).filter(is_interrupted).collect();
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

    /// Updates the workers in the core from the view.
    fn update_routing(&mut self, router: usize) {
        let now = self.us();
        let process = &mut self.routers[router];
        let registry = process.view.registry();
        if registry.version == process.registry_version {
            return;
        }
        process.registry_version = registry.version;
        let known: Vec<WorkerId> = process.core.status(now).workers().map(|w| w.worker).collect();
        for worker in known {
            if !registry.workers.contains_key(&worker) {
                process.core.on_worker(now, worker, WorkerEvent::Removed);
            }
        }
        for (&id, worker) in &registry.workers {
            let mut facts = WorkerFacts::new(id, &worker.pool);
            if let Some(known) = process.core.status(now).worker(id) {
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
            process.core.on_worker(now, id, WorkerEvent::Facts(facts));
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
        self.poll_router(router);
        self.check_avoidance(router);
        let process = &mut self.routers[router];
        let quiet = self.now - process.last_frame_at > STALE_US;
        process
            .core
            .configure(Setting::View(if quiet || process.quorum_age_us > STALE_US {
                ViewState::Last
            } else {
                ViewState::Current
            }));
        let frame = Rc::new(process.core.frame(now));
        if quiet && process.subscribed_to.is_some() {
            self.router_unsubscribe(router);
        }
        self.check_frame(router, &frame);
        for other in 0..self.routers.len() {
            if other != router && (self.faults_ended || !self.rng.happens(self.plan.load_loss_percent)) {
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
            process.core.on_frame(now, frame);
        }
    }

    pub(crate) fn broadcast_load(&mut self, engine: usize, report: &Report) {
        for router in 0..self.routers.len() {
            if self.faults_ended || !self.rng.happens(self.plan.load_loss_percent) {
                let (generation, delay) = (self.routers[router].generation, self.delay());
                let mut report = report.clone();
                report.load.age = Micros(delay);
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
        report: &Report,
    ) {
        if !self.routers[router].up || self.routers[router].generation != generation {
            return;
        }
        let now = self.us();
        if let Some(worker) = self.view_worker(router, engine) {
            self.routers[router].core.on_report(now, worker, report);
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
}
