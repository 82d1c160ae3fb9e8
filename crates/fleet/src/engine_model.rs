//! The simulated engine core: paged KV cache, scheduler and step timing of one data-parallel rank, without I/O or
//! clock.
//!
//! Both replay (virtual time) and the simulated engine process (real time) drive this core. The driver owns time. For
//! each event, the driver calls [`EngineModel::step`] with the current time, then submits or cancels requests or
//! reports finished transfers, and then calls `step` again. The driver also calls `step` at the time that the last
//! outcome named. Steps start as soon as the work and the previous step allow, even if the driver calls late. The same
//! calls give the same outcomes on every machine.
//!
//! The model reproduces this behaviour of real engines:
//!
//! - Block hashes are chained over parent, tokens and extra keys, with a seed per process.
//! - The free queue evicts from the head. A request's blocks are returned last block first.
//! - Copies of equal blocks are stored and removed one by one.
//! - At least the last token of a prompt is computed, even on a full cache hit.
//! - When the cache is full, the youngest request is preempted.
//! - A request takes time to reach the scheduler, which may have planned the next step already.
//! - Prefill is chunked and batched with decodes.
//! - Cache events are published at the end of a step.
//! - With EAGLE or MTP, the last block of every hit is computed again.
//! - Sliding-window layers have their own blocks, and limit where a hit can end.
//! - The host-memory tier stores and loads whole chunks.
//! - With speculation, a step verifies drafts, and one output has all accepted tokens.
//! - The ranks of a DP group run each step together; see [`step_together`]. A pipeline has several batches under way.

mod arrivals;
mod chunks;
mod complete;
mod config;
pub mod constants;
mod cpu_tier;
mod events;
pub mod hash;
mod loads;
mod peer_fetch;
mod pool;
mod prefill_hold;
mod profile;
mod request;
mod schedule;
mod stats;
mod steps;
mod timing;
mod timing_file;
mod windows;

use std::collections::VecDeque;

pub use chunks::Chunks;
pub use config::{CpuStorePolicy, CpuTierConfig, InvalidModel, ModelConfig};
pub use events::{
    CacheEvent, CachedTokens, EventBatch, FetchStart, Finish, FinishReason, Medium, Output, StepOutcome, TransferStart,
};
pub use hash::EngineHash;
pub use pool::{BlockId, BlockPool};
pub use profile::{Profile, UnknownProfile};
pub use request::{Completion, HashedPrompt, Request, RequestId};
pub use stats::{Counters, Gauges};
pub use steps::step_together;
pub use timing::{InvalidTiming, Micros, Timing};
pub use timing_file::{InvalidTimingFile, TimingFile};

use arrivals::Arrival;
use cpu_tier::CpuTier;
use hash::LookupMap;
use prefill_hold::PrefillHold;
use request::{Phase, Sequence};

/// Why a request was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// Prompt plus output are longer than the model allows.
    #[error(
        "{prompt} prompt tokens plus {completion} output tokens exceed the maximum model length of {max_model_len} tokens"
    )]
    TooLong {
        /// Prompt tokens.
        prompt: usize,
        /// Output tokens.
        completion: usize,
        /// Maximum of both together.
        max_model_len: u32,
    },
    /// The prompt is empty.
    #[error("the prompt has no tokens; give at least one")]
    EmptyPrompt,
    /// A request with this id is in the engine already.
    #[error("request id {0} is already in use")]
    DuplicateId(u64),
    /// The waiting queue is full.
    #[error("the waiting queue is full ({0} requests); retry later or on another engine")]
    QueueFull(u32),
}

/// Blocks of a finished request, kept for a decode engine to pull.
struct Held {
    id: RequestId,
    blocks: Vec<BlockId>,
    until: Micros,
}

/// A batch that is under way.
struct InFlight {
    ends: Micros,
    /// `None` for a dummy batch.
    samples: Option<Vec<Sample>>,
}

/// A sequence whose last token is in a batch, and which gets the next tokens when the batch ends.
#[derive(Clone, Copy)]
struct Sample {
    id: RequestId,
    /// The sequence's length in tokens when the batch began.
    len: u32,
    /// Whether the batch decodes the sequence. Only decoding sequences have drafts.
    decodes: bool,
}

