//! The simulated cluster: its processes, and the handler of each event.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use cairn_blocks::{BlockSize, ClusterSeed};
use cairn_fleet::engine_model::StepOutcome;
use cairn_fleet::{Group, Timeline};
use cairn_numbers::SplitMix;
use cairn_routing::Micros;

use crate::agents::Agent;
use crate::checks::{CheckState, Violation};
use crate::cluster::Cluster;
use crate::engines::Engine;
use crate::model::Event;
use crate::plan::Plan;
use crate::requests::{Kind, Request};
use crate::routers::Router;
use crate::trace::Trace;

/// Seed of the cluster's block keys.
pub(crate) const SEED: ClusterSeed = ClusterSeed(0x00c4_1412);
/// Name of the only pool.
pub(crate) const POOL: &str = "pool";
/// Canonical block size in tokens.
pub(crate) const BLOCK: BlockSize = BlockSize::DEFAULT;
/// Maximum number of events per run. More indicate an endless loop.
const MAX_EVENTS: u64 = 4_000_000;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// Seed of the run.
    pub seed: u64,
    /// Trace of the run.
    pub trace: Trace,
    /// The first violated invariant.
    pub violation: Option<Violation>,
    /// Number of processed events.
    pub events: u64,
    /// Number of requests, without those that no engine can serve.
    pub requests: u64,
    /// Number of completed requests.
    pub completed: u64,
    /// Number of failed requests.
    pub failed: u64,
    /// Number of requests that their clients aborted.
    pub aborted: u64,
    /// Number of log entries.
    pub log: u64,
    /// Number of injected faults.
    pub faults: u64,
    /// Cached prompt tokens that routers predicted, summed over completed requests.
    pub predicted_tokens: u64,
    /// Cached prompt tokens that engines reported, summed over completed requests.
    pub cached_tokens: u64,
    /// Number of checks per invariant.
    pub checks: BTreeMap<&'static str, u64>,
}

/// A prompt and its cache salt.
pub(crate) type PromptAndSalt = (Rc<Vec<u32>>, Option<Rc<str>>);

/// The simulated cluster.
pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) rng: SplitMix,
    pub(crate) now: u64,
    timeline: Timeline<Event>,
    pub(crate) events: u64,
    pub(crate) trace: Trace,
    pub(crate) engines: Vec<Engine>,
    /// Each engine steps by itself.
    pub(crate) groups: Vec<Group>,
    /// What engines have done and not yet sent.
    pub(crate) outcomes: VecDeque<(usize, StepOutcome)>,
    pub(crate) agents: Vec<Agent>,
    pub(crate) cluster: Cluster,
    pub(crate) routers: Vec<Router>,
    pub(crate) requests: Vec<Request>,
    /// The first prompts of the run, for comparisons between index and engines.
    pub(crate) prompts: Vec<PromptAndSalt>,
    /// Pairs of engine and cache salt for which a request was sent.
    pub(crate) served: BTreeSet<(usize, String)>,
    /// Time of the last delivery on each ordered connection: link, sender, receiver, connection number.
    fifo: BTreeMap<(u8, usize, usize, u64), u64>,
    pub(crate) faults_ended: bool,
    pub(crate) faults: u64,
    pub(crate) check_state: CheckState,
    pub(crate) violation: Option<Violation>,
}

/// Type of an ordered connection.
#[derive(Clone, Copy)]
pub(crate) enum Link {
    Events = 0,
    Replay = 1,
    ToNode = 2,
    ToAgent = 3,
    Feed = 4,
    ToEngine = 5,
    FromEngine = 6,
}

impl World {
    fn new(plan: Plan) -> Self {
        let mut rng = SplitMix(plan.seed);
        let engines = (0..plan.engines).map(|i| Engine::new(&plan, i, &mut rng)).collect();
        let agents = (0..plan.engines).map(|i| Agent::new(&plan, i, 0)).collect();
        let cluster = Cluster::new(plan.nodes);
        let routers = (0..plan.routers).map(|i| Router::new(&plan, i, 1)).collect();
        let trace = Trace::new(plan.keep_trace);
        let mut world = Self {
            rng,
            now: 1_000_000,
            timeline: Timeline::default(),
            events: 0,
            trace,
            engines,
            groups: (0..plan.engines).map(|i| Group::new(i..i + 1)).collect(),
            outcomes: VecDeque::new(),
            agents,
            cluster,
            routers,
            requests: Vec::new(),
            prompts: Vec::new(),
            served: BTreeSet::new(),
            fifo: BTreeMap::new(),
            faults_ended: false,
            faults: 0,
            check_state: CheckState::default(),
            violation: None,
            plan,
        };
        world.start();
        world
    }

    fn start(&mut self) {
        self.start_cluster();
        for agent in 0..self.agents.len() {
            self.start_agent(agent);
        }
        for router in 0..self.routers.len() {
            self.start_router(router);
        }
        self.after(300_000, Event::Arrive { request: 0 });
        if self.plan.fault_every_ms > 0 {
            self.after(500_000, Event::Fault);
        }
        self.after(self.plan.faults_end_ms * 1_000, Event::EndFaults);
        self.after(100_000, Event::Check);
    }

    /// Schedules an event in `span` microseconds.
    pub(crate) fn after(&mut self, span: u64, event: Event) {
        self.timeline.add(Micros(self.now + span), event);
    }

    /// Draws a network delay in microseconds.
    pub(crate) fn delay(&mut self) -> u64 {
        self.rng.range(50, self.plan.delay_us_max)
    }

