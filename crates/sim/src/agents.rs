//! Simulated agents: `cairn-ingest` between the sockets of an engine and the index.

use cairn_index::{HolderSpec, Incarnation, Packed, PoolSpec, Reach, Role, SourceId, SourceSpec, Tier, WorkerSpec};
use cairn_ingest::{EventBatch, ReplayEnd, Served, Source, SourceConfig};

use crate::engines::block_size;
use crate::model::{Event, FromAgent, Generation, ReplayResponse, ToNode};
use crate::plan::Plan;
use crate::simulation::{BLOCK, POOL, SEED, Simulation};

/// Time without a reply after which an agent considers its index connection broken, in microseconds.
const ANSWER_TIMEOUT_US: u64 = 1_500_000;

/// An agent process, running or stopped.
pub(crate) struct Agent {
    pub(crate) engine: usize,
    /// Agent name in registrations.
    pub(crate) name: String,
    pub(crate) generation: Generation,
    pub(crate) up: bool,
    /// The process hangs until this time, in microseconds.
    pub(crate) paused_until: u64,
    pub(crate) source: Option<Source>,
    pub(crate) checkpoint: Option<Vec<u8>>,
    pub(crate) events_conn: u64,
    pub(crate) events_up: bool,
    pub(crate) node: usize,
    pub(crate) conn: u64,
    /// Whether the current connection has a successful registration. Batches are sent only then.
    pub(crate) ready: bool,
    pub(crate) registering: Option<u64>,
    pub(crate) waiting_since: Option<u64>,
    pub(crate) unanswered: u64,
    pub(crate) renewed_at: u64,
    audited_at: u64,
    /// Number of gaps in the source's statistics at the last check.
    pub(crate) gaps_seen: u64,
}

/// Tiers of a source, in the order of its holders.
pub(crate) fn tiers(plan: &Plan) -> Vec<Tier> {
    if plan.cpu_blocks > 0 {
        vec![Tier::Gpu, Tier::Cpu]
    } else {
        vec![Tier::Gpu]
    }
}

/// Source name of an engine.
pub(crate) fn source_name(engine: usize) -> String {
    format!("http://engine-{engine}:8000#0")
}

/// URL of an engine.
pub(crate) fn engine_url(engine: usize) -> String {
    format!("http://engine-{engine}:8000")
}

impl Agent {
    pub(crate) fn new(plan: &Plan, engine: usize, turn: u64) -> Self {
        Self {
            engine,
            name: format!("agent-{engine}-{turn}"),
            generation: Generation(1),
            up: true,
            paused_until: 0,
            source: None,
            checkpoint: None,
            events_conn: 0,
            events_up: false,
            node: engine % plan.nodes,
            conn: 0,
            ready: false,
            registering: None,
            waiting_since: None,
            unanswered: 0,
            renewed_at: 0,
            audited_at: 0,
            gaps_seen: 0,
        }
    }

    /// Discards the connection to the index. Replies to earlier messages have the old connection number, and are dropped.
    pub(crate) fn reset_connection(&mut self) {
        self.conn += 1;
        self.ready = false;
        self.registering = None;
        self.waiting_since = None;
        self.unanswered = 0;
    }

    /// Whether the agent receives live events.
    pub(crate) fn subscribed(&self) -> bool {
        self.up && self.events_up
    }

    fn config(plan: &Plan) -> SourceConfig {
        SourceConfig {
            seed: SEED,
            pool: POOL.to_owned(),
            block_size: BLOCK,
            tiers: tiers(plan),
            capacity_blocks: u64::from(plan.gpu_blocks),
            multimodal: false,
            replay: plan.replay,
            events: true,
        }
    }