/// One engine core; the module documentation describes how to drive it.
pub struct EngineModel {
    config: ModelConfig,
    root: EngineHash,
    pool: BlockPool,
    cpu: Option<CpuTier>,
    sequences: LookupMap<u64, Sequence>,
    arriving: VecDeque<Arrival>,
    waiting: VecDeque<RequestId>,
    running: Vec<RequestId>,
    loading: Vec<RequestId>,
    held: VecDeque<Held>,
    /// The oldest first.
    in_flight: VecDeque<InFlight>,
    /// The batch that is about to begin.
    planned: Option<Vec<Sample>>,
    /// When each pipeline stage finishes the batches so far. In a DP group, the first rank keeps this field and the next
    /// two for all.
    stages_free: Vec<Micros>,
    hold: PrefillHold,
    /// When the next batch was planned, if the engine schedules ahead.
    planned_at: Option<Micros>,
    /// The empty list of an earlier step, to save allocations.
    spare_samples: Vec<Sample>,
    /// Cache events since the last published batch.
    events: Vec<CacheEvent>,
    counters: Counters,
    slowdown: f64,
    clock: Micros,
    host_link_free: Micros,
}

impl AsMut<Self> for EngineModel {
    fn as_mut(&mut self) -> &mut Self {
        self
    }
}

impl EngineModel {
    /// Creates an engine core with empty caches.
    pub fn new(config: ModelConfig) -> Result<Self, InvalidModel> {
        config.validate()?;
        Ok(Self {
            root: hash::root(config.hash_seed),
            pool: BlockPool::new(config.gpu_blocks),
            cpu: config.cpu.map(|cpu| CpuTier::new(cpu, config.cpu_chunk)),
            config,
            sequences: LookupMap::default(),
            arriving: VecDeque::new(),
            waiting: VecDeque::new(),
            running: Vec::new(),
            loading: Vec::new(),
            held: VecDeque::new(),
            in_flight: VecDeque::new(),
            planned: None,
            stages_free: vec![Micros(0); config.timing.stages as usize],
            hold: PrefillHold::default(),
            planned_at: None,
            spare_samples: Vec::new(),
            events: Vec::new(),
            counters: Counters::default(),
            slowdown: 1.0,
            clock: Micros(0),
            host_link_free: Micros(0),
        })
    }

    /// The configuration of this core.
    #[must_use]
    pub fn config(&self) -> &ModelConfig {
        &self.config
    }

    /// Adds a request that arrives at `now`. Call [`EngineModel::step`] afterwards.
    pub fn submit(&mut self, now: Micros, request: Request) -> Result<(), SubmitError> {
        let (prompt, completion) = (request.prompt_len(), request.completion.len());
        if prompt == 0 {
            return Err(SubmitError::EmptyPrompt);
        }
        if prompt + completion > self.config.max_model_len as usize {
            return Err(SubmitError::TooLong {
                prompt,
                completion,
                max_model_len: self.config.max_model_len,
            });
        }
        if self.sequences.contains_key(&request.id.0) {
            return Err(SubmitError::DuplicateId(request.id.0));
        }
        if self.queued() >= self.config.waiting_max as usize {
            self.counters.rejected_queue_full += 1;
            return Err(SubmitError::QueueFull(self.config.waiting_max));
        }
        let id = request.id;
        let sequence = Sequence::new(request, now, self.root, self.config.block_size as usize);
        self.sequences.insert(id.0, sequence);
        self.enqueue(now, id, prompt);
        Ok(())
    }

    /// Aborts a request, or releases the request's held blocks. Returns `false` if the engine doesn't know the id.
    pub fn cancel(&mut self, now: Micros, id: RequestId) -> bool {
        self.idle_until(now);
        let Some(mut sequence) = self.sequences.remove(&id.0) else {
            return self.release_held(now, id);
        };
        self.arriving.retain(|arrival| arrival.id != id);
        match sequence.phase {
            Phase::Waiting | Phase::Loaded => self.waiting.retain(|other| *other != id),
            Phase::Running => self.running.retain(|other| *other != id),
            Phase::Fetching | Phase::LoadingHost(_) | Phase::LoadingRemote => {
                self.loading.retain(|other| *other != id);
                self.unpin_loaded(&sequence);
            }
        }
        self.pool.release(sequence.take_blocks());
        self.counters.finished_abort += 1;
        true
    }

