//! Block marks, for an engine whose hits can end only at some blocks.

use super::{Blocks, LIMITED, Slot};

/// What is marked on one block.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Marks {
    /// The tiers in which a hit can end here, one bit each.
    ends: u8,
    /// Why the engine may have a state here.
    guess: u8,
}

impl Blocks {
    /// Whether the index learns of a tier only the last keys of the blocks at which a hit can end.
    #[inline]
    pub(crate) fn is_sparse(&self, tier: usize) -> bool {
        self.sparse_tiers >> tier & 1 != 0
    }

    /// Sets these tiers, one bit each. Returns whether that changes anything.
    #[inline]
    pub(crate) fn set_sparse(&mut self, tiers: u8) -> bool {
        if std::mem::replace(&mut self.sparse_tiers, tiers) == tiers {
            return false;
        }
        for slot in self.slots() {
            self.set(slot, LIMITED, tiers != 0);
        }
        if tiers == 0 {
            self.marks = Vec::new();
        }
        true
    }

    /// The flags of a new block.
    #[inline]
    pub(super) fn new_flags(&self) -> u16 {
        if self.sparse_tiers == 0 { 0 } else { LIMITED }
    }

    /// Whether a hit can end at a block that a tier holds.
    pub(crate) fn is_end(&self, slot: Slot, tier: usize) -> bool {
        !self.is_sparse(tier) || self.marks(slot).ends >> tier & 1 != 0
    }

    /// Sets the tiers in which a hit can end at a block. Returns whether that changes anything.
    pub(crate) fn set_ends(&mut self, slot: Slot, tiers: u8) -> bool {
        std::mem::replace(&mut self.marks_mut(slot).ends, tiers) != tiers
    }

    pub(crate) fn guess(&self, slot: Slot) -> u8 {
        self.marks(slot).guess
    }

    pub(crate) fn set_guess(&mut self, slot: Slot, guess: u8) {
        self.marks_mut(slot).guess = guess;
    }

    fn marks(&self, slot: Slot) -> Marks {
        self.marks.get(slot as usize).copied().unwrap_or_default()
    }

    pub(super) fn marks_mut(&mut self, slot: Slot) -> &mut Marks {
        if self.marks.len() <= slot as usize {
            self.marks.resize(self.nodes.len(), Marks::default());
        }
        &mut self.marks[slot as usize]
    }
}
