//! A bounded cache of what was derived from the bytes of clients, by the [`Digest`] of these bytes.
//!
//! Eviction uses the second-chance algorithm: the oldest entry is evicted unless used since the last pass. A hit thus
//! touches only its own entry. The cache is much larger than a CPU's, so each further place in memory would cost as
//! much as encoding a word or two.

use crate::digest::Digest;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};

/// Number of shards. A lock is held only for one lookup or insertion, so this many avoid contention between a dozen
/// threads.
const SHARDS: usize = 16;

/// Bytes per entry in addition to its value: the slots in the map and the queue, which both grow by doubling, and
/// one allocation.
const ENTRY_BYTES: usize = 160;

/// A value larger than 1/8 of a shard isn't cached, so that one large value can't evict all others.
const ENTRY_SHARE: usize = 8;

/// Counters since the start, and the current size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CacheStats {
    /// Lookups that found the entry.
    pub hits: u64,
    /// Lookups that didn't find the entry.
    pub misses: u64,
    /// Entries evicted to make room.
    pub evicted: u64,
    /// Number of entries.
    pub entries: u64,
    /// Memory used in bytes, including the overhead of each entry.
    pub bytes: u64,
}

/// A cache that threads share.
#[derive(Debug)]
pub struct Cache<V> {
    shards: Vec<Mutex<Shard<V>>>,
    shard_bytes: usize,
}

#[derive(Debug)]
struct Shard<V> {
    entries: HashMap<Digest, Entry<V>, BuildHasherDefault<IdentityHasher>>,
    /// The keys of all entries, the oldest first.
    queue: VecDeque<Digest>,
    bytes: usize,
    hits: u64,
    misses: u64,
    evicted: u64,
}

#[derive(Debug)]
struct Entry<V> {
    value: V,
    bytes: usize,
    was_used: bool,
}

/// Returns `u64` keys unchanged, because the keys are hashes already.
#[derive(Debug, Default, Clone, Copy)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.iter().fold(self.0, |h, b| h.rotate_left(8) ^ u64::from(*b));
    }
    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }
}

impl<V> Cache<V> {
    /// Creates a cache that uses at most `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        let shard = || Shard {
            entries: HashMap::default(),
            queue: VecDeque::new(),
            bytes: 0,
            hits: 0,
            misses: 0,
            evicted: 0,
        };
        Self {
            shards: (0..SHARDS).map(|_| Mutex::new(shard())).collect(),
            shard_bytes: bytes_max / SHARDS,
        }
    }

    /// Calls `read` with the value of `key`, if that is cached. `read` runs under a lock.
    pub fn read<R>(&self, key: Digest, read: impl FnOnce(&V) -> R) -> Option<R> {
        let shard = &mut *self.shard_of(key).lock();
        let Some(entry) = shard.entries.get_mut(&key) else {
            shard.misses += 1;
            return None;
        };
        shard.hits += 1;
        entry.was_used = true;
        Some(read(&entry.value))
    }

    /// Caches a value that holds `bytes` of memory, unless `key` has a value already.
    pub fn insert(&self, key: Digest, value: V, bytes: usize) {
        let bytes = bytes + ENTRY_BYTES;
        if bytes > self.shard_bytes / ENTRY_SHARE {
            return;
        }
        let entry = Entry {
            value,
            bytes,
            was_used: false,
        };

        let mut shard = self.shard_of(key).lock();
        if shard.entries.contains_key(&key) {
            return;
        }
        let evicted = shard.shrink_to(self.shard_bytes - bytes);
        shard.bytes += bytes;
        shard.entries.insert(key, entry);
        shard.queue.push_back(key);

        // Freeing a tree of values takes too long for the lock.
        drop(shard);
        drop(evicted);
    }

    /// The counters and the size.
    pub fn stats(&self) -> CacheStats {
        let mut stats = CacheStats::default();
        for shard in &self.shards {
            let shard = shard.lock();
            stats.hits += shard.hits;
            stats.misses += shard.misses;
            stats.evicted += shard.evicted;
            stats.entries += shard.entries.len() as u64;
            stats.bytes += shard.bytes as u64;
        }
        stats
    }

    /// A shard's map uses the lowest and the highest bits.
    fn shard_of(&self, key: Digest) -> &Mutex<Shard<V>> {
        &self.shards[(key.bits() >> 40) as usize % SHARDS]
    }
}

impl<V> Shard<V> {
    /// Returns the evicted values.
    fn shrink_to(&mut self, bytes: usize) -> Vec<V> {
        let mut evicted = Vec::new();
        while self.bytes > bytes
            && let Some(oldest) = self.queue.pop_front()
        {
            let entry = self.entries.get_mut(&oldest);
            if entry.is_some_and(|entry| std::mem::take(&mut entry.was_used)) {
                self.queue.push_back(oldest);
            } else if let Some(entry) = self.entries.remove(&oldest) {
                self.bytes -= entry.bytes;
                self.evicted += 1;
                evicted.push(entry.value);
            }
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: usize = SHARDS * 4096;

    fn key(number: u32) -> Digest {
        Digest::default().then_value(&number)
    }

    fn get(cache: &Cache<u32>, number: u32) -> Option<u32> {
        cache.read(key(number), |value| *value)
    }

    #[test]
    fn cache_stays_within_limit_and_evicts_oldest_entry() {
        let cache = Cache::new(LIMIT);
        for n in 0..10_000 {
            cache.insert(key(n), n, 20);
            assert_eq!(get(&cache, 0), Some(0), "a recently used entry was evicted at {n}");
        }
        let stats = cache.stats();
        assert!(stats.bytes <= LIMIT as u64, "{stats:?}");
        assert!(stats.evicted > 9_000 && stats.entries > 100, "{stats:?}");
        assert_eq!(get(&cache, 9_999), Some(9_999));
        assert_eq!(get(&cache, 1), None);
    }

    #[test]
    fn entries_that_were_all_used_make_room_for_new_ones() {
        let cache = Cache::new(LIMIT);
        for n in 0..10_000 {
            // Two threads may derive the same value at once.
            cache.insert(key(n), n, 20);
            cache.insert(key(n), n, 20);
            assert_eq!(get(&cache, n), Some(n));
        }
        let stats = cache.stats();
        assert!(stats.bytes <= LIMIT as u64, "{stats:?}");
        assert_eq!(stats.entries + stats.evicted, 10_000);
    }

    #[test]
    fn oversized_value_is_not_cached() {
        let cache = Cache::new(LIMIT);
        cache.insert(key(1), 1, 1_000);
        assert_eq!(cache.stats().entries, 0);
    }
}
