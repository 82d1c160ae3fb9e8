//! Hashes one block from the parent's key, the tokens and the multimodal identities.

use std::fmt;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::Token;

/// Identifies a KV block together with all earlier blocks of the chain.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(transparent)]
pub struct BlockKey(pub u64);

impl fmt::Debug for BlockKey {
    /// Shows only the last 16 bits, because keys are derived from prompts.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BlockKey(..{:04x})", self.0 & 0xffff)
    }
}

/// Tokens in a block of the default size.
const COMMON_TOKENS: usize = 16;
/// Blocks of up to this many tokens are hashed without an allocation.
const STACK_TOKENS: usize = 64;

/// Derives the key of the block that follows `parent` and holds `tokens`.
///
/// `extra` has the identities of the multimodal items in the block, in order, and is empty for text.
///
/// The key is the XXH3-64 hash, seeded with the parent's key, of the tokens as little-endian `u32`s, followed by each
/// identity with a length prefix.
#[inline]
#[must_use]
pub fn next_key(parent: BlockKey, tokens: &[Token], extra: &[&str]) -> BlockKey {
    if extra.is_empty()
        && let Ok(tokens) = <&[Token; COMMON_TOKENS]>::try_from(tokens)
    {
        // Writes two tokens at once, because the hash function reads words of eight bytes.
        let mut bytes = [0u8; COMMON_TOKENS * 4];
        for (word, [first, second]) in bytes.as_chunks_mut().0.iter_mut().zip(tokens.as_chunks().0) {
            *word = (u64::from(*first) | u64::from(*second) << 32).to_le_bytes();
        }
        return BlockKey(xxh3_64_with_seed(&bytes, parent.0));
    }
    uncommon_key(parent, tokens, extra)
}

/// [`next_key`] for blocks of other sizes, or with identities.
#[inline(never)]
fn uncommon_key(parent: BlockKey, tokens: &[Token], extra: &[&str]) -> BlockKey {
    if extra.is_empty() && tokens.len() <= STACK_TOKENS {
        let mut bytes = [0u8; STACK_TOKENS * 4];
        for (slot, token) in bytes.as_chunks_mut().0.iter_mut().zip(tokens) {
            *slot = token.to_le_bytes();
        }
        return BlockKey(xxh3_64_with_seed(&bytes[..tokens.len() * 4], parent.0));
    }
    let mut bytes = Vec::with_capacity(tokens.len() * 4 + extra.iter().map(|e| e.len() + 8).sum::<usize>());
    for token in tokens {
        bytes.extend_from_slice(&token.to_le_bytes());
    }
    for identity in extra {
        frame(&mut bytes, identity.as_bytes());
    }
    BlockKey(xxh3_64_with_seed(&bytes, parent.0))
}

/// Appends a field with a length prefix, so that different lists of fields never give the same bytes.
pub(crate) fn frame(out: &mut Vec<u8>, field: &[u8]) {
    out.extend_from_slice(&(field.len() as u64).to_le_bytes());
    out.extend_from_slice(field);
}
