//! Applies the events of an engine that stores blocks.

use cairn_blocks::Token;

use super::blocks::{REPORTED, ROOT, Slot};
use super::groups::Verdict;
use super::quarantine::Origin;
use super::{Mirror, TIERS};
use crate::seeded_hash::{process_seed, seeded_hash};
use crate::{EngineHash, Medium, RefusalReason, SpecKind, Stored};

impl Mirror {
    pub(super) fn store(&mut self, stored: &Stored) {
        let Some(tier) = self.tier_of(stored.medium) else {
            return self.refuse(RefusalReason::NoHolder);
        };
        if stored.has_lookahead && !self.reports.counts_all() {
            // Blocks with different hashes now have equal keys, and a key stays until the last such block is removed.
            self.reports.repair(&mut self.blocks);
        }
        let verdict = if tier == 0 {
            self.groups.judge(stored)
        } else {
            self.groups.judge_outer(stored)
        };
        match verdict {
            Verdict::Ignore => return,
            Verdict::Limit => return self.store_limit(stored, tier),
            Verdict::Use => {}
            Verdict::UseInstead => self.clear(),
        }
        let is_tail = match tier {
            0 => self.groups.block.observe(stored, self.traits.block_tokens),
            _ => {
                self.groups.tail_unit > 0
                    && stored.group.is_some()
                    && (1..self.groups.block.tokens).contains(&stored.block_size)
            }
        };
        if is_tail {
            return self.store_tail(stored, tier);
        }
        let kept;
        let stored = if tier == 0 && stored.spec_kind == SpecKind::Window {
            kept = self.kept_blocks(stored);
            &*kept
        } else {
            stored
        };
        if stored.hashes.is_empty() {
            return;
        }
        let has_tokens = !stored.tokens.is_empty();
        if has_tokens {
            if stored.block_size == 0 || stored.tokens.len() != stored.block_size as usize * stored.hashes.len() {
                if self.groups.reject_shape(stored) {
                    self.clear();
                }
                return self.refuse(RefusalReason::Shape);
            }
            if tier == 0 {
                // Also counts blocks that are rejected below: the engine's cache has them.
                self.gpu_stores += stored.hashes.len() as u64;
                self.unremoved.set_gpu_block(stored.block_size);
            }
        }
        self.limit_unremoved(stored, tier);
        if self.is_foreign_chunk(stored, tier) {
            return self.store_foreign_chunk(stored, tier);
        }
        // Events of outer tiers lack the salt, so the GPU's event for the same block is needed to know the namespace.
        if !has_tokens || tier > 0 && !stored.has_extra_keys && stored.cache_salt.is_none() {
            if has_duplicate(&stored.hashes) {
                return self.refuse(RefusalReason::DuplicateHash);
            }
            return self.store_known(stored, tier);
        }
        let Some(parent) = stored.parent else {
            let root = self.blocks.root(self.root_key(stored));
            return self.store_chain(root, stored, tier);
        };
        let mut found = self.find_parent(parent, stored);
        if found == Err(RefusalReason::UnknownParent)
            && let Some(slot) = self.name_parent(parent, stored)
        {
            found = Ok(slot);
        }
        match found {
            Ok(slot) => self.store_chain(slot, stored, tier),
            Err(_) if has_duplicate(&stored.hashes) => self.refuse(RefusalReason::DuplicateHash),
            Err(reason) => {
                self.refuse(reason);
                if reason == RefusalReason::UnknownParent {
                    self.quarantine_chain(parent, stored, tier);
                }
            }
        }
    }

    /// Finds the parent of an event's first block.
    fn find_parent(&self, hash: EngineHash, stored: &Stored) -> Result<Slot, RefusalReason> {
        if stored.cache_salt.is_none()
            && let Some(only) = self.blocks.only(hash)
        {
            return Ok(only);
        }
        let mut found = self.blocks.with_hash(hash);
        if stored.cache_salt.is_some() || stored.adapter.is_some() {
            // Several namespaces can have equal hashes. The event names the namespace.
            let root = self.root_key(stored);
            found.retain(|slot| self.blocks.root_key(*slot) == root);
        }
        match found[..] {
            [] => Err(RefusalReason::UnknownParent),
            [only] => Ok(only),
            _ => Err(RefusalReason::AmbiguousParent),
        }
    }

