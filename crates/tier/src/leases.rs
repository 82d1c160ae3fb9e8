//! Leases: a value that `EXISTS` found isn't evicted until `GET` has read it, or until the lease expires.
//!
//! LMCache's native client can't handle a missing value, but also looks up values that it never reads. So that client's
//! expired leases are overdue: such leases last until newer leases need the space.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use crate::lmcache::Client;

/// How long a lease may be overdue: longer than a request waits in an engine's queue.
const OVERDUE_MAX: Duration = Duration::from_secs(15 * 60);
/// Maximum number of leased values. A lease needs some 100 bytes.
const LEASES_MAX: usize = 1 << 18;
/// Maximum number of keys with broken leases that are remembered.
const BROKEN_MAX: usize = 1 << 16;

/// A value that was found and not read yet.
#[derive(Clone, Copy, Debug)]
struct Lease {
    expires: Duration,
    bytes: u64,
    /// How many times the value was found without being read.
    readers: u32,
    /// How many of these readers are native clients that keep the lease past expiry.
    native: u32,
}

/// The leases of the values that share a capacity.
#[derive(Debug)]
pub struct Leases {
    duration: Duration,
    bytes_max: u64,
    /// Sum over the leases that haven't expired or are overdue.
    bytes: u64,
    /// All leases, also expired leases whose value is still there.
    by_key: HashMap<u64, Lease>,
    /// The leases that haven't expired.
    by_expiry: BTreeSet<(Duration, u64)>,
    overdue: BTreeSet<(Duration, u64)>,
    /// Number of readers that had found a key, for keys evicted before the read.
    broken: HashMap<u64, u32>,
    broken_in_order: VecDeque<u64>,
}

impl Leases {
    /// Leases that last for `duration`, on values of at most `bytes_max` bytes in total.
    pub fn new(duration: Duration, bytes_max: u64) -> Self {
        Self {
            duration,
            bytes_max,
            bytes: 0,
            by_key: HashMap::new(),
            by_expiry: BTreeSet::new(),
            overdue: BTreeSet::new(),
            broken: HashMap::new(),
            broken_in_order: VecDeque::new(),
        }
    }

    /// Gives back the space of expired leases.
    fn expire(&mut self, now: Duration) {
        while let Some((expires, key)) = self.by_expiry.first().copied().filter(|(expires, _)| *expires <= now) {
            self.by_expiry.remove(&(expires, key));
            match self.by_key.get(&key) {
                Some(lease) if lease.native == 0 => self.bytes -= lease.bytes,
                _ => _ = self.overdue.insert((expires, key)),
            }
        }
        while self
            .overdue
            .first()
            .is_some_and(|(expires, _)| *expires + OVERDUE_MAX <= now)
        {
            self.end_oldest_overdue();
        }
    }

    /// Returns `false` if no lease is overdue.
    fn end_oldest_overdue(&mut self) -> bool {
        let Some(lease) = self.overdue.pop_first().and_then(|(_, key)| self.by_key.get_mut(&key)) else {
            return false;
        };
        lease.native = 0;
        self.bytes -= lease.bytes;
        true
    }

    /// Makes space for the lease of a value of `bytes`, if that is possible.
    fn make_space(&mut self, bytes: u64, now: Duration) -> bool {
        while self.len(now) >= LEASES_MAX || self.bytes + bytes > self.bytes_max {
            if !self.end_oldest_overdue() {
                return false;
            }
        }
        true
    }

    /// Leases a value to one more reader. `false`: the limit is reached.
    pub fn grant(&mut self, key: u64, bytes: u64, client: Client, now: Duration) -> bool {
        if !self.holds(key, now) && !self.make_space(bytes, now) {
            return false;
        }
        let native = self.by_key.get(&key).map_or(0, |lease| lease.native);
        let native = native.saturating_add(client.is_native().into());
        let readers = self.end(key).saturating_add(1);
        let expires = now + self.duration;
        self.bytes += bytes;
        self.by_expiry.insert((expires, key));
        self.by_key.insert(
            key,
            Lease {
                expires,
                bytes,
                readers,
                native,
            },
        );
        true
    }

    /// A reader got the value.
    pub fn read(&mut self, key: u64, client: Client) {
        let Some(lease) = self.by_key.get_mut(&key) else {
            // The value was evicted, and stored again before the reader came.
            self.take_broken(key);
            return;
        };
        lease.native = lease.native.saturating_sub(client.is_native().into());
        // Another client may read without a lookup.
        lease.readers = (lease.readers - 1).max(lease.native);
        if lease.readers == 0 {
            self.end(key);
        }
    }

    /// Whether a value must not be evicted.
    pub fn holds(&self, key: u64, now: Duration) -> bool {
        self.by_key
            .get(&key)
            .is_some_and(|lease| lease.expires > now || lease.native > 0 && lease.expires + OVERDUE_MAX > now)
    }

