//! Names for the bytes of clients, which stand for these bytes in caches.
//!
//! A digest is the POLYVAL hash ([RFC 8452](https://www.rfc-editor.org/rfc/rfc8452)) under a random key that never leaves the
//! process. Two inputs of up to 64 MiB have the same digest with a probability below 2^-105, however a client chooses them.
//! So a cache needn't keep the bytes to compare them. That bound holds only while digests stay secret: never show or send one.

use polyval::Polyval;
use polyval::universal_hash::UniversalHash;
use std::fmt;
use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::sync::LazyLock;

/// The standard library takes the keys of `RandomState` from the operating system.
static KEYED: LazyLock<Polyval> = LazyLock::new(|| {
    let random = RandomState::new();
    let key = u128::from(random.hash_one(0_u8)) << 64 | u128::from(random.hash_one(1_u8));
    Polyval::new(&key.to_le_bytes().into())
});

/// Stands for a sequence of byte strings. The default is the empty sequence.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Digest([u8; 16]);

impl Digest {
    /// The digest of this sequence with `bytes` at its end.
    ///
    /// `bytes` must not contain a digest. The hash is linear, so a client could make two such inputs cancel each other.
    #[must_use]
    pub fn then(self, bytes: &[u8]) -> Self {
        // The length tells padding from content. The high bit tells an empty string from none.
        let end = bytes.len() as u128 | 1 << 127;

        let mut hash = KEYED.clone();
        hash.update(&[self.0.into()]);
        hash.update_padded(bytes);
        hash.update(&[end.to_le_bytes().into()]);
        Self(hash.finalize().into())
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
        u128::from_le_bytes(self.0) as u64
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
