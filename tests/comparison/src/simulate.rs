//! Simulates the caches of all workers, and writes the event log with the expected query results.

use rand::RngExt;
use rand::rngs::SmallRng;
use rustc_hash::FxHashMap;

use crate::log::{BlockId, Event, Log, NONE, checksum};
use crate::trace::Request;

/// Blocks of one prefill step: 8,192 tokens.
const STEP_BLOCKS: usize = 512;
/// Share of requests that go to the worker with the longest cached prefix; the others go to a random worker, as with
/// load balancing.
const PREFIX_ROUTED: f64 = 0.7;

/// Number, size and eviction of the caches.
pub struct Caches {
    /// Number of workers.
    pub workers: u32,
    /// Blocks per cache.
    pub capacity: u32,
    /// Share of evictions that take a random block instead of the least recently used block. Random evictions leave
    /// holes in cached chains.
    pub holes: f64,
}

/// Runs `requests` on the caches and returns the event log.
pub fn simulate(caches: &Caches, requests: &[Request], rng: &mut SmallRng) -> Log {
    let mut run = Run::new(caches);
    let mut block_ids: FxHashMap<(BlockId, u64), BlockId> = FxHashMap::default();
    for (n, request) in requests.iter().enumerate() {
        let decoded = (0..u64::from(request.output_blocks)).map(|i| 1 << 52 | (n as u64) << 20 | i);
        let words = request.words.iter().copied().chain(decoded);
        let mut parent = NONE;
        let chain: Vec<BlockId> = words
            .take(caches.capacity as usize)
            .map(|word| {
                parent = *block_ids
                    .entry((parent, word))
                    .or_insert_with(|| run.log.blocks.push(parent, word));
                parent
            })
            .collect();
        let prompt = request.words.len().min(chain.len());
        if prompt > 0 {
            run.request(rng, &chain, prompt);
        }
    }
    run.log.memberships = run.caches.iter().map(|c| c.slots_of.len() as u64).sum();
    run.log
}

#[derive(Clone, Copy)]
struct Slot {
    block: BlockId,
    /// Neighbours in the LRU list; `NONE` at the ends.
    newer: u32,
    older: u32,
    /// Used by the current request, and therefore not in the LRU list.
    in_use: bool,
}

/// The cache of one worker.
#[derive(Default)]
struct Cache {
    slots_of: FxHashMap<BlockId, u32>,
    slots: Vec<Slot>,
    free: Vec<u32>,
    newest: u32,
    oldest: u32,
}

impl Cache {
    fn new() -> Self {
        Self {
            newest: NONE,
            oldest: NONE,
            ..Self::default()
        }
    }

    fn unlink(&mut self, slot: u32) {
        let Slot { newer, older, .. } = self.slots[slot as usize];
        match newer {
            NONE => self.newest = older,
            _ => self.slots[newer as usize].older = older,
        }
        match older {
            NONE => self.oldest = newer,
            _ => self.slots[older as usize].newer = newer,
        }
    }

    fn link_newest(&mut self, slot: u32) {
        let older = self.newest;
        let entry = &mut self.slots[slot as usize];
        (entry.newer, entry.older) = (NONE, older);
        match older {
            NONE => self.oldest = slot,
            _ => self.slots[older as usize].newer = slot,
        }
        self.newest = slot;
    }

    /// Marks a block as in use. Returns whether the block is cached.
    fn take_into_use(&mut self, block: BlockId) -> bool {
        let Some(&slot) = self.slots_of.get(&block) else {
            return false;
        };
        if !self.slots[slot as usize].in_use {
            self.unlink(slot);
            self.slots[slot as usize].in_use = true;
        }
        true
    }

    fn insert_in_use(&mut self, block: BlockId) {
        let entry = Slot {
            block,
            newer: NONE,
            older: NONE,
            in_use: true,
        };
        let slot = match self.free.pop() {
            Some(slot) => {
                self.slots[slot as usize] = entry;
                slot
            }
            None => {
                self.slots.push(entry);
                self.slots.len() as u32 - 1
            }
        };
        self.slots_of.insert(block, slot);
    }

    fn release(&mut self, block: BlockId) {
        if let Some(&slot) = self.slots_of.get(&block)
            && self.slots[slot as usize].in_use
        {
            self.slots[slot as usize].in_use = false;
            self.link_newest(slot);
        }
    }

    /// Evicts the least recently used block, or a random block that isn't in use.
    fn evict(&mut self, rng: &mut SmallRng, random: bool) -> Option<BlockId> {
        if self.oldest == NONE {
            return None;
        }
        let slot = if random {
            // Terminates: the LRU list is not empty.
            loop {
                let slot = rng.random_range(0..self.slots.len() as u32);
                let entry = &self.slots[slot as usize];
                if !entry.in_use && self.slots_of.get(&entry.block) == Some(&slot) {
                    break slot;
                }
            }
        } else {
            self.oldest
        };
        self.unlink(slot);
        let block = self.slots[slot as usize].block;
        self.slots_of.remove(&block);
        self.free.push(slot);
        Some(block)
    }
}