    /// A value was evicted. The value's pending readers are remembered.
    pub fn evicted(&mut self, key: u64) {
        let readers = self.end(key);
        if readers == 0 {
            return;
        }
        let broken = self.broken.entry(key).or_default();
        *broken = broken.saturating_add(readers);
        if *broken > readers {
            return;
        }
        self.broken_in_order.push_back(key);
        if self.broken_in_order.len() > BROKEN_MAX
            && let Some(oldest) = self.broken_in_order.pop_front()
        {
            self.broken.remove(&oldest);
        }
    }

    /// Whether a reader had found the missing value of `key` before the eviction. Forgets one reader.
    pub fn take_broken(&mut self, key: u64) -> bool {
        let Some(readers) = self.broken.get_mut(&key) else {
            return false;
        };
        *readers -= 1;
        if *readers == 0 {
            self.broken.remove(&key);
        }
        true
    }

    /// A value was deleted, so nobody expects it any longer.
    pub fn deleted(&mut self, key: u64) {
        self.end(key);
        self.broken.remove(&key);
    }

    /// Ends all leases of a value. Returns the number of readers.
    fn end(&mut self, key: u64) -> u32 {
        let Some(lease) = self.by_key.remove(&key) else {
            return 0;
        };
        if self.by_expiry.remove(&(lease.expires, key)) || self.overdue.remove(&(lease.expires, key)) {
            self.bytes -= lease.bytes;
        }
        lease.readers
    }

    /// Number of leases that haven't expired or are overdue.
    pub fn len(&mut self, now: Duration) -> usize {
        self.expire(now);
        self.by_expiry.len() + self.overdue.len()
    }
}

#[cfg(test)]
mod tests {
    use super::Client::{Ordinary, RespAdapter};
    use super::*;

    const LEASE: Duration = Duration::from_secs(10);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn lease_ends_when_all_readers_have_the_value() {
        let mut leases = Leases::new(LEASE, 100);
        assert!(leases.grant(1, 60, Ordinary, at(0)) && leases.grant(1, 60, Ordinary, at(1)));
        assert!(!leases.grant(2, 60, Ordinary, at(1)));
        leases.read(1, Ordinary);
        assert!(leases.holds(1, at(1)));
        leases.read(1, Ordinary);
        assert!(!leases.holds(1, at(1)) && leases.len(at(1)) == 0);
        assert!(leases.grant(2, 60, Ordinary, at(1)));
        leases.read(3, Ordinary);
    }

    #[test]
    fn expired_lease_makes_space_and_is_remembered_if_it_breaks() {
        let mut leases = Leases::new(LEASE, 100);
        assert!(leases.grant(1, 60, Ordinary, at(0)));
        assert!(leases.holds(1, at(9)) && !leases.holds(1, at(10)));
        assert!(!leases.make_space(60, at(9)) && leases.make_space(60, at(10)));
        leases.evicted(1);
        leases.evicted(2);
        assert!(leases.take_broken(1) && !leases.take_broken(1) && !leases.take_broken(2));
        assert!(leases.grant(3, 100, Ordinary, at(11)));
        assert_eq!((leases.len(at(20)), leases.len(at(21))), (1, 0));
    }

    #[test]
    fn each_reader_of_an_evicted_value_is_reported() {
        let mut leases = Leases::new(LEASE, 100);
        for key in [1, 1, 2, 3] {
            assert!(leases.grant(key, 10, Ordinary, at(0)));
        }
        (1..4).for_each(|key| leases.evicted(key));
        assert!(leases.take_broken(1) && leases.take_broken(1) && !leases.take_broken(1));
        // Stored again, and read.
        leases.read(2, Ordinary);
        leases.deleted(3);
        assert!(!leases.take_broken(2) && !leases.take_broken(3));
    }

    #[test]
    fn overdue_leases_end_for_newer_ones_or_after_a_long_time() {
        let mut leases = Leases::new(LEASE, 100);
        assert!(leases.grant(1, 50, RespAdapter, at(0)) && leases.grant(2, 50, RespAdapter, at(1)));
        assert!(!leases.grant(3, 50, RespAdapter, at(9)));
        leases.read(1, Ordinary);
        assert!(leases.len(at(60)) == 2 && leases.holds(1, at(60)));
        assert!(leases.grant(3, 50, RespAdapter, at(60)));
        assert!(!leases.holds(1, at(60)) && leases.holds(2, at(60)));
        leases.read(2, RespAdapter);
        assert_eq!((leases.len(at(100)), leases.bytes), (1, 50));
        let end = at(70) + OVERDUE_MAX;
        assert_eq!((leases.holds(3, end), leases.len(end), leases.bytes), (false, 0, 0));
    }

    #[test]
    fn renewed_lease_counts_once() {
        let mut leases = Leases::new(LEASE, 100);
        for second in 0..50 {
            assert!(leases.grant(1, 60, Ordinary, at(second)));
        }
        assert_eq!(leases.bytes, 60);
        leases.end(1);
        assert_eq!((leases.bytes, leases.len(at(50))), (0, 0));
    }
}
