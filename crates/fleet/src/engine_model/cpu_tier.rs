//! The host-memory (CPU) tier of an engine's cache, after vLLM's `OffloadingConnector` (`offloading/scheduler.py` and
//! `kv_offload/cpu/manager.py`).
//!
//! - The tier evicts the least recently used request's chunks, the last chunk first.
//! - A request also offers the chunks that it finds on the GPU, unless it loads further chunks from the tier.
//! - Stores are published one step after the GPU cache.
//!
//! Unlike vLLM, the tier dates a request by its start, not by its end. It also stores the output, as vLLM does with
//! `offload_prompt_only=false`.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use cairn_blocks::Token;

use super::config::{CpuStorePolicy, CpuTierConfig};
use super::events::{CacheEvent, Medium};
use super::hash::{EngineHash, LookupMap};

/// A chunk of one or more blocks, with the data that a store event needs.
#[derive(Clone)]
pub(crate) struct Content {
    /// Hash of the last block, which identifies the chunk.
    pub(crate) hash: EngineHash,
    /// Hashes of the blocks before the last block.
    pub(crate) earlier: Vec<EngineHash>,
    pub(crate) parent: Option<EngineHash>,
    pub(crate) tokens: Vec<Token>,
    pub(crate) adapter: Option<Arc<str>>,
}

impl Content {
    fn into_event(self) -> CacheEvent {
        CacheEvent::Stored {
            hashes: self.earlier.into_iter().chain([self.hash]).collect(),
            parent: self.parent,
            tokens: self.tokens,
            medium: Medium::Cpu,
            adapter: self.adapter,
            salt: None,
        }
    }
}

struct Entry {
    earlier: Vec<EngineHash>,
    parent: Option<EngineHash>,
    rank: Rank,
    pins: u32,
}

/// A chunk's place in the order of eviction. The lowest rank goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// When the chunk's latest request began to offer chunks.
    stamp: u64,
    /// Number of chunks that this request offered earlier.
    position: Reverse<u32>,
}

impl Rank {
    /// The rank of the same request's next chunk.
    fn next(self) -> Self {
        let position = Reverse(self.position.0 + 1);
        Self { position, ..self }
    }
}

/// A chunk that a request has used.
struct Offer {
    hash: EngineHash,
    parent: Option<EngineHash>,
    /// `None` if the tier had the chunk at the time of the offer.
    content: Option<Content>,
}

impl From<Content> for Offer {
    fn from(content: Content) -> Self {
        Self {
            hash: content.hash,
            parent: content.parent,
            content: Some(content),
        }
    }
}

/// For [`CpuStorePolicy::OnSecondUse`]: number of block hashes remembered as used once, per block of capacity.
const SEEN_PER_BLOCK: usize = 4;

/// The chunks in one worker's host memory.
pub(crate) struct CpuTier {
    config: CpuTierConfig,
    /// Blocks per chunk.
    chunk: u32,
    /// Capacity in chunks.
    capacity: usize,
    entries: LookupMap<EngineHash, Entry>,
    /// Chunks in the order of eviction.
    order: BTreeSet<(Rank, EngineHash)>,
    clock: u64,
    pending: Vec<Offer>,
    /// Blocks in the GPU cache, kept to be stored here on eviction. Only filled for [`CpuStorePolicy::OnEviction`].
    contents: LookupMap<EngineHash, Content>,
    seen: LookupMap<EngineHash, ()>,
    seen_order: VecDeque<EngineHash>,
    pub(crate) stored: u64,
    pub(crate) evicted: u64,
}

impl CpuTier {
    pub(crate) fn new(config: CpuTierConfig, chunk: u32) -> Self {
        Self {
            config,
            chunk,
            capacity: (config.blocks / chunk).max(1) as usize,
            entries: LookupMap::default(),
            order: BTreeSet::new(),
            clock: 0,
            pending: Vec::new(),
            contents: LookupMap::default(),
            seen: LookupMap::default(),
            seen_order: VecDeque::new(),
            stored: 0,
            evicted: 0,
        }
    }

    /// Number of blocks.
    pub(crate) fn len(&self) -> usize {
        self.entries.len() * self.chunk as usize
    }

    /// Whether a chunk ends with the block at this index of a prompt.
    pub(crate) fn ends_chunk(&self, block: usize) -> bool {
        (block + 1).is_multiple_of(self.chunk as usize)
    }

    pub(crate) fn contains(&self, hash: EngineHash) -> bool {
        self.entries.contains_key(&hash)
    }

