//! Digests of the blocks in a holder. Digests don't depend on the order of changes and are updated per key. Agents
//! compute the same digests from their mirrors.

use cairn_blocks::BlockKey;

/// Number and digest of the blocks in one holder.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HolderDigest {
    /// Number of blocks.
    pub blocks: u64,
    /// Wrapping sum of [`mix`] over the keys of the blocks.
    pub digest: u64,
}

impl HolderDigest {
    /// Adds a block.
    pub fn add(&mut self, key: BlockKey) {
        self.blocks += 1;
        self.digest = self.digest.wrapping_add(mix(key));
    }

    /// Removes a block.
    pub fn remove(&mut self, key: BlockKey) {
        self.blocks -= 1;
        self.digest = self.digest.wrapping_sub(mix(key));
    }

    /// Adds several blocks.
    pub fn add_all(&mut self, keys: &[BlockKey]) {
        self.blocks += keys.len() as u64;
        self.digest = self.digest.wrapping_add(mix_sum(keys));
    }
}

/// The summand of one key in a digest.
///
/// Keys are already uniformly distributed. The product of a key's halves ensures that different sets of keys with the
/// same sum have different digests. The product is a single 32-bit multiplication, which compilers can vectorise.
#[inline]
#[must_use]
pub fn mix(key: BlockKey) -> u64 {
    key.0.wrapping_add((key.0 >> 32).wrapping_mul(key.0 & 0xffff_ffff))
}

/// Wrapping sum of [`mix`] over several keys.
#[inline]
#[must_use]
pub fn mix_sum(keys: &[BlockKey]) -> u64 {
    keys.iter().fold(0u64, |sum, &key| sum.wrapping_add(mix(key)))
}

/// Mixes the bits of a word for the state digest (the finaliser of SplitMix64, Steele et al. 2014).
#[inline]
pub(crate) fn scramble(word: u64) -> u64 {
    let mut z = word.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
