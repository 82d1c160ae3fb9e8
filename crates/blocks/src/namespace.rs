//! Derives the root key of a chain, which separates equal tokens of different clusters, pools, adapters and salts.

use std::num::NonZeroU32;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::key::{BlockKey, frame};

/// Version of the bytes that are hashed. The version is part of every root key, so keys of different versions never
/// match.
pub const KEY_FORMAT_VERSION: u32 = 1;

/// A random number that every cluster chooses once, so that keys differ between clusters. The seed isn't secret.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ClusterSeed(pub u64);

/// Number of tokens in a block of a pool.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct BlockSize(NonZeroU32);

/// A block size is outside 1..=4096.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("block size {0} is outside 1..=4096 tokens; use the block size of the pool, by default 16")]
pub struct InvalidBlockSize(pub u32);

impl BlockSize {
    /// Largest valid size in tokens. Engines use 1 to 1,056.
    pub const MAX: u32 = 4096;
    /// The default size, which is also vLLM's default on GPUs.
    pub const DEFAULT: BlockSize = BlockSize(NonZeroU32::new(16).expect("16 is not zero"));

    /// A block size in tokens.
    ///
    /// # Errors
    /// [`InvalidBlockSize`] if `tokens` is outside 1..=4096.
    pub fn new(tokens: u32) -> Result<Self, InvalidBlockSize> {
        match NonZeroU32::new(tokens) {
            Some(size) if tokens <= Self::MAX => Ok(Self(size)),
            _ => Err(InvalidBlockSize(tokens)),
        }
    }

    /// Number of tokens in a block.
    #[must_use]
    pub fn tokens(self) -> u32 {
        self.0.get()
    }
}

/// Everything that a chain's root key depends on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Namespace<'a> {
    /// Seed of the cluster.
    pub seed: ClusterSeed,
    /// Name of the pool.
    pub pool: &'a str,
    /// Block size of the pool.
    pub block_size: BlockSize,
    /// Name of the adapter (LoRA); empty for the base model.
    pub adapter: &'a str,
    /// Cache salt; empty if there is none.
    pub salt: &'a str,
}

impl Namespace<'_> {
    /// The parent key of a chain's first block.
    #[must_use]
    pub fn root(&self) -> BlockKey {
        let mut bytes = Vec::with_capacity(64);
        bytes.extend_from_slice(b"cairn-root");
        bytes.extend_from_slice(&KEY_FORMAT_VERSION.to_le_bytes());
        bytes.extend_from_slice(&self.block_size.tokens().to_le_bytes());
        frame(&mut bytes, self.pool.as_bytes());
        frame(&mut bytes, self.adapter.as_bytes());
        frame(&mut bytes, self.salt.as_bytes());
        BlockKey(xxh3_64_with_seed(&bytes, self.seed.0))
    }
}
