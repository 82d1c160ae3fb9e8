//! A simulated worker: the engine model, the reported facts, and injectable faults.

use std::collections::BTreeSet;

use cairn_index::WorkerId;
use cairn_numbers::mix;
use cairn_routing::{Counters, LoadReport, Micros, Observed, Reuse, WorkerFacts};

use crate::engine_model::{EngineModel, ModelConfig};
use crate::view::Mirror;
use crate::{Call, POOL, Request};

/// The HTTP status of an engine with a full queue.
pub(crate) const QUEUE_FULL: u16 = 503;

/// A rank's scheduler, with costs, cache and role. The rank's [`crate::Group`] runs the steps.
pub struct Engine {
    /// The scheduler and the caches.
    pub model: EngineModel,
    /// The facts that routers know. [`crate::World::change`] updates the facts.
    pub facts: WorkerFacts,
    /// Whether the scheduler hangs, which stops all ranks of the group.
    pub hangs: bool,
    /// Whether the engine doesn't even respond to requests for metrics.
    pub is_frozen: bool,
    /// Whether the engine rejects the routers' probes and has no metrics, like a server for which only clients have a
    /// key.
    pub serves_only_clients: bool,
    /// Whether a probe waits for the end of the running step, as in a real engine. Otherwise only a hang delays a probe.
    pub delays_probes: bool,
    /// Whether responses lack the count of output tokens.
    pub omits_usage: bool,
    /// The share of the responses that report no hit, whatever was cached. With `None`, responses lack the count of cached tokens.
    pub false_misses: Option<f64>,
    /// An HTTP error status, and the share of all requests that fail with that status.
    pub errors: Option<(u16, f64)>,
    /// The immediate result of every new request, such as a refused connection or an empty response.
    pub fixed_answer: Option<Observed>,
    /// The ids of the calls on this engine.
    pub calls: BTreeSet<usize>,
    /// Number of attempts so far.
    pub received: u32,
    /// When the facts last changed, or a call last left the engine.
    pub changed: Micros,
    pub(crate) group: usize,
    /// Number of times that the model was replaced.
    pub(crate) incarnation: u32,
    pub(crate) mirror: Mirror,
    /// When the last load from a shared tier ends.
    loads_end: Micros,
    /// Preemptions and busy microseconds of the replaced models.
    past: (u64, u64),
    random: u64,
}

impl Engine {
    /// Whether the engine can serve `request` and isn't draining.
    #[must_use]
    pub fn suits(&self, request: &Request) -> bool {
        !self.facts.draining && self.can_serve(request)
    }

    /// Time for which the engine has been idle.
    #[must_use]
    pub fn idle_for(&self, now: Micros) -> Micros {
        if self.calls.is_empty() {
            now.since(self.changed)
        } else {
            Micros(0)
        }
    }

    /// The request's tokens in the engine's own caches, according to the index. The last token of a prompt is always
    /// computed.
    #[must_use]
    pub fn reuse(&self, request: &Request) -> Reuse {
        let block = self.model.config().block_size;
        let blocks = (request.tokens.saturating_sub(1) / block) as usize;
        self.mirror.reuse(&request.keys[..blocks], block)
    }

    /// Preemptions so far, across restarts.
    #[must_use]
    pub fn preemptions(&self) -> u64 {
        self.past.0 + self.model.counters().preemptions
    }

    /// Total time of all steps so far, across restarts.
    #[must_use]
    pub fn busy(&self) -> Micros {
        Micros(self.past.1 + self.model.counters().busy_us)
    }

    pub(crate) fn new(number: usize, group: usize, config: ModelConfig, seed: u64) -> Self {
        Self {
            model: model(config),
            facts: WorkerFacts::new(WorkerId(number as u32), POOL),
            hangs: false,
            is_frozen: false,
            serves_only_clients: false,
            delays_probes: false,
            omits_usage: false,
            false_misses: Some(0.0),
            errors: None,
            fixed_answer: None,
            calls: BTreeSet::new(),
            received: 0,
            changed: Micros(0),
            group,
            incarnation: 0,
            mirror: Mirror::default(),
            loads_end: Micros(0),
            past: (0, 0),
            random: mix(seed) ^ number as u64,
        }
    }

    /// Replaces the model with an empty model.
    pub(crate) fn reset(&mut self, config: ModelConfig) {
        self.past = (self.preemptions(), self.busy().0);
        self.model = model(config);
        self.incarnation += 1;
        self.loads_end = Micros(0);
    }

