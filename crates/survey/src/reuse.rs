//! Finds where a block was when a worker stored it: nowhere, on another worker, or evicted some time ago.
//!
//! Evicted blocks are ordered by the eviction of the last copy. So a block's place in that order is the memory that
//! would have kept the block. The engines' own evictions give the order, which thus reflects the cache hits, which have
//! no event.
//!
//! Large fleets are sampled by key. All copies of a block have one key, so the shares in a sample hold for all blocks.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

/// Evictions that share one counter. A place in the order is exact to half of this.
const BUCKET: u32 = 64;

/// Where a block was. Amounts are blocks of the whole fleet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Found {
    /// Not in the sample, or on the same worker.
    Nowhere,
    /// Not seen before.
    New,
    /// On another worker.
    Elsewhere,
    /// Evicted. The value is the number of blocks that were evicted later.
    Evicted(u64),
}

#[derive(Clone, Copy)]
enum Block {
    /// Cached. The value is the number of workers that hold the block.
    Held(u32),
    /// Evicted. The value is the eviction's sequence number.
    Evicted(u32),
}

/// The sampled blocks of a pool.
#[derive(Default)]
pub(crate) struct Reuse {
    /// Number of trailing zero bits that a key needs to be in the sample.
    shift: u32,
    blocks: HashMap<u64, Block>,
    /// For each worker, the key and the number of copies of each hash.
    workers: HashMap<u32, HashMap<u64, (u64, u32)>>,
    /// Sum of the sizes of these tables.
    copies: usize,
    /// Blocks with at least one copy.
    held: usize,
    /// Evicted blocks in each bucket of numbers.
    buckets: Vec<u32>,
    next_number: u32,
}

impl Reuse {
    /// Number of blocks that each sampled block stands for.
    pub(crate) fn weight(&self) -> u64 {
        1 << self.shift
    }

    /// Distinct blocks that workers hold.
    pub(crate) fn distinct(&self) -> u64 {
        self.held as u64 * self.weight()
    }

    /// Further copies of these blocks.
    pub(crate) fn duplicates(&self) -> u64 {
        (self.copies - self.held) as u64 * self.weight()
    }

    /// All distinct blocks that were seen.
    pub(crate) fn seen(&self) -> u64 {
        self.blocks.len() as u64 * self.weight()
    }

    pub(crate) fn entries(&self) -> usize {
        self.blocks.len() + self.copies
    }

    fn is_sampled(&self, key: u64) -> bool {
        key.trailing_zeros() >= self.shift
    }

    /// A worker has stored a block under its own `hash`.
    pub(crate) fn store(&mut self, worker: u32, hash: u64, key: u64) -> Found {
        if !self.is_sampled(key) {
            return Found::Nowhere;
        }
        let (_, copies) = self.workers.entry(worker).or_default().entry(hash).or_insert((key, 0));
        *copies = copies.saturating_add(1);
        if *copies > 1 {
            return Found::Nowhere;
        }
        self.copies += 1;
        match self.blocks.insert(key, Block::Held(1)) {
            Some(Block::Held(holders)) => {
                self.blocks.insert(key, Block::Held(holders + 1));
                Found::Elsewhere
            }
            Some(Block::Evicted(number)) => {
                self.held += 1;
                let at = (number / BUCKET) as usize;
                self.buckets[at] -= 1;
                let later = self.buckets[at + 1..].iter().sum::<u32>() + self.buckets[at] / 2;
                Found::Evicted(u64::from(later + 1) * self.weight())
            }
            None => {
                self.held += 1;
                Found::New
            }
        }
    }

    /// A worker has removed one copy. `key` is for a block from before the survey, if the hash tells the key.
    pub(crate) fn remove(&mut self, worker: u32, hash: u64, key: Option<u64>) {
        if key.is_some_and(|key| !self.is_sampled(key)) {
            return;
        }
        match self.workers.entry(worker).or_default().entry(hash) {
            Entry::Occupied(mut copies) if copies.get().1 > 1 => copies.get_mut().1 -= 1,
            Entry::Occupied(last) => {
                let (key, _) = last.remove();
                self.release(key);
            }
            Entry::Vacant(_) => {
                if let Some(key) = key.filter(|key| !matches!(self.blocks.get(key), Some(Block::Held(_)))) {
                    self.evict(key);
                }
            }
        }
    }

    /// A worker has lost its cache. No routing would have kept blocks that only this worker had.
    pub(crate) fn clear(&mut self, worker: u32) {
        for (key, _) in self.workers.remove(&worker).unwrap_or_default().into_values() {
            self.release(key);
            if let Some(Block::Evicted(number)) = self.blocks.get(&key).copied() {
                self.buckets[(number / BUCKET) as usize] -= 1;
                self.blocks.remove(&key);
            }
        }
    }

    fn release(&mut self, key: u64) {
        self.copies -= 1;
        match self.blocks.get_mut(&key) {
            Some(Block::Held(holders)) if *holders > 1 => *holders -= 1,
            Some(_) | None => {
                self.held -= 1;
                self.evict(key);
            }
        }
    }

    fn evict(&mut self, key: u64) {
        // Numbers whose blocks have returned are free.
        if self.next_number as usize > 2 * self.blocks.len() + 1_024 {
            self.renumber();
        }
        let number = self.take_number();
        if let Some(Block::Evicted(earlier)) = self.blocks.insert(key, Block::Evicted(number)) {
            self.buckets[(earlier / BUCKET) as usize] -= 1;
        }
    }

    fn take_number(&mut self) -> u32 {
        let (number, at) = (self.next_number, (self.next_number / BUCKET) as usize);
        self.buckets.resize(at + 1, 0);
        self.buckets[at] += 1;
        self.next_number += 1;
        number
    }

    fn renumber(&mut self) {
        let evicted = self.blocks.iter().filter_map(|(key, block)| match block {
            Block::Evicted(number) => Some((*number, *key)),
            Block::Held(_) => None,
        });
        let mut evicted: Vec<(u32, u64)> = evicted.collect();
        evicted.sort_unstable();
        (self.buckets, self.next_number) = (Vec::new(), 0);
        for (_, key) in evicted {
            let number = self.take_number();
            self.blocks.insert(key, Block::Evicted(number));
        }
    }

    /// Halves the sample.
    pub(crate) fn shrink(&mut self) {
        // The cap keeps the weights from overflowing, and is far above what any fleet needs.
        let shift = (self.shift + 1).min(24);
        let stays = |key: u64| shift > self.shift && key.trailing_zeros() >= shift;
        self.blocks.retain(|key, _| stays(*key));
        self.blocks.shrink_to_fit();
        for hashes in self.workers.values_mut() {
            hashes.retain(|_, (key, _)| stays(*key));
            hashes.shrink_to_fit();
        }
        self.shift = shift;
        self.copies = self.workers.values().map(HashMap::len).sum();
        self.held = (self.blocks.values().filter(|block| matches!(block, Block::Held(_)))).count();
        self.renumber();
    }
}
