//! Blocks that no event announced, but that the engine holds according to reported cached token counts.
//!
//! The engine's hashes of these blocks are unknown, so removal events can't be recognised. Engines evict the end of a
//! chain first. So an inferred block counts as held while a descendant is held. The last block of a chain counts as
//! held for as long as the engine needs to replace the cache. Once an event names an inferred block, the block becomes
//! an ordinary block.

use std::collections::VecDeque;

use cairn_blocks::{BlockKey, next_key};

use super::Mirror;
use super::blocks::{Blocks, MAX_END, Slot};
use super::orphans::Reused;
use crate::seeded_hash::SeededMap;
use crate::{EngineHash, Stored};

/// What keeps the inferred blocks.
#[derive(Debug, Default)]
pub(super) struct Inferred {
    /// Inferred blocks that are held.
    count: usize,
    /// How many blocks directly below an inferred block the GPU holds.
    held_below: SeededMap<Slot, u32>,
    /// Chains that end with an inferred block: the GPU store count at which the engine reused the whole chain.
    ends: SeededMap<BlockKey, u64>,
    /// The entries of `ends`, oldest first. Some may be out of date.
    queue: VecDeque<(BlockKey, u64)>,
    /// Inferred blocks that may no longer count as held.
    loose: Vec<Slot>,
}

impl Inferred {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The GPU now holds a block, or no longer does.
    pub(super) fn changed(&mut self, blocks: &Blocks, slot: Slot, is_held: bool) {
        let node = blocks.get(slot);
        if node.is_inferred() {
            if is_held {
                self.count += 1;
            } else {
                self.forget(slot, node.key());
            }
        }
        let parent = node.parent();
        if !blocks.get(parent).is_inferred() {
            return;
        }
        let below = self.held_below.entry(parent).or_default();
        if is_held {
            *below += 1;
        } else {
            *below = below.saturating_sub(1);
            if *below == 0 {
                self.held_below.remove(&parent);
                self.loose.push(parent);
            }
        }
    }

    /// A block isn't held any longer, or the engine hash became known.
    fn forget(&mut self, slot: Slot, key: BlockKey) {
        self.count -= 1;
        self.held_below.remove(&slot);
        self.ends.remove(&key);
    }

    /// The engine reused a chain that ends with this block.
    fn reused(&mut self, key: BlockKey, stores: u64) {
        if self.ends.insert(key, stores) != Some(stores) {
            self.queue.push_back((key, stores));
        }
        if self.queue.len() > 2 * self.ends.len() + 64 {
            let ends = &self.ends;
            self.queue.retain(|(key, at)| ends.get(key) == Some(at));
        }
    }

    /// Forgets the chains that the engine didn't reuse after this GPU store count.
    fn expire(&mut self, blocks: &Blocks, until: u64) {
        while let Some((key, at)) = self.queue.front().copied().filter(|(_, at)| *at <= until) {
            self.queue.pop_front();
            if self.ends.get(&key) == Some(&at) {
                self.ends.remove(&key);
                self.loose.extend(blocks.inferred(key));
            }
        }
    }

    /// Whether nothing shows any longer that the engine holds a block.
    fn is_loose(&self, slot: Slot, key: BlockKey) -> bool {
        !self.held_below.contains_key(&slot) && !self.ends.contains_key(&key)
    }
}

impl Mirror {
    /// Records that the engine reused a part of a prompt, whose namespace has this root key. Returns whether the last
    /// reused block is inferred.
    pub(super) fn infer(&mut self, root: BlockKey, prompt: Reused<'_>) -> bool {
        let keys = prompt.keys;
        let reused = (prompt.cached / prompt.size).min(keys.len());
        self.refute_inferred(keys, reused);
        // Where the first computed block is known, its parent is too.
        let next = keys.get(reused).copied();
        if next.is_some_and(|key| self.key_index.find(&self.blocks, key).is_none())
            && let Some(anchor) = self.quarantine.find_anchor(prompt)
            && let Some(slot) = self.infer_chain(root, &keys[..anchor.depth])
            && self.blocks.get(slot).is_inferred()
        {
            self.name(slot, anchor.hash);
            let part = self.quarantine.origin(anchor.hash).map(|origin| origin.parent);
            if part.is_none() {
                self.confirm(slot);
            }
            self.resolve(anchor.hash);
            // Engine blocks smaller than a canonical block, of which the named block is the last.
            self.quarantine.take_chain(part);
        }
        let last = self.infer_chain(root, &keys[..reused]);
        let is_inferred = last.is_some_and(|slot| self.blocks.get(slot).is_inferred());
        let lifetime = self.cache_blocks();
        if let Some(until) = self.gpu_stores.checked_sub(lifetime) {
            self.inferred.expire(&self.blocks, until);
        }
        self.drop_loose();
        self.count_equal_keys();
        is_inferred
    }

    /// Inferred blocks are canonical blocks. If the engine's blocks are of another size, both kinds can have the same
    /// key, so keys must be counted from then on.
    #[inline]
    pub(super) fn count_equal_keys(&mut self) {
        if !self.inferred.is_empty() && self.blocks.has_details() && !self.reports.counts_all() {
            self.reports.repair(&mut self.blocks);
        }
    }

