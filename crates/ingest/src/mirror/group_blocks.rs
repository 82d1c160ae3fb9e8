//! The blocks of the non-primary cache groups, by hash. A hash names the end of a prefix, and so is equal in all
//! groups.

use smallvec::SmallVec;

use super::TIERS;
use crate::hit_rule::MAX_GROUPS;
use crate::seeded_hash::SeededMap;
use crate::{EngineHash, Removed, Stored};

/// Entries that may be added before the next sweep, in addition to the number that the last sweep left.
const SPARE: usize = 4 << 10;

/// The groups that hold a block in one tier, one bit each.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Holding {
    pub(crate) groups: u64,
    /// The groups that held the block before events were lost, and haven't stored the block since.
    pub(crate) unverified: u64,
}

/// Which non-primary group holds which block.
#[derive(Debug, Default)]
pub(crate) struct GroupBlocks {
    /// By tier.
    pub(crate) holdings: [SeededMap<EngineHash, Holding>; TIERS],
    /// Copies beyond the first, by block, group and tier.
    pub(crate) extra_copies: SeededMap<(EngineHash, u32, u8), u32>,
    /// For a block of the primary group and a smaller block size: the hashes of the smaller blocks that end before the
    /// primary block's end, the nearest first.
    inner: SeededMap<(EngineHash, u32), Box<[EngineHash]>>,
    /// The blocks of the primary group whose list in `inner` has a hash. Prompts can diverge inside of a block.
    outer: SeededMap<EngineHash, SmallVec<EngineHash, 1>>,
    /// Entries after the last sweep.
    swept: usize,
    /// Blocks that changed since [`GroupBlocks::take_changed`].
    changed: Vec<EngineHash>,
}

impl GroupBlocks {
    /// The groups that hold a block in one of these tiers. The block has `size` tokens, and ends `back` blocks before
    /// the block with `hash`.
    pub(super) fn holders(
        &self,
        hash: EngineHash,
        size: u32,
        back: u32,
        tiers: std::ops::RangeInclusive<usize>,
    ) -> u64 {
        let meant = match back.checked_sub(1) {
            None => Some(&hash),
            Some(at) => self.inner.get(&(hash, size)).and_then(|inner| inner.get(at as usize)),
        };
        let holdings = self.holdings[tiers].iter().filter_map(|tier| tier.get(meant?));
        holdings.fold(0, |groups, holding| groups | holding.groups)
    }

    pub(super) fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    /// The hashes that changed, and the hashes of the enclosing primary blocks.
    pub(super) fn take_changed(&mut self) -> Vec<EngineHash> {
        let mut changed = std::mem::take(&mut self.changed);
        let around = changed.iter().filter_map(|hash| self.outer.get(hash));
        let around: Vec<EngineHash> = around.flatten().copied().collect();
        changed.extend(around);
        changed
    }

    /// Adds the blocks that a group stored. Returns false if some were left out, because the tier has `max_blocks`.
    pub(super) fn store(&mut self, stored: &Stored, tier: usize, max_blocks: usize) -> bool {
        let Some(group) = stored.group.filter(|group| *group < MAX_GROUPS) else {
            return true;
        };
        let bit = 1 << group;
        for hash in &stored.hashes {
            if self.holdings[tier].len() >= max_blocks {
                return false;
            }
            let holding = self.holdings[tier].entry(*hash).or_default();
            if holding.unverified & bit != 0 {
                holding.unverified &= !bit;
                self.extra_copies.remove(&(*hash, group, tier as u8));
            } else if holding.groups & bit != 0 {
                let copies = self.extra_copies.entry((*hash, group, tier as u8)).or_default();
                *copies = copies.saturating_add(1);
            }
            holding.groups |= bit;
            self.changed.push(*hash);
        }
        true
    }

    /// Removes a copy of each block from a group.
    pub(super) fn remove(&mut self, removed: &Removed, tier: usize) {
        let Some(group) = removed.group.filter(|group| *group < MAX_GROUPS) else {
            return;
        };
        let bit = 1 << group;
        for hash in &removed.hashes {
            let Some(holding) = self.holdings[tier].get_mut(hash) else {
                continue;
            };
            let copy = (*hash, group, tier as u8);
            if let Some(copies) = self
                .extra_copies
                .remove(&copy)
                .filter(|_| holding.unverified & bit == 0)
            {
                self.extra_copies.extend((copies > 1).then(|| (copy, copies - 1)));
                continue;
            }
            holding.groups &= !bit;
            holding.unverified &= !bit;
            if holding.groups == 0 {
                self.holdings[tier].remove(hash);
            }
            self.changed.push(*hash);
        }
    }

