//! The start of a step: schedules running sequences first, then loads and waiting requests, within one token budget.

use super::events::{CacheEvent, CachedTokens, Medium, StepOutcome};
use super::request::{Phase, RequestId, Sequence};
use super::timing::Micros;
use super::{Chunks, EngineModel, Sample};

/// The work of the step being planned.
struct Plan {
    samples: Vec<Sample>,
    work: Work,
    chunks: Chunks,
    budget: usize,
    /// Whether prefills have to wait.
    holds: bool,
}

/// A rank's work in a step.
#[derive(Default)]
pub(super) struct Work {
    /// The rank's own compute time in seconds, without the fixed time and the experts.
    pub(super) own_s: f64,
    /// Tokens in the batch, including drafts.
    pub(super) tokens: usize,
}

impl Plan {
    fn add(&mut self, tokens: usize, own_s: f64) {
        self.work.own_s += own_s;
        self.work.tokens += tokens;
        self.budget = self.budget.saturating_sub(tokens);
    }

    fn sample(&mut self, sequence: &Sequence, decodes: bool) {
        let (id, len) = (sequence.id, sequence.len as u32);
        self.samples.push(Sample { id, len, decodes });
    }
}

/// Result of trying to schedule a waiting request.
pub(super) enum Admission {
    /// The request was added to the batch.
    Scheduled,
    /// The request's KV blocks are being loaded.
    Loading,
    /// The request doesn't fit now.
    Blocked,
}

impl EngineModel {
    /// Plans the batch of a step that begins at `start`; `None` if there is nothing to compute or publish.
    pub(super) fn plan(&mut self, start: Micros, holds: bool, out: &mut StepOutcome) -> Option<Work> {
        // Most ranks of a group with little load are idle.
        if self.sequences.is_empty() && self.held.is_empty() && self.cpu.is_none() {
            return None;
        }
        self.expire_held(start);
        self.finish_host_loads(start);
        let offloaded = match &mut self.cpu {
            Some(cpu) => cpu.apply_pending(&mut self.events) > 0,
            None => false,
        };
        let mut plan = Plan {
            samples: std::mem::take(&mut self.spare_samples),
            work: Work::default(),
            chunks: Chunks::default(),
            holds,
            budget: self.config.max_batched_tokens as usize,
        };
        // If the only running sequence preempted itself, no later step would admit the waiting requests.
        if self.schedule_running(&mut plan) || self.running.is_empty() {
            self.schedule_waiting(start, &mut plan, out);
            while plan.work.tokens == 0 && self.running.is_empty() && self.reclaim_loaded() {
                self.schedule_waiting(start, &mut plan, out);
            }
        }
        if plan.work.tokens == 0 && !offloaded {
            self.spare_samples = plan.samples;
            return None;
        }
        self.planned = Some(plan.samples);
        plan.work.own_s += plan.chunks.correction_s(&self.config.timing);
        Some(plan.work)
    }

    /// Schedules the next tokens of every running sequence. Returns `false` if a sequence had to be preempted; no
    /// waiting request is admitted then.
    fn schedule_running(&mut self, plan: &mut Plan) -> bool {
        let mut undisturbed = true;
        let (mut at, drafts) = (0, self.config.timing.drafts as usize);
        while at < self.running.len() && plan.budget > 0 {
            let id = self.running[at];
            let Some(sequence) = self.sequences.get_mut(&id.0) else {
                break;
            };
            if self.config.sliding_window == 0 && sequence.continues_block(self.config.block_size as usize, drafts) {
                // Most tokens of a replay take this short path: no block is allocated or becomes full.
                plan.add(1 + drafts, self.config.timing.decode_s(sequence.computed as u64));
                sequence.computed += 1;
                plan.sample(sequence, true);
                at += 1;
                continue;
            }
            // In a pipeline, the sequence's last token may still be under way.
            if sequence.computed == sequence.len || (plan.holds && sequence.needs_prefill()) {
                at += 1;
                continue;
            }
            if self.has_windows() {
                self.free_passed_blocks(id);
            }
            let Some(sequence) = self.sequences.get(&id.0) else {
                break;
            };
            let count = (sequence.len - sequence.computed).min(plan.budget);
            let needed = self.blocks_needed(sequence, count);
            while self.physical(needed) > self.pool.free() {
                undisturbed = false;
                let Some(victim) = self.running.last().copied() else {
                    break;
                };
                self.preempt(victim);
                if victim == id {
                    return false;
                }
            }
            self.allocate(id, needed);
            self.compute(id, count, plan);
            at += 1;
        }
        undisturbed
    }

