//! Blocks that were held before events were lost: kept until the engine confirms or refutes each block.

use cairn_blocks::BlockKey;

use super::blocks::{Blocks, DROPPED, Slot, UNVERIFIED};
use super::orphans::Reused;
use super::{Mirror, TIERS};

/// Counts the copies that are marked as [`UNVERIFIED`].
#[derive(Debug, Default)]
pub(super) struct Unverified {
    copies: u64,
}

impl Unverified {
    pub(super) fn len(&self) -> u64 {
        self.copies
    }

    /// Marks a tier's copies of a block.
    pub(super) fn mark(&mut self, blocks: &mut Blocks, slot: Slot, tier: usize) {
        if !blocks.get(slot).has(UNVERIFIED << tier) {
            blocks.set(slot, UNVERIFIED << tier, true);
            self.copies += 1;
        }
    }

    /// Removes the mark of a tier's copies. Returns whether there was one.
    #[inline]
    pub(super) fn unmark(&mut self, blocks: &mut Blocks, slot: Slot, tier: usize) -> bool {
        let marked = self.copies > 0 && blocks.get(slot).has(UNVERIFIED << tier);
        if marked {
            blocks.set(slot, UNVERIFIED << tier, false);
            self.copies -= 1;
        }
        marked
    }
}

impl Mirror {
    /// Events were lost, so all copies are unverified from here on.
    ///
    /// `for_good` says that no replay can bring the events back. Then blocks in the quarantine are dropped, because
    /// removals of these blocks may be among the lost events.
    pub(crate) fn distrust_all(&mut self, for_good: bool) {
        if for_good {
            self.quarantine.clear();
        }
        self.ends.groups.set_unverified(true);
        for slot in self.blocks.slots() {
            for tier in 0..TIERS {
                if self.blocks.get(slot).is_held(tier) {
                    self.unverified.mark(&mut self.blocks, slot, tier);
                }
            }
        }
    }

    /// No event was lost after all.
    pub(crate) fn trust_all(&mut self) {
        self.ends.groups.set_unverified(false);
        self.key_index.clear();
        self.drop_inferred_ends();
        self.unmark_all();
    }

    fn unmark_all(&mut self) {
        if self.unverified.len() == 0 {
            return;
        }
        for slot in self.blocks.slots() {
            (0..TIERS).for_each(|tier| self.blocks.set(slot, UNVERIFIED << tier, false));
        }
        self.unverified = Unverified::default();
    }

    /// The engine holds an unverified block on the GPU: one copy is certain, whatever was counted before.
    pub(super) fn confirm(&mut self, slot: Slot) {
        // An inferred block stays unverified, because no event will remove it.
        if !self.blocks.get(slot).is_inferred() && self.unverified.unmark(&mut self.blocks, slot, 0) {
            self.stats.confirmed += 1;
            self.set_copies(slot, 0, 1);
        }
    }

    /// Confirms every block of a chain, because the engine reused `slot` or computed a child of `slot` on the GPU.
    pub(super) fn confirm_chain(&mut self, slot: Slot) {
        let mut next = slot;
        while self.blocks.get(next).has(UNVERIFIED | DROPPED) {
            self.confirm(next);
            if self.blocks.get(next).has(DROPPED) {
                self.blocks.set(next, DROPPED, false);
                if !self.blocks.get(next).is_held(0) {
                    self.set_copies(next, 0, 1);
                }
            }
            next = self.blocks.get(next).parent();
        }
    }

    /// Drops all unverified copies: the engine has replaced the whole cache since.
    pub(crate) fn drop_unverified(&mut self) {
        self.key_index.clear();
        self.drop_inferred_ends();
        self.ends.groups.drop_unverified();
        if self.unverified.len() == 0 {
            return;
        }
        for slot in self.blocks.slots() {
            for tier in 0..TIERS {
                // An earlier iteration may have freed the block.
                let node = self.blocks.live(slot).filter(|n| n.has(UNVERIFIED << tier));
                // Descendants show that an inferred block is held.
                if node.is_some_and(|n| !n.is_inferred()) {
                    if tier == 0 {
                        self.blocks.set(slot, DROPPED, true);
                    }
                    self.stats.dropped += 1;
                    self.set_copies(slot, tier, 0);
                }
            }
        }
        self.drop_loose();
        self.unmark_all();
    }

    /// Records how many tokens an engine reused of a prompt with these block keys: confirms unverified blocks within
    /// the reused prefix, and drops later unverified blocks. With the root key of the prompt's namespace, also learns
    /// unknown blocks.
    ///
    /// Engines compute the last block of a prompt even on a hit, so a miss there proves nothing. Returns whether the
    /// engine holds blocks whose removal no event will show.
    pub(crate) fn observe_cached(&mut self, root: Option<BlockKey>, keys: &[BlockKey], cached: u32) -> bool {
        self.verify(keys, cached);
        let size = self.config.block_size.tokens() as usize;
        let cached = cached as usize;
        let is_inferred = root.is_some_and(|root| self.infer(root, Reused { keys, cached, size }));
        self.reports.limit_queue(&mut self.blocks);
        is_inferred
    }

    fn verify(&mut self, keys: &[BlockKey], cached: u32) {
        let size = self.config.block_size.tokens();
        let prompt = (keys.len() as u32).saturating_mul(size);
        // Engines also recompute some cached blocks: the block that every hit drops, and blocks whose window is
        // missing.
        let recomputed = self.learned.recomputed_tokens();
        let may_refute = !self.may_compute_any();
        for (key, end) in keys.iter().zip((1..).map(|i: u32| i.saturating_mul(size))) {
            if self.unverified.len() == 0 {
                return;
            }
            let Some(slot) = self.key_index.find(&self.blocks, *key) else {
                continue;
            };
            let node = self.blocks.get(slot);
            if node.is_inferred() || !node.has_anywhere(UNVERIFIED) {
                continue;
            }
            let length = node.end() - self.blocks.get(node.parent()).end();
            if end <= cached {
                self.confirm(slot);
            } else if may_refute && end > cached.saturating_add(recomputed) && end.saturating_add(length) <= prompt {
                self.refute(slot);
            }
        }
    }

    /// The engine lacks an unverified block.
    fn refute(&mut self, slot: Slot) {
        for tier in 0..TIERS {
            if self.blocks.live(slot).is_some_and(|n| n.has(UNVERIFIED << tier)) {
                self.stats.refuted += 1;
                self.set_copies(slot, tier, 0);
            }
        }
    }
}
