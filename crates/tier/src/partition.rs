//! The values that share a capacity: the values of one user with a quota, or of all users without a quota.
//!
//! The two keys of an LMCache pair are one entry, under the key of the content. So both keys are leased, evicted and
//! deleted together.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use cairn_retention::Retention;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::events::{Change, Event, Subscribers};
use crate::leases::Leases;
use crate::lmcache::{self, Client, METADATA_BYTES_MAX};
use crate::memory::{Memory, Value};

/// Memory per value beyond content and name: entry, retention, lease, allocator.
const ENTRY_BYTES: u64 = 320;
/// Names that one step of a scan returns are at most this long in total, and one entry longer.
const SCAN_BYTES_MAX: usize = 1 << 20;
/// Hashes have 63 bits: hashes are the cursors of `SCAN`, and some clients read cursors as signed integers.
const HASH_MASK: u64 = u64::MAX >> 1;

/// Number of a user in the configuration.
pub type UserId = u16;

/// The result of reading a key.
#[derive(Debug)]
pub enum Read {
    /// The key's value.
    Found(Arc<Value>),
    /// There is no value.
    Missing,
    /// There is no value, although `EXISTS` returned 1 and the client hasn't checked again.
    Broken,
}

/// The result of looking for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The value is there, and leased to the client.
    Leased,
    /// The value is there, but too many others are leased, or the client may expect another length.
    NoLease,
    /// There is no value.
    Missing,
}

/// The result of storing a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stored {
    /// The value is stored, and leased if requested.
    Kept,
    /// The value isn't stored: other values are worth more, or too many are leased.
    NotKept,
    /// The value isn't stored: the key has a value of this other length.
    OtherLength(usize),
}

/// Content of a user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Number of values.
    pub keys: u64,
    /// Memory of the values in bytes, including all overhead.
    pub bytes: u64,
    /// Values evicted since the start.
    pub evictions: u64,
    /// Changes since the start.
    pub changes: u64,
}

struct Entry {
    user: UserId,
    name: Arc<[u8]>,
    value: Arc<Value>,
    /// The other value of a pair, once stored.
    metadata: Option<Arc<Value>>,
    /// Whether an engine has sent a value of another length. With `redis://`, the engine then sends metadata
    /// that doesn't describe the stored value.
    disputed: bool,
}

/// Where the value of a key is.
struct Place<'a> {
    key: u64,
    user: UserId,
    /// Name of the entry.
    name: Cow<'a, [u8]>,
    is_metadata: bool,
}

impl Entry {
    fn bytes(&self) -> u64 {
        occupied(&self.name, self.value.len())
    }

    /// The keys that clients see.
    fn names(&self) -> impl Iterator<Item = Arc<[u8]>> {
        let metadata = self.metadata.as_ref().and_then(|_| lmcache::metadata_of(&self.name));
        std::iter::once(self.name.clone()).chain(metadata.map(Arc::from))
    }

    fn is(&self, place: &Place<'_>) -> bool {
        self.user == place.user && *self.name == *place.name
    }
}

struct State {
    /// By hash, so that `SCAN` finds every key that stays throughout the scan.
    entries: BTreeMap<u64, Entry>,
    retention: Retention,
    leases: Leases,
    usage: BTreeMap<UserId, Usage>,
    subscribers: BTreeMap<UserId, Subscribers>,
}

/// Values that share a capacity.
pub struct Partition {
    capacity: u64,
    seed: u64,
    state: Mutex<State>,
}

/// Memory that a value needs with all overhead.
fn occupied(name: &[u8], value_len: usize) -> u64 {
    let metadata = if lmcache::is_content(name) {
        METADATA_BYTES_MAX
    } else {
        0
    };
    Memory::occupied(value_len) + (name.len() + metadata) as u64 + ENTRY_BYTES
}

