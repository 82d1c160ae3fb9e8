//! Replays requests against a store with LMCache's access pattern, against LRU, and against the clairvoyant optimum.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Duration;

use cairn_retention::{FileRetention, Retention};

const BLOCK_BYTES: u64 = 1 << 20;

#[derive(Clone, Debug)]
pub struct Request {
    pub at: Duration,
    pub tokens: u64,
    /// A block is only useful with all preceding blocks.
    pub blocks: Vec<u64>,
}

/// Tokens of all requests, and how many tokens were found.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hits {
    found: u64,
    all: u64,
}

impl Hits {
    pub fn percent(self) -> f64 {
        100.0 * self.found as f64 / self.all.max(1) as f64
    }

    fn add(&mut self, request: &Request, blocks: usize, block_tokens: u64) {
        self.found += (blocks as u64 * block_tokens).min(request.tokens);
        self.all += request.tokens;
    }
}

/// Hits of all requests and of the second half.
#[derive(Clone, Copy, Debug, Default)]
pub struct Result {
    pub all: Hits,
    pub second_half: Hits,
}

/// Runs `serve`, which returns the number of leading blocks that were found, for each request.
fn run(requests: &[Request], block_tokens: u64, mut serve: impl FnMut(usize, &Request) -> usize) -> Result {
    let mut result = Result::default();
    for (i, request) in requests.iter().enumerate() {
        let blocks = serve(i, request);
        result.all.add(request, blocks, block_tokens);
        if i >= requests.len() / 2 {
            result.second_half.add(request, blocks, block_tokens);
        }
    }
    result
}

/// A store with `Retention`. An engine looks for all blocks of a prompt, reads the blocks up to the first that is
/// missing, and stores the others.
pub struct Store {
    retention: Retention,
    stored: HashSet<u64>,
    capacity: u64,
}

impl Store {
    pub fn new(blocks: usize) -> Self {
        let capacity = blocks as u64 * BLOCK_BYTES;
        Self {
            retention: Retention::new(capacity),
            stored: HashSet::new(),
            capacity,
        }
    }

    /// Returns how many leading blocks were found.
    pub fn serve(&mut self, at: Duration, blocks: &[u64]) -> usize {
        for key in blocks {
            if self.stored.contains(key) {
                self.retention.hit(*key, at);
            } else {
                self.retention.miss(*key, at);
            }
        }
        let found = blocks.iter().take_while(|key| self.stored.contains(key)).count();
        for key in &blocks[..found] {
            self.retention.hit(*key, at);
        }
        let mut evicted = Vec::new();
        for key in &blocks[found..] {
            self.stored.insert(*key);
            self.retention.insert(*key, BLOCK_BYTES, at, &|_| false, &mut evicted);
            for key in evicted.drain(..) {
                assert!(self.stored.remove(&key), "evicted a key that isn't stored");
            }
        }
        assert_eq!(self.retention.bytes(), self.stored.len() as u64 * BLOCK_BYTES);
        assert!(self.retention.bytes() <= self.capacity);
        found
    }
}

pub fn retention(requests: &[Request], block_tokens: u64, capacity: usize) -> Result {
    let mut store = Store::new(capacity);
    run(requests, block_tokens, |_, request| {
        store.serve(request.at, &request.blocks)
    })
}

/// A directory. An engine writes the missing files of a prompt, except those that its own LRU cache has. That cache is a third of the
/// directory. Only hits in the directory count, as after a restart of the engine.
pub fn directory(requests: &[Request], block_tokens: u64, capacity: usize) -> Result {
    let mut retention = FileRetention::new(capacity as u64 * BLOCK_BYTES);
    let mut engine = Lru::new(capacity / 3);
    let mut files = HashSet::new();
    run(requests, block_tokens, |_, request| {
        let found = request.blocks.iter().take_while(|key| files.contains(*key)).count();
        retention.used(&request.blocks);
        for key in &request.blocks[engine.serve(&request.blocks)..] {
            if files.insert(*key) {
                retention.set_bytes(*key, BLOCK_BYTES);
            }
        }
        for key in retention.sweep() {
            assert!(files.remove(&key), "deleted a file that doesn't exist");
        }
        assert!(files.len() <= capacity);
        found
    })
}

/// The least recently used block is evicted. Of one prompt, the last block counts as the least recent.
#[derive(Default)]
struct Lru {
    capacity: usize,
    used_at: HashMap<u64, u64>,
    by_use: BTreeMap<u64, u64>,
    uses: u64,
}

impl Lru {
    fn new(capacity: usize) -> Self {
        Self {
            capacity,
            ..Self::default()
        }
    }

    /// Returns how many leading blocks were found.
    fn serve(&mut self, blocks: &[u64]) -> usize {
        let found = blocks.iter().take_while(|key| self.used_at.contains_key(*key)).count();
        for key in blocks.iter().rev() {
            self.uses += 1;
            if let Some(before) = self.used_at.insert(*key, self.uses) {
                self.by_use.remove(&before);
            }
            self.by_use.insert(self.uses, *key);
        }
        while self.by_use.len() > self.capacity {
            let (_, key) = self.by_use.pop_first().unwrap();
            self.used_at.remove(&key);
        }
        found
    }
}

pub fn lru(requests: &[Request], block_tokens: u64, capacity: usize) -> Result {
    let mut cache = Lru::new(capacity);
    run(requests, block_tokens, |_, request| cache.serve(&request.blocks))
}

/// Knows the future: the block whose next use is farthest away is evicted. Within a prompt, the last block goes first.
pub fn optimum(requests: &[Request], block_tokens: u64, capacity: usize) -> Result {
    let mut next_use = HashMap::new();
    let mut next_uses: Vec<Vec<usize>> = requests
        .iter()
        .enumerate()
        .rev()
        .map(|(i, request)| {
            let next = |key: &u64| next_use.insert(*key, i).unwrap_or(usize::MAX);
            request.blocks.iter().map(next).collect()
        })
        .collect();
    next_uses.reverse();
    let (mut stored, mut by_next_use) = (HashMap::new(), BTreeSet::new());
    run(requests, block_tokens, |i, request| {
        let found = request
            .blocks
            .iter()
            .take_while(|key| stored.contains_key(*key))
            .count();
        for (position, key) in request.blocks.iter().enumerate() {
            if let Some(before) = stored.remove(key) {
                by_next_use.remove(&before);
            }
            let next = next_uses[i][position];
            if next != usize::MAX {
                stored.insert(*key, (next, position, *key));
                by_next_use.insert((next, position, *key));
            }
        }
        while by_next_use.len() > capacity {
            let (_, _, key) = by_next_use.pop_last().unwrap();
            stored.remove(&key);
        }
        found
    })
}
