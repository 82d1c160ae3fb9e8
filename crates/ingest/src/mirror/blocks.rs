//! The blocks that one engine rank holds, as a tree that is searched by engine hash.

mod hash_table;
mod marks;
mod node;
mod placement;

use std::collections::VecDeque;

use cairn_blocks::{BlockKey, BlockSize, Token, next_key};

use super::TIERS;
use crate::EngineHash;
use crate::seeded_hash::{SeededMap, process_seed, seeded_hash};
use hash_table::{HashTable, Location};
use marks::Marks;
pub(crate) use node::{CHUNK, DROPPED, Node, PERSISTED, REPORTED, ROOT, UNVERIFIED};
use node::{DETAILS, FREE, GHOST, LIMITED};
pub(crate) use placement::Details;
use placement::Placement;

/// Position of a block in [`Blocks`]. A slot is reused after the block was freed.
pub(crate) type Slot = u32;
/// Most blocks in a mirror. Part of the checkpoint's format, like [`MAX_END`].
pub(crate) const MAX_BLOCKS: usize = (1 << 24) - 2;
/// Longest chain in tokens: 16.7 million.
pub(crate) const MAX_END: u32 = (1 << 24) - 1;
/// Maximum number of blocks that are kept although no tier holds the block or a descendant.
const MAX_GHOSTS: usize = 8 << 10;

/// Prefetch distance for the table and the blocks, in hashes.
pub(super) const AHEAD: usize = 16;

/// A tree of engine blocks with a root for each namespace, and the copies that each tier holds.
///
/// A block is freed once no tier holds it and no child is left. Where outer tiers exist, the block first stays for a
/// while as a ghost entry, because a CPU copy may be announced after the GPU evicted the block, and without tokens.
#[derive(Debug)]
pub(crate) struct Blocks {
    block_size: BlockSize,
    keeps_ghosts: bool,
    /// The tiers whose hits can end only at some blocks, one bit each.
    sparse_tiers: u8,
    /// By slot. Empty without such tiers.
    marks: Vec<Marks>,
    /// How many blocks to reserve memory for, 0 if unknown.
    expected: usize,
    nodes: Vec<Node>,
    /// Seed of the hashes in `by_hash`.
    seed: u64,
    free: Vec<Slot>,
    by_hash: HashTable,
    /// The block that was looked up last.
    located: Location,
    /// Several blocks have, or had, the same hash.
    has_equal_hashes: bool,
    roots: SeededMap<BlockKey, Slot>,
    /// Only for blocks that don't complete exactly one canonical block.
    details: SeededMap<Slot, Box<Details>>,
    /// Copies beyond the first, by block and tier.
    extra_copies: SeededMap<(Slot, u8), u32>,
    /// Oldest first.
    ghosts: VecDeque<Slot>,
    /// Blocks with copies, by tier.
    held: [u64; TIERS],
    /// Blocks with copies in any tier.
    held_anywhere: usize,
}

impl Blocks {
    pub(super) fn new(block_size: BlockSize, keeps_ghosts: bool, expected: usize) -> Self {
        Self {
            block_size,
            keeps_ghosts,
            sparse_tiers: 0,
            marks: Vec::new(),
            expected,
            nodes: Vec::new(),
            seed: process_seed(),
            free: Vec::new(),
            by_hash: HashTable::default(),
            located: Location::NONE,
            has_equal_hashes: false,
            roots: SeededMap::default(),
            details: SeededMap::default(),
            extra_copies: SeededMap::default(),
            ghosts: VecDeque::new(),
            held: [0; TIERS],
            held_anywhere: 0,
        }
    }

    /// Forgets all blocks.
    pub(super) fn clear(&mut self) {
        let sparse_tiers = self.sparse_tiers;
        *self = Self::new(self.block_size, self.keeps_ghosts, self.expected);
        self.sparse_tiers = sparse_tiers;
    }

    /// Slots in use, roots included.
    pub(super) fn len(&self) -> usize {
        self.nodes.len() - self.free.len()
    }

    /// Blocks with copies in a tier.
    pub(crate) fn held(&self, tier: usize) -> u64 {
        self.held[tier]
    }

    /// Blocks with copies in any tier.
    pub(crate) fn held_anywhere(&self) -> usize {
        self.held_anywhere
    }

