//! Learns from an engine's stores which part of a cached prefix is reused. Engines don't report these settings.

use cairn_index::{CacheNotes, ReuseRule};
use smallvec::SmallVec;

use super::Mirror;
use super::blocks::{ROOT, Slot, UNVERIFIED};
use super::guessed::END_TOKENS;
use crate::hit_rule::greatest_common_divisor;
use crate::{EngineReuse, Medium, Removed, Stored};

/// Net evidence, for or against, that decides a setting.
const CERTAIN: i8 = 3;
/// Number of chunk ends that a chunk size must explain to count as certain.
pub(crate) const CERTAIN_CHUNKS: u8 = 4;

/// What the stores have shown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Learned {
    /// Net evidence that the engine recomputes the last block of a cached prefix: observations for, minus observations
    /// against.
    pub(crate) signs: i8,
    /// Whether the evidence for recomputing was sufficient.
    pub(crate) recomputes: bool,
    /// Tokens in a block.
    pub(crate) block_size: u32,
    /// The greatest size of a chunk in the CPU tier that explains where all chunks end, in tokens; 0 if there were none.
    pub(crate) chunk: u32,
    /// Chunks since this size changed.
    pub(crate) chunks: u8,
    /// Events of the CPU tier name only the last block of a chunk.
    pub(crate) names_last_only: bool,
}

impl Learned {
    fn add_sign(&mut self, recomputes: bool) {
        let sign = if recomputes { 1 } else { -1 };
        self.signs = (self.signs + sign).clamp(-CERTAIN, CERTAIN);
        if self.signs.abs() == CERTAIN {
            self.recomputes = self.signs > 0;
        }
    }

    fn add_chunk(&mut self, end: u32) {
        let chunk = greatest_common_divisor(end, self.chunk);
        if chunk != self.chunk {
            (self.chunk, self.chunks) = (chunk, 0);
        }
        self.chunks = self.chunks.saturating_add(1);
    }

    /// A KV connector stores chunks of this size.
    pub(super) fn set_chunk(&mut self, gpu_block: u32, chunk: u32) {
        // The last chunk of a prompt can be shorter.
        if chunk > self.chunk {
            (self.block_size, self.chunk, self.chunks) = (gpu_block, chunk, CERTAIN_CHUNKS);
        }
    }

    /// Tokens that the engine moves to or from the CPU tier at once, if known and more than a block.
    pub(crate) fn large_chunk(&self) -> Option<u32> {
        (self.chunks >= CERTAIN_CHUNKS && self.chunk > self.block_size).then_some(self.chunk)
    }

    /// Tokens at the end of a cached prefix that the engine computes again.
    pub(super) fn recomputed_tokens(&self) -> u32 {
        if self.recomputes { self.block_size } else { 0 }
    }
}

impl Mirror {
    /// The engine's cache reuse, according to the events so far.
    pub(crate) fn reuse(&self) -> EngineReuse {
        let (named, block) = (self.traits.block_tokens, self.block_tokens());
        let (sparse, checks_hits) = (self.blocks.is_sparse(0), self.ends.guesses.is_some());
        let rule = ReuseRule {
            recomputed_tokens: self.learned.recomputed_tokens(),
            sparse,
            sparse_tiers: self.blocks.is_sparse(1),
            unit: match sparse {
                true => self.config.block_size.tokens(),
                // vLLM may name the smallest block size of all groups.
                false if (1..block).contains(&named) => block,
                false => 0,
            },
            end_tokens: match (checks_hits, self.has_tails()) {
                (true, _) => END_TOKENS.saturating_add(named),
                // From the end of the last block before the tail.
                (false, true) => block.saturating_mul(2),
                (false, false) => 0,
            },
            checks_hits,
        };
        EngineReuse {
            rule,
            cpu_chunk: self.learned.large_chunk(),
            has_foreign_chunks: self.unremoved.has_foreign_chunks,
            notes: CacheNotes {
                inexact: self.inexact(),
                named_tokens: self.size.corrected.map(|_| self.named_tokens()),
            },
            capacity_tokens: self.size.corrected,
        }
    }

    /// Learns from the start of a store on the GPU where the engine's cached prefix ended. The first `new` blocks of the event
    /// are stored already.
    ///
    /// With EAGLE and MTP, vLLM drops the last block of every hit, recomputes the block, and stores a second copy.
    /// Other engines continue right after the last cached block.
    #[inline]
    pub(super) fn learn_start(&mut self, parent: Slot, stored: &Stored, new: usize) {
        if new > 0 {
            let is_branch = self.learned.signs > -CERTAIN && self.blocks.get(parent).children() > 1;
            if is_branch && self.is_single_copy(parent) {
                self.add_sign(false, stored.block_size);
            }
            return;
        }
        let (mut known, mut last_end) = (0, 0);
        let mut above = parent;
        for hash in &stored.hashes {
            let Some(slot) = self.blocks.only(*hash) else { break };
            let node = self.blocks.get(slot);
            if node.parent() != above || !node.is_held(0) || node.has(UNVERIFIED) {
                break;
            }
            known += 1;
            if self.blocks.is_end(slot, 0) {
                last_end = known;
            }
            above = slot;
        }
        // If all blocks are known, the prompt ended here, and the last token is always computed.
        if last_end == 1 && known < stored.hashes.len() {
            self.add_sign(true, stored.block_size);
        } else if last_end == 0 && (known > 0 || self.blocks.get(parent).children() > 0) && self.is_single_copy(parent)
        {
            self.add_sign(false, stored.block_size);
        }
    }

