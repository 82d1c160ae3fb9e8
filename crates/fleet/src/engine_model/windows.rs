//! The blocks of sliding-window layers, as in vLLM's hybrid KV cache coordinator with its default retention.
//!
//! Window layers have a block for each block of the full-attention layers, from the same pool. A request frees the
//! blocks that the window has passed. Only the blocks are cached that a later request needs to continue from the end of
//! this prompt, or from where an earlier request diverged.

use super::EngineModel;
use super::events::{CacheEvent, Medium};
use super::pool::BlockId;
use super::request::{RequestId, Sequence};

/// The engine's null block: stands for a block before the window.
pub(crate) const NULL: BlockId = 0;

/// A request's cache hit in a hybrid model.
pub(super) struct Hits {
    /// Leading blocks that the request can reuse.
    pub(super) blocks: usize,
    /// Leading blocks of the full-attention layers, if the request can't reuse all; else 0.
    pub(super) diverged_at: usize,
}

impl EngineModel {
    pub(super) fn has_windows(&self) -> bool {
        self.config.sliding_window > 0
    }

    /// Physical blocks for a number of blocks of the prompt.
    pub(super) fn physical(&self, blocks: usize) -> usize {
        if self.has_windows() { 2 * blocks } else { blocks }
    }

    /// Blocks before the end of a hit that the window layers need, including the block that EAGLE drops.
    fn window_blocks(&self) -> usize {
        let blocks = (self.config.sliding_window - 1).div_ceil(self.config.block_size);
        blocks as usize + usize::from(self.config.eagle)
    }

    /// The longest prefix that both kinds of layers can continue.
    pub(super) fn hybrid_hits(&self, sequence: &Sequence) -> Hits {
        let dropped = usize::from(self.config.eagle);
        let hashes = &sequence.hashes;
        let most = (sequence.len - 1) / self.config.block_size as usize + dropped;
        let on_gpu = hashes
            .iter()
            .take(most)
            .take_while(|hash| self.pool.lookup(**hash).is_some())
            .count()
            .saturating_sub(dropped);
        let (mut run, mut end) = (0, None);
        for at in (0..hashes.len().min(on_gpu + dropped)).rev() {
            if self.pool.lookup_window(hashes[at]).is_none() {
                run = 0;
                continue;
            }
            run += 1;
            if run >= self.window_blocks() {
                end = Some(at + run);
                break;
            }
        }
        // At the start of a prompt, fewer blocks than a window are enough.
        let blocks = end.unwrap_or(run).saturating_sub(dropped);
        Hits {
            blocks,
            diverged_at: if on_gpu > blocks { on_gpu } else { 0 },
        }
    }

    /// Blocks of the window layers that a hit uses.
    fn window_of_hit(&self, hits: usize) -> std::ops::Range<usize> {
        let needed = (self.config.sliding_window - 1).div_ceil(self.config.block_size) as usize;
        hits.saturating_sub(needed)..hits
    }

    /// Number of window blocks of a hit that are in the free queue.
    pub(super) fn queued_window_blocks(&self, sequence: &Sequence, hits: usize) -> usize {
        if !self.has_windows() {
            return 0;
        }
        let hashes = &sequence.hashes[self.window_of_hit(hits)];
        let cached = hashes.iter().filter_map(|hash| self.pool.lookup_window(*hash));
        cached.filter(|id| self.pool.is_free(*id)).count()
    }

    pub(super) fn take_window_hits(&mut self, id: RequestId, hits: usize) {
        let window = self.window_of_hit(hits);
        let Some(diverged_at) = self.sequences.get(&id.0).map(|s| self.hybrid_hits(s).diverged_at) else {
            return;
        };
        let Some(sequence) = self.sequences.get_mut(&id.0) else {
            return;
        };
        sequence.diverged_at = diverged_at;
        sequence.window.resize(window.start, NULL);
        for hash in &sequence.hashes[window] {
            let block = self.pool.lookup_window(*hash).unwrap_or(NULL);
            if block != NULL {
                self.pool.touch(block);
            }
            sequence.window.push(block);
        }
    }

    /// Allocates a window block for each full-attention block of a sequence.
    pub(super) fn allocate_window(&mut self, id: RequestId) {
        let Some(sequence) = self.sequences.get_mut(&id.0) else {
            return;
        };
        while sequence.window.len() < sequence.blocks.len() {
            let Some((block, _)) = self.pool.take(&mut self.events) else {
                return;
            };
            sequence.window.push(block);
        }
    }

    /// Frees the window blocks that the next token no longer needs.
    pub(super) fn free_passed_blocks(&mut self, id: RequestId) {
        let (window, size) = (self.config.sliding_window as usize, self.config.block_size as usize);
        let Some(sequence) = self.sequences.get_mut(&id.0) else {
            return;
        };
        let passed = (sequence.computed + 1).saturating_sub(window) / size;
        let passed = passed.min(sequence.window.len());
        let held = sequence.window[..passed]
            .iter()
            .rev()
            .take_while(|b| **b != NULL)
            .count();
        let freed: Vec<BlockId> = sequence.window[passed - held..passed].to_vec();
        sequence.window[passed - held..passed].fill(NULL);
        self.pool.release(freed.into_iter().rev());
    }

    /// Caches the window blocks among `first..full` that a later request can need, and publishes a single event.
    pub(super) fn cache_window(&mut self, id: RequestId, first: usize, full: usize) {
        let (size, needed) = (self.config.block_size as usize, self.window_blocks());
        let dropped = usize::from(self.config.eagle);
        let Some(sequence) = self.sequences.get(&id.0) else {
            return;
        };
        // The hit ends for the same prompt, for a longer prompt, and for a prompt that diverges at the same block.
        let same = (sequence.prompt_len - 1) / size;
        let longer = if dropped > 0 { sequence.prompt_len / size } else { same };
        let ends = [
            same.saturating_sub(dropped) + dropped,
            longer.saturating_sub(dropped) + dropped,
            if sequence.diverged_at > 0 {
                sequence.diverged_at + dropped
            } else {
                0
            },
        ];
        let is_needed = |block: usize| ends.iter().any(|end| block < *end && block + needed >= *end);
        let kept: Vec<usize> = (first..full)
            .filter(|block| is_needed(*block) && sequence.window[*block] != NULL)
            .collect();
        for block in &kept {
            self.pool.cache_window(sequence.window[*block], sequence.hashes[*block]);
        }
        self.events.push(CacheEvent::Stored {
            hashes: kept.iter().map(|block| sequence.hashes[*block]).collect(),
            parent: (first > 0).then(|| sequence.hashes[first - 1]),
            tokens: if self.config.tokens_in_events {
                sequence.block_tokens(first, full, size)
            } else {
                Vec::new()
            },
            medium: Medium::GpuWindow,
            adapter: sequence.adapter.clone(),
            salt: sequence.salt.clone(),
        });
    }
}