    /// One more than the highest slot that was ever in use.
    pub(crate) fn slot_bound(&self) -> Slot {
        self.nodes.len() as Slot
    }

    /// All slots in use, in ascending order.
    pub(crate) fn slots(&self) -> Vec<Slot> {
        let used = (0..).zip(&self.nodes).filter(|(_, node)| !node.has(FREE));
        used.map(|(slot, _)| slot).collect()
    }

    #[inline]
    pub(crate) fn get(&self, slot: Slot) -> &Node {
        &self.nodes[slot as usize]
    }

    /// The block in a slot, if the slot is in use.
    #[inline]
    pub(crate) fn live(&self, slot: Slot) -> Option<&Node> {
        self.nodes.get(slot as usize).filter(|n| !n.has(FREE))
    }

    /// Sets or clears [`REPORTED`], [`UNVERIFIED`] or [`DROPPED`].
    pub(super) fn set(&mut self, slot: Slot, flag: u16, on: bool) {
        self.nodes[slot as usize].set(flag, on);
    }

    /// All blocks with this engine hash. Several blocks match if namespaces share the hash, or after a collision.
    pub(super) fn with_hash(&self, hash: EngineHash) -> Vec<Slot> {
        let mut slots = Vec::new();
        self.by_hash.find(seeded_hash(hash.0, self.seed), |slot| {
            if self.get(slot).hash() == hash {
                slots.push(slot);
            }
            false
        });
        slots
    }

    /// Whether several blocks may have the same hash.
    #[inline]
    pub(super) fn has_equal_hashes(&self) -> bool {
        self.has_equal_hashes
    }

    /// One of the blocks with this engine hash.
    #[inline]
    pub(super) fn any(&self, hash: EngineHash) -> Option<Slot> {
        let is_same = |slot| self.get(slot).hash() == hash;
        let found = self.by_hash.find(seeded_hash(hash.0, self.seed), is_same);
        found.map(|at| at.slot)
    }

    /// Loads the starts of the searches for an event's first hashes into the CPU cache.
    #[inline]
    pub(super) fn prefetch_first(&self, hashes: &[EngineHash]) {
        hashes.iter().take(AHEAD).for_each(|hash| self.prefetch(*hash));
    }

    #[inline]
    pub(super) fn prefetch(&self, hash: EngineHash) {
        self.by_hash.prefetch(seeded_hash(hash.0, self.seed));
    }

    /// Looks up at most [`AHEAD`] hashes at once, which takes hardly longer than one lookup. Each result is a candidate
    /// that [`Blocks::at`] must confirm.
    #[inline]
    pub(super) fn locate(&self, hashes: &[EngineHash]) -> [Location; AHEAD] {
        let mut found = [Location::NONE; AHEAD];
        for (found, hash) in found.iter_mut().zip(hashes) {
            if let Some(first) = self.by_hash.find(seeded_hash(hash.0, self.seed), |_| true) {
                cairn_index::prefetch(&self.nodes[first.slot as usize]);
                *found = first;
            }
        }
        found
    }

    /// The block at a location, if the engine hash matches. Removing the block then needs no search.
    #[inline]
    pub(super) fn at(&mut self, location: Location, hash: EngineHash) -> Option<Slot> {
        self.nodes
            .get(location.slot as usize)
            .filter(|node| node.hash() == hash)?;
        self.located = location;
        Some(location.slot)
    }

    /// The block with this engine hash, if there is exactly one.
    pub(super) fn only(&self, hash: EngineHash) -> Option<Slot> {
        if !self.has_equal_hashes {
            return self.any(hash);
        }
        match self.with_hash(hash)[..] {
            [only] => Some(only),
            _ => None,
        }
    }

    /// The root with this key, created if missing.
    pub(super) fn root(&mut self, key: BlockKey) -> Slot {
        if let Some(slot) = self.roots.get(&key) {
            return *slot;
        }
        self.reserve_one();
        let slot = self.put(Node {
            hash: EngineHash(0),
            key,
            parent: 0,
            end: 0,
            children: 0,
            flags: ROOT,
        });
        self.roots.insert(key, slot);
        slot
    }