impl Partition {
    /// An empty partition of `capacity` bytes. At most half of the capacity can be leased, each value for `lease`.
    pub fn new(capacity: u64, lease: Duration, seed: u64) -> Self {
        Self {
            capacity,
            seed,
            state: Mutex::new(State {
                entries: BTreeMap::new(),
                retention: Retention::new(capacity),
                leases: Leases::new(lease, capacity / 2),
                usage: BTreeMap::new(),
                subscribers: BTreeMap::new(),
            }),
        }
    }

    /// Capacity in bytes.
    pub fn capacity(&self) -> u64 {
        self.capacity
    }

    /// The largest value that a key can have. A larger value could never be leased, so `EXISTS` wouldn't find it.
    pub fn value_max(&self, name: &[u8]) -> usize {
        match lmcache::content_of(name) {
            Some(_) => METADATA_BYTES_MAX,
            None => Memory::largest((self.capacity / 2).saturating_sub(occupied(name, 0))),
        }
    }

    fn place<'a>(&self, user: UserId, name: &'a [u8]) -> Place<'a> {
        let content = lmcache::content_of(name);
        let is_metadata = content.is_some();
        let name = content.map_or(Cow::Borrowed(name), Cow::Owned);
        let key = xxh3_64_with_seed(&name, self.seed ^ u64::from(user).wrapping_mul(0x9E37_79B9_7F4A_7C15)) & HASH_MASK;
        Place {
            key,
            user,
            name,
            is_metadata,
        }
    }

    /// Reads a value, for `GET`. The lease of a pair ends when the content is read.
    pub fn read(&self, user: UserId, name: &[u8], client: Client, now: Duration) -> Read {
        let place = self.place(user, name);
        let key = place.key;
        let state = &mut *self.state.lock();
        let Some((bytes, value)) = state.get(&place).map(|(entry, value)| (entry.bytes(), value.clone())) else {
            state.retention.miss(key, now);
            return if state.leases.take_broken(key) {
                Read::Broken
            } else {
                Read::Missing
            };
        };
        // The lookup that leased the value has counted this use.
        if !state.leases.holds(key, now) {
            state.retention.hit(key, now);
        }
        state.leases.read(key, client);
        if place.is_metadata && !state.leases.grant(key, bytes, client, now) {
            return Read::Missing;
        }
        Read::Found(value)
    }

    /// Looks for a value and leases it, for `EXISTS`.
    pub fn find(&self, user: UserId, name: &[u8], client: Client, now: Duration) -> Lookup {
        let place = self.place(user, name);
        let key = place.key;
        let state = &mut *self.state.lock();
        let Some(bytes) = state.get(&place).map(|(entry, _)| entry.bytes()) else {
            state.retention.miss(key, now);
            state.leases.take_broken(key);
            return Lookup::Missing;
        };
        state.retention.hit(key, now);
        if state.leases.grant(key, bytes, client, now) {
            Lookup::Leased
        } else {
            Lookup::NoLease
        }
    }

    /// The value of a key, if present. Not a use: no lease begins or ends.
    pub fn peek(&self, user: UserId, name: &[u8]) -> Option<Arc<Value>> {
        let place = self.place(user, name);
        self.state.lock().get(&place).map(|(_, value)| value.clone())
    }

    /// Reads a value for a sibling, whose clients have leases there.
    pub fn share(&self, user: UserId, name: &[u8], now: Duration) -> Option<Arc<Value>> {
        let value = self.peek(user, name)?;
        self.state.lock().retention.hit(self.place(user, name).key, now);
        Some(value)
    }

    /// An engine has sent a value of another length for this key.
    pub fn dispute(&self, user: UserId, name: &[u8]) {
        let place = self.place(user, name);
        if let Some(entry) = self.state.lock().entries.get_mut(&place.key) {
            entry.disputed = true;
        }
    }

    /// Stores a value. The value may be evicted at once, unless leased to `reader`.
    pub fn store(&self, user: UserId, name: &[u8], value: Arc<Value>, reader: Option<Client>, now: Duration) -> Stored {
        let place = self.place(user, name);
        let (key, leased) = (place.key, reader.is_some());
        let bytes = occupied(name, value.len());
        let state = &mut *self.state.lock();
        if let Some((_, stored)) = state.get(&place).filter(|(_, stored)| stored.len() != value.len()) {
            return Stored::OtherLength(stored.len());
        }
        if place.is_metadata {
            return state.complete_pair(&place, name, value);
        }
        // Another key with the same hash has to give way. With 63 bits, that doesn't happen by chance.
        if state.entries.get(&key).is_some_and(|entry| !entry.is(&place)) {
            state.remove(key, Some(Change::Evicted));
        }
        if reader.is_some_and(|client| !state.leases.grant(key, bytes, client, now)) {
            return Stored::NotKept;
        }
        let name: Arc<[u8]> = Arc::from(name);
        let before = state.entries.get(&key);
        let entry = Entry {
            user,
            name: name.clone(),
            value,
            metadata: before.and_then(|entry| entry.metadata.clone()),
            disputed: before.is_some_and(|entry| entry.disputed),
        };
        let replaced = state.entries.insert(key, entry);
        let usage = state.usage.entry(user).or_default();
        usage.keys += u64::from(replaced.is_none());
        usage.bytes = usage.bytes + bytes - replaced.as_ref().map_or(0, Entry::bytes);
        usage.changes += 1;
        let mut evicted = Vec::new();
        let (entries, leases) = (&state.entries, &state.leases);
        // Evicting a value that is being sent wouldn't free memory. But a leased value must find space in any case: all
        // others can be in use, and the partition would exceed the capacity.
        let is_sent = |other: u64| {
            let entry = entries.get(&other).filter(|_| !leased && other != key);
            entry.is_some_and(|entry| Arc::strong_count(&entry.value) > 1)
        };
        let held = |other: u64| leases.holds(other, now) || is_sent(other);
        state.retention.insert(key, bytes, now, &held, &mut evicted);
        let admitted = !evicted.contains(&key);
        if admitted {
            state.publish(user, Change::Set, &name);
        }
        for other in evicted {
            // A new key that isn't admitted was never announced.
            let announced = other != key || replaced.is_some();
            state.remove(other, announced.then_some(Change::Evicted));
        }
        if admitted { Stored::Kept } else { Stored::NotKept }
    }

    /// Deletes a value. Returns whether the value existed.
    pub fn delete(&self, user: UserId, name: &[u8]) -> bool {
        let place = self.place(user, name);
        let state = &mut *self.state.lock();
        state.leases.deleted(place.key);
        state.get(&place).is_some() && state.remove(place.key, Some(Change::Del)).is_some()
    }

    /// The names of up to `count` entries of a user, from a cursor on; 0 is the start. Returns the next cursor, 0 at the end.
    pub fn scan(&self, user: UserId, cursor: u64, count: usize) -> (u64, Vec<Arc<[u8]>>) {
        let state = self.state.lock();
        let (mut names, mut bytes) = (Vec::new(), 0);
        for (visited, (key, entry)) in state
            .entries
            .range((Bound::Included(cursor), Bound::Unbounded))
            .enumerate()
        {
            if visited >= count || bytes > SCAN_BYTES_MAX {
                // The cursor isn't 0, because at least one smaller hash was visited.
                return (*key, names);
            }
            if entry.user == user {
                names.extend(entry.names().inspect(|name| bytes += name.len()));
            }
        }
        (0, names)
    }

    /// What a user has stored.
    pub fn usage(&self, user: UserId) -> Usage {
        self.state.lock().usage.get(&user).copied().unwrap_or_default()
    }

    /// Number of leased values.
    pub fn leases(&self, now: Duration) -> usize {
        self.state.lock().leases.len(now)
    }

    /// Follows the changes of a user's keys from now on. `None`: there are too many subscribers.
    pub fn subscribe(&self, user: UserId) -> Option<mpsc::Receiver<Event>> {
        self.state.lock().subscribers.entry(user).or_default().add()
    }
}

