//! Simulated engines: the engine model of `cairn-fleet` with event publisher, replay socket and request port.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use cairn_fleet::Group;
use cairn_fleet::engine_model::{
    CacheEvent, Completion, CpuTierConfig, EngineModel, Medium as ModelMedium, Micros, ModelConfig,
    Request as EngineRequest, RequestId, StepOutcome, Timing,
};
use cairn_ingest::{EngineEvent, EngineHash, EventBatch, Medium, Removed, Stored};

use cairn_numbers::SplitMix;
use cairn_routing::{End, Observed};

use crate::model::{EngineResponse, Event, Generation, ReplayResponse, SentRequest};
use crate::plan::{Bug, Plan};
use crate::requests::Kind;
use crate::world::{Link, World};

/// Number of requests at which an engine rejects further ones.
const BUSY: usize = 48;

/// An engine process, running or stopped.
pub(crate) struct Engine {
    pub(crate) generation: Generation,
    pub(crate) up: bool,
    pub(crate) model: EngineModel,
    /// Sequence number of the next event batch.
    pub(crate) seq: u64,
    kept: VecDeque<Rc<EventBatch>>,
    /// Start time of the process, as in its metrics.
    pub(crate) start: u64,
    pub(crate) jobs: BTreeMap<u64, SentRequest>,
    next_id: u64,
    /// Number of prompt tokens computed since the start.
    pub(crate) computed: u64,
    /// Whether an agent permanently lost events since the start.
    pub(crate) lost_events: bool,
    /// Until this time it answers without tokens.
    pub(crate) empty_until: u64,
    /// The end of its last fault.
    pub(crate) faulty_until: u64,
}

fn model(plan: &Plan, engine: usize, rng: &mut SplitMix) -> EngineModel {
    let config = ModelConfig {
        block_size: block_size(plan),
        gpu_blocks: plan.gpu_blocks,
        max_model_len: 640,
        max_batched_tokens: 512,
        max_num_seqs: 16,
        waiting_max: 100_000,
        prefix_caching: true,
        cpu: (plan.cpu_blocks > 0).then_some(CpuTierConfig {
            blocks: plan.cpu_blocks,
            ..CPU
        }),
        timing: Timing::llama_8b_h100(),
        tokens_in_events: true,
        every_token: true,
        hash_seed: rng.draw() ^ engine as u64,
        hold_s: 5.0,
        ..ModelConfig::default()
    };
    EngineModel::new(config).expect("plans have valid model parameters")
}

const CPU: CpuTierConfig = CpuTierConfig {
    blocks: 0,
    store: cairn_fleet::engine_model::CpuStorePolicy::OnStore,
};

/// Block size of a plan's engines: the canonical block size or twice that.
pub(crate) fn block_size(plan: &Plan) -> u32 {
    if plan.seed % 4 == 3 { 32 } else { 16 }
}

impl Engine {
    pub(crate) fn new(plan: &Plan, index: usize, rng: &mut SplitMix) -> Self {
        Self {
            generation: Generation(1),
            up: true,
            model: model(plan, index, rng),
            seq: 0,
            kept: VecDeque::new(),
            start: 1,
            jobs: BTreeMap::new(),
            next_id: 0,
            computed: 0,
            lost_events: false,
            empty_until: 0,
            faulty_until: 0,
        }
    }

    /// Whether the engine has neither requests nor unpublished events.
    pub(crate) fn idle(&self) -> bool {
        let gauges = self.model.gauges();
        gauges.running + gauges.waiting + gauges.loading + gauges.held == 0 && !self.model.has_unpublished_events()
    }
}

impl AsMut<EngineModel> for Engine {
    fn as_mut(&mut self) -> &mut EngineModel {
        &mut self.model
    }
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

/// A response with status 200 and so many tokens.
fn answer(tokens: u32) -> Observed {
    Observed {
        expects_output: true,
        output_tokens: Some(tokens),
        ..Observed::with_status(200)
    }
}

impl World {
    /// What any request to an engine gets now, if the engine has a fault.
    pub(crate) fn fault_of(&self, engine: usize) -> Option<Observed> {
        match self.engines[engine].up {
            true => (self.now < self.engines[engine].empty_until).then(|| answer(0)),
            false if self.plan.has_sidecars => Some(Observed::with_status(503)),
            false => Some(Observed::without_response(End::Unreachable)),
        }
    }

