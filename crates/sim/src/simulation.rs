//! The simulated cluster: a fleet, the processes of its control plane, and the handler of each of their events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairn_blocks::{BlockSize, ClusterSeed};
use cairn_fleet::{Errand, Settings, Text};
use cairn_numbers::SplitMix;
use cairn_routing::{Micros, TimeLimits};

use crate::agents::Agent;
use crate::checks::{CheckState, Violation};
use crate::cluster::Cluster;
use crate::configuration::Operators;
use crate::engines::{self, EngineProcess};
use crate::model::Event;
use crate::plan::Plan;
use crate::requests::{Kind, Request, Stage};
use crate::routers::{RouterProcess, SILENCE_US};
use crate::trace::Trace;

pub(crate) use cairn_fleet::POOL;

/// Seed of the cluster's block keys.
pub(crate) const SEED: ClusterSeed = ClusterSeed(0x00c4_1412);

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

/// The simulated cluster.
pub(crate) struct Simulation {
    pub(crate) plan: Plan,
    pub(crate) rng: SplitMix,
    /// The engines, the routers, their calls, and the timeline.
    pub(crate) fleet: cairn_fleet::World,
    /// The fleet's time, in microseconds.
    pub(crate) now: u64,
    /// The events on that timeline, by the number of their reminder.
    scheduled: BTreeMap<u64, Event>,
    reminders: u64,
    pub(crate) events: u64,
    pub(crate) trace: Trace,
    pub(crate) engines: Vec<EngineProcess>,
    pub(crate) agents: Vec<Agent>,
    pub(crate) cluster: Cluster,
    pub(crate) routers: Vec<RouterProcess>,
    pub(crate) operators: Operators,
    pub(crate) requests: Vec<Request>,
    /// The calls that are on their way to an engine.
    pub(crate) in_transit: BTreeSet<usize>,
    /// The first prompts of the run, for comparisons between index and engines.
    pub(crate) prompts: Vec<Arc<Text>>,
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
}

impl Simulation {
    fn new(plan: Plan) -> Self {
        let mut rng = SplitMix(plan.seed);
        let fleet = fleet(&plan, &mut rng);
        let agents = (0..plan.engines).map(|i| Agent::new(&plan, i, 0)).collect();
        let cluster = Cluster::new(&plan);
        let routers = (0..plan.routers).map(|_| RouterProcess::new(&plan, 1)).collect();
        let trace = Trace::new(plan.keep_trace);
        let mut simulation = Self {
            rng,
            now: fleet.now.0,
            fleet,
            scheduled: BTreeMap::new(),
            reminders: 0,
            events: 0,
            trace,
            engines: (0..plan.engines).map(|_| EngineProcess::default()).collect(),
            agents,
            cluster,
            routers,
            operators: Operators::new(&plan),
            requests: Vec::new(),
            in_transit: BTreeSet::new(),
            prompts: Vec::new(),
            served: BTreeSet::new(),
            fifo: BTreeMap::new(),
            faults_ended: false,
            faults: 0,
            check_state: CheckState::default(),
            violation: None,
            plan,
        };
        simulation.start();
        simulation
    }

    fn start(&mut self) {
        self.start_cluster();
        self.start_applies();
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
        self.reminders += 1;
        self.scheduled.insert(self.reminders, event);
        self.fleet.remind(Micros(self.now + span), self.reminders);
    }

    /// Drops scheduled events, such as the messages on connections that have ended.
    pub(crate) fn drop_events(&mut self, is_lost: impl Fn(&Event) -> bool) {
        self.scheduled.retain(|_, event| !is_lost(event));
    }

    /// Draws a network delay in microseconds.
    pub(crate) fn delay(&mut self) -> u64 {
        self.rng.range(50, self.plan.delay_us_max)
    }

    /// The time for which a message occupies its connection, in microseconds.
    pub(crate) fn transfer_us(&self, bytes: impl FnOnce() -> usize) -> u64 {
        let rate = self.plan.link_bytes_per_s;
        rate.map_or(0, |rate| bytes() as u64 * 1_000_000 / rate)
    }

