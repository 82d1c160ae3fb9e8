//! Blocks that a KV connector stores outside of the GPU and reports differently from the engine.
//!
//! LMCache's in-process connector reports chunks of, say, 256 tokens with LMCache's own hashes. Chunks are placed by
//! tokens, so the index lists a chunk's blocks like any others. LMCache ignores salts and adapters, so all chunks are
//! in the namespace without salt and adapter.
//!
//! Some connectors, such as LMCache's and Mooncake's, report stores but never removals. The blocks of such a tier are
//! dropped when an engine misses them, or after the engine has stored many times the size of the GPU cache there.

use std::collections::VecDeque;

use cairn_blocks::{BlockKey, previous_chunk_hashes};
use smallvec::SmallVec;

use super::blocks::{CHUNK, Slot};
use super::{Mirror, TIERS};
use crate::seeded_hash::SeededMap;
use crate::{EngineHash, RefusalReason, Removed, Stored};

/// A tier without reported removals keeps this many times the tokens of the GPU cache. CPU caches are rarely larger.
const TIER_PER_GPU: u64 = 32;

/// Stores in the tiers of which no removal was reported yet, oldest first.
#[derive(Debug, Default)]
pub(super) struct Unremoved {
    stores: VecDeque<(EngineHash, u8, u32)>,
    /// Tokens of all stores.
    tokens: u64,
    /// Whether the engine reports removals, by tier.
    pub(super) are_reported: [bool; TIERS],
    /// Tokens in a block on the GPU.
    gpu_block: u32,
    /// Whether a connector has stored a chunk under a hash of its own.
    pub(super) has_foreign_chunks: bool,
    /// The blocks that the GPU has held since the engine wrote them to a store, each with the store's tier.
    written: SeededMap<Slot, usize>,
}

impl Unremoved {
    pub(super) fn set_gpu_block(&mut self, tokens: u32) {
        self.gpu_block = tokens;
    }

    fn add(&mut self, hash: EngineHash, tier: usize, tokens: u32) {
        self.stores.push_back((hash, tier as u8, tokens));
        self.tokens += u64::from(tokens);
    }

    /// Forgets the stores, because all blocks were dropped.
    pub(super) fn clear(&mut self) {
        self.stores.clear();
        self.written.clear();
        self.has_foreign_chunks = false;
        self.tokens = 0;
    }

    /// The engine wrote a block from its GPU to a store.
    pub(super) fn wrote(&mut self, slot: Slot, tier: usize) {
        self.written.insert(slot, tier);
    }

    /// The GPU lost its last copy of a block.
    #[inline]
    pub(super) fn evicted(&mut self, slot: Slot) {
        if !self.written.is_empty() {
            self.written.remove(&slot);
        }
    }

    /// The engine reported a removal.
    pub(super) fn removed(&mut self, removed: &Removed, tier: usize) {
        if tier > 0 && !self.are_reported[tier] && !removed.hashes.is_empty() {
            self.are_reported[tier] = true;
            self.stores.retain(|(_, of, _)| usize::from(*of) != tier);
            self.tokens = self.stores.iter().map(|(_, _, tokens)| u64::from(*tokens)).sum();
        }
    }
}

impl Mirror {
    /// Whether an event of an outer tier has one chunk of a connector that uses other hashes than the engine.
    pub(super) fn is_foreign_chunk(&self, stored: &Stored, tier: usize) -> bool {
        let gpu_block = self.unremoved.gpu_block;
        tier > 0
            && stored.group.is_none()
            && stored.extra_keys.is_empty()
            && stored.hashes.len() == 1
            && gpu_block > 0
            && stored.block_size > gpu_block
            && stored.tokens.len() == stored.block_size as usize
    }

    pub(super) fn store_foreign_chunk(&mut self, stored: &Stored, tier: usize) {
        self.unremoved.has_foreign_chunks = true;
        let hash = stored.hashes[0];
        let parent = match stored.parent {
            None => Some(self.blocks.root(self.root_key(stored))),
            // LMCache names no valid parent if the previous chunk was stored for an earlier prompt.
            Some(parent) => self.blocks.only(parent).or_else(|| {
                let mut previous = previous_chunk_hashes(hash.0, &stored.tokens);
                previous.find_map(|hash| self.blocks.only(EngineHash(hash)))
            }),
        };
        let Some(parent) = parent else {
            return self.refuse(RefusalReason::UnknownParent);
        };
        if let Some(slot) = self.place_chunk(hash, parent, stored) {
            self.learned.set_chunk(self.unremoved.gpu_block, stored.block_size);
            self.add_copies(slot, tier, 1, Some(1));
        }
        self.blocks.release(parent);
    }