impl State {
    fn get(&self, place: &Place<'_>) -> Option<(&Entry, &Arc<Value>)> {
        let entry = self.entries.get(&place.key).filter(|entry| entry.is(place))?;
        let value = if place.is_metadata {
            entry.metadata.as_ref()?
        } else {
            &entry.value
        };
        Some((entry, value))
    }

    /// Stores the metadata of a pair whose content is there.
    fn complete_pair(&mut self, place: &Place<'_>, name: &[u8], metadata: Arc<Value>) -> Stored {
        let Some(entry) = self.entries.get_mut(&place.key).filter(|entry| entry.is(place)) else {
            return Stored::NotKept;
        };
        if entry.disputed || metadata.len() > METADATA_BYTES_MAX {
            return Stored::NotKept;
        }
        let usage = self.usage.entry(place.user).or_default();
        usage.keys += u64::from(entry.metadata.replace(metadata).is_none());
        usage.changes += 1;
        self.publish(place.user, Change::Set, &Arc::from(name));
        Stored::Kept
    }

    /// Removes an entry and announces `change`.
    fn remove(&mut self, key: u64, change: Option<Change>) -> Option<Entry> {
        let entry = self.entries.remove(&key)?;
        self.retention.remove(key);
        let usage = self.usage.entry(entry.user).or_default();
        usage.keys -= 1 + u64::from(entry.metadata.is_some());
        usage.bytes -= entry.bytes();
        usage.changes += 1;
        if change == Some(Change::Evicted) {
            usage.evictions += 1;
            self.leases.evicted(key);
        }
        if let Some(change) = change {
            for name in entry.names() {
                self.publish(entry.user, change, &name);
            }
        }
        Some(entry)
    }

