//! Applies the events of an engine that removes copies.

use super::Mirror;
use super::blocks::{AHEAD, Slot};
use crate::{EngineHash, RefusalReason, Removed};

impl Mirror {
    pub(super) fn remove(&mut self, removed: &Removed) {
        let Some(tier) = self.tier_of(removed.medium) else {
            return self.refuse(RefusalReason::NoHolder);
        };
        self.unremoved.removed(removed, tier);
        let has_only_states = self.groups.primary.is_none() && removed.group.is_some() && !self.ends.rule.is_empty();
        if has_only_states || !self.groups.counts_removals_of(removed.group) {
            return self.ends.groups.remove(removed, tier);
        }
        self.end_run();
        if tier == 0 {
            self.size.evicted += removed.hashes.len() as u64 * u64::from(self.block_tokens());
        }
        if self.names_last_only(tier) {
            return self.remove_chunks(removed, tier);
        }
        let mut copies = removed.remaining_copies.iter().flatten().copied();
        let mut rest = &removed.hashes[..];
        while !rest.is_empty() {
            let (hashes, later) = rest.split_at(rest.len().min(AHEAD));
            rest = later;
            self.blocks.prefetch_first(later);
            for (hash, location) in hashes.iter().zip(self.blocks.locate(hashes)) {
                let left = copies.next();
                // Nearly always the only block with this hash.
                let slot = match self.blocks.has_equal_hashes() {
                    false => self.blocks.at(location, *hash),
                    true => None,
                };
                match slot {
                    Some(slot) if self.blocks.get(slot).is_held(tier) => self.remove_copy(slot, tier, left),
                    Some(_) | None => self.remove_by_hash(*hash, tier, left, removed.cache_salt.as_deref()),
                }
            }
        }
    }

    fn remove_by_hash(&mut self, hash: EngineHash, tier: usize, left: Option<u32>, salt: Option<&str>) {
        let mut holding = self.blocks.with_hash(hash);
        holding.retain(|slot| self.blocks.get(*slot).is_held(tier));
        match holding[..] {
            [slot] => self.remove_copy(slot, tier, left),
            [] => self.remove_unplaced(hash, tier, left),
            _ => {
                holding.sort_unstable();
                self.remove_ambiguous(holding, tier, left, salt);
            }
        }
    }

    /// Removes a copy that no block has. The engine is right to evict a copy that has outlasted a clear.
    pub(super) fn remove_unplaced(&mut self, hash: EngineHash, tier: usize, left: Option<u32>) {
        let is_expected = self.quarantine.remove(hash, tier, left) || (tier > 0 && self.was_cleared);
        if !is_expected {
            self.refuse(RefusalReason::UnknownHash);
        }
    }

    /// Removes a copy of a hash that several blocks have. Picks the block with this salt. If several candidates remain,
    /// each loses a copy, because none is certain any longer.
    fn remove_ambiguous(&mut self, mut holding: Vec<Slot>, tier: usize, left: Option<u32>, salt: Option<&str>) {
        if let Some(salt) = salt {
            let root = self.namespace_root("", salt);
            if holding.iter().any(|s| self.blocks.root_key(*s) == root) {
                holding.retain(|s| self.blocks.root_key(*s) == root);
            }
        }
        if holding.len() > 1 {
            self.refuse(RefusalReason::AmbiguousRemoval);
        }
        for slot in holding {
            self.remove_copy(slot, tier, left);
        }
    }

    /// Removes one copy, or all copies of an unverified block, whose count may be too high.
    #[inline]
    pub(super) fn remove_copy(&mut self, slot: Slot, tier: usize, left: Option<u32>) {
        let unverified = self.unverified.unmark(&mut self.blocks, slot, tier);
        let counted = if unverified {
            0
        } else {
            self.blocks.copies(slot, tier) - 1
        };
        self.set_copies(slot, tier, left.unwrap_or(counted));
    }
}
