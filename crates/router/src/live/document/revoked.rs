//! The keys that were revoked, and that no apply admits again by mistake (INV-20).

use std::collections::HashSet;

use serde::{Deserialize, Serialize};

use crate::config::tenant::{KeyHash, hash};

/// Maximum number of revoked keys that are remembered. They take 1.6 MB of a version.
const REVOKED_MAX: usize = 100_000;

/// What routers know of the keys of a version, by the first eight bytes of their hashes.
#[derive(Clone, Default)]
pub struct Fingerprints {
    /// The oldest first.
    pub revoked: Vec<u64>,
    /// Those that admit a client.
    pub valid: Vec<u64>,
}

/// The first eight bytes of each key's hash, the oldest first.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Revoked(#[serde(with = "hex")] Vec<u8>);

pub(super) fn fingerprint(key: &KeyHash) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|at| key[at]))
}

impl Revoked {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = u64> {
        self.0.as_chunks().0.iter().copied().map(u64::from_be_bytes)
    }

    pub(super) fn digest(&self) -> u64 {
        if self.is_empty() {
            0
        } else {
            fingerprint(&hash(&self.0))
        }
    }

    /// Adds the keys that are new. The oldest give way.
    pub(super) fn add(&mut self, keys: impl Iterator<Item = u64>) {
        let mut known = HashSet::<u64>::from_iter(self.iter());
        self.0
            .extend(keys.filter(|key| known.insert(*key)).flat_map(u64::to_be_bytes));
        let excess = self.0.len().saturating_sub(REVOKED_MAX * size_of::<u64>());
        self.0.drain(..excess);
    }

    pub(super) fn remove(&mut self, keys: &HashSet<u64>) {
        self.0 = self
            .iter()
            .filter(|key| !keys.contains(key))
            .flat_map(u64::to_be_bytes)
            .collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_keys_give_way_and_none_counts_twice() {
        let mut revoked = Revoked::default();
        revoked.add(0..REVOKED_MAX as u64);
        revoked.add([7, u64::MAX].into_iter());
        assert!(revoked.iter().eq((1..REVOKED_MAX as u64).chain([u64::MAX])));
    }
}
