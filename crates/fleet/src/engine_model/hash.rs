//! The engine's own block hashes: seeded, and chained over parent, tokens and extra keys. Other components treat the
//! hashes as opaque.

use std::hash::{BuildHasherDefault, Hasher};

use cairn_blocks::Token;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Hash of a block, valid inside one engine process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct EngineHash(pub u64);

impl EngineHash {
    /// Returns the 32-byte form, which engines publish when configured for full digests. The last 8 bytes are the
    /// integer form in big-endian order.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 32] {
        let mut out = [0u8; 32];
        for (i, word) in out.as_chunks_mut::<8>().0.iter_mut().take(3).enumerate() {
            word.copy_from_slice(&xxh3_64_with_seed(&self.0.to_be_bytes(), i as u64 + 1).to_be_bytes());
        }
        out[24..].copy_from_slice(&self.0.to_be_bytes());
        out
    }
}

/// Returns the parent hash of first blocks in an engine process with this seed.
#[must_use]
pub fn root(seed: u64) -> EngineHash {
    let mut bytes = *b"engine-none-hash\0\0\0\0\0\0\0\0";
    bytes[16..].copy_from_slice(&seed.to_le_bytes());
    EngineHash(xxh3_64(&bytes))
}

/// Returns the hash of a block after `parent`. `adapter` goes into every block, `salt` only into the first.
#[must_use]
pub fn next(parent: EngineHash, tokens: &[Token], adapter: Option<&str>, salt: Option<&str>) -> EngineHash {
    let extra = adapter.map_or(0, |a| a.len() + 9) + salt.map_or(0, |s| s.len() + 9);
    let mut bytes = Vec::with_capacity(tokens.len() * 4 + extra);
    for token in tokens {
        bytes.extend_from_slice(&token.to_le_bytes());
    }
    for (tag, field) in [(b'a', adapter), (b's', salt)] {
        if let Some(field) = field {
            bytes.push(tag);
            bytes.extend_from_slice(&(field.len() as u64).to_le_bytes());
            bytes.extend_from_slice(field.as_bytes());
        }
    }
    EngineHash(xxh3_64_with_seed(&bytes, parent.0))
}

/// A fast hasher with fixed behaviour, for [`EngineHash`] and integer ids, which are already well distributed or dense.
#[derive(Default, Clone, Copy)]
pub struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64_with_seed(bytes, self.0);
    }

    fn write_u64(&mut self, value: u64) {
        self.0 = (self.0 ^ value).wrapping_mul(cairn_numbers::SplitMix::STEP);
        self.0 ^= self.0 >> 32;
    }
}

/// A hash map for lookups only, not for iteration.
pub type LookupMap<K, V> = std::collections::HashMap<K, V, BuildHasherDefault<IdHasher>>;
