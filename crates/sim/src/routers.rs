//! The processes around the fleet's routers: their view of the index, their health checks, and their frames.

use std::collections::BTreeMap;
use std::rc::Rc;

use cairn_fleet::Report;
use cairn_index::{IndexState, LogIndex, WorkerId, codec};
use cairn_routing::{Micros, RouterFrame, Setting, Status, ViewState, WATCH_INTERVAL, WorkerEvent, WorkerFacts};

use crate::agents::engine_url;
use crate::following::Disk;
use crate::model::{Event, FeedFrame, Generation};
use crate::plan::{Bug, Plan};
use crate::simulation::{Link, Simulation};

/// Time for which an engine that has closed its port may be silent, in microseconds.
pub(crate) const SILENCE_US: u64 = 1_000_000;

/// Interval of frames to other routers, in microseconds.
const TICK_US: u64 = 50_000;
/// A router leaves a node that sent nothing or had no quorum for this time, in microseconds.
pub(crate) const STALE_US: u64 = 1_000_000;
/// If all other nodes were too slow, a router waits for frames that arrive in parts, until none was slow for this time.
const PATIENCE_US: u64 = 10_000_000;

/// A router process, running or stopped.
pub(crate) struct RouterProcess {
    pub(crate) generation: Generation,
    pub(crate) up: bool,
    pub(crate) view: IndexState,
    /// Whether its view is from before a restore.
    pub(crate) has_lost_history: bool,
    pub(crate) started_at: u64,
    pub(crate) disk: Disk,
    /// Whether it admits the keys of its disk.
    pub(crate) serves: bool,
    /// An entry that its node has found to include all that was committed before the router started.
    pub(crate) caught_up_at: Option<u64>,
    pub(crate) has_caught_up: bool,
    /// The registry version that its routing core has, and the fleet's id for each worker of that.
    registry_version: u64,
    pub(crate) workers: BTreeMap<WorkerId, WorkerId>,
    pub(crate) subscribed_to: Option<usize>,
    pub(crate) feed_conn: u64,
    /// Last log entry that its node sent.
    pub(crate) sent_index: u64,
    pub(crate) last_frame_at: u64,
    pub(crate) quorum_age_us: u64,
    subscribed_at: u64,
    /// Feeds that were too slow, since the last one that lasted.
    slow_feeds: usize,
    patient_until: u64,

    /// For each engine, since when its health checks fail.
    pub(crate) closed_since: Vec<Option<u64>>,
    /// For each engine, whether it was avoided at the last tick.
    pub(crate) avoids: Vec<bool>,
    watched: Micros,
}

impl RouterProcess {
    pub(crate) fn new(plan: &Plan, boot: u64) -> Self {
        Self {
            generation: Generation(boot),
            up: true,
            view: IndexState::new(),
            has_lost_history: false,
            started_at: 0,
            disk: Disk::default(),
            serves: false,
            caught_up_at: None,
            has_caught_up: false,
            registry_version: u64::MAX,
            workers: BTreeMap::new(),
            subscribed_to: None,
            feed_conn: boot << 32,
            sent_index: 0,
            last_frame_at: 0,
            quorum_age_us: 0,
            subscribed_at: 0,
            slow_feeds: 0,
            patient_until: 0,

            closed_since: vec![None; plan.engines],
            avoids: vec![false; plan.engines],
            watched: Micros(0),
        }
    }
}

