//! The fleet: engine cores, and the times at which they have to be stepped.

use std::collections::BTreeSet;

use cairn_fleet::engine_model::{
    Completion, Counters, EngineHash, EngineModel, Gauges, HashedPrompt, InvalidModel, Micros, ModelConfig, Request,
    RequestId, StepOutcome,
};

/// The part of a request that one engine runs: all of it, or the prefill or decode part.
pub(super) struct EngineRequest {
    pub(super) prompt: HashedPrompt,
    /// Number of leading tokens whose KV is fetched from elsewhere; 0 for none.
    pub(super) remote: u32,
    /// Number of tokens to generate.
    pub(super) output: u32,
    /// Whether the blocks are held for a decode engine to pull.
    pub(super) hold: bool,
}

struct Engine {
    model: EngineModel,
    wakeup: Option<Micros>,
    incarnation: u32,
    /// Requests inside the engine, by index.
    requests: BTreeSet<usize>,
}

impl Engine {
    fn new(config: ModelConfig) -> Result<Self, InvalidModel> {
        Ok(Self {
            model: EngineModel::new(config)?,
            wakeup: None,
            incarnation: 0,
            requests: BTreeSet::new(),
        })
    }
}

/// All engines that have been part of the fleet.
pub(super) struct Fleet {
    config: ModelConfig,
    engines: Vec<Engine>,
    /// Preemptions and busy microseconds of earlier incarnations.
    past_preemptions: u64,
    past_busy_us: u64,
}

impl Fleet {
    pub(super) fn new(config: ModelConfig, count: usize) -> Result<Self, InvalidModel> {
        let engines = (0..count).map(|_| Engine::new(config));
        Ok(Self {
            config,
            engines: engines.collect::<Result<_, _>>()?,
            past_preemptions: 0,
            past_busy_us: 0,
        })
    }

    pub(super) fn len(&self) -> usize {
        self.engines.len()
    }

    pub(super) fn config(&self) -> &ModelConfig {
        &self.config
    }

    pub(super) fn incarnation(&self, engine: usize) -> u32 {
        self.engines[engine].incarnation
    }

    pub(super) fn gauges(&self, engine: usize) -> Gauges {
        self.engines[engine].model.gauges()
    }

    pub(super) fn counters(&self, engine: usize) -> Counters {
        self.engines[engine].model.counters()
    }

    /// The tokens that each running request has generated.
    pub(super) fn generated(&self) -> impl Iterator<Item = (RequestId, u32)> {
        self.engines.iter().flat_map(|engine| engine.model.generated())
    }

    pub(super) fn preemptions(&self) -> u64 {
        let present = self.engines.iter().map(|engine| engine.model.counters().preemptions);
        self.past_preemptions + present.sum::<u64>()
    }

    /// Busy time, summed over all engines, in seconds.
    pub(super) fn busy_s(&self) -> f64 {
        let present = self.engines.iter().map(|engine| engine.model.counters().busy_us);
        (self.past_busy_us + present.sum::<u64>()) as f64 / 1e6
    }

    /// Number of leading blocks of `hashes` that are in an engine's GPU cache.
    pub(super) fn cached_prefix(&self, engine: usize, hashes: &[EngineHash]) -> u32 {
        self.engines
            .get(engine)
            .map_or(0, |slot| slot.model.gpu_blocks_of(hashes) as u32)
    }

    /// Adds an empty engine and returns its index.
    pub(super) fn add(&mut self) -> usize {
        // The configuration was validated when the fleet was created.
        if let Ok(engine) = Engine::new(self.config) {
            self.engines.push(engine);
        }
        self.engines.len() - 1
    }

    /// Restarts an engine with empty caches; returns the requests that it lost.
    pub(super) fn restart(&mut self, engine: usize) -> BTreeSet<usize> {
        let slot = &mut self.engines[engine];
        self.past_preemptions += slot.model.counters().preemptions;
        self.past_busy_us += slot.model.counters().busy_us;
        if let Ok(model) = EngineModel::new(self.config) {
            slot.model = model;
        }
        slot.incarnation += 1;
        slot.wakeup = None;
        std::mem::take(&mut slot.requests)
    }

