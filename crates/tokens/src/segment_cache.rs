//! A bounded cache from text segments to their token ids.
//!
//! Eviction uses the second-chance algorithm: the oldest segment is evicted unless used since the last pass. A hit thus
//! touches only its own entry. The cache is much larger than a CPU's, so each further place in memory would cost as
//! much as encoding a word or two.

use crate::Token;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, Hasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of shards. A lock is held only for one lookup or insertion, so this many avoid contention between a dozen
/// threads.
const SHARDS: usize = 16;

/// Bytes per entry in addition to text and ids: the slots in the map and the queue, which both grow by doubling, and
/// one allocation.
const ENTRY_BYTES: usize = 128;

/// A segment larger than 1/8 of a shard isn't cached, so that one large segment can't evict all others.
const SEGMENT_SHARE: usize = 8;

/// Counters since the start, and the current size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CacheStats {
    /// Lookups that found the segment.
    pub hits: u64,
    /// Lookups that didn't find the segment.
    pub misses: u64,
    /// Segments evicted to make room.
    pub evicted: u64,
    /// Number of cached segments.
    pub entries: u64,
    /// Memory used in bytes, including the overhead of each entry.
    pub bytes: u64,
}

/// The cache. Keys are hashes with a random seed, and every hit also compares the text.
#[derive(Debug)]
pub(crate) struct SegmentCache {
    shards: Vec<Mutex<Shard>>,
    shard_bytes: usize,
    seed: u64,
    hits: AtomicU64,
    misses: AtomicU64,
    evicted: AtomicU64,
}

#[derive(Debug, Default)]
struct Shard {
    entries: HashMap<u64, Entry, BuildHasherDefault<IdentityHasher>>,
    /// The keys of all entries, the oldest first.
    queue: VecDeque<u64>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    /// The text, and then the ids.
    data: Box<[u8]>,
    text_bytes: usize,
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

impl SegmentCache {
    /// Creates a cache that uses at most `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        Self {
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            shard_bytes: bytes_max / SHARDS,
            // The seed is random per process, so that clients can't choose prompts that collide.
            seed: RandomState::new().hash_one(0x0063_6169_726e_u64),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
            evicted: AtomicU64::new(0),
        }
    }

    fn shard_of(&self, text: &str) -> (u64, &Mutex<Shard>) {
        let hash = xxhash_rust::xxh3::xxh3_64_with_seed(text.as_bytes(), self.seed);
        (hash, &self.shards[(hash >> 60) as usize % SHARDS])
    }

    /// If `text` is cached, appends the ids to `out` and returns `true`.
    pub fn append(&self, text: &str, out: &mut Vec<Token>) -> bool {
        let (hash, shard) = self.shard_of(text);
        let mut shard = shard.lock();
        let found = shard.entries.get_mut(&hash).and_then(|entry| {
            let (known, ids) = entry.data.split_at(entry.text_bytes);
            (known == text.as_bytes()).then(|| {
                out.extend(ids.as_chunks().0.iter().map(|id| Token::from_ne_bytes(*id)));
                entry.was_used = true;
            })
        });
        drop(shard);
        let counter = if found.is_some() { &self.hits } else { &self.misses };
        counter.fetch_add(1, Ordering::Relaxed);
        found.is_some()
    }

    /// Caches the ids of `text`, unless another text has the same hash.
    pub fn insert(&self, text: &str, ids: &[Token]) {
        let bytes = text.len() + size_of_val(ids);
        if bytes + ENTRY_BYTES > self.shard_bytes / SEGMENT_SHARE {
            return;
        }
        let mut data = Vec::with_capacity(bytes);
        data.extend_from_slice(text.as_bytes());
        data.extend(ids.iter().flat_map(|id| id.to_ne_bytes()));
        let entry = Entry {
            data: data.into(),
            text_bytes: text.len(),
            was_used: false,
        };
        let (hash, shard) = self.shard_of(text);
        let mut shard = shard.lock();
        if shard.entries.contains_key(&hash) {
            return;
        }
        let evicted = shard.shrink_to(self.shard_bytes - entry.bytes());
        shard.bytes += entry.bytes();
        shard.entries.insert(hash, entry);
        shard.queue.push_back(hash);
        drop(shard);
        self.evicted.fetch_add(evicted, Ordering::Relaxed);
    }

    /// Removes all entries.
    pub fn clear(&self) {
        for shard in &self.shards {
            *shard.lock() = Shard::default();
        }
    }

    pub fn stats(&self) -> CacheStats {
        let mut stats = CacheStats {
            hits: self.hits.load(Ordering::Relaxed),
            misses: self.misses.load(Ordering::Relaxed),
            evicted: self.evicted.load(Ordering::Relaxed),
            ..CacheStats::default()
        };
        for shard in &self.shards {
            let shard = shard.lock();
            stats.entries += shard.entries.len() as u64;
            stats.bytes += shard.bytes as u64;
        }
        stats
    }
}

impl Entry {
    fn bytes(&self) -> usize {
        self.data.len() + ENTRY_BYTES
    }
}

impl Shard {
    /// Returns the number of evicted entries.
    fn shrink_to(&mut self, bytes: usize) -> u64 {
        let mut evicted = 0;
        while self.bytes > bytes
            && let Some(oldest) = self.queue.pop_front()
        {
            let entry = self.entries.get_mut(&oldest);
            if entry.is_some_and(|entry| std::mem::take(&mut entry.was_used)) {
                self.queue.push_back(oldest);
            } else if let Some(entry) = self.entries.remove(&oldest) {
                self.bytes -= entry.bytes();
                evicted += 1;
            }
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(cache: &SegmentCache, text: &str) -> Option<Vec<Token>> {
        let mut out = Vec::new();
        cache.append(text, &mut out).then_some(out)
    }

    #[test]
    fn cache_stays_within_limit_and_evicts_oldest_segment() {
        let limit = SHARDS * 4096;
        let cache = SegmentCache::new(limit);
        for n in 0..10_000u32 {
            cache.insert(&format!("segment {n}"), &[n, n + 1]);
            let first = cache.append("segment 0", &mut Vec::new());
            assert!(first, "a recently used segment was evicted at {n}");
        }
        let stats = cache.stats();
        assert!(stats.bytes <= limit as u64, "{stats:?}");
        assert!(stats.evicted > 9_000 && stats.entries > 100, "{stats:?}");
        assert_eq!(ids(&cache, "segment 9999"), Some(vec![9999, 10000]));
        assert_eq!(ids(&cache, "segment 1"), None);
        cache.clear();
        assert_eq!(cache.stats().bytes, 0);
    }

    #[test]
    fn segments_that_were_all_used_make_room_for_new_ones() {
        let limit = SHARDS * 4096;
        let cache = SegmentCache::new(limit);
        for n in 0..10_000u32 {
            let text = format!("segment {n}");
            // Two threads may encode the same text at once.
            cache.insert(&text, &[n, u32::MAX - n]);
            cache.insert(&text, &[n, u32::MAX - n]);
            assert_eq!(ids(&cache, &text), Some(vec![n, u32::MAX - n]));
        }
        let stats = cache.stats();
        assert!(stats.bytes <= limit as u64, "{stats:?}");
        assert_eq!(stats.entries + stats.evicted, 10_000);
    }

    #[test]
    fn oversized_segment_is_not_cached() {
        let cache = SegmentCache::new(SHARDS * 4096);
        cache.insert(&"x".repeat(1000), &[1]);
        assert_eq!(cache.stats().entries, 0);
    }
}
