//! The processes around the fleet's engines: their event publisher and replay socket, their crashes and their restarts.

use std::collections::VecDeque;
use std::rc::Rc;

use cairn_fleet::engine_model::{
    CacheEvent, CpuStorePolicy, CpuTierConfig, Medium as ModelMedium, ModelConfig, Timing,
};
use cairn_fleet::{State, Step};
use cairn_ingest::{EngineEvent, EngineHash, EventBatch, Medium, Removed, Stored};
use cairn_numbers::SplitMix;
use cairn_routing::{ExchangeEnd, Observed};

use crate::model::{Event, Generation, ReplayResponse};
use crate::plan::{Bug, Plan};
use crate::requests::Kind;
use crate::simulation::{Link, Simulation};

/// An engine process, running or stopped.
pub(crate) struct EngineProcess {
    pub(crate) generation: Generation,
    pub(crate) up: bool,
    /// Sequence number of the next event batch.
    pub(crate) seq: u64,
    kept: VecDeque<Rc<EventBatch>>,
    /// Start time of the process, as in its metrics.
    pub(crate) start: u64,
    /// Number of prompt tokens computed since the start.
    pub(crate) computed: u64,
    /// Whether an agent permanently lost events since the start.
    pub(crate) lost_events: bool,
    /// Until this time it answers without tokens.
    pub(crate) empty_until: u64,
    /// The end of its last fault.
    pub(crate) faulty_until: u64,
    /// The requests that its crashes have cut off, while their clients may still send them again.
    pub(crate) cut_off: Vec<usize>,
}

impl Default for EngineProcess {
    fn default() -> Self {
        Self {
            generation: Generation(1),
            up: true,
            seq: 0,
            kept: VecDeque::new(),
            start: 1,
            computed: 0,
            lost_events: false,
            empty_until: 0,
            faulty_until: 0,
            cut_off: Vec::new(),
        }
    }
}

/// The model of an engine that starts. Each start has a new hash seed.
pub(crate) fn model(plan: &Plan, engine: usize, rng: &mut SplitMix) -> ModelConfig {
    ModelConfig {
        block_size: block_size(plan),
        gpu_blocks: plan.gpu_blocks,
        max_model_len: 640,
        max_batched_tokens: 512,
        max_num_seqs: 16,
        waiting_max: 32,
        prefix_caching: true,
        cpu: (plan.cpu_blocks > 0).then_some(CpuTierConfig {
            blocks: plan.cpu_blocks,
            store: CpuStorePolicy::OnStore,
        }),
        timing: Timing::llama_8b_h100(),
        every_token: true,
        hash_seed: rng.draw() ^ engine as u64,
        hold_s: 5.0,
        ..ModelConfig::default()
    }
}

/// Block size of a plan's engines: the canonical block size or twice that.
pub(crate) fn block_size(plan: &Plan) -> u32 {
    if plan.seed % 4 == 3 { 32 } else { 16 }
}

fn convert(event: CacheEvent, block_size: u32) -> EngineEvent {
    let hashes = |list: Vec<cairn_fleet::engine_model::EngineHash>| list.iter().map(|h| EngineHash(h.0)).collect();
    match event {
        CacheEvent::Stored {
            hashes: list,
            parent,
            tokens,
            medium,
            adapter,
            salt,
        } => {
            let gpu = medium == ModelMedium::Gpu;
            EngineEvent::Stored(Stored {
                hashes: hashes(list),
                parent: parent.map(|h| EngineHash(h.0)),
                // Like real engines, omit tokens and salt in events of the CPU tier.
                tokens: if gpu { tokens } else { Vec::new() },
                block_size: if gpu { block_size } else { 0 },
                medium: if gpu { Medium::Gpu } else { Medium::Cpu },
                adapter: adapter.map(|a| a.as_ref().into()),
                cache_salt: salt.filter(|_| gpu).map(|s| s.as_ref().into()),
                ..Stored::default()
            })
        }
        CacheEvent::Removed { hashes: list, medium } => EngineEvent::Removed(Removed {
            hashes: hashes(list),
            medium: if medium == ModelMedium::Gpu {
                Medium::Gpu
            } else {
                Medium::Cpu
            },
            ..Removed::default()
        }),
        CacheEvent::Cleared => EngineEvent::Cleared,
    }
}