    pub(crate) fn spec(&self, plan: &Plan) -> SourceSpec {
        let size = block_size(plan);
        SourceSpec {
            name: source_name(self.engine),
            agent: self.name.clone(),
            pool: PoolSpec {
                name: POOL.to_owned(),
                models: vec!["model".to_owned()],
                block_size: BLOCK,
                max_model_len: Some(640),
                model_root: None,
            },
            worker: WorkerSpec {
                engine_url: engine_url(self.engine),
                rank: 0,
                ranks: 1,
                host: format!("host-{}", self.engine),
                role: Role::Both,
                description: Packed::default(),
                engine_block_size: size,
                capacity_blocks: u64::from(plan.gpu_blocks),
                max_num_seqs: plan.slots,
                max_batched_tokens: 512,
                adapters: Vec::new(),
            },
            holders: tiers(plan)
                .into_iter()
                .map(|tier| HolderSpec {
                    tier,
                    fetch_unit: size,
                    reach: Reach::Worker,
                })
                .collect(),
        }
    }
}

impl Simulation {
    /// Starts the process: restores its checkpoint and schedules its timers and first registration.
    pub(crate) fn start_agent(&mut self, agent: usize) {
        let now = self.ms();
        let config = Agent::config(&self.plan);
        let process = &mut self.agents[agent];
        let generation = process.generation;
        let restored = process
            .checkpoint
            .as_ref()
            .map(|bytes| Source::restore(config.clone(), now, bytes));
        process.source = Some(match restored {
            Some(Ok(source)) => source,
            Some(Err(_)) | None => Source::new(config, now),
        });
        let (a, b, c) = (
            self.rng.range(0, 100_000),
            self.rng.range(0, 200_000),
            self.rng.range(0, 100_000),
        );
        self.after(a, Event::AgentTick { agent, generation });
        self.after(b, Event::AgentPoll { agent, generation });
        self.after(c, Event::AgentConnect { agent, generation });
        self.after(c / 2, Event::AgentRegister { agent, generation });
    }

    /// Whether the process runs, doesn't hang and has this generation.
    pub(crate) fn agent_is_responsive(&self, agent: usize, generation: Generation) -> bool {
        let process = &self.agents[agent];
        process.up && process.generation == generation && self.now >= process.paused_until
    }

    pub(crate) fn agent_crash(&mut self, agent: usize) {
        self.track_gaps(agent);
        self.agents[agent].gaps_seen = 0;
        let process = &mut self.agents[agent];
        process.up = false;
        process.generation.0 += 1;
        process.conn += 1;
        process.events_conn += 1;
        process.events_up = false;
        process.source = None;
        process.ready = false;
        process.registering = None;
        process.waiting_since = None;
        self.record("agent crashes", &[agent as u64]);
    }

    pub(crate) fn agent_revive(&mut self, agent: usize, generation: Generation) {
        if self.agents[agent].generation == generation && !self.agents[agent].up {
            self.agents[agent].up = true;
            self.record("agent starts", &[agent as u64]);
            self.start_agent(agent);
        }
    }

    /// Breaks the event subscription. The agent notices and reconnects.
    pub(crate) fn disconnect_events(&mut self, agent: usize) {
        let now = self.ms();
        let process = &mut self.agents[agent];
        if !process.events_up {
            return;
        }
        process.events_up = false;
        process.events_conn += 1;
        let generation = process.generation;
        if let Some(source) = process.source.as_mut() {
            source.disconnected(now);
        }
        let soon = self.rng.range(20_000, 200_000);
        self.after(soon, Event::AgentConnect { agent, generation });
    }

    pub(crate) fn agent_connect(&mut self, agent: usize, generation: Generation) {
        if self.agents[agent].generation != generation || !self.agents[agent].up || self.agents[agent].events_up {
            return;
        }
        let engine = self.agents[agent].engine;
        if !self.engines[engine].up || self.now < self.agents[agent].paused_until {
            self.after(150_000, Event::AgentConnect { agent, generation });
            return;
        }
        let (now, start) = (self.ms(), self.engines[engine].start);
        let process = &mut self.agents[agent];
        process.events_up = true;
        process.events_conn += 1;
        if let Some(source) = process.source.as_mut() {
            source.process_started(now, start);
            source.connected(now);
        }
        self.record("agent subscribes", &[agent as u64, start]);
        self.agent_drive(agent);
    }

    pub(crate) fn agent_live(&mut self, agent: usize, generation: Generation, conn: u64, batch: &EventBatch) {
        // Events that arrive while the agent hangs are lost, as if its queue had overflowed.
        if !self.agent_is_responsive(agent, generation) || self.agents[agent].events_conn != conn {
            return;
        }
        let now = self.ms();
        if let Some(source) = self.agents[agent].source.as_mut() {
            source.live(now, batch.clone());
        }
        self.agent_drive(agent);
    }