    /// Stores an event's blocks as a chain below `parent`.
    fn store_chain(&mut self, parent: Slot, stored: &Stored, tier: usize) {
        if tier == 0 {
            self.learn_windows(parent, stored);
            self.confirm_chain(parent);
        }
        let is_held = |slot| self.blocks.get(slot).is_held_anywhere();
        let is_new_run = self.ends.guesses.is_some() && !self.blocks.any(stored.hashes[0]).is_some_and(is_held);
        let (done, mut above) = self.append_new(parent, stored, tier);
        if done < stored.hashes.len() && has_duplicate(&stored.hashes) {
            self.remove_new(above, done, tier);
            self.blocks.release(parent);
            return self.refuse(RefusalReason::DuplicateHash);
        }
        if tier == 0 {
            self.learn_start(parent, stored, done);
        }
        if done > 0 {
            self.touch_chain(above, done);
            self.reports.update(&mut self.blocks, above, tier);
            self.key_index.add_chain(&self.blocks, above, done);
        }
        for (i, (hash, tokens)) in blocks_of(stored).enumerate().skip(done) {
            let identities = self.identities(stored, i);
            let Some(slot) = self.find_or_insert(hash, above, tokens, &identities) else {
                break;
            };
            self.add_copies(slot, tier, 1, copies_after(stored, i));
            above = slot;
        }
        if is_new_run && above != parent {
            self.guess_run(parent, above);
        }
        // A root below which nothing was stored isn't needed.
        self.blocks.release(parent);
        if !self.quarantine.is_empty() {
            stored.hashes.iter().for_each(|hash| self.resolve(*hash));
        }
    }

    /// Appends the leading unknown blocks of an event below `parent`. Returns the count and the last block, which must
    /// be reported next: that report covers the other blocks as well.
    fn append_new(&mut self, parent: Slot, stored: &Stored, tier: usize) -> (usize, Slot) {
        let size = self.config.block_size.tokens();
        let above = self.blocks.get(parent);
        // If the index knows the parent, the blocks can be reported together.
        let is_anchored = above.has(ROOT) || above.has_anywhere(REPORTED);
        let is_plain = stored.block_size == size && above.end().is_multiple_of(size);
        if !is_plain || !is_anchored || !stored.extra_keys.is_empty() || stored.remaining_copies.is_some() {
            return (0, parent);
        }
        if !self.inferred.is_empty() && self.blocks.begins_with_inferred(parent, &stored.tokens) {
            return (0, parent);
        }
        self.blocks
            .append(parent, tier, &stored.hashes, &stored.tokens, self.config.max_blocks)
    }

    /// Removes the last `count` blocks of a chain, which aren't reported yet.
    fn remove_new(&mut self, last: Slot, count: usize, tier: usize) {
        let mut next = last;
        for _ in 0..count {
            let above = self.blocks.get(next).parent();
            self.set_copies(next, tier, 0);
            next = above;
        }
    }

    /// Stores copies of blocks that the GPU's events described. Blocks with tokens are also placed below a known
    /// parent, in the parent's namespace. All others wait in the quarantine.
    fn store_known(&mut self, stored: &Stored, tier: usize) {
        let mut parent = stored.parent;
        for (i, hash) in stored.hashes.iter().enumerate() {
            let tokens = stored
                .tokens
                .chunks_exact(stored.block_size.max(1) as usize)
                .nth(i)
                .unwrap_or(&[]);
            let total = copies_after(stored, i);
            let above = parent.filter(|_| !tokens.is_empty());
            let known = self.blocks.only(*hash).or_else(|| {
                let above = self.blocks.only(above?)?;
                self.find_or_insert(*hash, above, tokens, &[])
            });
            if let Some(slot) = known {
                for slot in self.blocks_meant(slot, tier) {
                    self.add_copies(slot, tier, 1, total);
                }
                if stored.medium == Medium::Shared && self.blocks.live(slot).is_some_and(|node| node.is_held(0)) {
                    self.unremoved.wrote(slot, tier);
                }
                self.resolve(*hash);
            } else {
                // Engines announce what they load from a directory for the CPU first, and for the GPU later. So neither a hash alone
                // nor a block below a waiting parent is a fault.
                if above.is_some_and(|parent| !self.quarantine.contains(parent)) {
                    self.refuse(RefusalReason::UnknownParent);
                }
                let origin = above.map(|parent| Origin::new(parent, tokens, &[]));
                self.quarantine(*hash, tier, total, origin);
            }
            parent = Some(*hash);
        }
    }

    /// Adds copies of a block, or sets the engine's own count.
    pub(super) fn add_copies(&mut self, slot: Slot, tier: usize, more: u32, total: Option<u32>) {
        // The count of an unverified block may be too high.
        let unverified = self.unverified.unmark(&mut self.blocks, slot, tier);
        let known = if unverified { 0 } else { self.blocks.copies(slot, tier) };
        self.set_copies(slot, tier, total.unwrap_or_else(|| known.saturating_add(more)));
    }