    /// Key of the root above a block.
    pub(super) fn root_key(&self, slot: Slot) -> BlockKey {
        let mut node = self.get(slot);
        while !node.has(ROOT) {
            node = self.get(node.parent());
        }
        node.key()
    }

    /// The details of an engine block; `None` if the block completes exactly one canonical block and ends there.
    #[inline]
    pub(crate) fn details(&self, slot: Slot) -> Option<&Details> {
        if self.get(slot).has(DETAILS) {
            self.find_details(slot)
        } else {
            None
        }
    }

    /// Apart from [`Blocks::details`], so that the check of the flag is inlined everywhere.
    #[inline(never)]
    fn find_details(&self, slot: Slot) -> Option<&Details> {
        self.details.get(&slot).map(AsRef::as_ref)
    }

    /// Number of canonical blocks that end in a block.
    #[inline]
    pub(super) fn key_count(&self, slot: Slot) -> usize {
        self.details(slot).map_or(1, |d| d.keys.len())
    }

    /// Depth of a block's last canonical block.
    pub(super) fn depth(&self, slot: Slot) -> u32 {
        self.get(slot).end() / self.block_size.tokens()
    }

    /// Whether a block is already at this place.
    pub(super) fn is_at(&self, slot: Slot, parent: Slot, place: &Placement) -> bool {
        let node = self.get(slot);
        let tail = |details: Option<&Details>| details.map_or(0, |d| d.tail.len());
        let (known, new) = (self.details(slot), place.details.as_deref());
        node.parent() == parent
            && node.key() == place.key
            && node.end() == place.end
            && (tail(new) == 0 || known.map(|d| &d.tail) == new.map(|d| &d.tail))
    }

    /// Adds a block without copies below `parent`. `is_new` says that no other block has the hash.
    pub(super) fn insert(&mut self, hash: EngineHash, parent: Slot, place: Placement, is_new: bool) -> Slot {
        self.has_equal_hashes |= !is_new;
        self.reserve_one();
        let flags = self.new_flags() | if place.details.is_some() { DETAILS } else { 0 };
        let slot = self.put(Node {
            hash,
            key: place.key,
            parent,
            end: place.end,
            children: 0,
            flags,
        });
        if let Some(details) = place.details {
            self.details.insert(slot, details);
        }
        self.by_hash.insert(seeded_hash(hash.0, self.seed), slot);
        self.add_child(parent);
        if self.get(parent).has(DETAILS)
            && let Some(details) = self.details.get_mut(&parent)
            && !details.tail.is_empty()
        {
            details.children.push(slot);
        }
        slot
    }

    /// Appends blocks that a tier holds below `parent`, which ends at a canonical boundary, until a block has a known
    /// hash or there are `max` blocks. Returns the count and the last block.
    ///
    /// Each block has the tokens of one canonical block. Nearly all blocks of an engine arrive this way.
    pub(super) fn append(
        &mut self,
        parent: Slot,
        tier: usize,
        hashes: &[EngineHash],
        tokens: &[Token],
        max: usize,
    ) -> (usize, Slot) {
        let above = self.get(parent);
        let (mut key, mut end) = (above.key(), above.end());
        let (mut count, mut last) = (0, parent);
        let held = Node::held_by(tier) | self.new_flags();
        let tokens = tokens.chunks_exact(self.block_size.tokens() as usize);
        for ((i, hash), tokens) in hashes.iter().copied().enumerate().zip(tokens) {
            if let Some(later) = hashes.get(i + AHEAD) {
                self.prefetch(*later);
            }
            end += self.block_size.tokens();
            if end > MAX_END || self.len() >= max {
                break;
            }
            self.reserve_one();
            // Computed first, while the table's bucket is loaded.
            key = next_key(key, tokens, &[]);
            let slot = self.next_slot();
            let nodes = &self.nodes;
            let is_same = |slot: Slot| nodes[slot as usize].hash() == hash;
            if !self.by_hash.insert_new(seeded_hash(hash.0, self.seed), slot, is_same) {
                break;
            }
            self.put(Node {
                hash,
                key,
                parent: last,
                end,
                children: 0,
                flags: held,
            });
            self.add_child(last);
            last = slot;
            count += 1;
        }
        self.held[tier] += count as u64;
        self.held_anywhere += count;
        (count, last)
    }