    /// Releases blocks held for a decode engine, after the transfer. Returns `false` if none are held for `id`.
    pub fn release_held(&mut self, now: Micros, id: RequestId) -> bool {
        self.idle_until(now);
        let Some(at) = self.held.iter().position(|held| held.id == id) else {
            return false;
        };
        if let Some(held) = self.held.remove(at) {
            self.pool.release(held.blocks.iter().rev().copied());
        }
        true
    }

    /// Whether blocks are held for `id`.
    #[must_use]
    pub fn holds(&self, id: RequestId) -> bool {
        self.held.iter().any(|held| held.id == id)
    }

    /// Reports the result of a transfer that the model requested. Call [`EngineModel::step`] afterwards.
    ///
    /// If the transfer failed, the request ends and the final output is returned. Ids that are unknown, because the
    /// request was cancelled in the meantime, are ignored.
    pub fn transfer_done(&mut self, now: Micros, id: RequestId, succeeded: bool) -> Option<Output> {
        let sequence = self.sequences.get(&id.0)?;
        if sequence.phase != Phase::LoadingRemote {
            return None;
        }
        self.idle_until(now);
        self.loading.retain(|other| *other != id);
        if succeeded {
            self.loaded(id);
            return None;
        }
        self.counters.transfers_failed += 1;
        let mut sequence = self.sequences.remove(&id.0)?;
        self.pool.release(sequence.take_blocks());
        Some(self.final_output(sequence, now, 0, FinishReason::TransferFailed, Vec::new()))
    }

    /// Reports a failed transfer, after which the request computes the prompt. Call [`EngineModel::step`] afterwards.
    pub fn recompute(&mut self, now: Micros, id: RequestId) {
        let Some(sequence) = (self.sequences.get_mut(&id.0)).filter(|found| found.phase == Phase::LoadingRemote) else {
            return;
        };
        (sequence.remote_tokens, sequence.loading) = (0, 0);
        self.pool.release(sequence.start_over());
        self.idle_until(now);
        self.loading.retain(|other| *other != id);
        self.waiting.push_front(id);
        self.counters.transfers_failed += 1;
    }

    /// Clears the prefix cache; the event is published with the next step. Returns `false` and does nothing if any
    /// block is in use.
    ///
    /// If `external` is set, this also clears the host-memory tier, for which engines publish no event.
    pub fn reset_prefix_cache(&mut self, external: bool) -> bool {
        if !self.pool.reset() {
            return false;
        }
        self.events.push(CacheEvent::Cleared);
        if let Some(cpu) = &mut self.cpu {
            if external {
                cpu.clear();
            } else {
                cpu.forget_gpu();
            }
        }
        true
    }

    /// Preempts all running requests, so that a following cache reset finds no block in use.
    pub fn preempt_running(&mut self) {
        while let Some(id) = self.running.last().copied() {
            self.preempt(id);
        }
    }

    /// Multiplies the duration of all later steps by `factor`; 1 is normal speed.
    pub fn set_slowdown(&mut self, factor: f64) {
        self.slowdown = if factor.is_finite() { factor.max(0.0) } else { 1.0 };
    }

    /// Completes steps that ended by `now`, and starts new steps if there is work.
    pub fn step(&mut self, now: Micros) -> StepOutcome {
        let mut out = StepOutcome::default();
        out.next_wakeup = step_together(std::slice::from_mut(self), now, std::slice::from_mut(&mut out));
        out
    }

    /// Counters since the core was created.
    #[must_use]
    pub fn counters(&self) -> Counters {
        let mut counters = self.counters;
        if let Some(cpu) = &self.cpu {
            counters.cpu_stored_blocks = cpu.stored;
            counters.cpu_evicted_blocks = cpu.evicted;
        }
        counters
    }

    /// The running requests, each with the number of output tokens and of steps that produced output.
    pub fn generated(&self) -> impl Iterator<Item = (RequestId, u32, u32)> {
        let running = self.running.iter().filter_map(|id| self.sequences.get(&id.0));
        running.map(|sequence| (sequence.id, sequence.output_len() as u32, sequence.output_steps))
    }