    /// Submits a request to an engine. Returns the prompt if the engine's queue is full.
    pub(super) fn submit(
        &mut self,
        engine: usize,
        now: Micros,
        index: usize,
        part: EngineRequest,
    ) -> Result<StepOutcome, (HashedPrompt, StepOutcome)> {
        let slot = &mut self.engines[engine];
        let mut outcome = slot.model.step(now);
        let waiting = slot.model.gauges().waiting;
        if waiting >= self.config.waiting_max as usize {
            self.remove_finished(engine, &outcome);
            return Err((part.prompt, outcome));
        }
        let completion = Completion::Seeded {
            seed: index as u64,
            len: part.output,
        };
        let mut request = Request::from_hashes(RequestId(index as u64), part.prompt, completion);
        request.remote_tokens = part.remote;
        request.hold = part.hold;
        if slot.model.submit(now, request).is_ok() {
            slot.requests.insert(index);
        }
        append(&mut outcome, slot.model.step(now));
        self.remove_finished(engine, &outcome);
        Ok(outcome)
    }

    /// Reports to an engine that a transfer has finished.
    pub(super) fn transfer_done(&mut self, engine: usize, now: Micros, index: usize) -> StepOutcome {
        self.step_around(engine, now, |model, outcome| {
            let ended = model.transfer_done(now, RequestId(index as u64), true);
            outcome.outputs.extend(ended);
        })
    }

    /// Releases the blocks that an engine holds for a decode engine.
    pub(super) fn release(&mut self, engine: usize, now: Micros, index: usize) -> StepOutcome {
        self.step_around(engine, now, |model, _| {
            model.release_held(now, RequestId(index as u64));
        })
    }

    /// Steps an engine, changes it, and steps it again, as [`cairn_fleet::engine_model`] requires.
    fn step_around(
        &mut self,
        engine: usize,
        now: Micros,
        change: impl FnOnce(&mut EngineModel, &mut StepOutcome),
    ) -> StepOutcome {
        let model = &mut self.engines[engine].model;
        let mut outcome = model.step(now);
        change(model, &mut outcome);
        append(&mut outcome, model.step(now));
        self.remove_finished(engine, &outcome);
        outcome
    }

    /// Advances an engine to `now`.
    pub(super) fn step(&mut self, engine: usize, now: Micros) -> StepOutcome {
        let outcome = self.engines[engine].model.step(now);
        self.remove_finished(engine, &outcome);
        outcome
    }

    fn remove_finished(&mut self, engine: usize, outcome: &StepOutcome) {
        for output in outcome.outputs.iter().filter(|output| output.finish.is_some()) {
            self.engines[engine].requests.remove(&(output.id.0 as usize));
        }
    }

    /// Whether an engine still expects a wakeup at `now`; clears it.
    pub(super) fn take_wakeup(&mut self, engine: usize, now: Micros) -> bool {
        let slot = &mut self.engines[engine];
        let due = slot.wakeup == Some(now);
        if due {
            slot.wakeup = None;
        }
        due
    }

    /// Sets the next wakeup of an engine. Returns `None` if it is scheduled already.
    pub(super) fn set_wakeup(&mut self, engine: usize, at: Option<Micros>) -> Option<Micros> {
        let slot = &mut self.engines[engine];
        if slot.wakeup == at {
            return None;
        }
        slot.wakeup = at;
        at
    }
}

/// Appends the outcome of a later step.
fn append(outcome: &mut StepOutcome, after: StepOutcome) {
    outcome.batches.extend(after.batches);
    outcome.outputs.extend(after.outputs);
    outcome.transfers.extend(after.transfers);
    outcome.next_wakeup = after.next_wakeup;
}
