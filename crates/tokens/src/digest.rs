//! Names for the bytes of clients, which stand for these bytes in caches.
//!
//! A digest is the 128-bit [HighwayHash](https://arxiv.org/abs/1612.06257) under a random key that never leaves the process. That hash
//! is designed so that nobody without the key can find a collision. So a cache needn't keep the bytes to compare them.
//! Clients get nothing to analyse either: never show or send a digest.

use highway::{HighwayHash, HighwayHasher, Key};
use std::fmt;
use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::sync::LazyLock;

/// The standard library takes the keys of `RandomState` from the operating system.
static KEY: LazyLock<Key> = LazyLock::new(|| {
    let random = RandomState::new();
    Key([0, 1, 2, 3_u8].map(|word| random.hash_one(word)))
});

/// Stands for a sequence of byte strings. The default is the empty sequence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Digest([u64; 2]);

impl Digest {
    /// The digest of this sequence with `bytes` at its end.
    #[must_use]
    pub fn then(self, bytes: &[u8]) -> Self {
        // The hash reads 32 bytes at a time.
        let start = [self.0[0], self.0[1], 0, 0].map(u64::to_le_bytes);
        let mut hash = HighwayHasher::new(*KEY);
        hash.append(start.as_flattened());
        Self(hash.hash128(bytes))
    }

    /// Like [`Self::then`], for the bytes that a value writes to a hasher.
    #[must_use]
    pub fn then_value(self, value: &impl Hash) -> Self {
        let mut written = Written(Vec::with_capacity(128));
        value.hash(&mut written);
        self.then(&written.0)
    }

    /// Evenly distributed bits, to find a place in a table.
    pub(crate) fn bits(self) -> u64 {
        self.0[0]
    }
}

impl Hash for Digest {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.bits());
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Digest")
    }
}

/// Collects what a value writes to a hasher.
struct Written(Vec<u8>);

impl Hasher for Written {
    fn write(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    fn finish(&self) -> u64 {
        Digest::default().then(&self.0).bits()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn sequences_differ_by_padding_borders_and_empty_strings() {
        let zeros = [0; 33];
        let mut strings: Vec<&[u8]> = [0, 1, 15, 16, 17, 32, 33].map(|length| &zeros[..length]).into();
        strings.extend([&b"a"[..], b"a\0", b"\0a", b"aa"]);

        let mut seen = HashSet::from([Digest::default()]);
        let mut shorter = vec![Digest::default()];
        for _ in 0..3 {
            let longer = shorter
                .iter()
                .flat_map(|start| strings.iter().map(|end| start.then(end)));
            shorter = longer.collect();
            assert!(shorter.iter().all(|digest| seen.insert(*digest)));
        }
        assert!(seen.contains(&Digest::default().then(b"a").then(b"aa")));
    }
}