/// KV events.
impl Simulation {
    /// Whether the engine has neither requests nor unpublished events.
    pub(crate) fn is_idle(&self, engine: usize) -> bool {
        let model = &self.fleet.engines[engine].model;
        let gauges = model.gauges();
        gauges.running + gauges.waiting + gauges.loading + gauges.held == 0 && !model.has_unpublished_events()
    }

    pub(crate) fn publish(&mut self, engine: usize, events: Vec<CacheEvent>) {
        let size = block_size(&self.plan);
        let salted = self.plan.bug != Some(Bug::SaltIgnored);
        let process = &mut self.engines[engine];
        let seq = process.seq;
        process.seq += 1;
        let mut events: Vec<EngineEvent> = events.into_iter().map(|e| convert(e, size)).collect();
        if !salted {
            for event in &mut events {
                if let EngineEvent::Stored(stored) = event {
                    stored.cache_salt = None;
                }
            }
        }
        let batch = Rc::new(EventBatch {
            seq,
            content: self.now.wrapping_mul(SplitMix::STEP) ^ seq,
            ts: self.now as f64 / 1e6,
            rank: None,
            events,
            refused: Vec::new(),
        });
        process.kept.push_back(Rc::clone(&batch));
        while process.kept.len() > self.plan.replay_kept {
            process.kept.pop_front();
        }
        self.record("engine publishes", &[engine as u64, seq, batch.events.len() as u64]);
        for agent in 0..self.agents.len() {
            if self.agents[agent].engine != engine || !self.agents[agent].subscribed() {
                continue;
            }
            if !self.faults_ended && self.rng.happens(self.plan.event_loss_percent) {
                self.record("event is lost", &[agent as u64, seq]);
                continue;
            }
            self.deliver(agent, Rc::clone(&batch));
            if !self.faults_ended && self.rng.happens(1) {
                // A delayed duplicate of an old message. Agents must not take it for a restart.
                let kept = &self.engines[engine].kept;
                let old = Rc::clone(&kept[self.rng.index(kept.len())]);
                self.deliver(agent, old);
            }
        }
    }

    fn deliver(&mut self, agent: usize, batch: Rc<EventBatch>) {
        let to = &self.agents[agent];
        let (generation, conn, engine) = (to.generation, to.events_conn, to.engine);
        self.send(
            Link::Events,
            engine,
            agent,
            conn,
            Event::LiveBatch {
                agent,
                generation,
                conn,
                batch,
            },
        );
    }

    /// Serves a replay request: all kept batches from `from` on, then the end marker.
    pub(crate) fn engine_replay(&mut self, agent: usize, generation: Generation, conn: u64, from: u64) {
        let engine = self.agents[agent].engine;
        let response = |response| Event::ReplayResponse {
            agent,
            generation,
            conn,
            response,
        };
        if !self.engines[engine].up {
            self.after(50_000, response(ReplayResponse::Failed));
            return;
        }
        let batches: Vec<_> = self.engines[engine]
            .kept
            .iter()
            .filter(|b| b.seq >= from)
            .cloned()
            .collect();
        self.record("engine serves replay", &[engine as u64, from, batches.len() as u64]);
        for batch in batches {
            self.send(
                Link::Replay,
                engine,
                agent,
                conn,
                response(ReplayResponse::Batch(batch)),
            );
        }
        self.send(Link::Replay, engine, agent, conn, response(ReplayResponse::End));
    }
}

