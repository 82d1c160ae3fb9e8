//! Hash maps with a cheap hash and a secret seed.
//!
//! Engine hashes and block keys are uniform already, but a hostile engine could choose hashes that share a place in a
//! table. The order of entries differs between processes, so no result may depend on that order.

use std::hash::{BuildHasher, BuildHasherDefault, Hasher, RandomState};
use std::sync::LazyLock;

pub(crate) type SeededMap<K, V> = hashbrown::HashMap<K, V, BuildHasherDefault<SeededHasher>>;

/// The secret seed of this process.
pub(crate) fn process_seed() -> u64 {
    static SEED: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0));
    *SEED
}

/// Hashes a word by folding a 128-bit product, so that every bit of the word reaches every part of the hash.
#[inline]
pub(crate) fn seeded_hash(word: u64, seed: u64) -> u64 {
    let product = u128::from(word ^ seed) * 0x9e37_79b9_7f4a_7c15;
    product as u64 ^ (product >> 64) as u64
}

/// A hasher for integers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SeededHasher(u64);

impl Default for SeededHasher {
    #[inline]
    fn default() -> Self {
        Self(process_seed())
    }
}

impl Hasher for SeededHasher {
    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.write_u64(u64::from_le_bytes(word));
        }
    }

    #[inline]
    fn write_u8(&mut self, n: u8) {
        self.write_u64(u64::from(n));
    }

    #[inline]
    fn write_u32(&mut self, n: u32) {
        self.write_u64(u64::from(n));
    }

    #[inline]
    fn write_u64(&mut self, n: u64) {
        self.0 = seeded_hash(n, self.0.rotate_left(23));
    }
}
