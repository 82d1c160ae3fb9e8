//! The keys that the index holds for a source, as far as the mirror must remember them.

use cairn_blocks::BlockKey;
use cairn_index::HolderDigest;

use super::TIERS;
use super::blocks::{Blocks, Details, REPORTED, Slot};
use crate::seeded_hash::SeededMap;

/// Counts and digests of the keys that the index holds after applying all ops that were queued.
///
/// Which blocks these are is marked in [`Blocks`] by [`REPORTED`].
#[derive(Debug, Default)]
pub(super) struct KnownKeys {
    digests: [HolderDigest; TIERS],
    /// How many reported blocks have a key, by tier. Only for blocks with [`super::blocks::Details`]: where an engine
    /// block is larger than a canonical block, blocks that differ at the end share the first keys.
    shared: SeededMap<BlockKey, [u32; TIERS]>,
    /// Whether the keys of all blocks are counted in `shared`.
    counts_all: bool,
}

impl KnownKeys {
    /// Starts without keys. `counts_all` is for engines that have several blocks with one key: events of older vLLM
    /// versions lack the cache salt, so equal prompts with different salts differ only in hash.
    pub(super) fn new(counts_all: bool) -> Self {
        Self {
            counts_all,
            ..Self::default()
        }
    }

    pub(super) fn counts_all(&self) -> bool {
        self.counts_all
    }

    pub(super) fn digests(&self) -> &[HolderDigest; TIERS] {
        &self.digests
    }

    /// Keys in all tiers.
    pub(super) fn len(&self) -> u64 {
        self.digests.iter().map(|d| d.blocks).sum()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.shared.allocation_size()
    }

    /// Adds the keys of a block that is being reported.
    #[inline(always)]
    pub(super) fn add(&mut self, blocks: &mut Blocks, slot: Slot, tier: usize) {
        blocks.set(slot, REPORTED << tier, true);
        let own = blocks.get(slot).key();
        match blocks.details(slot) {
            Some(details) => self.add_counted(&details.keys[unlisted(blocks, details, tier)..], tier),
            None if self.counts_all => self.add_counted(&[own], tier),
            None => self.digests[tier].add(own),
        }
    }

    #[inline(never)]
    fn add_counted(&mut self, keys: &[BlockKey], tier: usize) {
        for key in keys {
            let count = &mut self.shared.entry(*key).or_default()[tier];
            *count += 1;
            if *count == 1 {
                self.digests[tier].add(*key);
            }
        }
    }

    /// Removes the keys of a block, except for leading keys that other reported blocks share. Returns the number of
    /// removed keys, and the key above the removed range.
    #[inline(always)]
    pub(super) fn remove(&mut self, blocks: &mut Blocks, slot: Slot, tier: usize) -> (u32, BlockKey) {
        blocks.set(slot, REPORTED << tier, false);
        let above = blocks.get(blocks.get(slot).parent()).key();
        let own = blocks.get(slot).key();
        match blocks.details(slot) {
            Some(details) => {
                let (before, keys) = details.keys.split_at(unlisted(blocks, details, tier));
                self.remove_counted(keys, tier, before.last().copied().unwrap_or(above))
            }
            None if self.counts_all => self.remove_counted(&[own], tier, above),
            None => {
                self.digests[tier].remove(own);
                (1, above)
            }
        }
    }

    /// Removes keys that other blocks may have as well. Returns how many no other block has, and the key above the
    /// removed range.
    #[inline(never)]
    fn remove_counted(&mut self, keys: &[BlockKey], tier: usize, mut above: BlockKey) -> (u32, BlockKey) {
        let mut removed = 0;
        for key in keys {
            let Some(counts) = self.shared.get_mut(key) else {
                continue;
            };
            counts[tier] -= 1;
            if counts[tier] > 0 {
                above = *key;
                continue;
            }
            self.digests[tier].remove(*key);
            removed += 1;
            if *counts == [0; TIERS] {
                self.shared.remove(key);
            }
        }
        (removed, above)
    }
}

/// How many of a block's first keys the index doesn't list in a tier.
fn unlisted(blocks: &Blocks, details: &Details, tier: usize) -> usize {
    if blocks.is_sparse(tier) {
        details.keys.len().saturating_sub(1)
    } else {
        0
    }
}