    /// Adds a load from a shared tier that alone would take `span`, and returns its end. An engine's loads share one link: vLLM
    /// copies from CPU memory in the order of submission, SGLang reads a store in one thread, and vLLM's threads use one port.
    pub(crate) fn queue_load(&mut self, at: Micros, span: Micros) -> Micros {
        self.loads_end = self.loads_end.max(at).plus(span);
        self.loads_end
    }

    pub(crate) fn can_serve(&self, request: &Request) -> bool {
        let has_adapter = request.adapter.is_empty() || self.facts.adapters.contains(&request.adapter);
        self.facts.healthy && self.facts.pool == request.pool && has_adapter
    }

    /// The injected failure of the next request; `None` if the request reaches the scheduler. `of_request` is
    /// [`Request::errors`].
    pub(crate) fn next_error(&mut self, of_request: Option<(u16, f64)>) -> Option<Observed> {
        if self.fixed_answer.is_some() {
            return self.fixed_answer;
        }
        let (status, share) = self.errors.or(of_request)?;
        self.draws(share).then(|| Observed::with_status(status))
    }

    /// The cached tokens in the usage of a response with this hit.
    pub(crate) fn reported_hit(&mut self, cached_tokens: u32) -> Option<u32> {
        let share = self.false_misses?;
        Some(if share > 0.0 && self.draws(share) {
            0
        } else {
            cached_tokens
        })
    }

    /// Whether an event with this probability happens.
    fn draws(&mut self, share: f64) -> bool {
        self.random = mix(self.random);
        ((self.random >> 11) as f64) < share * (1u64 << 53) as f64
    }

    pub(crate) fn shows_metrics(&self) -> bool {
        !self.is_frozen && !self.serves_only_clients
    }

    /// Whether the engine's queue is full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.model.queued() >= self.model.config().waiting_max as usize
    }

    /// The time of one rank that a call's next step uses.
    pub(crate) fn token_s(&self, call: &Call) -> f64 {
        let (timing, tokens) = (&self.model.config().timing, call.request.tokens);
        let (own_s, computed) = match (call.generated, call.cached) {
            (0, None) => (
                timing.prefill_s((tokens - call.new_tokens).into(), call.new_tokens.into()),
                call.new_tokens,
            ),
            (generated, _) => (timing.decode_s((tokens + generated).into()), 1 + timing.drafts),
        };
        // The experts occupy all ranks.
        let experts_s = timing.expert_token_s * f64::from(computed) * f64::from(timing.ranks);
        own_s + experts_s + timing.step_base_s / self.model.gauges().running.max(1) as f64
    }
}

impl AsMut<EngineModel> for Engine {
    fn as_mut(&mut self) -> &mut EngineModel {
        &mut self.model
    }
}

/// The values that an agent reads from an engine's metrics.
#[derive(Clone, Debug)]
pub struct Report {
    /// Request counts and KV cache usage.
    pub load: LoadReport,
    /// Prompt and output tokens so far.
    pub(crate) counters: Counters,
    /// Number of adapter slots, or 0 without a limit.
    pub(crate) adapter_slots: u32,
    pub(crate) running_adapters: Vec<String>,
}

impl Report {
    /// The report for two ranks behind one address. The fuller cache counts.
    pub(crate) fn plus(mut self, other: Self) -> Self {
        let load = &mut self.load;
        (load.running, load.waiting) = (load.running + other.load.running, load.waiting + other.load.waiting);
        load.kv_usage = load.kv_usage.max(other.load.kv_usage);
        load.generated_tokens = load
            .generated_tokens
            .zip(other.load.generated_tokens)
            .map(|(own, other)| own + other);
        self.counters.tokens += other.counters.tokens;
        self
    }

    /// Reads the metrics of a model now.
    #[must_use]
    pub fn of(model: &EngineModel) -> Self {
        let (gauges, counted, adapter_slots) = (model.gauges(), model.counters(), model.config().max_loras);
        let running = (adapter_slots > 0).then(|| model.listed_adapters());
        Self {
            load: LoadReport {
                running: gauges.running as u32,
                waiting: (gauges.waiting + gauges.loading) as u32,
                kv_usage: gauges.kv_usage as f32,
                age: Micros(0),
                generated_tokens: Some(counted.generation_tokens),
            },
            counters: Counters {
                tokens: counted.prompt_tokens + counted.generation_tokens,
                kv_usage: gauges.kv_usage as f32,
            },
            adapter_slots,
            running_adapters: running.iter().flatten().map(|name| name.to_string()).collect(),
        }
    }
}

fn model(config: ModelConfig) -> EngineModel {
    EngineModel::new(config).expect("the caller has validated the engine's configuration")
}
