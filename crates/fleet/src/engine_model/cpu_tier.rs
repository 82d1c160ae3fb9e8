//! The host-memory (CPU) tier of an engine's cache. The tier evicts the least recently used block, and publishes stores
//! one step after the GPU cache.

use std::collections::{BTreeMap, VecDeque};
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

struct Entry {
    earlier: Vec<EngineHash>,
    stamp: u64,
    pins: u32,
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
    /// Blocks by time of last use, oldest first.
    order: BTreeMap<u64, EngineHash>,
    clock: u64,
    pending: Vec<Content>,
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
            order: BTreeMap::new(),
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
            CpuStorePolicy::OnStore => self.pending.push(content),
            CpuStorePolicy::OnEviction => {
                self.contents.insert(content.hash, content);
            }
            CpuStorePolicy::OnSecondUse => {
                if self.seen.insert(content.hash, ()).is_some() {
                    self.pending.push(content);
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
        if self.contains(hash) {
            self.use_now(hash);
        } else if self.config.store == CpuStorePolicy::OnSecondUse {
            self.pending.push(content());
        }
    }

    /// Handles the eviction of a block's last GPU copy.
    pub(crate) fn gpu_evicted(&mut self, hash: EngineHash) {
        if let Some(content) = self.contents.remove(&hash) {
            self.pending.push(content);
        }
    }

    /// Whether there are stores to carry out in the next step.
    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Carries out the stores that the previous step queued, and returns how many blocks were added.
    pub(crate) fn apply_pending(&mut self, events: &mut Vec<CacheEvent>) -> usize {
        let pending = std::mem::take(&mut self.pending);
        let mut stored: Vec<Content> = Vec::with_capacity(pending.len());
        let mut removed = Vec::new();
        for content in pending {
            if self.contains(content.hash) {
                self.use_now(content.hash);
                continue;
            }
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
            self.clock += 1;
            self.entries.insert(
                content.hash,
                Entry {
                    earlier: content.earlier.clone(),
                    stamp: self.clock,
                    pins: 0,
                },
            );
            self.order.insert(self.clock, content.hash);
            self.stored += u64::from(self.chunk);
            stored.push(content);
        }
        if !removed.is_empty() {
            events.push(CacheEvent::Removed {
                hashes: removed,
                medium: Medium::Cpu,
            });
        }
        // Real engines report completions in no fixed order. Sorting by hash is as arbitrary, but repeatable.
        stored.sort_by_key(|content| content.hash);
        let count = stored.len();
        events.extend(stored.into_iter().map(|content| CacheEvent::Stored {
            hashes: content.earlier.into_iter().chain([content.hash]).collect(),
            parent: content.parent,
            tokens: content.tokens,
            medium: Medium::Cpu,
            adapter: content.adapter,
            salt: None,
        }));
        count
    }

    pub(crate) fn use_now(&mut self, hash: EngineHash) {
        if let Some(entry) = self.entries.get_mut(&hash) {
            self.order.remove(&entry.stamp);
            self.clock += 1;
            entry.stamp = self.clock;
            self.order.insert(self.clock, hash);
        }
    }

    pub(crate) fn pin(&mut self, hash: EngineHash) {
        self.use_now(hash);
        if let Some(entry) = self.entries.get_mut(&hash) {
            entry.pins += 1;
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

    /// Evicts the least recently used chunk. Returns the hash of the chunk's last block, and the earlier hashes.
    fn evict_one(&mut self) -> Option<(EngineHash, Vec<EngineHash>)> {
        let (stamp, hash) = self
            .order
            .iter()
            .map(|(stamp, hash)| (*stamp, *hash))
            .find(|(_, hash)| self.entries.get(hash).is_some_and(|entry| entry.pins == 0))?;
        self.order.remove(&stamp);
        let entry = self.entries.remove(&hash)?;
        self.evicted += u64::from(self.chunk);
        Some((hash, entry.earlier))
    }
}