    fn end_response(&mut self, engine: usize, sent: &SentRequest, mut observed: Observed) {
        let has_head = self.requests[sent.request].has_head();
        if observed.end == Some(End::Cut) && self.plan.has_sidecars && !has_head {
            observed = Observed::with_status(503);
        }
        self.send_response(engine, sent, EngineResponse::Ended(observed));
    }

    pub(crate) fn engine_wake(&mut self, engine: usize, generation: Generation) {
        if self.engines[engine].generation == generation && self.engines[engine].up {
            self.groups[engine].wake(Micros(self.now), &mut self.engines, &mut self.outcomes);
            self.engine_pump(engine);
        }
    }

    /// Changes the model. [`World::engine_pump`] has to follow.
    fn change_model<R>(&mut self, engine: usize, change: impl FnOnce(&mut EngineModel, Micros) -> R) -> R {
        self.groups[engine].change(
            Micros(self.now),
            (&mut self.engines, engine),
            &mut self.outcomes,
            change,
        )
    }

    /// Sends what the model has done, and schedules its next step.
    fn engine_pump(&mut self, engine: usize) {
        while let Some((engine, outcome)) = self.outcomes.pop_front() {
            self.send_outcome(engine, outcome);
        }
        if let Some(at) = self.groups[engine].next_wakeup() {
            let generation = self.engines[engine].generation;
            self.after(at.0 - self.now, Event::EngineWake { engine, generation });
        }
    }

    fn send_outcome(&mut self, engine: usize, out: StepOutcome) {
        for batch in out.batches {
            self.publish(engine, batch.events);
        }
        for output in out.outputs {
            let id = output.id.0;
            let Some(sent) = self.engines[engine].jobs.get(&id).cloned() else {
                continue;
            };
            if output.token.is_some() {
                self.send_response(engine, &sent, EngineResponse::Token);
            }
            if let Some(finish) = output.finish {
                self.engines[engine].jobs.remove(&id);
                self.engines[engine].computed += u64::from(finish.prompt_tokens - finish.cached.total());
                let observed = Observed {
                    cached_tokens: Some(finish.cached.total()),
                    ..answer(self.requests[sent.request].output_tokens)
                };
                self.end_response(engine, &sent, observed);
            }
        }
    }

    fn send_response(&mut self, engine: usize, sent: &SentRequest, response: EngineResponse) {
        let event = Event::RouterResponse {
            sent: sent.clone(),
            response,
        };
        self.send(
            Link::FromEngine,
            engine,
            sent.router,
            u64::from(sent.attempt) << 32 | sent.request as u64,
            event,
        );
    }

