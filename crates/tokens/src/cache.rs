//! A bounded cache of what was derived from the bytes of clients, by the [`Digest`] of these bytes.
//!
//! Token ids and the caller's own values share one limit, so whatever the load needs gets the memory. [`shard`] says what is evicted.

mod shard;

use crate::Token;
use crate::digest::Digest;
use parking_lot::Mutex;
use shard::{Shard, Value};
use std::fmt::Debug;
use std::hash::Hash;

/// Number of shards. A lock is held only for one lookup or insertion, so this many avoid contention between a dozen
/// threads.
const SHARDS: usize = 16;

/// For whom something is cached. The default is that of clients without a tenant, a key or a salt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Scope {
    /// Stands for the tenant. All its scopes count for one share of the cache.
    owner: Digest,
    digest: Digest,
}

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

/// A cache that threads share. It has token ids, and values of the type `V`.
#[derive(Debug)]
pub struct Cache<V> {
    shards: Vec<Mutex<Shard<V>>>,
}

/// A [`Cache`] as encoders use it, whatever its other values are.
pub(crate) trait IdCache: Debug + Send + Sync {
    /// Appends the ids of `key`. Returns whether they are cached.
    fn append_ids(&self, key: Digest, ids: &mut Vec<Token>) -> bool;

    fn insert_ids(&self, scope: Scope, key: Digest, ids: &[Token]);

    fn id_stats(&self) -> CacheStats;
}

impl Scope {
    /// The scope of a tenant, or of all other clients.
    pub fn of(tenant: Option<&str>) -> Self {
        let owner = tenant.map_or_else(Digest::default, |name| Digest::default().then(name.as_bytes()));
        Self { owner, digest: owner }
    }

    /// A scope of the same tenant that shares nothing with this one, or with that of another `value`.
    #[must_use]
    pub fn within(self, value: &impl Hash) -> Self {
        Self {
            digest: self.digest.then_value(value),
            ..self
        }
    }

    /// The digest that all keys of this scope must begin with.
    pub fn digest(self) -> Digest {
        self.digest
    }
}

impl<V> Cache<V> {
    /// Creates a cache that uses at most `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        let shard = |_| Mutex::new(Shard::new(bytes_max / SHARDS));
        Self {
            shards: (0..SHARDS).map(shard).collect(),
        }
    }

    /// Calls `read` with the value of `key`, if that is cached. `read` runs under a lock.
    pub fn read<R>(&self, key: Digest, read: impl FnOnce(&V) -> R) -> Option<R> {
        match self.shard_of(key).lock().get(key)? {
            Value::Other(value) => Some(read(value)),
            Value::Ids(_) => None,
        }
    }

    /// Caches a value that holds `bytes` of memory, unless `key` has a value already. Returns whether that evicted others.
    pub fn insert(&self, scope: Scope, key: Digest, value: V, bytes: usize) -> bool {
        self.put(scope, key, Value::Other(value), bytes)
    }

    /// The counters and the size.
    pub fn stats(&self) -> CacheStats {
        let mut sum = CacheStats::default();
        for shard in &self.shards {
            let stats = shard.lock().stats;
            sum.hits += stats.hits;
            sum.misses += stats.misses;
            sum.evicted += stats.evicted;
            sum.entries += stats.entries;
            sum.bytes += stats.bytes;
        }
        sum
    }

    fn put(&self, scope: Scope, key: Digest, value: Value<V>, bytes: usize) -> bool {
        // Freeing a tree of values takes too long for the lock.
        let evicted = self.shard_of(key).lock().insert(scope.owner, key, value, bytes);
        !evicted.is_empty()
    }

    /// A shard's map uses the lowest and the highest bits.
    fn shard_of(&self, key: Digest) -> &Mutex<Shard<V>> {
        &self.shards[(key.bits() >> 40) as usize % SHARDS]
    }
}

impl<V: Debug + Send> IdCache for Cache<V> {
    fn append_ids(&self, key: Digest, ids: &mut Vec<Token>) -> bool {
        let mut shard = self.shard_of(key).lock();
        let Some(Value::Ids(known)) = shard.get(key) else {
            return false;
        };
        ids.extend_from_slice(known);
        true
    }

    fn insert_ids(&self, scope: Scope, key: Digest, ids: &[Token]) {
        self.put(scope, key, Value::Ids(ids.into()), size_of_val(ids));
    }