    fn publish(&mut self, user: UserId, change: Change, name: &Arc<[u8]>) {
        if let Some(subscribers) = self.subscribers.get_mut(&user) {
            subscribers.send(change, name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Client::Ordinary;
    use super::*;

    const NOW: Duration = Duration::from_secs(1);
    const LEASE: Duration = Duration::from_secs(10);
    const KIB: usize = 1 << 10;

    async fn value(memory: &Arc<Memory>, len: usize) -> Arc<Value> {
        let mut buffer = memory.reserve(len).await;
        buffer.copy(&vec![7; len]);
        Arc::new(buffer.finish().unwrap())
    }

    /// A partition for ten values of 10 KiB, and memory for many more.
    fn partition() -> (Partition, Arc<Memory>) {
        let capacity = 10 * occupied(b"00", 10 * KIB);
        (Partition::new(capacity, LEASE, 3), Memory::new(64 << 20))
    }

    fn name(i: usize) -> Vec<u8> {
        format!("{i:02}").into_bytes()
    }

    #[tokio::test]
    async fn found_value_stays_until_it_is_read() {
        let (partition, memory) = partition();
        let stored = partition.store(0, b"00", value(&memory, 10 * KIB).await, None, NOW);
        assert_eq!(stored, Stored::Kept);
        let other = partition.store(0, b"00", value(&memory, 9 * KIB).await, None, NOW);
        assert_eq!(other, Stored::OtherLength(10 * KIB));
        assert_eq!(partition.find(0, b"00", Ordinary, NOW), Lookup::Leased);
        for i in 1..40 {
            partition.store(0, &name(i), value(&memory, 10 * KIB).await, None, NOW);
        }
        assert!(matches!(partition.read(0, b"00", Ordinary, NOW), Read::Found(_)));
        for i in 40..60 {
            partition.store(0, &name(i), value(&memory, 10 * KIB).await, None, NOW);
        }
        assert!(matches!(partition.read(0, b"00", Ordinary, NOW), Read::Missing));
        assert!(partition.usage(0).bytes <= partition.capacity());
    }

    #[tokio::test]
    async fn largest_value_can_be_leased() {
        let (partition, memory) = partition();
        let len = partition.value_max(b"00");
        assert!(occupied(b"00", len + 1) > partition.capacity() / 2);
        partition.store(0, b"00", value(&memory, len).await, None, NOW);
        assert_eq!(partition.find(0, b"00", Ordinary, NOW), Lookup::Leased);
    }

    #[tokio::test]
    async fn broken_promise_is_reported_once() {
        let (partition, memory) = partition();
        partition.store(0, b"00", value(&memory, 10 * KIB).await, None, NOW);
        assert_eq!(partition.find(0, b"00", Ordinary, NOW), Lookup::Leased);
        let later = NOW + LEASE;
        for i in 1..40 {
            partition.store(0, &name(i), value(&memory, 10 * KIB).await, None, later);
        }
        assert!(matches!(partition.read(0, b"00", Ordinary, later), Read::Broken));
        assert!(matches!(partition.read(0, b"00", Ordinary, later), Read::Missing));
    }

    #[tokio::test]
    async fn at_most_half_of_the_capacity_is_leased() {
        let (partition, memory) = partition();
        for i in 0..10 {
            partition.store(0, &name(i), value(&memory, 10 * KIB).await, None, NOW);
        }
        let found: Vec<Lookup> = (0..10).map(|i| partition.find(0, &name(i), Ordinary, NOW)).collect();
        assert_eq!(found.iter().filter(|found| **found == Lookup::Leased).count(), 5);
        assert_eq!(found[9], Lookup::NoLease);
        assert_eq!(partition.leases(NOW), 5);
        let stored = partition.store(0, b"new", value(&memory, 10 * KIB).await, Some(Ordinary), NOW);
        assert_eq!(stored, Stored::NotKept);
        assert_eq!(partition.find(0, &name(9), Ordinary, NOW + LEASE), Lookup::Leased);
    }

    #[tokio::test]
    async fn leased_value_finds_space_while_all_others_are_sent() {
        let (partition, memory) = partition();
        for i in 0..10 {
            partition.store(0, &name(i), value(&memory, 10 * KIB).await, None, NOW);
        }
        let sent: Vec<Read> = (0..10).map(|i| partition.read(0, &name(i), Ordinary, NOW)).collect();
        assert!(sent.iter().all(|read| matches!(read, Read::Found(_))));
        for new in [b"a1", b"a2"] {
            let stored = partition.store(0, new, value(&memory, 10 * KIB).await, Some(Ordinary), NOW);
            assert_eq!(stored, Stored::Kept);
            assert!(partition.usage(0).bytes <= partition.capacity());
        }
    }

    #[tokio::test]
    async fn users_have_separate_keys() {
        let (partition, memory) = partition();
        partition.store(0, b"00", value(&memory, 5).await, None, NOW);
        partition.store(1, b"00", value(&memory, 6).await, None, NOW);
        assert_eq!(partition.peek(0, b"00").unwrap().len(), 5);
        assert_eq!(partition.peek(1, b"00").unwrap().len(), 6);
        assert!(partition.delete(0, b"00") && !partition.delete(0, b"00"));
        assert_eq!((partition.usage(0).keys, partition.usage(1).keys), (0, 1));
        assert_eq!(partition.scan(1, 0, 10).1.len(), 1);
    }

    #[tokio::test]
    async fn events_give_the_content() {
        let (partition, memory) = partition();
        let mut events = partition.subscribe(0).unwrap();
        for i in 0..100 {
            partition.store(0, &name(i % 37), value(&memory, 10 * KIB).await, None, NOW);
            if i % 5 == 0 {
                partition.delete(0, &name((i * 7) % 37));
            }
        }
        let mut known = std::collections::BTreeSet::new();
        while let Ok(event) = events.try_recv() {
            match event.change {
                Change::Set => known.insert(event.name),
                Change::Del | Change::Evicted => known.remove(&event.name),
            };
        }
        let (mut cursor, mut scanned) = (0, std::collections::BTreeSet::new());
        loop {
            let (next, names) = partition.scan(0, cursor, 3);
            scanned.extend(names);
            cursor = next;
            if cursor == 0 {
                break;
            }
        }
        assert_eq!(known, scanned);
        assert_eq!(known.len() as u64, partition.usage(0).keys);
        assert!(!known.is_empty());
    }
}
