//! Loads of KV blocks from the host-memory tier and from other engines.

use super::EngineModel;
use super::events::{CachedTokens, StepOutcome, TransferStart};
use super::hash::EngineHash;
use super::request::{Phase, RequestId, Sequence};
use super::schedule::Admission;
use super::timing::Micros;

impl EngineModel {
    /// Number of tokens after the GPU cache hits that another engine or the host-memory tier can provide.
    pub(super) fn external_tokens(&self, sequence: &Sequence, hits: usize) -> usize {
        let size = self.config.block_size as usize;
        let offered = (sequence.remote_tokens as usize).min(sequence.prompt_len);
        offered.saturating_sub(hits * size).max(self.cpu_tokens(sequence, hits))
    }

    /// Number of tokens after the GPU cache hits that the host-memory tier has.
    fn cpu_tokens(&self, sequence: &Sequence, hits: usize) -> usize {
        let size = self.config.block_size as usize;
        let Some(cpu) = &self.cpu else { return 0 };
        // Whole chunks, from the chunk in which the GPU's blocks end. EAGLE leaves out the last chunk.
        let chunk = self.config.cpu_chunk as usize;
        let first = hits / chunk;
        let last_blocks = sequence.hashes.iter().skip(chunk - 1).step_by(chunk);
        let run = last_blocks.skip(first).take_while(|hash| cpu.contains(**hash)).count();
        let end = (first + run.saturating_sub(usize::from(self.config.eagle))) * chunk;
        if end < hits + chunk { 0 } else { (end - hits) * size }
    }

    pub(super) fn start_load(
        &mut self,
        id: RequestId,
        hits: usize,
        external: usize,
        start: Micros,
        out: &mut StepOutcome,
    ) -> Admission {
        let size = self.config.block_size as usize;
        let Some(sequence) = self.sequences.get(&id.0) else {
            return Admission::Blocked;
        };
        let of_cpu = self.cpu_tokens(sequence, hits);
        let remote = external > of_cpu;
        let new = (hits * size + external).div_ceil(size) - hits;
        if !self.can_allocate(sequence, hits, new) {
            return Admission::Blocked;
        }
        self.take_hits(id, hits);
        self.allocate(id, new);
        let span = if remote {
            self.config.timing.transfer(external as u64)
        } else {
            self.config.timing.host_load(external as u64)
        };
        let span = Micros::from_seconds(span.as_seconds() * self.slowdown);
        let loaded = hits * size + external;
        let mut cached = CachedTokens {
            gpu: (hits * size) as u32,
            ..CachedTokens::default()
        };
        let phase = if remote {
            out.transfers.push(TransferStart {
                id,
                at: start,
                tokens: external as u32,
                own_end: (hits * size + of_cpu) as u32,
                span,
            });
            Phase::LoadingRemote
        } else {
            // Only a later step can finish the load, so a load takes at least a microsecond.
            self.host_link_free = self.host_link_free.max(start).plus(span.max(Micros(1)));
            Phase::LoadingHost(self.host_link_free)
        };
        let Some(sequence) = self.sequences.get_mut(&id.0) else {
            return Admission::Blocked;
        };
        sequence.phase = phase;
        sequence.loading = external;
        sequence.computed = loaded.min(sequence.len - 1);
        let brought = (sequence.computed - hits * size) as u32;
        if remote {
            cached.remote = brought;
        } else {
            cached.cpu = brought;
            let hashes: Vec<EngineHash> = sequence.hashes[hits..loaded / size].to_vec();
            if let Some(cpu) = &mut self.cpu {
                hashes.into_iter().for_each(|hash| cpu.pin(hash));
            }
        }
        self.record_first_schedule(id, start, cached);
        Admission::Loading
    }

    pub(super) fn finish_host_loads(&mut self, now: Micros) {
        let done: Vec<RequestId> = self
            .loading
            .iter()
            .copied()
            .filter(|id| {
                self.sequences
                    .get(&id.0)
                    .is_some_and(|s| matches!(s.phase, Phase::LoadingHost(at) if at <= now))
            })
            .collect();
        self.loading.retain(|id| !done.contains(id));
        // Iterate in reverse, because the last request pushed to the front runs first.
        for id in done.into_iter().rev() {
            if let Some(sequence) = self.sequences.remove(&id.0) {
                self.unpin_loaded(&sequence);
                self.sequences.insert(id.0, sequence);
            }
            self.loaded(id);
        }
    }

    /// Publishes the loaded blocks as stored on the GPU, and puts the request back into the waiting queue.
    pub(super) fn loaded(&mut self, id: RequestId) {
        let size = self.config.block_size as usize;
        if let Some(sequence) = self.sequences.get_mut(&id.0) {
            sequence.phase = Phase::Loaded;
            sequence.remote_tokens = 0;
            let full = (sequence.cached_blocks * size + sequence.loading) / size;
            sequence.loading = 0;
            self.waiting.push_front(id);
            self.cache_up_to(id, full);
        }
    }

    /// Unpins the host-memory blocks that a load was reading.
    pub(super) fn unpin_loaded(&mut self, sequence: &Sequence) {
        let size = self.config.block_size as usize;
        let first = sequence.cached_blocks;
        let last = (first * size + sequence.loading) / size;
        if let Some(cpu) = &mut self.cpu
            && matches!(sequence.phase, Phase::LoadingHost(_))
        {
            sequence.hashes[first..last.min(sequence.hashes.len())]
                .iter()
                .for_each(|hash| cpu.unpin(*hash));
        }
    }
}
