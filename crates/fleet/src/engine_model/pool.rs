//! The paged block pool with prefix caching: reference counts, copies of equal blocks, and a free queue in eviction
//! order.

use super::events::{CacheEvent, Medium};
use super::hash::{EngineHash, LookupMap};

/// Index of a physical block; block 0 is reserved as the engine's null block.
pub type BlockId = u32;

const NONE: u32 = u32::MAX;

#[derive(Clone, Copy)]
struct Block {
    hash: Option<EngineHash>,
    refs: u32,
    queued: bool,
    /// Whether the block belongs to sliding-window layers.
    is_window: bool,
    previous: u32,
    next: u32,
    /// Next physical copy of the same hash, in order of caching.
    next_copy: u32,
}

/// The key under which the pool finds the block of sliding-window layers with this hash, and the reverse.
fn window_key(hash: EngineHash) -> EngineHash {
    EngineHash(!hash.0)
}

/// The physical blocks of one worker's GPU cache.
///
/// A block without references is in the free queue, and keeps the content until the next allocation. Allocation takes
/// the head of the queue. Released blocks with a hash are appended to the tail, so the least recently released block is
/// evicted first. Blocks without a hash, which can't be hit, are put at the head (as in vLLM's `BlockPool.free_blocks`
/// since 0.24). A request's blocks are released last block first.
pub struct BlockPool {
    blocks: Vec<Block>,
    cached: LookupMap<EngineHash, u32>,
    head: u32,
    tail: u32,
    free: usize,
    copies: usize,
}

impl BlockPool {
    /// Creates a pool of `total` blocks, including the null block; `total` is at least 2.
    #[must_use]
    pub fn new(total: u32) -> Self {
        let empty = Block {
            hash: None,
            refs: 0,
            queued: false,
            is_window: false,
            previous: NONE,
            next: NONE,
            next_copy: NONE,
        };
        let mut pool = Self {
            blocks: vec![empty; total.max(2) as usize],
            cached: LookupMap::default(),
            head: NONE,
            tail: NONE,
            free: 0,
            copies: 0,
        };
        for id in 1..pool.blocks.len() as u32 {
            pool.insert_after(pool.tail, id);
        }
        pool
    }

    /// Number of blocks that can hold content.
    #[must_use]
    pub fn usable(&self) -> usize {
        self.blocks.len() - 1
    }

    /// Number of blocks without a reference, whether cached or not.
    #[must_use]
    pub fn free(&self) -> usize {
        self.free
    }

    /// Number of blocks with a hash, counting every copy.
    #[must_use]
    pub fn cached_copies(&self) -> usize {
        self.copies
    }

    /// Returns the oldest copy of `hash`.
    #[must_use]
    pub fn lookup(&self, hash: EngineHash) -> Option<BlockId> {
        self.cached.get(&hash).copied()
    }

    /// Returns the oldest copy of `hash` that belongs to sliding-window layers.
    #[must_use]
    pub(crate) fn lookup_window(&self, hash: EngineHash) -> Option<BlockId> {
        self.lookup(window_key(hash))
    }

    /// Whether a block is in the free queue.
    #[must_use]
    pub fn is_free(&self, id: BlockId) -> bool {
        self.blocks[id as usize].refs == 0
    }

    /// Adds a reference to a block, which then is out of the free queue.
    pub fn touch(&mut self, id: BlockId) {
        if self.blocks[id as usize].refs == 0 {
            self.unlink(id);
        }
        self.blocks[id as usize].refs += 1;
    }

    /// Allocates the block at the head of the free queue, with one reference. Returns the block with the hash of the
    /// evicted content, if any.
    ///
    /// Returns `None` if every block is in use.
    pub fn take(&mut self, events: &mut Vec<CacheEvent>) -> Option<(BlockId, Option<EngineHash>)> {
        let id = self.head;
        if id == NONE {
            return None;
        }
        self.unlink(id);
        let is_window = std::mem::take(&mut self.blocks[id as usize].is_window);
        let evicted = self.forget(id);
        if let Some(hash) = evicted {
            let (hash, medium) = if is_window {
                (window_key(hash), Medium::GpuWindow)
            } else {
                (hash, Medium::Gpu)
            };
            events.push(CacheEvent::Removed {
                hashes: vec![hash],
                medium,
            });
        }
        self.blocks[id as usize].refs = 1;
        Some((id, evicted.filter(|_| !is_window)))
    }