    pub(crate) fn agent_replay(&mut self, agent: usize, generation: Generation, conn: u64, response: ReplayResponse) {
        if !self.agent_is_responsive(agent, generation) || self.agents[agent].events_conn != conn {
            return;
        }
        let now = self.ms();
        if let Some(source) = self.agents[agent].source.as_mut() {
            match response {
                ReplayResponse::Batch(batch) => source.replayed(now, batch.as_ref().clone()),
                ReplayResponse::End => source.replay_ended(now, ReplayEnd::Complete),
                ReplayResponse::Failed => source.replay_ended(now, ReplayEnd::Failed),
            }
        }
        self.agent_drive(agent);
    }

    pub(crate) fn agent_tick(&mut self, agent: usize, generation: Generation) {
        if self.agents[agent].generation != generation || !self.agents[agent].up {
            return;
        }
        self.after(100_000, Event::AgentTick { agent, generation });
        if !self.agent_is_responsive(agent, generation) {
            return;
        }
        let now = self.ms();
        let process = &mut self.agents[agent];
        if let Some(source) = process.source.as_mut() {
            source.tick(now);
        }
        let late = |since: Option<u64>| since.is_some_and(|at| self.now - at > ANSWER_TIMEOUT_US);
        if late(process.waiting_since) || late(process.registering) {
            self.disconnect_index(agent);
        }
        self.agent_drive(agent);
    }

    /// Breaks the connection to the index node. The agent connects to the next node and resends unacknowledged batches.
    pub(crate) fn disconnect_index(&mut self, agent: usize) {
        let nodes = self.plan.nodes;
        let process = &mut self.agents[agent];
        process.reset_connection();
        process.node = (process.node + 1) % nodes;
        if let Some(source) = process.source.as_mut() {
            source.push_stream_lost();
        }
        let generation = process.generation;
        self.record("agent loses index connection", &[agent as u64]);
        let soon = self.rng.range(10_000, 150_000);
        self.after(soon, Event::AgentRegister { agent, generation });
    }

    /// Reads the engine's metrics, reports its load to the routers, writes a checkpoint and requests an audit.
    pub(crate) fn agent_poll(&mut self, agent: usize, generation: Generation) {
        if self.agents[agent].generation != generation || !self.agents[agent].up {
            return;
        }
        self.after(400_000, Event::AgentPoll { agent, generation });
        if !self.agent_is_responsive(agent, generation) {
            return;
        }
        let (now, engine) = (self.ms(), self.agents[agent].engine);
        let process = &self.engines[engine];
        if process.up {
            let (start, computed, report) = (
                process.start,
                process.computed,
                cairn_fleet::Report::of(&self.fleet.engines[engine].model),
            );
            if let Some(source) = self.agents[agent].source.as_mut() {
                source.process_started(now, start);
                let served = Served {
                    computed_tokens: computed,
                    ..Served::default()
                };
                source.served(now, served);
            }
            self.broadcast_load(engine, &report);
        }
        if self.rng.happens(50) {
            let process = &mut self.agents[agent];
            process.checkpoint = process.source.as_ref().map(Source::checkpoint);
        }
        self.agent_drive(agent);
        self.agent_audit(agent, generation);
    }

    pub(crate) fn agent_audit(&mut self, agent: usize, generation: Generation) {
        let process = &mut self.agents[agent];
        let Some((source, incarnation)) = registered(process) else {
            return;
        };
        if self.now - process.audited_at < 2_000_000 || !process.ready {
            return;
        }
        process.audited_at = self.now;
        let from = FromAgent {
            agent,
            generation,
            conn: process.conn,
        };
        self.send_to_node(
            agent,
            ToNode::Audit {
                from,
                source,
                incarnation,
            },
        );
    }
}

/// The source id and incarnation of a registered agent.
pub(crate) fn registered(agent: &Agent) -> Option<(SourceId, Incarnation)> {
    agent.source.as_ref()?.registration().map(|r| (r.source, r.incarnation))
}