impl Simulation {
    /// What the routing core of a router knows now.
    pub(crate) fn status(&self, router: usize) -> Status<'_> {
        self.fleet.routers[router].status(self.us())
    }

    fn tell_router(&mut self, router: usize, worker: WorkerId, event: WorkerEvent<'_>) {
        let now = self.us();
        self.fleet.routers[router].on_worker(now, worker, event);
    }

    pub(crate) fn start_router(&mut self, router: usize) {
        let generation = self.routers[router].generation;
        // At times, a router that starts again doesn't reach the index at first.
        let is_cut_off = generation.0 > 1 && (generation.0 + router as u64).is_multiple_of(3);
        let span = if is_cut_off { 300_000 } else { 1_000 };
        self.after(span, Event::RouterSubscribe { router, generation });
        self.after(TICK_US, Event::RouterTick { router, generation });
    }

    /// Kills a router, which loses its connections and its state.
    pub(crate) fn router_crash(&mut self, router: usize) {
        if !self.routers[router].up {
            return;
        }
        let boot = self.routers[router].generation.0 + 1;
        // At times, a new router takes its place.
        let is_replaced = self.operators.rng.happens(30);
        let disk = if is_replaced {
            Disk::default()
        } else {
            self.routers[router].disk
        };
        self.routers[router] = RouterProcess {
            up: false,
            disk,
            ..RouterProcess::new(&self.plan, boot)
        };
        self.fleet.restart_router(router, boot);
        self.record("router crashes", &[router as u64]);
        // The router has forgotten which requests kill engines.
        self.requests.iter_mut().for_each(|request| request.deaths = 0);
    }

    pub(crate) fn router_revive(&mut self, router: usize, generation: Generation) {
        if self.routers[router].generation == generation && !self.routers[router].up {
            self.routers[router].up = true;
            self.routers[router].started_at = self.now;
            self.record("router starts", &[router as u64]);
            self.operators.note_start(router);
            // Frames have only the latest deaths, so the router misses those from the time when it was down.
            self.requests.iter_mut().for_each(|request| request.deaths = 0);
            self.start_router(router);
        }
    }

    pub(crate) fn router_unsubscribe(&mut self, router: usize) {
        let process = &mut self.routers[router];
        if process.subscribed_to.take().is_some() && self.now - process.subscribed_at > PATIENCE_US {
            process.slow_feeds = 0;
        }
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
        (process.subscribed_at, process.last_frame_at) = (self.now, self.now);
        let is_patient = process.slow_feeds + 1 >= self.plan.nodes;
        process.patient_until = if is_patient { self.now + PATIENCE_US } else { 0 };
        process.sent_index = if process.has_lost_history {
            0
        } else {
            process.view.applied().0
        };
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
                return self.take_version(router);
            }
            FeedFrame::Snapshot { index, bytes } => match codec::decode_snapshot(bytes.as_slice()) {
                Ok(state) => {
                    let is_older = index < process.view.applied().0 && !process.has_lost_history;
                    if state.applied().0 != index || is_older {
                        return self.violated(
                            "INV-02",
                            format!("router {router}: a snapshot has the lower applied index {index}"),
                        );
                    }
                    process.view = state;
                    if std::mem::take(&mut process.has_lost_history) {
                        process.registry_version = u64::MAX;
                    }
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
        self.take_version(router);
        self.update_routing(router);
    }

    /// Updates the workers in the core from the view.
    fn update_routing(&mut self, router: usize) {
        let (now, process, core) = (self.us(), &mut self.routers[router], &mut self.fleet.routers[router]);
        let registry = process.view.registry();
        if registry.version == process.registry_version {
            return;
        }
        process.registry_version = registry.version;
        for (registered, id) in std::mem::take(&mut process.workers) {
            if !registry.workers.contains_key(&registered) {
                core.on_worker(now, id, WorkerEvent::Removed);
            }
        }
        for (&registered, worker) in &registry.workers {
            let engine = (0..self.engines.len()).find(|engine| engine_url(*engine) == worker.spec.engine_url);
            let id = WorkerId(engine.expect("only the fleet's engines have agents") as u32);
            process.workers.insert(registered, id);
            let mut facts = WorkerFacts::new(id, &worker.pool);
            if let Some(known) = core.status(now).worker(id) {
                (facts.healthy, facts.fails_checks) = (known.healthy, known.fails_checks);
            }
            facts.draining = worker.draining;
            facts.sync_state = registry
                .sources
                .get(&worker.source)
                .map_or(facts.sync_state, cairn_index::Source::effective_sync_state);
            facts.max_num_seqs = worker.spec.max_num_seqs;
            facts.capacity_tokens = worker.spec.capacity_blocks * u64::from(worker.spec.engine_block_size);
            facts.max_model_len = 640;
            core.on_worker(now, id, WorkerEvent::Facts(facts));
        }
    }

    /// No whole frame has arrived for [`STALE_US`].
    fn wait_or_leave(&mut self, router: usize, node: usize) {
        let is_slow = self.is_sending(Link::Feed, node, router, self.routers[router].feed_conn);
        if is_slow && self.now < self.routers[router].patient_until {
            self.routers[router].patient_until = self.now + PATIENCE_US;
        } else {
            self.router_unsubscribe(router);
            self.routers[router].slow_feeds += usize::from(is_slow);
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
            self.check_health(router);
            self.check_gone_engines(router);
        }
        self.check_avoidance(router);
        self.take_version(router);
        self.send_notes(router);
        self.await_routers();
        let process = &mut self.routers[router];
        let quiet = self.now - process.last_frame_at > STALE_US;
        self.fleet.routers[router].configure(Setting::View(if quiet || process.quorum_age_us > STALE_US {
            ViewState::Last
        } else {
            ViewState::Current
        }));
        let frame = Rc::new(self.fleet.routers[router].frame(now));
        if quiet && let Some(node) = process.subscribed_to {
            self.wait_or_leave(router, node);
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
        let process = &self.routers[router];
        if process.up && process.generation == generation {
            self.fleet.routers[router].on_frame(now, frame);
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
        self.fleet.routers[router].on_report(now, WorkerId(engine as u32), report);
    }

    /// A sidecar accepts connections also while its engine is down.
    fn check_health(&mut self, router: usize) {
        for engine in 0..self.engines.len() {
            let (is_up, worker) = (self.engines[engine].up, WorkerId(engine as u32));
            let process = &mut self.routers[router];
            let was_closed = process.closed_since[engine];
            process.closed_since[engine] = (!is_up).then(|| was_closed.unwrap_or(self.now));
            let (accepts, fails_checks) = (is_up || self.plan.has_sidecars, !is_up);
            let change = |facts: &mut WorkerFacts| (facts.healthy, facts.fails_checks) = (accepts, fails_checks);
            self.tell_router(router, worker, WorkerEvent::Changed(&change));
            if was_closed.is_none() && !is_up {
                self.tell_router(router, worker, WorkerEvent::CacheLost);
            }
        }
    }
}