    /// Assigns a hash to a block in use. If the hash is cached already, the block becomes a further copy.
    pub fn cache(&mut self, id: BlockId, hash: EngineHash) {
        let block = &mut self.blocks[id as usize];
        debug_assert!(block.hash.is_none(), "a block is cached once between two allocations");
        block.hash = Some(hash);
        block.next_copy = NONE;
        self.copies += 1;
        match self.cached.get(&hash).copied() {
            None => {
                self.cached.insert(hash, id);
            }
            Some(first) => {
                let mut last = first;
                while self.blocks[last as usize].next_copy != NONE {
                    last = self.blocks[last as usize].next_copy;
                }
                self.blocks[last as usize].next_copy = id;
            }
        }
    }

    /// Like [`BlockPool::cache`], for a block of sliding-window layers.
    pub(crate) fn cache_window(&mut self, id: BlockId, hash: EngineHash) {
        self.cache(id, window_key(hash));
        self.blocks[id as usize].is_window = true;
    }

    /// Removes one reference from each block, in the order given. Blocks without further references enter the free
    /// queue in that order: cached blocks at the tail, the others at the head.
    pub fn release(&mut self, ids: impl Iterator<Item = BlockId>) {
        let mut last_in_front = NONE;
        for id in ids {
            let block = &mut self.blocks[id as usize];
            block.refs = block.refs.saturating_sub(1);
            if block.refs > 0 || block.queued {
                continue;
            }
            if block.hash.is_some() {
                self.insert_after(self.tail, id);
            } else {
                self.insert_after(last_in_front, id);
                last_in_front = id;
            }
        }
    }

    /// Removes all hashes. Returns `false` and does nothing if any block is in use.
    pub fn reset(&mut self) -> bool {
        if self.free != self.usable() {
            return false;
        }
        for block in &mut self.blocks {
            block.hash = None;
            block.is_window = false;
            block.next_copy = NONE;
        }
        self.cached.clear();
        self.copies = 0;
        true
    }

    /// Removes a block's hash from the lookup; other copies stay.
    fn forget(&mut self, id: BlockId) -> Option<EngineHash> {
        let hash = self.blocks[id as usize].hash.take()?;
        let after = std::mem::replace(&mut self.blocks[id as usize].next_copy, NONE);
        self.copies -= 1;
        let first = self.cached.get(&hash).copied()?;
        if first == id {
            if after == NONE {
                self.cached.remove(&hash);
            } else {
                self.cached.insert(hash, after);
            }
        } else {
            let mut at = first;
            while self.blocks[at as usize].next_copy != id {
                at = self.blocks[at as usize].next_copy;
            }
            self.blocks[at as usize].next_copy = after;
        }
        Some(hash)
    }

    /// Inserts a block into the free queue behind `before`, or at the head if that is [`NONE`].
    fn insert_after(&mut self, before: u32, id: BlockId) {
        let after = match before {
            NONE => std::mem::replace(&mut self.head, id),
            before => std::mem::replace(&mut self.blocks[before as usize].next, id),
        };
        match after {
            NONE => self.tail = id,
            after => self.blocks[after as usize].previous = id,
        }
        let block = &mut self.blocks[id as usize];
        block.previous = before;
        block.next = after;
        block.queued = true;
        self.free += 1;
    }

    fn unlink(&mut self, id: BlockId) {
        let Block { previous, next, .. } = self.blocks[id as usize];
        if previous == NONE {
            self.head = next;
        } else {
            self.blocks[previous as usize].next = next;
        }
        if next == NONE {
            self.tail = previous;
        } else {
            self.blocks[next as usize].previous = previous;
        }
        let block = &mut self.blocks[id as usize];
        block.previous = NONE;
        block.next = NONE;
        block.queued = false;
        self.free -= 1;
    }
}
