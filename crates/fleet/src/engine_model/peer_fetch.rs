//! The engine's part of a peer fetch, after vLLM's `p2p` tier (`v1/kv_offload/tiering`).
//!
//! The fetch begins when the scheduler first looks at the request. The request then waits without GPU blocks, and later
//! requests pass it. The chunks arrive in the host-memory tier, which keeps them, and are loaded from there like any
//! others.

use super::events::{FetchStart, StepOutcome};
use super::request::{Phase, RequestId};
use super::{EngineHash, EngineModel, Micros};

impl EngineModel {
    /// The number of leading blocks that a reader has after a fetch from this engine's CPU tier. The reader has `first`
    /// blocks before. Serving a peer doesn't make the chunks recently used.
    #[must_use]
    pub fn tier_end(&self, hashes: &[EngineHash], first: usize) -> usize {
        let Some(cpu) = &self.cpu else { return first };
        let chunk = self.config.cpu_chunk as usize;
        let last_blocks = hashes.iter().skip(chunk - 1).step_by(chunk).skip(first / chunk);
        let chunks = first / chunk + last_blocks.take_while(|hash| cpu.contains(**hash)).count();
        first.max(chunks * chunk)
    }

    /// Reports that a request's leading `blocks` are now on this engine. Call [`EngineModel::step`] afterwards.
    pub fn fetch_done(&mut self, now: Micros, id: RequestId, blocks: usize) {
        let Some(sequence) = (self.sequences.get(&id.0)).filter(|found| found.phase == Phase::Fetching) else {
            return;
        };
        let (chunk, size) = (self.config.cpu_chunk as usize, self.config.block_size as usize);
        let missing = self.gpu_hits(sequence) / chunk..blocks / chunk;
        if let Some(cpu) = &mut self.cpu {
            let contents = missing.map(|at| sequence.content((at + 1) * chunk - 1, chunk, size));
            cpu.promote(contents, &mut self.events);
        }
        if let Some(sequence) = self.sequences.get_mut(&id.0) {
            sequence.phase = Phase::Waiting;
            if sequence.remote_tokens as usize <= blocks * size {
                sequence.remote_tokens = 0;
            }
        }
        self.idle_until(now);
        self.loading.retain(|other| *other != id);
        self.waiting.push_front(id);
    }

    /// Asks the peer that a waiting request names for the blocks that this engine lacks. Returns `false` if there is
    /// nothing to ask for.
    pub(super) fn start_fetch(&mut self, id: RequestId, at: Micros, out: &mut StepOutcome) -> bool {
        let Some(sequence) = self.sequences.get(&id.0).filter(|found| found.names_peer) else {
            return false;
        };
        let first = self.tier_end(&sequence.hashes, self.gpu_hits(sequence));
        let lacks_blocks = first < (sequence.len - 1) / self.config.block_size as usize;
        let Some(sequence) = self.sequences.get_mut(&id.0) else {
            return false;
        };
        sequence.names_peer = false;
        if lacks_blocks {
            sequence.phase = Phase::Fetching;
            out.fetches.push(FetchStart { id, at, first });
        }
        lacks_blocks
    }
}