    fn schedule_waiting(&mut self, start: Micros, plan: &mut Plan, out: &mut StepOutcome) {
        while plan.budget > 0 && self.running.len() < self.config.max_num_seqs as usize {
            let Some((at, id)) = self.first_with_adapter_slot() else {
                return;
            };
            match self.admit(id, start, plan, out) {
                Admission::Scheduled => {
                    self.waiting.remove(at);
                    self.running.push(id);
                }
                Admission::Loading => {
                    self.waiting.remove(at);
                    self.loading.push(id);
                }
                Admission::Blocked => return,
            }
        }
    }

    /// The first waiting request and its position. As in vLLM, requests whose adapter has no slot are passed over.
    fn first_with_adapter_slot(&self) -> Option<(usize, RequestId)> {
        let slots = self.config.max_loras as usize;
        let running = if slots > 0 { self.running_adapters() } else { Vec::new() };
        let has_slot = |id: &RequestId| {
            let adapter = || self.sequences.get(&id.0).and_then(|sequence| sequence.adapter.as_ref());
            slots == 0 || running.len() < slots || adapter().is_none_or(|adapter| running.contains(adapter))
        };
        self.waiting.iter().copied().enumerate().find(|(_, id)| has_slot(id))
    }

    fn running_adapters(&self) -> Vec<std::sync::Arc<str>> {
        self.adapters_of(self.running.iter())
    }

    /// The adapters that vLLM lists as running, which include the adapters of waiting requests.
    #[must_use]
    pub fn listed_adapters(&self) -> Vec<std::sync::Arc<str>> {
        self.adapters_of(self.running.iter().chain(&self.waiting))
    }