    /// Handles a chunk that became full on the GPU.
    pub(crate) fn gpu_stored(&mut self, content: Content) {
        match self.config.store {
            CpuStorePolicy::OnStore => self.pending.push(content.into()),
            CpuStorePolicy::OnEviction => {
                self.contents.insert(content.hash, content);
            }
            CpuStorePolicy::OnSecondUse => {
                if self.seen.insert(content.hash, ()).is_some() {
                    self.pending.push(content.into());
                    return;
                }
                self.seen_order.push_back(content.hash);
                if self.seen_order.len() > self.capacity * SEEN_PER_BLOCK
                    && let Some(oldest) = self.seen_order.pop_front()
                {
                    self.seen.remove(&oldest);
                }
            }
        }
    }

    /// Handles a cache hit on a GPU block.
    pub(crate) fn gpu_hit(&mut self, content: impl FnOnce() -> Content, hash: EngineHash) {
        if let Some(entry) = self.entries.get(&hash) {
            self.pending.push(Offer {
                hash,
                parent: entry.parent,
                content: None,
            });
        } else if self.config.store != CpuStorePolicy::OnEviction {
            self.pending.push(content().into());
        }
    }

    /// Handles the eviction of a block's last GPU copy.
    pub(crate) fn gpu_evicted(&mut self, hash: EngineHash) {
        if let Some(content) = self.contents.remove(&hash) {
            self.pending.push(content.into());
        }
    }

    /// Whether there are stores to carry out in the next step.
    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Carries out the stores that the previous step queued, and returns how many blocks were added.
    pub(crate) fn apply_pending(&mut self, events: &mut Vec<CacheEvent>) -> usize {
        let pending = std::mem::take(&mut self.pending);
        let mut stored = self.apply(pending, events);
        // Real engines report completions in no fixed order. Sorting by hash is as arbitrary, but repeatable.
        stored.sort_by_key(|content| content.hash);
        let count = stored.len();
        events.extend(stored.into_iter().map(Content::into_event));
        count
    }

    /// Makes room for the consecutive chunks of a fetch, which then are the most recently used ones.
    pub(crate) fn promote(&mut self, contents: impl Iterator<Item = Content>, events: &mut Vec<CacheEvent>) {
        let mut offers = Vec::from_iter(contents.map(Offer::from));
        if let Some(first) = offers.first_mut() {
            // Otherwise the chunks would inherit the age of an earlier request.
            first.parent = None;
        }
        let stored = self.apply(offers, events);
        events.extend(stored.into_iter().map(Content::into_event));
    }

    /// Publishes the evictions that the offers cause, and returns the added chunks.
    fn apply(&mut self, offers: Vec<Offer>, events: &mut Vec<CacheEvent>) -> Vec<Content> {
        let mut stored: Vec<Content> = Vec::new();
        let mut removed = Vec::new();
        let mut previous = None;
        for offer in offers {
            let rank = self.rank_of(&offer, previous);
            previous = Some((offer.hash, rank));
            if let Some(entry) = self.entries.get_mut(&offer.hash) {
                self.order.remove(&(entry.rank, offer.hash));
                self.order.insert((rank, offer.hash));
                entry.rank = rank;
                continue;
            }
            let Some(content) = offer.content else { continue };
            if self.entries.len() >= self.capacity {
                match self.evict_one() {
                    Some((hash, _)) if stored.iter().any(|c| c.hash == hash) => stored.retain(|c| c.hash != hash),
                    Some((hash, earlier)) => {
                        removed.extend(earlier);
                        removed.push(hash);
                    }
                    None => continue,
                }
            }
            self.entries.insert(
                content.hash,
                Entry {
                    earlier: content.earlier.clone(),
                    parent: content.parent,
                    rank,
                    pins: 0,
                },
            );
            self.order.insert((rank, content.hash));
            self.stored += u64::from(self.chunk);
            stored.push(content);
        }
        if !removed.is_empty() {
            events.push(CacheEvent::Removed {
                hashes: removed,
                medium: Medium::Cpu,
            });
        }
        stored
    }

    /// Protects a chunk that a request loads. The loaded chunks are offered when they reach the GPU.
    pub(crate) fn pin(&mut self, hash: EngineHash) {
        let Some(entry) = self.entries.get_mut(&hash) else {
            return;
        };
        entry.pins += 1;
        // The latest offers are this request's GPU hits. vLLM leaves them out, so they age in the tier.
        let mut parent = entry.parent;
        while let Some(hit) = self.pending.pop_if(|offer| Some(offer.hash) == parent) {
            parent = hit.parent;
        }
    }