/// The reference for query results: for each block a bit set of the workers that have the block.
struct Reference {
    words: usize,
    held: Vec<u64>,
}

impl Reference {
    fn set(&mut self, block: BlockId, worker: u32, held: bool) {
        let at = block as usize * self.words + worker as usize / 64;
        if self.held.len() <= at {
            self.held.resize((block as usize + 1) * self.words, 0);
        }
        let bit = 1 << (worker % 64);
        if held {
            self.held[at] |= bit;
        } else {
            self.held[at] &= !bit;
        }
    }

    /// Number of leading blocks of a chain that each worker has.
    fn depths(&self, workers: u32, chain: &[BlockId]) -> Vec<u32> {
        let mut matching: Vec<u32> = (0..workers).collect();
        let mut depths = vec![0; workers as usize];
        for block in chain {
            let row = self.held.get(*block as usize * self.words..).unwrap_or(&[]);
            matching.retain(|w| row.get(*w as usize / 64).is_some_and(|word| word >> (w % 64) & 1 == 1));
            if matching.is_empty() {
                break;
            }
            for worker in &matching {
                depths[*worker as usize] += 1;
            }
        }
        depths
    }
}

struct Run {
    log: Log,
    caches: Vec<Cache>,
    holes: f64,
    reference: Reference,
}

impl Run {
    fn new(caches: &Caches) -> Self {
        Self {
            log: Log {
                workers: caches.workers,
                capacity: caches.capacity,
                ..Log::default()
            },
            caches: (0..caches.workers).map(|_| Cache::new()).collect(),
            holes: caches.holes,
            reference: Reference {
                words: caches.workers.div_ceil(64) as usize,
                held: Vec::new(),
            },
        }
    }

    fn request(&mut self, rng: &mut SmallRng, chain: &[BlockId], prompt: usize) {
        let workers = self.log.workers;
        let depths = self.reference.depths(workers, &chain[..prompt]);
        let best = depths.iter().copied().max().unwrap_or(0);
        let blocks = self.log.keep(&chain[..prompt]);
        self.log.events.push(Event::Match {
            blocks,
            expected: checksum((0..).zip(depths.iter().copied())),
            best,
        });
        let worker = if rng.random_bool(PREFIX_ROUTED) {
            let start = rng.random_range(0..workers);
            let order = (0..workers).map(|i| (i + start) % workers);
            order.max_by_key(|w| depths[*w as usize]).unwrap_or(start)
        } else {
            rng.random_range(0..workers)
        };
        for block in chain {
            self.caches[worker as usize].take_into_use(*block);
        }
        // The prompt is computed in steps, the output block by block.
        let mut at = 0;
        while at < chain.len() {
            let end = if at < prompt {
                (at + STEP_BLOCKS).min(prompt)
            } else {
                at + 1
            };
            let cache = &self.caches[worker as usize];
            let missing = chain[at..end]
                .iter()
                .filter(|b| !cache.slots_of.contains_key(b))
                .count();
            if missing > 0 {
                self.evict(rng, worker, missing);
                self.store(worker, &chain[at..end]);
            }
            at = end;
        }
        // In reverse order, so that the end of the chain is evicted first.
        for block in chain.iter().rev() {
            self.caches[worker as usize].release(*block);
        }
    }

    /// Evicts until the cache has space for `blocks` blocks.
    fn evict(&mut self, rng: &mut SmallRng, worker: u32, blocks: usize) {
        let cache = &mut self.caches[worker as usize];
        let mut evicted = Vec::new();
        while cache.slots_of.len() + blocks > self.log.capacity as usize {
            let random = self.holes > 0.0 && rng.random_bool(self.holes);
            let Some(block) = cache.evict(rng, random) else { break };
            self.reference.set(block, worker, false);
            evicted.push(block);
        }
        if !evicted.is_empty() {
            self.log.changes += evicted.len() as u64;
            let blocks = self.log.keep(&evicted);
            self.log.events.push(Event::Remove { worker, blocks });
        }
    }

    /// Stores the blocks of a part of a chain that aren't cached, with one event per contiguous range.
    fn store(&mut self, worker: u32, part: &[BlockId]) {
        let mut rest = part;
        while let Some(start) = rest.iter().position(|b| !self.has(worker, *b)) {
            rest = &rest[start..];
            let len = rest.iter().position(|b| self.has(worker, *b)).unwrap_or(rest.len());
            let (range, after) = rest.split_at(len);
            for block in range {
                self.caches[worker as usize].insert_in_use(*block);
                self.reference.set(*block, worker, true);
            }
            self.log.changes += len as u64;
            let blocks = self.log.keep(range);
            self.log.events.push(Event::Store { worker, blocks });
            rest = after;
        }
    }

    fn has(&self, worker: u32, block: BlockId) -> bool {
        self.caches[worker as usize].slots_of.contains_key(&block)
    }
}