    /// Finds the places of an event's blocks, of which up to `most` end between two blocks of the primary group.
    ///
    /// An event lists only the blocks that the group keeps, without positions. But the kept blocks form runs, and each
    /// run ends together with a block of the primary group, which `is_primary` recognises.
    pub(super) fn place(&mut self, stored: &Stored, most: usize, is_primary: impl Fn(EngineHash) -> bool) {
        for run in stored.hashes.split_inclusive(|hash| is_primary(*hash)) {
            if let Some((last, before)) = run.split_last().filter(|(last, _)| is_primary(**last)) {
                let inner = before.iter().rev().take(most).copied().collect();
                self.add_inner(*last, stored.block_size, inner);
            }
        }
    }

    /// Sets the hashes before `hash`, unless at least as many hashes are already known.
    pub(crate) fn add_inner(&mut self, hash: EngineHash, size: u32, inner: Box<[EngineHash]>) {
        if inner.len() <= self.inner.get(&(hash, size)).map_or(0, |known| known.len()) {
            return;
        }
        for each in &inner {
            let outer = self.outer.entry(*each).or_default();
            outer.extend((!outer.contains(&hash)).then_some(hash));
        }
        self.inner.insert((hash, size), inner);
    }

    /// What [`GroupBlocks::add_inner`] has set, in any order.
    pub(crate) fn inner(&self) -> impl ExactSizeIterator<Item = (EngineHash, u32, &[EngineHash])> {
        self.inner.iter().map(|((hash, size), inner)| (*hash, *size, &**inner))
    }

    /// From time to time, forgets what no event will remove: the places of blocks, and the blocks of tiers that report no removals.
    /// `is_known` says whether the primary group has a hash.
    pub(super) fn sweep(&mut self, reports_removals: [bool; TIERS], is_known: impl Fn(EngineHash) -> bool) {
        let silent = || (1..TIERS).filter(|tier| !reports_removals[*tier]);
        let entries = |all: &Self| all.inner.len() + silent().map(|tier| all.holdings[tier].len()).sum::<usize>();
        if entries(self) <= 2 * self.swept + SPARE {
            return;
        }
        for tier in silent() {
            let is_inner = |hash: &EngineHash| self.outer.get(hash).is_some_and(|of| of.iter().any(|h| is_known(*h)));
            self.holdings[tier].retain(|hash, _| is_known(*hash) || is_inner(hash));
        }
        let holdings = &self.holdings;
        self.extra_copies
            .retain(|(hash, _, tier), _| holdings[usize::from(*tier)].contains_key(hash));
        self.outer.clear();
        for ((hash, size), inner) in std::mem::take(&mut self.inner) {
            if is_known(hash) || self.holdings.iter().any(|tier| tier.contains_key(&hash)) {
                self.add_inner(hash, size, inner);
            }
        }
        self.swept = entries(self);
    }

    /// Marks all blocks as unverified because events were lost, or as verified because none were lost after all.
    pub(super) fn set_unverified(&mut self, is_unverified: bool) {
        for holding in self.holdings.iter_mut().flat_map(|tier| tier.values_mut()) {
            holding.unverified = if is_unverified { holding.groups } else { 0 };
        }
    }

    /// Drops all unverified blocks.
    pub(super) fn drop_unverified(&mut self) {
        for tier in &mut self.holdings {
            for (hash, holding) in tier.iter_mut().filter(|(_, holding)| holding.unverified != 0) {
                holding.groups &= !std::mem::take(&mut holding.unverified);
                self.changed.push(*hash);
            }
            tier.retain(|_, holding| holding.groups != 0);
        }
        let holdings = &self.holdings;
        self.extra_copies.retain(|(hash, group, tier), _| {
            let holding = holdings[usize::from(*tier)].get(hash);
            holding.is_some_and(|holding| holding.groups >> group & 1 != 0)
        });
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let holdings: usize = self.holdings.iter().map(SeededMap::allocation_size).sum();
        let lists = self.outer.len() * size_of::<EngineHash>();
        holdings
            + lists
            + self.extra_copies.allocation_size()
            + self.inner.allocation_size()
            + self.outer.allocation_size()
    }
}