    fn place_chunk(&mut self, hash: EngineHash, parent: Slot, stored: &Stored) -> Option<Slot> {
        let Some(place) = self.blocks.place(parent, &stored.tokens, &[]) else {
            self.refuse(RefusalReason::TooLarge);
            return None;
        };
        let same_hash = self.blocks.with_hash(hash);
        if let Some(known) = same_hash.iter().find(|slot| self.blocks.is_at(**slot, parent, &place)) {
            return Some(*known);
        }
        if self.blocks.len() >= self.config.max_blocks {
            self.overflow = true;
            self.refuse(RefusalReason::MirrorFull);
            return None;
        }
        let slot = self.blocks.insert(hash, parent, place, same_hash.is_empty());
        self.blocks.set(slot, CHUNK, true);
        Some(slot)
    }

    /// Drops the oldest blocks of tiers without reported removals, if the engine has stored more than such a tier can
    /// hold.
    pub(super) fn limit_unremoved(&mut self, stored: &Stored, tier: usize) {
        if tier == 0 || self.unremoved.are_reported[tier] {
            return;
        }
        let block = stored.block_size.max(self.config.block_size.tokens());
        for hash in &stored.hashes {
            self.unremoved.add(*hash, tier, block);
        }
        let gpu_block = u64::from(self.unremoved.gpu_block.max(self.config.block_size.tokens()));
        let most = self.cache_blocks().saturating_mul(gpu_block * TIER_PER_GPU);
        while self.unremoved.tokens > most
            && let Some((hash, tier, tokens)) = self.unremoved.stores.pop_front()
        {
            self.unremoved.tokens -= u64::from(tokens);
            self.drop_from(self.blocks.with_hash(hash), usize::from(tier));
        }
    }

    /// Counts a block of a checkpoint as stored in its outer tiers, until the engine reports a removal there.
    pub(super) fn await_removal(&mut self, slot: Slot) {
        let node = *self.blocks.get(slot);
        for tier in (1..TIERS).filter(|tier| node.is_held(*tier)) {
            let tokens = node.end() - self.blocks.get(node.parent()).end();
            self.unremoved.add(node.hash(), tier, tokens);
        }
    }

    /// An engine lacked the block with this key, although the index listed it in a cache outside of the GPU. Only tiers
    /// without reported removals can have lost the block.
    ///
    /// That engine has computed the block and written it to the store again, usually before the report of the miss
    /// arrives. No later event would announce the block, so it stays if the GPU has held it since such a write.
    pub(crate) fn drop_missed(&mut self, key: BlockKey) {
        let has_lost = |tier: &usize| !self.unremoved.are_reported[*tier] && self.blocks.held(*tier) > 0;
        let tiers: SmallVec<usize, TIERS> = (1..TIERS).filter(has_lost).collect();
        if tiers.is_empty() {
            return;
        }
        let has_key = |slot: &Slot| {
            let keys = self.blocks.details(*slot).map_or(&[][..], |details| &details.keys);
            self.blocks.get(*slot).key() == key || keys.contains(&key)
        };
        let slots: Vec<Slot> = self.blocks.slots().into_iter().filter(has_key).collect();
        for tier in tiers {
            let is_old = |slot: &Slot| self.unremoved.written.get(slot) != Some(&tier);
            self.drop_from(slots.iter().copied().filter(is_old).collect(), tier);
        }
        self.reports.limit_queue(&mut self.blocks);
    }

    fn drop_from(&mut self, slots: Vec<Slot>, tier: usize) {
        for slot in slots {
            if self.blocks.live(slot).is_some_and(|node| node.is_held(tier)) {
                self.stats.refuted += 1;
                self.set_copies(slot, tier, 0);
            }
        }
    }
}