    pub(crate) fn unpin(&mut self, hash: EngineHash) {
        if let Some(entry) = self.entries.get_mut(&hash) {
            entry.pins = entry.pins.saturating_sub(1);
        }
    }

    /// Removes all blocks. Like real engines, the tier publishes no event for this.
    pub(crate) fn clear(&mut self) {
        self.entries.clear();
        self.order.clear();
        self.forget_gpu();
    }

    /// Drops queued stores after the GPU cache was cleared.
    pub(crate) fn forget_gpu(&mut self) {
        self.pending.clear();
        self.contents.clear();
    }

    /// The rank that an offer gives its chunk. `previous` is the hash and the rank of the step's previous offer.
    fn rank_of(&mut self, offer: &Offer, previous: Option<(EngineHash, Rank)>) -> Rank {
        if let Some((_, rank)) = previous.filter(|(hash, _)| Some(*hash) == offer.parent) {
            return rank.next();
        }
        // A new chunk continues what its request has offered in earlier steps.
        if self.config.store != CpuStorePolicy::OnEviction
            && !self.contains(offer.hash)
            && let Some(parent) = offer.parent.and_then(|parent| self.entries.get(&parent))
        {
            return parent.rank.next();
        }
        self.clock += 1;
        Rank {
            stamp: self.clock,
            position: Reverse(0),
        }
    }

    /// Evicts the chunk with the lowest rank. Returns the hash of the chunk's last block, and the earlier hashes.
    fn evict_one(&mut self) -> Option<(EngineHash, Vec<EngineHash>)> {
        let is_idle = |hash| self.entries.get(hash).is_some_and(|entry| entry.pins == 0);
        let &(rank, hash) = self.order.iter().find(|(_, hash)| is_idle(hash))?;
        self.order.remove(&(rank, hash));
        let entry = self.entries.remove(&hash)?;
        self.evicted += u64::from(self.chunk);
        Some((hash, entry.earlier))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tier(blocks: u32) -> CpuTier {
        let store = CpuStorePolicy::OnStore;
        CpuTier::new(CpuTierConfig { blocks, store }, 1)
    }

    /// Chunks 10 to 19 are one prompt, 20 to 29 another, and so on.
    fn chunk(number: u64) -> Content {
        Content {
            hash: EngineHash(number),
            earlier: Vec::new(),
            parent: (!number.is_multiple_of(10)).then(|| EngineHash(number - 1)),
            tokens: Vec::new(),
            adapter: None,
        }
    }

    fn hit(tier: &mut CpuTier, numbers: std::ops::Range<u64>) {
        numbers.for_each(|number| tier.gpu_hit(|| chunk(number), EngineHash(number)));
    }

    /// Ends a step in which these chunks reached the GPU. Returns all chunks of the tier.
    fn step(tier: &mut CpuTier, numbers: std::ops::Range<u64>) -> Vec<u64> {
        numbers.for_each(|number| tier.gpu_stored(chunk(number)));
        tier.apply_pending(&mut Vec::new());
        (0..100).filter(|number| tier.contains(EngineHash(*number))).collect()
    }

    #[test]
    fn full_tier_evicts_the_end_of_a_prompt_first() {
        let mut tier = tier(5);
        step(&mut tier, 10..12);
        step(&mut tier, 12..14);
        assert_eq!(step(&mut tier, 20..24), [10, 20, 21, 22, 23]);
    }

    #[test]
    fn gpu_hits_are_stored_again_after_their_eviction() {
        let mut tier = tier(4);
        step(&mut tier, 10..13);
        step(&mut tier, 20..23);
        hit(&mut tier, 10..13);
        assert_eq!(step(&mut tier, 13..14), [10, 11, 12, 13]);
    }

    #[test]
    fn gpu_hits_before_a_load_keep_their_age() {
        let mut tier = tier(6);
        step(&mut tier, 10..14);
        step(&mut tier, 20..22);
        hit(&mut tier, 10..12);
        (12..14).for_each(|number| tier.pin(EngineHash(number)));
        step(&mut tier, 0..0);
        (12..14).for_each(|number| tier.unpin(EngineHash(number)));
        step(&mut tier, 12..14);
        assert_eq!(step(&mut tier, 30..32), [12, 13, 20, 21, 30, 31]);
    }
}