    /// The block with this content below `parent`, inserted if missing. `None` if insertion is impossible.
    fn find_or_insert(
        &mut self,
        hash: EngineHash,
        parent: Slot,
        tokens: &[Token],
        identities: &[&str],
    ) -> Option<Slot> {
        let Some(place) = self.blocks.place(parent, tokens, identities) else {
            self.refuse(RefusalReason::TooLarge);
            return None;
        };
        let mut same_hash = self.blocks.with_hash(hash);
        same_hash.sort_unstable();
        if let Some(known) = same_hash.iter().find(|s| self.blocks.is_at(**s, parent, &place)) {
            return Some(*known);
        }
        if !self.inferred.is_empty() {
            if let Some(known) = same_hash.iter().find(|s| self.blocks.is_equal(**s, &place)) {
                return Some(*known);
            }
            if same_hash.is_empty()
                && let Some(known) = self.blocks.inferred_at(parent, &place)
            {
                self.name(known, hash);
                return Some(known);
            }
        }
        if self.blocks.len() >= self.config.max_blocks {
            self.overflow = true;
            self.refuse(RefusalReason::MirrorFull);
            return None;
        }
        let slot = self.blocks.insert(hash, parent, place, same_hash.is_empty());
        self.key_index.add_chain(&self.blocks, slot, 1);
        let collisions = same_hash.into_iter().filter(|other| !self.displace(*other)).count();
        if collisions > 0 {
            self.refuse(RefusalReason::Collision);
        }
        Some(slot)
    }

    /// Removes a block whose hash another block now has, unless the engine certainly holds the block. Returns whether
    /// the block is now in no tier.
    fn displace(&mut self, slot: Slot) -> bool {
        for tier in 0..self.config.tiers.len() {
            if self.unverified.unmark(&mut self.blocks, slot, tier) {
                self.set_copies(slot, tier, 0);
            }
        }
        self.blocks.remove_ghost(slot);
        self.blocks.live(slot).is_none_or(|n| !n.is_held_anywhere())
    }

    /// Puts an event's blocks into the quarantine, because the parent is unknown.
    fn quarantine_chain(&mut self, parent: EngineHash, stored: &Stored, tier: usize) {
        let mut above = parent;
        for (i, (hash, tokens)) in blocks_of(stored).enumerate() {
            let origin = Origin::new(above, tokens, &self.identities(stored, i));
            let total = copies_after(stored, i);
            self.quarantine(hash, tier, total, Some(origin));
            above = hash;
        }
        if tier == 0 {
            self.quarantine.added_run(parent, &stored.hashes);
        }
    }

    pub(super) fn quarantine(&mut self, hash: EngineHash, tier: usize, copies: Option<u32>, origin: Option<Origin>) {
        self.quarantine.add(hash, tier, copies.unwrap_or(1), origin);
        self.quarantine.shrink(&mut self.stats.refused);
    }

    /// Takes blocks out of the quarantine that waited for this hash.
    pub(super) fn resolve(&mut self, hash: EngineHash) {
        let mut known = vec![hash];
        while let Some(hash) = known.pop() {
            let Some(slot) = self.blocks.only(hash) else { continue };
            if let Some(waiting) = self.quarantine.take(hash) {
                self.add_waiting(slot, waiting.copies);
            }
            for child in self.quarantine.take_children(hash) {
                let Some(waiting) = self.quarantine.take(child) else {
                    continue;
                };
                let Some(origin) = waiting.origin else { continue };
                let identities: Vec<&str> = origin.identities.iter().map(AsRef::as_ref).collect();
                if let Some(below) = self.find_or_insert(child, slot, &origin.tokens, &identities) {
                    self.add_waiting(below, waiting.copies);
                    known.push(child);
                }
            }
        }
    }

    fn add_waiting(&mut self, slot: Slot, copies: [u32; TIERS]) {
        for (tier, copies) in copies.into_iter().enumerate().filter(|(_, c)| *c > 0) {
            for slot in self.blocks_meant(slot, tier) {
                self.add_copies(slot, tier, copies, None);
            }
        }
    }
}

/// Hash and tokens of each block of an event.
fn blocks_of(stored: &Stored) -> impl Iterator<Item = (EngineHash, &[Token])> {
    let tokens = stored.tokens.chunks_exact(stored.block_size as usize);
    stored.hashes.iter().copied().zip(tokens)
}

/// The engine's own count of a block's copies after an event, if the event has counts. A stored block has at least one
/// copy.
fn copies_after(stored: &Stored, at: usize) -> Option<u32> {
    let copies = *stored.remaining_copies.as_ref()?.get(at)?;
    Some(copies.max(1))
}

fn has_duplicate(hashes: &[EngineHash]) -> bool {
    if hashes.len() < 2 {
        return false;
    }
    // An open-addressed table of positions, increased by one. The table is at most half full.
    let seed = process_seed();
    let mut seen = vec![0u32; (2 * hashes.len()).next_power_of_two()];
    let mask = seen.len() - 1;
    (1..).zip(hashes).any(|(position, hash)| {
        let mut at = seeded_hash(hash.0, seed) as usize & mask;
        while seen[at] > 0 && hashes[seen[at] as usize - 1] != *hash {
            at = (at + 1) & mask;
        }
        std::mem::replace(&mut seen[at], position) > 0
    })
}