    fn id_stats(&self) -> CacheStats {
        self.stats()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    const LIMIT: usize = 1 << 20;

    fn key(scope: Scope, number: u32) -> Digest {
        scope.digest().then_value(&number)
    }

    fn put(cache: &Cache<u32>, scope: Scope, numbers: Range<u32>, bytes: usize) {
        for number in numbers {
            cache.insert(scope, key(scope, number), number, bytes);
        }
    }

    fn found(cache: &Cache<u32>, scope: Scope, numbers: Range<u32>) -> usize {
        let is_cached = |number: &u32| cache.read(key(scope, *number), |value| *value) == Some(*number);
        numbers.filter(is_cached).count()
    }

    #[test]
    fn cache_stays_within_limit_and_evicts_oldest_entry() {
        let (cache, scope) = (Cache::new(LIMIT), Scope::default());
        for n in 0..20_000 {
            put(&cache, scope, n..n + 1, 20);
            assert_eq!(found(&cache, scope, 0..1), 1, "a used entry was evicted at {n}");
        }
        let stats = cache.stats();
        assert!(stats.bytes <= LIMIT as u64, "{stats:?}");
        assert!(stats.evicted > 10_000 && stats.entries > 3_000, "{stats:?}");
        assert_eq!(found(&cache, scope, 19_000..20_000), 1_000);
        assert_eq!(found(&cache, scope, 1..1_000), 0);
    }

    #[test]
    fn entries_that_were_all_used_make_room_for_new_ones() {
        let (cache, scope) = (Cache::new(LIMIT), Scope::default());
        for n in 0..10_000 {
            // Two threads may derive the same value at once.
            put(&cache, scope, n..n + 1, 20);
            put(&cache, scope, n..n + 1, 20);
            assert_eq!(found(&cache, scope, n..n + 1), 1);
        }
        let stats = cache.stats();
        assert!(stats.bytes <= LIMIT as u64, "{stats:?}");
        assert_eq!(stats.entries + stats.evicted, 10_000);
    }

    #[test]
    fn oversized_value_is_not_cached() {
        let cache = Cache::new(LIMIT);
        put(&cache, Scope::default(), 0..1, LIMIT / SHARDS / 2);
        assert_eq!(cache.stats().entries, 0);
    }

    #[test]
    fn flood_under_any_salts_leaves_other_tenants_their_share() {
        let cache = Cache::new(LIMIT);
        let [quiet, large, flooding] = ["a", "b", "c"].map(|name| Scope::of(Some(name)));
        put(&cache, large, 0..5_000, 100);
        assert!(cache.stats().bytes > LIMIT as u64 * 9 / 10, "one tenant may use it all");

        put(&cache, quiet, 0..500, 100);
        for salt in 0..10_000 {
            let scope = flooding.within(&salt);
            put(&cache, scope, 0..2, [1, 5_000][salt % 2]);
            cache.insert_ids(scope, key(scope, 2), &[1; 50]);
        }
        assert_eq!(found(&cache, quiet, 0..500), 500);
        assert!(found(&cache, large, 0..5_000) > 1_000);
    }

    #[test]
    fn many_tenants_stay_within_the_limit_and_leave_nothing() {
        let cache = Cache::new(LIMIT);
        for number in 0..20_000 {
            let scope = Scope::of(Some(&number.to_string()));
            put(&cache, scope, 0..1, 20);
            assert_eq!(found(&cache, scope, 0..1), 1);
        }
        let stats = cache.stats();
        let owners: usize = cache.shards.iter().map(|shard| shard.lock().owners()).sum();
        assert!(stats.bytes <= LIMIT as u64, "{stats:?}");
        assert_eq!(owners as u64, stats.entries);
    }

    /// The shares of ids and of other values that are cached in the last of several turns. As in a router, a message needs its ids
    /// only if its other value, of `value_bytes`, is missing.
    fn hits_in_turns(cache: &Cache<u32>, messages: Range<u32>, value_bytes: Option<usize>) -> [f64; 2] {
        let scope = Scope::default();
        let mut misses = [0; 2];
        // The ids of an earlier load take up to two of their lifetimes to leave.
        for _ in 0..16 {
            misses = [0; 2];
            for number in messages.clone() {
                if let Some(bytes) = value_bytes {
                    if found(cache, scope, number..number + 1) == 1 {
                        continue;
                    }
                    misses[1] += 1;
                    put(cache, scope, number..number + 1, bytes);
                }
                let key = key(scope, number).then(b"ids");
                if !cache.append_ids(key, &mut Vec::new()) {
                    misses[0] += 1;
                    cache.insert_ids(scope, key, &[1; 50]);
                }
            }
        }
        misses.map(|missed| 1.0 - f64::from(missed) / messages.len() as f64)
    }

    #[test]
    fn ids_and_other_values_can_each_fill_the_cache() {
        let cache = Cache::new(8 * LIMIT);
        assert!(hits_in_turns(&cache, 0..16_000, None)[0] > 0.99);
        assert!(hits_in_turns(&cache, 20_000..22_000, Some(1_800))[1] > 0.95);
        assert!(hits_in_turns(&cache, 30_000..46_000, None)[0] > 0.99);
    }

    #[test]
    fn ids_stay_while_other_values_overflow_twice() {
        let [ids, _] = hits_in_turns(&Cache::new(8 * LIMIT), 0..8_000, Some(1_800));
        assert!(ids > 0.95, "{ids}");
    }
}