    /// Sends a message on an ordered connection. It arrives after all earlier messages on it.
    pub(crate) fn send(&mut self, link: Link, from: usize, to: usize, conn: u64, event: Event) {
        let due = self.now + self.delay();
        let last = self.fifo.entry((link as u8, from, to, conn)).or_insert(0);
        let due = due.max(*last + 1);
        *last = due;
        self.timeline.add(Micros(due), event);
    }

    /// Records an event in the trace.
    pub(crate) fn record(&mut self, what: &'static str, ids: &[u64]) {
        self.trace.record(self.now, what, ids);
    }

    /// The current time for `cairn-ingest`.
    pub(crate) fn ms(&self) -> cairn_ingest::Millis {
        cairn_ingest::Millis(self.now / 1_000)
    }

    /// The current time for `cairn-routing`.
    pub(crate) fn us(&self) -> Micros {
        Micros(self.now)
    }

    fn process_events(&mut self) {
        let end = 1_000_000 + self.plan.end_ms * 1_000;
        while self.violation.is_none() {
            let Some((Micros(due), event)) = self.timeline.take_due(Micros(end)) else {
                break;
            };
            if self.events >= MAX_EVENTS {
                self.violated("INV-12", format!("the run doesn't end after {MAX_EVENTS} events"));
                break;
            }
            self.events += 1;
            self.now = due;
            self.dispatch(event);
        }
        if self.violation.is_none() {
            self.check_at_the_end();
        }
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::EngineWake { engine, generation } => self.engine_wake(engine, generation),
            Event::EngineRevive { engine, generation } => self.engine_revive(engine, generation),
            Event::EngineReceive {
                engine,
                generation,
                sent,
            } => self.engine_receive(engine, generation, sent),
            Event::EngineDies {
                engine,
                generation,
                request,
            } => self.die_of(engine, generation, request),
            Event::Examined {
                router,
                generation,
                worker,
                examination,
            } => self.examined(router, generation, worker, examination),
            Event::Retry { request } => self.retry(request),
            Event::EngineCancel { engine, generation, id } => self.engine_cancel(engine, generation, id),
            Event::LiveBatch {
                agent,
                generation,
                conn,
                batch,
            } => self.agent_live(agent, generation, conn, &batch),
            Event::ReplayRequest {
                agent,
                generation,
                conn,
                from,
            } => self.engine_replay(agent, generation, conn, from),
            Event::ReplayResponse {
                agent,
                generation,
                conn,
                response,
            } => self.agent_replay(agent, generation, conn, response),
            Event::AgentRevive { agent, generation } => self.agent_revive(agent, generation),
            Event::AgentTick { agent, generation } => self.agent_tick(agent, generation),
            Event::AgentPoll { agent, generation } => self.agent_poll(agent, generation),
            Event::AgentConnect { agent, generation } => self.agent_connect(agent, generation),
            Event::AgentRegister { agent, generation } => self.agent_register(agent, generation),
            Event::AgentReceive {
                agent,
                generation,
                conn,
                message,
            } => self.agent_receive(agent, generation, conn, message),
            Event::NodeReceive { node, message } => self.node_receive(node, message),
            Event::LeaderReceive { term, message } => self.leader_receive(term, *message),
            Event::LeaderFlush { term } => self.leader_flush(term),
            Event::Commit { term, entry } => self.commit(term, entry),
            Event::NodeApply { node, generation } => self.node_apply(node, generation),
            Event::NodeRevive { node, generation } => self.node_revive(node, generation),
            Event::NodeIdle { node, generation } => self.node_idle(node, generation),
            Event::NodeSnapshot { node, generation } => self.node_snapshot(node, generation),
            Event::Elect { term } => self.elect(term),
            Event::LeaseCheck { term } => self.lease_check(term),
            Event::Heal { node } => self.heal(node),
            Event::RouterRevive { router, generation } => self.router_revive(router, generation),
            Event::RouterSubscribe { router, generation } => self.router_subscribe(router, generation),
            Event::RouterReceive {
                router,
                generation,
                conn,
                frame,
                quorum_age_us,
            } => {
                self.router_receive(router, generation, conn, frame, quorum_age_us);
            }
            Event::RouterTick { router, generation } => self.router_tick(router, generation),
            Event::RouterReceiveFrame {
                router,
                generation,
                frame,
            } => self.router_receive_frame(router, generation, &frame),
            Event::RouterReceiveLoad {
                router,
                generation,
                source,
                report,
            } => self.router_receive_load(router, generation, source, &report),
            Event::Arrive { request } => self.arrive(request),
            Event::Abort { request } => self.abort(request),
            Event::RouterResponse { sent, response } => self.router_response(&sent, response),
            Event::Undrain { worker } => self.set_draining(worker, false),
            Event::Fault => self.fault(),
            Event::EndFaults => self.end_faults(),
            Event::Check => self.check(),
        }
    }

    fn report(self) -> Report {
        let count = |want: fn(&Request) -> bool| self.requests.iter().filter(|r| want(r)).count() as u64;
        Report {
            seed: self.plan.seed,
            violation: self.violation.clone(),
            events: self.events,
            requests: count(|request| request.kind == Kind::Plain),
            completed: count(Request::completed),
            failed: count(Request::failed),
            aborted: count(Request::aborted),
            log: self.cluster.len(),
            faults: self.faults,
            predicted_tokens: self.check_state.predicted_tokens,
            cached_tokens: self.check_state.cached_tokens,
            checks: self.check_state.checks.clone(),
            trace: self.trace,
        }
    }
}

/// Simulates a plan until its end or the first violated invariant.
#[must_use]
pub fn run(plan: Plan) -> Report {
    let mut world = World::new(plan);
    world.process_events();
    world.report()
}