    fn publish(&mut self, engine: usize, events: Vec<CacheEvent>) {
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

    pub(crate) fn engine_receive(&mut self, engine: usize, generation: Generation, sent: SentRequest) {
        if let Some(observed) = self.fault_of(engine) {
            return self.end_response(engine, &sent, observed);
        }
        if self.engines[engine].generation != generation {
            return self.end_response(engine, &sent, Observed::without_response(End::Cut));
        }
        if self.engines[engine].jobs.len() >= BUSY {
            return self.reject(engine, &sent);
        }
        match self.requests[sent.request].kind {
            Kind::Plain => {}
            Kind::FailsEverywhere => return self.end_response(engine, &sent, Observed::with_status(500)),
            Kind::Poison { after_us } => {
                let (request, process) = (sent.request, &mut self.engines[engine]);
                process.jobs.insert(process.next_id, sent);
                process.next_id += 1;
                return self.after(
                    after_us,
                    Event::EngineDies {
                        engine,
                        generation,
                        request,
                    },
                );
            }
        }
        let request = &self.requests[sent.request];
        let process = &mut self.engines[engine];
        let id = process.next_id;
        process.next_id += 1;
        let output = Completion::Seeded {
            seed: id,
            len: request.output_tokens,
        };
        let mut job = EngineRequest::new(RequestId(id), request.prompt.as_ref().clone(), output);
        job.salt = request.salt.as_deref().map(Arc::from);
        if self.change_model(engine, |model, now| model.submit(now, job)).is_ok() {
            self.record(
                "engine accepts request",
                &[engine as u64, sent.request as u64, u64::from(sent.attempt)],
            );
            self.engines[engine].jobs.insert(id, sent);
        } else {
            self.reject(engine, &sent);
        }
        self.engine_pump(engine);
    }

    fn reject(&mut self, engine: usize, sent: &SentRequest) {
        self.engines[engine].faulty_until = self.now.max(self.engines[engine].faulty_until);
        self.end_response(engine, sent, Observed::with_status(503));
    }

    /// Cancels a request on the engine after its connection closed.
    pub(crate) fn cancel_on_engine(&mut self, engine: usize, request: usize, attempt: u32) {
        let process = &self.engines[engine];
        let found = process
            .jobs
            .iter()
            .find(|(_, s)| s.request == request && s.attempt == attempt)
            .map(|(id, _)| *id);
        if let Some(id) = found {
            let (generation, delay) = (process.generation, self.delay());
            self.after(delay, Event::EngineCancel { engine, generation, id });
        }
    }

    pub(crate) fn engine_cancel(&mut self, engine: usize, generation: Generation, id: u64) {
        if self.engines[engine].generation != generation || !self.engines[engine].up {
            return;
        }
        self.engines[engine].jobs.remove(&id);
        self.change_model(engine, |model, now| model.cancel(now, RequestId(id)));
        self.engine_pump(engine);
    }

    /// Crashes the process. Its requests get `end`, or nothing until the next start.
    pub(crate) fn engine_crash(&mut self, engine: usize, end: Option<Observed>) {
        let process = &mut self.engines[engine];
        if !process.up {
            return;
        }
        process.up = false;
        process.generation.0 += 1;
        self.record("engine crashes", &[engine as u64]);
        if let Some(end) = end {
            self.end_jobs(engine, end);
        }
        if self.plan.bug != Some(Bug::RestartUnnoticed) {
            for agent in 0..self.agents.len() {
                if self.agents[agent].engine == engine {
                    self.disconnect_events(agent);
                }
            }
        }
    }

    fn end_jobs(&mut self, engine: usize, end: Observed) {
        for sent in std::mem::take(&mut self.engines[engine].jobs).into_values() {
            self.end_response(engine, &sent, end);
        }
    }

    /// Restarts the process with an empty cache, a new hash seed and sequence number 0.
    pub(crate) fn engine_revive(&mut self, engine: usize, generation: Generation) {
        if self.engines[engine].generation != generation || self.engines[engine].up {
            return;
        }
        self.end_jobs(engine, Observed::without_response(End::Cut));
        let fresh = model(&self.plan, engine, &mut self.rng);
        self.groups[engine] = Group::new(engine..engine + 1);
        let unnoticed = self.plan.bug == Some(Bug::RestartUnnoticed);
        let process = &mut self.engines[engine];
        process.model = fresh;
        process.up = true;
        process.faulty_until = self.now.max(process.faulty_until);
        process.computed = 0;
        process.lost_events = false;
        if !unnoticed {
            process.seq = 0;
            process.kept.clear();
            process.start = self.now;
        }
        self.record("engine starts", &[engine as u64]);
    }

    pub(crate) fn engine_reset_cache(&mut self, engine: usize) {
        if !self.engines[engine].up {
            return;
        }
        if self.change_model(engine, |model, _| model.reset_prefix_cache(false)) {
            self.record("engine resets its cache", &[engine as u64]);
        }
        self.engine_pump(engine);
    }
}
