//! Rebuilds a mirror from the blocks of a checkpoint.

use cairn_blocks::BlockKey;
use cairn_index::HolderId;

use super::blocks::{CHUNK, DROPPED, Details, REPORTED, ROOT, Slot, UNVERIFIED};
use super::{Groups, Learned, Mirror, PrefixEnds, TIERS};
use crate::EngineHash;
use crate::outbox::ReportedBlocks;

/// One block of a checkpoint, or the root of a namespace.
#[derive(Debug, Default)]
pub(crate) struct RestoredBlock {
    pub(crate) flags: u16,
    pub(crate) key: BlockKey,
    /// Only `flags` and `key` count for a root.
    pub(crate) hash: EngineHash,
    /// Position in the checkpoint.
    pub(crate) parent: usize,
    /// Tokens from the root to the end of the block.
    pub(crate) end: u32,
    pub(crate) copies: [u32; TIERS],
    /// Without the last key.
    pub(crate) details: Option<Box<Details>>,
}

impl Mirror {
    /// Sets what a checkpoint says about the engine, before [`Mirror::restore`].
    pub(crate) fn set_learned(&mut self, gpu_stores: u64, groups: Groups, learned: Learned, ends: PrefixEnds) {
        self.unremoved.set_gpu_block(learned.block_size);
        (self.gpu_stores, self.groups, self.learned, self.ends) = (gpu_stores, groups, learned, ends);
        // Later, this would forget which blocks were reported.
        self.settle_ends();
        self.ends.is_outdated = true;
    }

    /// Adds the blocks of a checkpoint to an empty mirror. `holders` are given if the index knows the blocks that are marked as
    /// reported; otherwise all blocks are reported again.
    ///
    /// # Errors
    /// Names the field that contradicts others.
    pub(crate) fn restore(
        mut self,
        mut restored: Vec<RestoredBlock>,
        holders: Option<&[HolderId]>,
    ) -> Result<Self, &'static str> {
        let mut slots: Vec<Option<Slot>> = vec![None; restored.len()];
        // Every block ends after its parent, so parents come first.
        let mut order: Vec<usize> = (0..restored.len()).collect();
        order.sort_by_key(|i| restored[*i].end);
        for i in order {
            let block = std::mem::take(&mut restored[i]);
            slots[i] = Some(self.restore_block(block, &slots)?);
        }
        slots.into_iter().flatten().for_each(|slot| self.await_removal(slot));
        // The marks decide which blocks should be reported.
        self.set_guessed(self.ends.guesses);
        match holders {
            Some(holders) => self.reports.resume(&mut self.blocks, holders),
            None => self.start_reports(&[], true),
        }
        for slot in self.blocks.slots() {
            self.blocks.release(slot);
        }
        self.restore_inferred();
        Ok(self)
    }

    fn restore_block(&mut self, block: RestoredBlock, slots: &[Option<Slot>]) -> Result<Slot, &'static str> {
        if block.flags & ROOT != 0 {
            return Ok(self.blocks.root(block.key));
        }
        let parent = slots.get(block.parent).copied().flatten().ok_or("parent")?;
        let details = block.details.map_or_else(Details::default, |details| *details);
        let place = self.blocks.restored_place(parent, block.key, block.end, details);
        let is_new = self.blocks.any(block.hash).is_none();
        let place = place.ok_or("a block's keys")?;
        let slot = self.blocks.insert(block.hash, parent, place, is_new);
        let has = |flag: u16| block.flags & flag != 0;
        self.blocks.set(slot, DROPPED, has(DROPPED));
        self.blocks.set(slot, CHUNK, has(CHUNK));
        self.unremoved.has_foreign_chunks |= has(CHUNK);
        for (tier, copies) in block.copies.into_iter().enumerate() {
            self.blocks.set_copies(slot, tier, copies);
            self.blocks.set(slot, REPORTED << tier, has(REPORTED << tier));
            if has(UNVERIFIED << tier) {
                self.unverified.mark(&mut self.blocks, slot, tier);
            }
        }
        Ok(slot)
    }
}
