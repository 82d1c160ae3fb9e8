//! An engine process: the engine model, and the ways in which it can fail.

use std::collections::BTreeSet;

use cairn_fleet::engine_model::{
    self, Completion, EngineHash, EngineModel, HashedPrompt, ModelConfig, Output, RequestId,
};
use cairn_index::WorkerId;
use cairn_routing::{Micros, Reuse, WorkerFacts};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::view::View;
use super::{Call, POOL, Request, TICK};

pub struct Engine {
    pub model: EngineModel,
    pub facts: WorkerFacts,
    /// Whether its scheduler stands still.
    pub hangs: bool,
    /// Whether it doesn't even answer requests for its metrics.
    pub is_frozen: bool,
    /// The status with which it fails a share of all requests.
    pub errors: Option<(u16, f64)>,
    /// The calls that it has now.
    pub calls: BTreeSet<usize>,
    /// Number of attempts so far.
    pub received: u32,
    /// When its facts last changed, or a call left it.
    pub changed: Micros,
    /// Time for which it has hung. The model's clock is so much behind.
    lost: Micros,
    view: View,
    random: SmallRng,
}

impl Engine {
    pub(super) fn new(worker: WorkerId, config: ModelConfig, seed: u64) -> Self {
        Self {
            model: model(config),
            facts: WorkerFacts::new(worker, POOL),
            hangs: false,
            is_frozen: false,
            errors: None,
            calls: BTreeSet::new(),
            received: 0,
            changed: Micros(0),
            lost: Micros(0),
            view: View::default(),
            random: SmallRng::seed_from_u64(seed << 8 | u64::from(worker.0)),
        }
    }

    /// Whether it takes new requests like this one.
    pub fn suits(&self, request: &Request) -> bool {
        self.facts.healthy && !self.facts.draining && self.has_adapter(request)
    }

    /// For how long it has had nothing to do.
    pub fn idle_for(&self, now: Micros) -> Micros {
        if self.calls.is_empty() {
            now.since(self.changed)
        } else {
            Micros(0)
        }
    }

    /// What the index says that it has cached. The last token of a prompt is always computed.
    pub fn reuse(&self, request: &Request) -> Reuse {
        let block = self.model.config().block_size;
        self.view
            .reuse(&request.keys[..((request.tokens - 1) / block) as usize], block)
    }

    /// The status of its next response, to a client or to a router.
    pub(super) fn status(&mut self) -> u16 {
        let error = self.errors.filter(|(_, share)| self.random.random_bool(*share));
        error.map_or(200, |(status, _)| status)
    }

    pub(super) fn submit(&mut self, now: Micros, call: &Call) {
        let (id, request) = (call.id as u64, &call.request);
        assert!(
            self.facts.healthy && self.has_adapter(request),
            "{call} is sent to {:?}",
            self.facts
        );
        let prompt = HashedPrompt {
            tokens: request.tokens,
            hashes: request.keys.iter().map(|key| EngineHash(key.0)).collect(),
        };
        let completion = Completion::Seeded {
            seed: id,
            len: request.output,
        };
        let request = engine_model::Request::from_hashes(RequestId(id), prompt, completion);
        self.model.submit(self.clock(now), request).unwrap();
        self.calls.insert(call.id);
    }

    /// Closes the connection of a call, which may have ended.
    pub(super) fn close(&mut self, now: Micros, id: usize) {
        self.model.cancel(self.clock(now), RequestId(id as u64));
        self.calls.remove(&id);
        self.changed = now;
    }

    /// The outputs of the last tick, with the world's times.
    pub(super) fn step(&mut self, now: Micros) -> Vec<Output> {
        if self.hangs {
            self.lost = self.lost.plus(TICK);
        }
        let mut outcome = if self.hangs {
            Default::default()
        } else {
            self.model.step(self.clock(now))
        };
        self.view
            .advance(now, outcome.batches.into_iter().flat_map(|batch| batch.events));
        outcome.outputs.iter_mut().for_each(|output| output.at.0 += self.lost.0);
        outcome.outputs
    }

    /// The engine time of a call's next token.
    pub(super) fn token_s(&self, call: &Call) -> f64 {
        let (config, tokens) = (self.model.config(), call.request.tokens);
        let own_s = match call.generated {
            0 => config
                .timing
                .prefill_s((tokens - call.new_tokens).into(), call.new_tokens.into()),
            generated => config.timing.decode_s((tokens + generated).into()),
        };
        own_s + config.timing.step_base_s / self.model.gauges().running.max(1) as f64
    }

    pub(super) fn reset(&mut self, config: ModelConfig) {
        (self.model, self.view) = (model(config), View::default());
    }

    fn has_adapter(&self, request: &Request) -> bool {
        request.adapter.is_empty() || self.facts.adapters.iter().any(|name| name == request.adapter)
    }

    fn clock(&self, now: Micros) -> engine_model::Micros {
        engine_model::Micros(now.since(self.lost).0)
    }
}

fn model(config: ModelConfig) -> EngineModel {
    EngineModel::new(ModelConfig {
        tokens_in_events: false,
        ..config
    })
    .unwrap()
}