    /// Adds the blocks with these keys that are unknown, and returns the last block. `None` if there is none, if events
    /// show that the engine has removed one of the blocks since, or if the mirror is full.
    fn infer_chain(&mut self, root: BlockKey, keys: &[BlockKey]) -> Option<Slot> {
        let mut known = keys.len();
        let mut last = None;
        while known > 0 && last.is_none() {
            last = self.key_index.find(&self.blocks, keys[known - 1]);
            last = last.filter(|slot| self.blocks.depth(*slot) as usize == known);
            last.iter().for_each(|slot| self.confirm_chain(*slot));
            last = last.filter(|slot| self.blocks.get(*slot).is_held(0));
            known -= usize::from(last.is_none());
        }
        if known == keys.len() {
            last.iter().for_each(|slot| self.keep_end(*slot));
            return last;
        }
        let mut last = last.unwrap_or_else(|| self.blocks.root(root));
        let mut is_complete = true;
        for key in &keys[known..] {
            let slot = match self.key_index.find(&self.blocks, *key) {
                Some(slot) if self.blocks.get(slot).is_inferred() => slot,
                None if self.has_room_below(last) => {
                    let slot = self.blocks.insert_inferred(last, *key);
                    self.key_index.add_chain(&self.blocks, slot, 1);
                    slot
                }
                Some(_) | None => {
                    is_complete = false;
                    break;
                }
            };
            if self.blocks.set_copies(slot, 0, 1) {
                self.inferred.changed(&self.blocks, slot, true);
                self.ends.touch(&self.blocks, slot);
            }
            self.unverified.mark(&mut self.blocks, slot, 0);
            last = slot;
        }
        // The update also reports the ancestors.
        self.reports.update(&mut self.blocks, last, 0);
        self.blocks.release(last);
        self.keep_end(last);
        is_complete.then_some(last)
    }

    /// The engine reused a chain that ends with this block.
    fn keep_end(&mut self, slot: Slot) {
        if let Some(node) = self.blocks.live(slot).filter(|node| node.is_inferred()) {
            self.inferred.reused(node.key(), self.gpu_stores);
        }
    }

    fn has_room_below(&mut self, slot: Slot) -> bool {
        let has_room = self.blocks.len() < self.config.max_blocks;
        self.overflow |= !has_room;
        has_room && self.blocks.get(slot).end() + self.config.block_size.tokens() <= MAX_END
    }

    /// The engine's name of an inferred block became known.
    pub(super) fn name(&mut self, slot: Slot, hash: EngineHash) {
        let node = self.blocks.get(slot);
        if node.is_held(0) {
            self.inferred.forget(slot, node.key());
            // The event that named the block counts the copies.
            self.unverified.mark(&mut self.blocks, slot, 0);
        }
        self.blocks.rename(slot, hash);
        self.ends.touch(&self.blocks, slot);
    }

    /// Names the inferred parent of an event's first block, if that block is known: the engine stored another copy.
    pub(super) fn name_parent(&mut self, hash: EngineHash, stored: &Stored) -> Option<Slot> {
        if self.inferred.is_empty() {
            return None;
        }
        let first = self.blocks.only(*stored.hashes.first()?)?;
        let parent = self.blocks.get(first).parent();
        let tokens = stored.tokens.get(..stored.block_size as usize)?;
        let key = next_key(self.blocks.get(parent).key(), tokens, &[]);
        let is_certain = self.blocks.get(parent).is_inferred() && key == self.blocks.get(first).key();
        is_certain.then(|| {
            self.name(parent, hash);
            parent
        })
    }

    /// Drops inferred blocks after the reused blocks of a prompt, unless a descendant is held.
    ///
    /// Engines compute the last block of a prompt even on a hit, so a miss there proves nothing. Engines that keep only
    /// a window of some layers may compute any block again.
    fn refute_inferred(&mut self, keys: &[BlockKey], reused: usize) {
        if self.inferred.is_empty() || self.may_compute_any() || reused + 1 >= keys.len() {
            return;
        }
        for key in keys[reused..].iter().rev() {
            if let Some(slot) = self.blocks.inferred(*key)
                && self.blocks.get(slot).is_held(0)
                && !self.inferred.held_below.contains_key(&slot)
            {
                self.stats.refuted += 1;
                self.set_copies(slot, 0, 0);
            }
        }
    }

    /// Drops inferred blocks that nothing keeps.
    #[inline]
    pub(super) fn drop_loose(&mut self) {
        while let Some(slot) = self.inferred.loose.pop() {
            let node = self.blocks.live(slot).filter(|n| n.is_inferred() && n.is_held(0));
            if node.is_some_and(|n| self.inferred.is_loose(slot, n.key())) {
                self.set_copies(slot, 0, 0);
            }
        }
    }

    /// Drops all inferred blocks without a held descendant: the engine has replaced the whole cache since the last
    /// reuse.
    pub(super) fn drop_inferred_ends(&mut self) {
        self.inferred.expire(&self.blocks, u64::MAX);
        self.drop_loose();
    }

    /// Finds the inferred blocks in a checkpoint.
    pub(super) fn restore_inferred(&mut self) {
        let held = |slot: &Slot| self.blocks.get(*slot).is_held(0);
        let slots: Vec<Slot> = self.blocks.slots().into_iter().filter(held).collect();
        for slot in &slots {
            self.inferred.changed(&self.blocks, *slot, true);
        }
        for slot in slots {
            let node = self.blocks.get(slot);
            if node.is_inferred() && self.inferred.is_loose(slot, node.key()) {
                self.keep_end(slot);
            }
        }
        self.count_equal_keys();
    }
}
