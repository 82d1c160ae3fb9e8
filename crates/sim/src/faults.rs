//! The faults that the simulation injects, and the recovery at the end of a run.

use cairn_routing::{ExchangeEnd, Observed};

use crate::agents::Agent;
use crate::agents::{engine_url, source_name};
use crate::model::{Event, Generation};
use crate::requests::Stage;
use crate::simulation::Simulation;

impl Simulation {
    /// Injects a random fault and schedules the next one.
    pub(crate) fn fault(&mut self) {
        if self.faults_ended {
            return;
        }
        let next = self.rng.range(10_000, self.plan.fault_every_ms * 2_000);
        self.after(next, Event::Fault);
        self.faults += 1;
        let engine = self.rng.index(self.engines.len());
        let agent = self.rng.index(self.agents.len());
        let node = self.rng.index(self.plan.nodes);
        let router = self.rng.index(self.plan.routers);
        match self.rng.range(0, 17) {
            0 | 1 => self.restart_engine(engine),
            2 => self.engine_reset_cache(engine),
            3 => self.restart_agent(agent),
            4 => self.restart_agent_without_checkpoint(agent),
            5 => self.hang_agent(agent),
            6 => self.start_second_agent(agent),
            7 => self.break_event_connection(agent),
            8 => self.restart_node(node),
            9 => self.force_leader_change(),
            10 => self.partition_node(node),
            11 => self.restart_router(router),
            12 => self.break_feed_connection(router),
            13 => self.drain(engine),
            14 => self.stop_engine(engine),
            15 => self.empty_engine(engine),
            _ => self.remove_engine(engine),
        }
    }

    fn restart_engine(&mut self, engine: usize) {
        if !self.engines[engine].up {
            return;
        }
        self.engine_crash(engine, Some(Observed::without_response(ExchangeEnd::Cut)));
        let (generation, span) = (self.engines[engine].generation, self.rng.range(50_000, 1_500_000));
        self.after(span, Event::EngineRevive { engine, generation });
    }

    /// Like vLLM after SIGTERM: the port is closed, and open requests get nothing until the process is replaced.
    fn stop_engine(&mut self, engine: usize) {
        if self.engines[engine].up {
            self.engine_crash(engine, None);
            let (generation, span) = (self.engines[engine].generation, self.rng.range(1_000_000, 5_000_000));
            self.after(span, Event::EngineRevive { engine, generation });
        }
    }

    /// For a while, the engine answers at once with status 200 and no token.
    fn empty_engine(&mut self, engine: usize) {
        let until = self.now + self.rng.range(300_000, 2_000_000);
        self.record("engine answers without tokens", &[engine as u64, until]);
        let process = &mut self.engines[engine];
        (process.empty_until, process.faulty_until) = (until, until.max(process.faulty_until));
        self.update_answer(engine);
        self.after(until - self.now, Event::EngineRecover { engine });
    }

    /// An engine dies of a request. vLLM answers all its requests with status 500 first, unless it is killed.
    pub(crate) fn die_of(&mut self, engine: usize, generation: Generation, request: usize) {
        if self.engines[engine].generation != generation {
            return;
        }
        let ends = [Observed::with_status(500), Observed::without_response(ExchangeEnd::Cut)];
        let end = ends[self.rng.index(2)];
        // A router that has crashed since it sent the request can't learn of this death.
        let mut calls = self.fleet.engines[engine].calls.iter();
        let is_seen = calls.any(|call| self.requests[request].stage == Stage::Open(*call));
        self.engine_crash(engine, Some(end));
        let generation = self.engines[engine].generation;
        self.after(2_500_000, Event::EngineRevive { engine, generation });
        self.count_check("INV-18");
        self.requests[request].deaths += u32::from(is_seen);
        if self.requests[request].deaths > 3 {
            self.violated("INV-18", format!("request {request} has killed a fourth engine"));
        }
    }

    fn restart_agent(&mut self, agent: usize) {
        if !self.agents[agent].up {
            return;
        }
        self.agent_crash(agent);
        let (generation, span) = (self.agents[agent].generation, self.rng.range(20_000, 2_500_000));
        self.after(span, Event::AgentRevive { agent, generation });
    }

    fn restart_agent_without_checkpoint(&mut self, agent: usize) {
        self.agents[agent].checkpoint = None;
        self.restart_agent(agent);
    }

    /// Suspends an agent process. The agent later continues without noticing the pause.
    fn hang_agent(&mut self, agent: usize) {
        let span = self.rng.range(200_000, 6_000_000);
        self.agents[agent].paused_until = self.now + span;
        self.record("agent hangs", &[agent as u64, span]);
    }

    /// Starts a second agent for an engine while the first one hangs. The first one may resume later.
    fn start_second_agent(&mut self, agent: usize) {
        let engine = self.agents[agent].engine;
        let agents = self.agents.iter().filter(|a| a.engine == engine).count();
        if agents > 1 || self.agents.len() > 12 || !self.agents[agent].up {
            return;
        }
        self.agents[agent].paused_until = self.now + self.rng.range(3_600_000, 8_000_000);
        let turn = self.agents.len() as u64;
        let next = Agent::new(&self.plan, engine, turn);
        self.agents.push(next);
        self.record("another agent takes over", &[engine as u64, turn]);
        self.start_agent(self.agents.len() - 1);
    }