    /// Sends a message on an ordered connection, behind all earlier messages.
    pub(crate) fn send(&mut self, link: Link, from: usize, to: usize, conn: u64, event: Event) {
        let due = self.now + self.delay();
        let takes = self.transfer_us(|| event.bytes());
        let last = self.fifo.entry((link as u8, from, to, conn)).or_insert(0);
        let due = due.max(*last + 1) + takes;
        *last = due;
        self.after(due - self.now, event);
    }

    /// Whether a message is on its way on a connection.
    pub(crate) fn is_sending(&self, link: Link, from: usize, to: usize, conn: u64) -> bool {
        let last = self.fifo.get(&(link as u8, from, to, conn));
        last.is_some_and(|due| *due >= self.now)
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

    fn run_to_the_end(&mut self) {
        let end = Micros(self.now + self.plan.end_ms * 1_000);
        while self.violation.is_none() && self.fleet.step(end) {
            (self.now, self.events) = (self.fleet.now.0, self.events + 1);
            self.do_errands();
            if self.events >= MAX_EVENTS {
                self.violated("INV-12", format!("the run doesn't end after {MAX_EVENTS} events"));
            }
        }
        if self.violation.is_none() {
            self.check_at_the_end();
        }
    }

    /// Does what the fleet asks for, and then tells clients about their calls that have ended.
    fn do_errands(&mut self) {
        while let Some(errand) = self.fleet.errands.pop_front() {
            match errand {
                Errand::Publish(engine, events) => self.publish(engine, events),
                Errand::Route(call, occasion) => self.route(call, occasion),
                Errand::Remind(number) => {
                    if let Some(event) = self.scheduled.remove(&number) {
                        self.dispatch(event);
                    }
                }
            }
        }
        for call in std::mem::take(&mut self.fleet.ended) {
            self.on_call_ended(call);
        }
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::EngineRevive { engine, generation } => self.engine_revive(engine, generation),
            Event::EngineReceive { call, step } => self.engine_receive(call, *step),
            Event::EngineRecover { engine } => self.update_answer(engine),
            Event::EngineDies {
                engine,
                generation,
                request,
            } => self.die_of(engine, generation, request),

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

            Event::Apply => self.apply(),
            Event::ContinueApply { term, commands } => self.continue_apply(term, commands),
            Event::Restore => self.restore(),
            Event::Undrain { worker } => self.set_draining(worker, false),
            Event::Fault => self.fault(),
            Event::EndFaults => self.end_faults(),
            Event::Check => self.check(),
        }
    }

    fn report(self) -> Report {
        let count = |want: &dyn Fn(&Request) -> bool| self.requests.iter().filter(|r| want(r)).count() as u64;
        Report {
            seed: self.plan.seed,
            violation: self.violation.clone(),
            events: self.events,
            requests: count(&|request| request.kind == Kind::Plain),
            completed: count(&|request| request.stage == Stage::Completed),
            failed: count(&|request| request.stage == Stage::Failed),
            aborted: count(&|request| request.stage == Stage::Aborted),
            log: self.cluster.len(),
            faults: self.faults,
            predicted_tokens: self.check_state.predicted_tokens,
            cached_tokens: self.check_state.cached_tokens,
            checks: self.check_state.checks.clone(),
            trace: self.trace,
        }
    }
}

/// The engines and routers of a plan, one second after their start.
fn fleet(plan: &Plan, rng: &mut SplitMix) -> cairn_fleet::World {
    let mut fleet = cairn_fleet::World::new(&Settings {
        seed: plan.seed,
        routers: plan.routers,
        time_limits: TimeLimits {
            silence: Some(Micros(SILENCE_US)),
            ..TimeLimits::default()
        },
        has_control_plane: true,
        has_agents: false,
        ..Settings::default()
    });
    for engine in 0..plan.engines {
        fleet.add_engine(engines::model(plan, engine, rng), |_| {});
    }
    for (number, router) in fleet.routers.iter_mut().enumerate() {
        router.is_picker = plan.pickers >> number & 1 == 1;
    }
    fleet.run(Micros::from_ms(1_000));
    fleet
}

/// Simulates a plan until its end or the first violated invariant.
#[must_use]
pub fn run(plan: Plan) -> Report {
    let mut simulation = Simulation::new(plan);
    simulation.run_to_the_end();
    simulation.report()
}