    #[inline]
    fn add_child(&mut self, parent: Slot) {
        let above = &mut self.nodes[parent as usize];
        above.children = above.children.saturating_add(1);
    }

    /// The slot that the next block gets.
    #[inline]
    fn next_slot(&self) -> Slot {
        self.free.last().copied().unwrap_or(self.nodes.len() as Slot)
    }

    /// Writes a node into a free slot. [`Blocks::reserve_one`] must come first.
    #[inline]
    fn put(&mut self, node: Node) -> Slot {
        if let Some(slot) = self.free.pop() {
            self.nodes[slot as usize] = node;
            return slot;
        }
        self.nodes.push(node);
        (self.nodes.len() - 1) as Slot
    }

    /// Grows the storage if another block wouldn't fit.
    #[inline]
    fn reserve_one(&mut self) {
        let is_full = self.free.is_empty() && self.nodes.len() == self.nodes.capacity();
        if is_full || !self.by_hash.has_room() {
            self.grow();
        }
    }

    #[cold]
    fn grow(&mut self) {
        let len = self.nodes.len();
        if self.free.is_empty() && len == self.nodes.capacity() {
            // Doubling would leave half of a large mirror's memory unused.
            let more = self.expected.saturating_sub(len).max(len / 16 + 16);
            self.nodes.reserve_exact(more);
        }
        let blocks = (0..).zip(&self.nodes).filter(|(_, node)| !node.has(FREE | ROOT));
        let hashes = blocks.map(|(slot, node)| (seeded_hash(node.hash().0, self.seed), slot));
        self.by_hash.rebuild(self.nodes.capacity(), hashes);
        self.located = Location::NONE;
    }

    /// Copies of a block that a tier holds.
    #[inline]
    pub(crate) fn copies(&self, slot: Slot, tier: usize) -> u32 {
        let first = u32::from(self.get(slot).is_held(tier));
        if first == 0 || self.extra_copies.is_empty() {
            return first;
        }
        first + self.extra_copies.get(&(slot, tier as u8)).copied().unwrap_or(0)
    }

    /// Sets how many copies of a block a tier holds. Returns whether the block entered or left the tier.
    #[inline(always)]
    pub(crate) fn set_copies(&mut self, slot: Slot, tier: usize, copies: u32) -> bool {
        if copies > 1 || !self.extra_copies.is_empty() {
            self.set_extra_copies(slot, tier, copies);
        }
        let node = &mut self.nodes[slot as usize];
        let is_held = copies > 0;
        if node.is_held(tier) == is_held {
            return false;
        }
        let was_held_anywhere = node.is_held_anywhere();
        node.set_held(tier, is_held);
        if is_held {
            self.held[tier] += 1;
            self.held_anywhere += usize::from(!was_held_anywhere);
        } else {
            self.held[tier] -= 1;
            self.held_anywhere -= usize::from(!node.is_held_anywhere());
        }
        true
    }

    #[inline(never)]
    fn set_extra_copies(&mut self, slot: Slot, tier: usize, copies: u32) {
        if copies > 1 {
            self.extra_copies.insert((slot, tier as u8), copies - 1);
        } else {
            self.extra_copies.remove(&(slot, tier as u8));
        }
    }

    /// Whether a tier holds all engine blocks of the first canonical block that ends in `slot`. `false` if no canonical
    /// block ends there.
    #[inline]
    pub(super) fn is_complete(&self, slot: Slot, tier: usize) -> bool {
        let node = self.get(slot);
        let is_plain = || !node.has(DETAILS | LIMITED) && !self.get(node.parent()).has(DETAILS);
        node.is_held(tier) && (is_plain() || self.is_complete_across_blocks(slot, tier))
    }

    #[inline(never)]
    fn is_complete_across_blocks(&self, slot: Slot, tier: usize) -> bool {
        if self.key_count(slot) == 0 || !self.is_end(slot, tier) {
            return false;
        }
        let mut above = self.get(self.get(slot).parent());
        let start = above.end() - above.end() % self.block_size.tokens();
        while above.end() > start {
            if !above.is_held(tier) {
                return false;
            }
            above = self.get(above.parent());
        }
        true
    }