    /// The distinct adapters of `requests`.
    fn adapters_of<'a>(&self, requests: impl Iterator<Item = &'a RequestId>) -> Vec<std::sync::Arc<str>> {
        let sequences = requests.filter_map(|id| self.sequences.get(&id.0));
        let mut adapters: Vec<_> = sequences.filter_map(|sequence| sequence.adapter.clone()).collect();
        adapters.sort_unstable();
        adapters.dedup();
        adapters
    }

    /// Frees the blocks of the youngest loaded request behind the head of the queue, for when loaded requests leave too
    /// few blocks for any request to run. Returns `false` if there is no such request.
    fn reclaim_loaded(&mut self) -> bool {
        let is_loaded = |id: &RequestId| self.sequences.get(&id.0).is_some_and(|s| s.phase == Phase::Loaded);
        let Some(at) = self.waiting.iter().rposition(is_loaded).filter(|at| *at > 0) else {
            return false;
        };
        let Some(id) = self.waiting.get(at).copied() else {
            return false;
        };
        if let Some(sequence) = self.sequences.get_mut(&id.0) {
            self.pool.release(sequence.start_over());
        }
        true
    }

    fn admit(&mut self, id: RequestId, start: Micros, plan: &mut Plan, out: &mut StepOutcome) -> Admission {
        let Some(sequence) = self.sequences.get(&id.0) else {
            return Admission::Blocked;
        };
        if sequence.arrived > start || (plan.holds && sequence.needs_prefill()) {
            return Admission::Blocked;
        }
        if sequence.names_peer {
            return match self.start_fetch(id, start, out) {
                true => Admission::Loading,
                false => self.admit(id, start, plan, out),
            };
        }
        if sequence.phase == Phase::Waiting {
            let hits = self.gpu_hits(sequence);
            let external = self.external_tokens(sequence, hits);
            if external > 0 {
                return self.start_load(id, hits, external, start, out);
            }
            if !self.admit_with_hits(id, hits) {
                return Admission::Blocked;
            }
            let tokens = hits * self.config.block_size as usize;
            self.record_first_schedule(
                id,
                start,
                CachedTokens {
                    gpu: tokens as u32,
                    ..CachedTokens::default()
                },
            );
        }
        let Some(sequence) = self.sequences.get(&id.0) else {
            return Admission::Blocked;
        };
        let count = (sequence.len - sequence.computed).min(plan.budget);
        let needed = self.blocks_needed(sequence, count);
        if self.physical(needed) > self.pool.free() {
            return Admission::Blocked;
        }
        self.allocate(id, needed);
        self.compute(id, count, plan);
        if let Some(sequence) = self.sequences.get_mut(&id.0) {
            sequence.phase = Phase::Running;
        }
        Admission::Scheduled
    }

    /// Allocates the cached blocks of a new request, if all other blocks fit too. Engines require this even if the
    /// first step computes only a part of the prompt (vLLM's `scheduler_reserve_full_isl`).
    fn admit_with_hits(&mut self, id: RequestId, hits: usize) -> bool {
        let size = self.config.block_size as usize;
        let Some(sequence) = self.sequences.get(&id.0) else {
            return false;
        };
        let new = sequence.len.div_ceil(size) - hits;
        if !self.can_allocate(sequence, hits, new) {
            return false;
        }
        self.take_hits(id, hits);
        if let Some(sequence) = self.sequences.get_mut(&id.0) {
            sequence.computed = hits * size;
        }
        true
    }

    /// Number of leading blocks in the GPU cache. At least the last token is left to compute.
    pub(super) fn gpu_hits(&self, sequence: &Sequence) -> usize {
        if !self.config.prefix_caching {
            return 0;
        }
        if self.has_windows() {
            return self.hybrid_hits(sequence).blocks;
        }
        let most = (sequence.len - 1) / self.config.block_size as usize;
        sequence
            .hashes
            .iter()
            .take(most)
            .take_while(|hash| self.pool.lookup(**hash).is_some())
            .count()
            .saturating_sub(usize::from(self.config.eagle))
    }

    pub(super) fn record_first_schedule(&mut self, id: RequestId, start: Micros, cached: CachedTokens) {
        let Some(sequence) = self.sequences.get_mut(&id.0) else {
            return;
        };
        sequence.scheduled.get_or_insert(start);
        if sequence.cached.is_some() {
            return;
        }
        sequence.cached = Some(cached);
        let prompt = sequence.prompt_len as u64;
        self.counters.prompt_tokens += prompt;
        self.counters.prefix_queries += prompt;
        self.counters.prefix_hits += u64::from(cached.gpu);
        if self.cpu.is_some() || cached.remote > 0 {
            self.counters.external_queries += prompt - u64::from(cached.gpu);
        }
        self.counters.cpu_hits += u64::from(cached.cpu);
        self.counters.remote_hits += u64::from(cached.remote);
    }

    fn blocks_needed(&self, sequence: &Sequence, count: usize) -> usize {
        let drafts = if sequence.is_decode(count) {
            self.config.timing.drafts as usize
        } else {
            0
        };
        (sequence.computed + count + drafts)
            .min(sequence.prompt_len + sequence.completion.len())
            .div_ceil(self.config.block_size as usize)
            .saturating_sub(sequence.blocks.len())
    }

    /// Whether `new` blocks are free, not counting hit blocks that are in the free queue.
    pub(super) fn can_allocate(&self, sequence: &Sequence, hits: usize, new: usize) -> bool {
        let queued_windows = self.queued_window_blocks(sequence, hits);
        let queued = sequence.hashes[..hits]
            .iter()
            .filter(|hash| self.pool.lookup(**hash).is_some_and(|id| self.pool.is_free(id)))
            .count();
        self.physical(new) + queued + queued_windows <= self.pool.free()
    }

    pub(super) fn take_hits(&mut self, id: RequestId, hits: usize) {
        if self.has_windows() {
            self.take_window_hits(id, hits);
        }
        let Some(sequence) = self.sequences.get_mut(&id.0) else {
            return;
        };
        let size = self.config.block_size as usize;
        for (i, hash) in sequence.hashes[..hits].iter().enumerate() {
            let Some(block) = self.pool.lookup(*hash) else { continue };
            self.pool.touch(block);
            sequence.blocks.push(block);
            if let Some(cpu) = self.cpu.as_mut().filter(|cpu| cpu.ends_chunk(i)) {
                let content = || sequence.content(i, self.config.cpu_chunk as usize, size);
                cpu.gpu_hit(content, *hash);
            }
        }
        sequence.cached_blocks = hits;
    }

    /// Allocates `needed` new blocks; the caller has checked that enough blocks are free.
    pub(super) fn allocate(&mut self, id: RequestId, needed: usize) {
        let Some(sequence) = self.sequences.get_mut(&id.0) else {
            return;
        };
        for _ in 0..needed {
            let Some((block, evicted)) = self.pool.take(&mut self.events) else {
                return;
            };
            sequence.blocks.push(block);
            if let (Some(hash), Some(cpu)) = (evicted, &mut self.cpu)
                && self.pool.lookup(hash).is_none()
            {
                cpu.gpu_evicted(hash);
            }
        }
        if self.has_windows() {
            self.allocate_window(id);
        }
    }

    /// Adds `count` tokens of a sequence to the step, and publishes the filled blocks.
    fn compute(&mut self, id: RequestId, count: usize, plan: &mut Plan) {
        let Some(sequence) = self.sequences.get_mut(&id.0) else {
            return;
        };
        let context = sequence.computed as u64;
        let (decoding, timing) = (sequence.is_decode(count), &self.config.timing);
        sequence.computed += count;
        let full = sequence.computed / self.config.block_size as usize;
        if sequence.computed == sequence.len {
            plan.sample(sequence, decoding);
        }
        if decoding {
            plan.add(1 + timing.drafts as usize, timing.decode_s(context));
        } else {
            self.counters.computed_tokens += count as u64;
            plan.add(count, timing.prefill_s(context, count as u64));
            plan.chunks.add(timing, context, count as u64);
        }
        self.cache_up_to(id, full);
    }

    /// Caches the sequence's blocks before index `full`, and publishes a single event.
    pub(super) fn cache_up_to(&mut self, id: RequestId, full: usize) {
        let Some(sequence) = self.sequences.get(&id.0) else {
            return;
        };
        let first = sequence.cached_blocks;
        let full = full.min(sequence.hashes.len());
        if !self.config.prefix_caching || full <= first {
            return;
        }
        if self.has_windows() {
            self.cache_window(id, first, full);
        }
        let Some(sequence) = self.sequences.get_mut(&id.0) else {
            return;
        };
        let size = self.config.block_size as usize;
        for i in first..full {
            self.pool.cache(sequence.blocks[i], sequence.hashes[i]);
            if let Some(cpu) = self.cpu.as_mut().filter(|cpu| cpu.ends_chunk(i)) {
                cpu.gpu_stored(sequence.content(i, self.config.cpu_chunk as usize, size));
            }
        }
        sequence.cached_blocks = full;
        let tokens = if self.config.tokens_in_events {
            sequence.block_tokens(first, full, size)
        } else {
            Vec::new()
        };
        self.events.push(CacheEvent::Stored {
            hashes: sequence.hashes[first..full].to_vec(),
            parent: (first > 0).then(|| sequence.hashes[first - 1]),
            tokens,
            medium: Medium::Gpu,
            adapter: sequence.adapter.clone(),
            salt: sequence.salt.clone(),
        });
    }

    /// Preempts a running sequence: releases the blocks and puts the sequence at the front of the waiting queue.
    pub(super) fn preempt(&mut self, id: RequestId) {
        self.running.retain(|other| *other != id);
        let Some(sequence) = self.sequences.get_mut(&id.0) else {
            return;
        };
        self.pool.release(sequence.start_over());
        self.waiting.push_front(id);
        self.counters.preemptions += 1;
    }

    fn expire_held(&mut self, now: Micros) {
        while self.held.front().is_some_and(|held| held.until <= now) {
            if let Some(held) = self.held.pop_front() {
                self.pool.release(held.blocks.into_iter().rev());
                self.counters.holds_expired += 1;
            }
        }
    }
}