/// Requests and faults.
impl Simulation {
    /// A call reaches its engine, unless its client or its router has gone.
    pub(crate) fn engine_receive(&mut self, call: usize, step: Step) {
        if !self.in_transit.remove(&call) {
            return;
        }
        self.fleet.carry_out(call, step);
        let (engine, request) = (
            self.fleet.calls[call].prefill_engine,
            self.fleet.calls[call].request.client,
        );
        let process = &mut self.engines[engine];
        if self.fleet.engines[engine].is_full() {
            process.faulty_until = self.now.max(process.faulty_until);
        }
        if let (Kind::Poison { after_us }, State::Running(_)) =
            (self.requests[request].kind, &self.fleet.calls[call].state)
        {
            let generation = process.generation;
            self.after(
                after_us,
                Event::EngineDies {
                    engine,
                    generation,
                    request,
                },
            );
        }
    }

    /// Sets what any request gets while an engine has a fault.
    pub(crate) fn update_answer(&mut self, engine: usize) {
        let empty = Observed {
            expects_output: true,
            output_tokens: Some(0),
            ..Observed::with_status(200)
        };
        let process = &self.engines[engine];
        self.fleet.engines[engine].fixed_answer = match process.up {
            true => (self.now < process.empty_until).then_some(empty),
            false if self.plan.has_sidecars => Some(Observed::with_status(503)),
            false => Some(Observed::without_response(ExchangeEnd::Unreachable)),
        };
    }

    /// Crashes an engine. Open requests get `end`, or nothing until the next start.
    pub(crate) fn engine_crash(&mut self, engine: usize, end: Option<Observed>) {
        if !self.engines[engine].up {
            return;
        }
        self.set_running(engine, false);
        self.engines[engine].generation.0 += 1;
        self.record("engine crashes", &[engine as u64]);
        match end {
            Some(end) => self.end_calls(engine, end),
            None => self.fleet.engines[engine].facts.healthy = self.plan.bug == Some(Bug::ClosedPortIgnored),
        }
        if self.plan.bug != Some(Bug::RestartUnnoticed) {
            for agent in 0..self.agents.len() {
                if self.agents[agent].engine == engine {
                    self.disconnect_events(agent);
                }
            }
        }
    }

    fn set_running(&mut self, engine: usize, is_running: bool) {
        self.engines[engine].up = is_running;
        self.fleet.engines[engine].hangs = !is_running;
        self.fleet.engines[engine].facts.healthy = is_running;
        self.update_answer(engine);
    }

    /// A sidecar answers with status 503 if the connection breaks before the response has begun.
    fn end_calls(&mut self, engine: usize, end: Observed) {
        for call in self.fleet.engines[engine].calls.clone() {
            self.engines[engine].cut_off.push(self.fleet.calls[call].request.client);
            let has_begun = self.fleet.calls[call].first_byte.is_some();
            let is_replaced = end.end == Some(ExchangeEnd::Cut) && self.plan.has_sidecars && !has_begun;
            self.fleet
                .interrupt(call, if is_replaced { Observed::with_status(503) } else { end });
        }
    }

    /// Restarts the process with an empty cache, a new hash seed and sequence number 0.
    pub(crate) fn engine_revive(&mut self, engine: usize, generation: Generation) {
        if self.engines[engine].generation != generation || self.engines[engine].up {
            return;
        }
        self.end_calls(engine, Observed::without_response(ExchangeEnd::Cut));
        self.fleet.reset(engine, model(&self.plan, engine, &mut self.rng));
        self.set_running(engine, true);
        let process = &mut self.engines[engine];
        process.faulty_until = self.now.max(process.faulty_until);
        process.computed = 0;
        process.lost_events = false;
        if self.plan.bug != Some(Bug::RestartUnnoticed) {
            process.seq = 0;
            process.kept.clear();
            process.start = self.now;
        }
        self.record("engine starts", &[engine as u64]);
    }

    pub(crate) fn engine_reset_cache(&mut self, engine: usize) {
        if self.engines[engine].up && self.fleet.reset_cache(engine) {
            self.record("engine resets its cache", &[engine as u64]);
        }
    }
}
