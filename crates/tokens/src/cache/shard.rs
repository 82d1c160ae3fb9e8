//! One part of a [`super::Cache`], and what it evicts.
//!
//! 1. The tenant that holds the most gives an entry up (max-min fairness). So nobody can push a tenant below an equal share.
//! 2. Among that tenant's entries, token ids stay [`IDS_LIFETIME`] times as long as other values.
//! 3. The oldest entry is evicted unless it was used since the last pass (second chance). A hit thus touches only its own entry. The
//!    cache is much larger than a CPU's, so each further place in memory would cost as much as encoding a word or two.

use super::CacheStats;
use crate::Token;
use crate::digest::Digest;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};

/// Bytes per entry in addition to its value: the slots in the map and the queue, which both grow by doubling, and
/// one allocation.
const ENTRY_BYTES: usize = 192;
/// Bytes for each tenant that has an entry: its slots in the map and the set, and the smallest queues.
const OWNER_BYTES: usize = 512;
/// A value larger than half of a shard isn't cached, so that one large value can't evict all others.
const ENTRY_SHARE: usize = 2;
/// A text's ids take a fifth of the memory of its parsed message, and save more time. With this factor they outlast a turn even if the
/// messages need more than twice the cache.
const IDS_LIFETIME: u64 = 8;

type ByDigest<T> = HashMap<Digest, T, BuildHasherDefault<IdentityHasher>>;

#[derive(Debug)]
pub(super) enum Value<V> {
    Ids(Box<[Token]>),
    Other(V),
}

#[derive(Debug)]
pub(super) struct Shard<V> {
    entries: ByDigest<Entry<V>>,
    holdings: ByDigest<Holding>,
    /// The owners of `holdings`, by their bytes.
    by_bytes: BTreeSet<(usize, Digest)>,
    bytes_max: usize,
    /// The bytes that were ever inserted. Ages are measured in these.
    clock: u64,
    pub stats: CacheStats,
}

#[derive(Debug)]
struct Entry<V> {
    value: Value<V>,
    bytes: usize,
    was_used: bool,
}

/// The entries of one tenant. Each queue has keys with the time at which they joined it, the oldest first.
#[derive(Debug, Default)]
struct Holding {
    bytes: usize,
    ids: VecDeque<(Digest, u64)>,
    others: VecDeque<(Digest, u64)>,
}

/// Returns `u64` keys unchanged, because the keys are hashes already.
#[derive(Debug, Default, Clone, Copy)]
struct IdentityHasher(u64);

impl<V> Shard<V> {
    pub fn new(bytes_max: usize) -> Self {
        Self {
            entries: ByDigest::default(),
            holdings: ByDigest::default(),
            by_bytes: BTreeSet::new(),
            bytes_max,
            clock: 0,
            stats: CacheStats::default(),
        }
    }

    pub fn get(&mut self, key: Digest) -> Option<&Value<V>> {
        let Some(entry) = self.entries.get_mut(&key) else {
            self.stats.misses += 1;
            return None;
        };
        self.stats.hits += 1;
        entry.was_used = true;
        Some(&entry.value)
    }

    /// Returns the evicted values.
    pub fn insert(&mut self, owner: Digest, key: Digest, value: Value<V>, bytes: usize) -> Vec<Value<V>> {
        let mut evicted = Vec::new();
        let bytes = bytes + ENTRY_BYTES;
        if bytes + OWNER_BYTES > self.bytes_max / ENTRY_SHARE || self.entries.contains_key(&key) {
            return evicted;
        }

        while self.stats.bytes as usize + bytes + OWNER_BYTES > self.bytes_max
            && let Some(&(most, largest)) = self.by_bytes.last()
        {
            let will_be_largest = self.holdings.get(&owner).is_some_and(|own| own.bytes + bytes >= most);
            evicted.push(self.evict_from(if will_be_largest { owner } else { largest }));
        }

        self.clock += bytes as u64;
        let holding = self.holdings.entry(owner).or_default();
        match value {
            Value::Ids(_) => holding.ids.push_back((key, self.clock)),
            Value::Other(_) => holding.others.push_back((key, self.clock)),
        }
        let held = holding.bytes + bytes;
        self.set_held(owner, held);
        let was_used = false;
        self.entries.insert(key, Entry { value, bytes, was_used });
        self.stats.entries += 1;
        evicted
    }

    fn evict_from(&mut self, owner: Digest) -> Value<V> {
        let holding = self.holdings.get_mut(&owner).expect("the owner has entries");
        let entry = loop {
            let queue = holding.next_queue(self.clock);
            let (key, _) = queue.pop_front().expect("a holding isn't empty");
            let entry = self.entries.get_mut(&key).expect("a queued key has an entry");
            if std::mem::take(&mut entry.was_used) {
                queue.push_back((key, self.clock));
                continue;
            }
            // A tenant that once filled the cache would keep its long queue.
            if queue.len() < queue.capacity() / 4 {
                queue.shrink_to(2 * queue.len());
            }
            break self.entries.remove(&key).expect("a queued key has an entry");
        };

        let held = holding.bytes - entry.bytes;
        self.set_held(owner, held);
        self.stats.entries -= 1;
        self.stats.evicted += 1;
        entry.value
    }

    /// Records the new size of an owner's holding, and removes an empty one.
    fn set_held(&mut self, owner: Digest, bytes: usize) {
        let holding = self.holdings.get_mut(&owner).expect("the owner has a holding");
        let before = std::mem::replace(&mut holding.bytes, bytes);
        if self.by_bytes.remove(&(before, owner)) {
            self.stats.bytes -= (before + OWNER_BYTES) as u64;
        }
        if bytes == 0 {
            self.holdings.remove(&owner);
        } else {
            self.by_bytes.insert((bytes, owner));
            self.stats.bytes += (bytes + OWNER_BYTES) as u64;
        }
    }

    #[cfg(test)]
    pub fn owners(&self) -> usize {
        self.holdings.len()
    }
}

impl Holding {
    /// The queue whose oldest entry is next.
    fn next_queue(&mut self, now: u64) -> &mut VecDeque<(Digest, u64)> {
        let ids_age = self.ids.front().map(|(_, since)| (now - since) / IDS_LIFETIME);
        let others_age = self.others.front().map(|(_, since)| now - since);
        if ids_age > others_age {
            &mut self.ids
        } else {
            &mut self.others
        }
    }
}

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