    /// Whether the GPU has exactly one copy of a block. A recomputed block would have two copies.
    pub(super) fn is_single_copy(&self, slot: Slot) -> bool {
        !self.blocks.get(slot).has(ROOT) && self.blocks.copies(slot, 0) == 1
    }

    fn add_sign(&mut self, recomputes: bool, block_size: u32) {
        self.learned.block_size = block_size;
        self.learned.add_sign(recomputes);
    }

    /// Learns the size of a chunk from a store in vLLM's CPU tier: chunks end at multiples of that size.
    pub(super) fn learn_chunk(&mut self, stored: &Stored) {
        let is_single_block = self.learned.chunk > 0 && self.learned.chunk == self.learned.block_size;
        let is_primary = stored.group.is_some() && self.groups.counts_removals_of(stored.group);
        let is_tail = self.groups.tail_unit > 0 && (1..self.groups.block.tokens).contains(&stored.block_size);
        if !is_primary || is_tail || is_single_block {
            return;
        }
        let before = self.learned.large_chunk();
        if stored.tokens.is_empty() {
            for hash in &stored.hashes {
                if let Some(slot) = self.blocks.only(*hash) {
                    let node = self.blocks.get(slot);
                    let tokens = node.end() - self.blocks.get(node.parent()).end();
                    if self.groups.tail_unit > 0 && tokens < self.groups.block.tokens {
                        continue;
                    }
                    self.learned.block_size = tokens;
                    self.learned.names_last_only = true;
                    self.learned.add_chunk(node.end());
                }
            }
        } else {
            self.learned.block_size = stored.block_size;
            self.learned.add_chunk(stored.tokens.len() as u32);
            // Such an event has exactly one chunk.
            self.learned.chunks = CERTAIN_CHUNKS;
        }
        self.settle_chunk(before);
    }

    /// Applies a change of the chunk size, which was `before`. A size that the engine names too needs no further evidence.
    pub(super) fn settle_chunk(&mut self, before: Option<u32>) {
        if self.learned.chunk > 0 && self.learned.chunk == self.traits.chunk_tokens {
            self.learned.chunks = self.learned.chunks.max(CERTAIN_CHUNKS);
        }
        if self.learned.large_chunk() != before {
            self.assign_chunks(before.is_none());
        }
    }

    /// Assigns the blocks that the CPU tier already has to chunks of the size that was just learned. Drops blocks that
    /// were assigned to chunks of another size.
    fn assign_chunks(&mut self, is_first: bool) {
        let Some(tier) = self.tier_of(Medium::Cpu).filter(|tier| self.blocks.held(*tier) > 0) else {
            return;
        };
        let is_held = |slot: &Slot| self.blocks.get(*slot).is_held(tier);
        let held: Vec<Slot> = self.blocks.slots().into_iter().filter(is_held).collect();
        for slot in held {
            if !is_first {
                if self.blocks.live(slot).is_some_and(|node| node.is_held(tier)) {
                    self.set_copies(slot, tier, 0);
                }
                continue;
            }
            for earlier in self.blocks_meant(slot, tier).into_iter().skip(1) {
                self.add_copies(earlier, tier, 1, None);
            }
        }
    }

    /// Whether an event of this tier names only the last block of each chunk.
    pub(super) fn names_last_only(&self, tier: usize) -> bool {
        tier > 0 && self.learned.names_last_only && self.learned.large_chunk().is_some()
    }

    /// The blocks that an event means by `last`, deepest first: the whole chunk, or only `last`.
    pub(super) fn blocks_meant(&self, last: Slot, tier: usize) -> SmallVec<Slot, 4> {
        let mut meant = SmallVec::from([last]);
        if !self.names_last_only(tier) {
            return meant;
        }
        let start = self.blocks.get(last).end().saturating_sub(self.learned.chunk);
        let mut next = self.blocks.get(last).parent();
        while self.blocks.get(next).end() > start {
            meant.push(next);
            next = self.blocks.get(next).parent();
        }
        meant
    }

    /// Applies a removal that names only the last block of each chunk.
    pub(super) fn remove_chunks(&mut self, removed: &Removed, tier: usize) {
        for hash in &removed.hashes {
            let held = |slot: &Slot| self.blocks.live(*slot).is_some_and(|node| node.is_held(tier));
            let Some(last) = self.blocks.only(*hash).filter(held) else {
                self.remove_unplaced(*hash, tier, None);
                continue;
            };
            for slot in self.blocks_meant(last, tier) {
                if self.blocks.live(slot).is_some_and(|node| node.is_held(tier)) {
                    self.remove_copy(slot, tier, None);
                }
            }
        }
    }
}