    /// Descendants that share a canonical block with `slot`, parents first.
    #[inline]
    pub(super) fn sharing_canonical_block(&self, slot: Slot) -> Vec<Slot> {
        if self.get(slot).has(DETAILS) {
            self.find_sharing_canonical_block(slot)
        } else {
            Vec::new()
        }
    }

    #[inline(never)]
    fn find_sharing_canonical_block(&self, slot: Slot) -> Vec<Slot> {
        let children = |slot| self.details(slot).map_or(&[][..], |d| &d.children);
        let canonical_end = self.get(slot).end().next_multiple_of(self.block_size.tokens());
        let mut found = children(slot).to_vec();
        let mut next = 0;
        while let Some(&block) = found.get(next) {
            if self.get(block).end() < canonical_end {
                found.extend_from_slice(children(block));
            }
            next += 1;
        }
        found
    }

    /// Frees an unused block, or makes it a ghost entry. Then frees the ancestors that became unused.
    #[inline(always)]
    pub(super) fn release(&mut self, slot: Slot) {
        let mut next = Some(slot);
        while let Some(slot) = next.filter(|s| self.is_disposable(*s)) {
            let node = self.get(slot);
            if !node.has(ROOT) && (self.keeps_ghosts || node.has(DROPPED)) {
                return self.add_ghost(slot);
            }
            next = self.free(slot);
        }
    }

    fn is_disposable(&self, slot: Slot) -> bool {
        let node = self.get(slot);
        node.is_unused() && !node.has(GHOST | FREE)
    }

    fn add_ghost(&mut self, slot: Slot) {
        self.set(slot, GHOST, true);
        self.ghosts.push_back(slot);
        // The blocks above a ghost entry count too, because a few ghost entries can keep many long chains.
        while self.len() - self.held_anywhere > MAX_GHOSTS
            && let Some(oldest) = self.ghosts.pop_front()
        {
            self.free_ghost(oldest);
        }
    }

    /// Frees a block if it is a ghost entry.
    pub(super) fn remove_ghost(&mut self, slot: Slot) {
        if self.get(slot).has(GHOST) {
            self.ghosts.retain(|s| *s != slot);
            self.free_ghost(slot);
        }
    }

    /// Frees a block that left the queue of ghost entries, unless it is in use again. Then frees the ancestors that
    /// became unused.
    fn free_ghost(&mut self, slot: Slot) {
        self.set(slot, GHOST, false);
        let mut next = Some(slot);
        while let Some(slot) = next.filter(|s| self.is_disposable(*s)) {
            next = self.free(slot);
        }
    }

    /// Frees an unused block. Returns the parent.
    #[inline(always)]
    fn free(&mut self, slot: Slot) -> Option<Slot> {
        let node = *self.get(slot);
        self.nodes[slot as usize].flags = FREE;
        self.free.push(slot);
        if node.has(ROOT) {
            self.roots.remove(&node.key());
            return None;
        }
        self.by_hash
            .remove(seeded_hash(node.hash().0, self.seed), slot, self.located);
        self.located = Location::NONE;
        if node.has(DETAILS) {
            self.details.remove(&slot);
        }
        if node.has(LIMITED) {
            *self.marks_mut(slot) = Marks::default();
        }
        let above = &mut self.nodes[node.parent as usize];
        if above.children < u16::MAX {
            above.children -= 1;
        }
        if above.has(DETAILS)
            && let Some(details) = self.details.get_mut(&node.parent)
        {
            details.children.retain(|s| *s != slot);
        }
        Some(node.parent)
    }

    /// Bytes of memory in use.
    pub(super) fn memory_bytes(&self) -> usize {
        let details = self.details.values().map(|d| {
            let identities: usize = d.tail_identities.iter().map(|i| size_of_val(i) + i.len()).sum();
            size_of::<Details>() + d.keys.capacity() * 8 + (d.tail.capacity() + d.children.capacity()) * 4 + identities
        });
        self.nodes.capacity() * size_of::<Node>()
            + (self.free.capacity() + self.ghosts.capacity()) * size_of::<Slot>()
            + self.marks.capacity() * size_of::<Marks>()
            + self.by_hash.memory_bytes()
            + self.details.allocation_size()
            + details.sum::<usize>()
            + self.extra_copies.allocation_size()
    }
}