    /// The prompt tokens that no step has begun to compute. No metric shows them.
    #[must_use]
    pub fn uncomputed_prompt_tokens(&self) -> u64 {
        let left = |id: &RequestId| {
            let sequence = self.sequences.get(&id.0)?;
            let cached = self.gpu_blocks_of(&sequence.hashes) * self.config.block_size as usize;
            let received = sequence.remote_tokens as usize;
            Some(
                sequence
                    .prompt_len
                    .saturating_sub(sequence.computed.max(cached).max(received)) as u64,
            )
        };
        self.running.iter().chain(&self.waiting).filter_map(left).sum()
    }

    /// Current state.
    #[must_use]
    pub fn gauges(&self) -> Gauges {
        Gauges {
            running: self.running.len(),
            waiting: self.waiting.len(),
            loading: self.loading.len(),
            kv_usage: 1.0 - self.pool.free() as f64 / self.pool.usable() as f64,
            cached_blocks: self.pool.cached_copies(),
            cpu_blocks: self.cpu.as_ref().map_or(0, CpuTier::len),
            held: self.held.len(),
        }
    }

    /// Whether there are cache events that haven't been published.
    ///
    /// Engines publish events at the end of a step. Evictions by a running step are therefore pending until the step
    /// ends. If all requests of the step were aborted, the evictions stay pending until the next step ends.
    #[must_use]
    pub fn has_unpublished_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Number of leading prompt tokens that are in the GPU cache. Unlike a real hit, this can include the prompt's last
    /// token.
    #[must_use]
    pub fn gpu_prefix(&self, prompt: &[cairn_blocks::Token], adapter: Option<&str>, salt: Option<&str>) -> usize {
        let size = self.config.block_size as usize;
        let mut parent = self.root;
        let mut blocks = 0;
        for block in prompt.chunks_exact(size) {
            parent = hash::next(parent, block, adapter, if blocks == 0 { salt } else { None });
            if self.pool.lookup(parent).is_none() {
                break;
            }
            blocks += 1;
        }
        blocks * size
    }

    /// The hashes of a prompt's full blocks, without an adapter.
    #[must_use]
    pub fn block_hashes(&self, prompt: &[cairn_blocks::Token], salt: Option<&str>) -> Vec<EngineHash> {
        let mut salt = salt;
        let blocks = prompt.chunks_exact(self.config.block_size as usize);
        let next = |parent: &mut EngineHash, block| {
            *parent = hash::next(*parent, block, None, salt.take());
            Some(*parent)
        };
        blocks.scan(self.root, next).collect()
    }

    /// Number of leading blocks of `hashes` that are in the GPU cache.
    #[must_use]
    pub fn gpu_blocks_of(&self, hashes: &[EngineHash]) -> usize {
        hashes
            .iter()
            .take_while(|hash| self.pool.lookup(**hash).is_some())
            .count()
    }

    /// Advances the clock of an idle engine to `now`, so that no step starts before the driver's current call.
    fn idle_until(&mut self, now: Micros) {
        if self.has_free_stage() {
            self.clock = self.clock.max(now);
        }
    }

    /// Earliest time at which a step could start: immediately if sequences are running, else at the next arrival,
    /// finished load or expiry of held blocks.
    fn next_start(&self) -> Option<Micros> {
        let pending = self.cpu.as_ref().is_some_and(CpuTier::has_pending);
        if !self.running.is_empty() || pending {
            return Some(self.clock);
        }
        self.upcoming().min().map(|at| at.max(self.clock))
    }

    /// The first time after `start` at which a request might become schedulable.
    fn next_change(&self, start: Micros) -> Option<Micros> {
        self.upcoming().filter(|at| *at > start).min()
    }

    /// Times of the next arrival, the next finished load and the next expiry of held blocks.
    fn upcoming(&self) -> impl Iterator<Item = Micros> {
        let first = self.waiting.front().and_then(|id| self.sequences.get(&id.0));
        let arrival = first.map(|sequence| sequence.arrived);
        let expiry = self.held.front().map(|held| held.until);
        let ready = self.arriving.front().map(|arrival| arrival.ready);
        [arrival, ready, self.next_load(), expiry].into_iter().flatten()
    }

    fn next_load(&self) -> Option<Micros> {
        let times = self
            .loading
            .iter()
            .filter_map(|id| match self.sequences.get(&id.0)?.phase {
                Phase::LoadingHost(at) => Some(at),
                Phase::Waiting | Phase::Fetching | Phase::LoadingRemote | Phase::Loaded | Phase::Running => None,
            });
        times.min()
    }
}