    fn break_event_connection(&mut self, agent: usize) {
        if self.agents[agent].up {
            self.record("event connection breaks", &[agent as u64]);
            self.disconnect_events(agent);
        }
    }

    fn restart_node(&mut self, node: usize) {
        if !self.cluster.nodes[node].up {
            return;
        }
        self.node_crash(node);
        let (generation, span) = (self.cluster.nodes[node].generation, self.rng.range(50_000, 2_000_000));
        self.after(span, Event::NodeRevive { node, generation });
        if self.rng.happens(10) {
            for other in 0..self.plan.nodes {
                if self.cluster.nodes[other].up {
                    self.node_crash(other);
                    let (generation, span) = (self.cluster.nodes[other].generation, self.rng.range(50_000, 1_000_000));
                    self.after(
                        span,
                        Event::NodeRevive {
                            node: other,
                            generation,
                        },
                    );
                }
            }
        }
    }

    fn force_leader_change(&mut self) {
        let able: Vec<usize> = (0..self.plan.nodes)
            .filter(|n| self.cluster.nodes[*n].up && !self.cluster.nodes[*n].isolated)
            .collect();
        if able.len() * 2 > self.plan.nodes {
            let to = able[self.rng.index(able.len())];
            self.change_leader(to);
        }
    }

    fn partition_node(&mut self, node: usize) {
        self.isolate(node);
        let span = self.rng.range(100_000, 2_500_000);
        self.after(span, Event::Heal { node });
    }

    fn restart_router(&mut self, router: usize) {
        if !self.routers[router].up {
            return;
        }
        if self.operators.rng.happens(50) {
            self.leave(router);
        }
        self.router_crash(router);
        let (generation, span) = (self.routers[router].generation, self.rng.range(20_000, 1_000_000));
        self.after(span, Event::RouterRevive { router, generation });
    }

    fn break_feed_connection(&mut self, router: usize) {
        if self.routers[router].subscribed_to.is_some() {
            self.record("feed connection breaks", &[router as u64]);
            self.router_unsubscribe(router);
        }
    }

    fn drain(&mut self, engine: usize) {
        if let Some(worker) = self.worker_of(&engine_url(engine)) {
            self.record("worker is drained", &[u64::from(worker.0)]);
            self.set_draining(worker, true);
            let span = self.rng.range(300_000, 2_000_000);
            self.after(span, Event::Undrain { worker });
        }
    }

    /// Removes an engine with its agents. A new engine starts at the same address later.
    fn remove_engine(&mut self, engine: usize) {
        let others = (0..self.engines.len())
            .filter(|e| *e != engine && self.engines[*e].up)
            .count();
        if others == 0 || !self.engines[engine].up {
            return;
        }
        self.record("engine is removed", &[engine as u64]);
        self.engine_crash(engine, Some(Observed::without_response(ExchangeEnd::Cut)));
        for agent in 0..self.agents.len() {
            if self.agents[agent].engine == engine && self.agents[agent].up {
                self.agents[agent].checkpoint = None;
                self.agent_crash(agent);
                let (generation, span) = (self.agents[agent].generation, self.rng.range(1_000_000, 3_000_000));
                self.after(span, Event::AgentRevive { agent, generation });
            }
        }
        self.remove_source(&source_name(engine));
        let (generation, span) = (self.engines[engine].generation, self.rng.range(500_000, 3_000_000));
        self.after(span, Event::EngineRevive { engine, generation });
    }

    /// Ends all faults: stopped processes restart, partitions heal, and messages are no longer lost.
    pub(crate) fn end_faults(&mut self) {
        self.faults_ended = true;
        self.record("faults end", &[]);
        for node in 0..self.plan.nodes {
            self.after(100_000, Event::Heal { node });
            let generation = self.cluster.nodes[node].generation;
            self.after(200_000, Event::NodeRevive { node, generation });
        }
        for engine in 0..self.engines.len() {
            let generation = self.engines[engine].generation;
            self.after(100_000, Event::EngineRevive { engine, generation });
        }
        for agent in 0..self.agents.len() {
            let generation = self.agents[agent].generation;
            self.after(150_000, Event::AgentRevive { agent, generation });
            let resumed = self.now + 50_000;
            let process = &mut self.agents[agent];
            process.paused_until = process.paused_until.min(resumed);
        }
        for router in 0..self.plan.routers {
            let generation = self.routers[router].generation;
            self.after(100_000, Event::RouterRevive { router, generation });
        }
        let workers: Vec<_> = self.cluster.reference.registry().workers.keys().copied().collect();
        for worker in workers {
            self.after(1_000_000, Event::Undrain { worker });
        }
    }
}
