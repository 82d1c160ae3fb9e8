//! The hashes by which LMCache names the prompt chunks in a store.
//!
//! LMCache stores the KV cache of a prompt in chunks of, say, 256 tokens. A chunk's name is a hash of its tokens and of
//! the previous chunk. So the hashes of a prompt can be computed from token ids alone, and a store's content can be
//! matched with prompts without knowing the stored tokens.
//!
//! The formulas come from LMCache 0.5.6 (`v1/token_database.py`, and for [`ChunkHash::Blake3`]
//! `v1/multiprocess/token_hasher.py`) with vLLM's `init_none_hash`. The golden vectors in `tests/golden/chunks.json`
//! were computed by these programs.

mod python;

use std::fmt;
use std::str::FromStr;

use sha2::{Digest, Sha256};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::key::frame;
use crate::{BlockKey, ClusterSeed, KEY_FORMAT_VERSION, Token};

/// How an engine's KV connector divides prompts into chunks, and names them.
///
/// As text: `chunk=256; hash=builtin`, optionally followed by `; seed=N` with the engines' `PYTHONHASHSEED`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ChunkRule {
    /// Number of tokens in a chunk.
    pub tokens: u32,
    /// The hash function.
    pub hash: ChunkHash,
}

/// The hash function of a [`ChunkRule`], with what the first chunk's hash starts from.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ChunkHash {
    /// `builtin`, LMCache's default: the `hash` function of 64-bit CPython 3.11 and later.
    Builtin {
        /// `PYTHONHASHSEED` of the engines; by default 0. Without the variable, each engine computes different hashes.
        seed: u32,
    },
    /// `sha256_cbor`: SHA-256 of the CBOR encoding.
    Sha256Cbor {
        /// `PYTHONHASHSEED` of the engines, if set.
        seed: Option<u32>,
    },
    /// `blake3`, the default of LMCache's multiprocess server.
    Blake3,
}

/// A text isn't a valid [`ChunkRule`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}; write the rule as `chunk=256; hash=builtin`, with the hash `builtin`, `sha256_cbor` or `blake3`")]
pub struct InvalidChunkRule(String);

/// What vLLM hashes for the start of a chain if `PYTHONHASHSEED` isn't set.
pub(crate) const DEFAULT_START: &str = "vllm-none-hash";

impl ChunkRule {
    /// Largest number of tokens in a chunk.
    pub const TOKENS_MAX: u32 = 1 << 20;

    /// The hashes of the complete chunks of a prompt: the first eight bytes of each, big endian.
    #[must_use]
    pub fn hashes(&self, tokens: &[Token]) -> Vec<u64> {
        if self.tokens == 0 {
            return Vec::new();
        }
        let chunks = tokens.chunks_exact(self.tokens as usize);
        match self.hash {
            ChunkHash::Builtin { seed } => {
                let mut hash = python::str_hash(&seed.to_string(), seed);
                let next = |chunk| {
                    hash = python::chunk_hash(hash, chunk);
                    hash.cast_unsigned()
                };
                chunks.map(next).collect()
            }
            ChunkHash::Sha256Cbor { seed } => {
                let mut bytes = Vec::with_capacity(5 * self.tokens.min(4096) as usize + 16);
                let start = seed.map_or_else(|| DEFAULT_START.to_owned(), |seed| seed.to_string());
                cbor_head(&mut bytes, CBOR_TEXT, start.len() as u64);
                bytes.extend_from_slice(start.as_bytes());
                let mut hash = first_word(&Sha256::digest(&bytes));
                let next = |chunk: &[Token]| {
                    // The array `[hash, [token, ...], []]`.
                    bytes.clear();
                    cbor_head(&mut bytes, CBOR_ARRAY, 3);
                    cbor_head(&mut bytes, CBOR_UNSIGNED, hash);
                    cbor_head(&mut bytes, CBOR_ARRAY, chunk.len() as u64);
                    for &token in chunk {
                        cbor_head(&mut bytes, CBOR_UNSIGNED, u64::from(token));
                    }
                    cbor_head(&mut bytes, CBOR_ARRAY, 0);
                    hash = first_word(&Sha256::digest(&bytes));
                    hash
                };
                chunks.map(next).collect()
            }
            ChunkHash::Blake3 => {
                let mut bytes = Vec::with_capacity(4 * self.tokens.min(4096) as usize);
                // The start is the hash of the number 0 (eight bytes) and one token with id 0.
                let mut hash = blake3::hash(&[0; 12]);
                let next = |chunk: &[Token]| {
                    bytes.clear();
                    bytes.extend(chunk.iter().flat_map(|token| token.to_be_bytes()));
                    hash = blake3::Hasher::new().update(hash.as_bytes()).update(&bytes).finalize();
                    first_word(hash.as_bytes())
                };
                chunks.map(next).collect()
            }
        }
    }
}

impl fmt::Display for ChunkRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, seed) = match self.hash {
            ChunkHash::Builtin { seed } => ("builtin", (seed != 0).then_some(seed)),
            ChunkHash::Sha256Cbor { seed } => ("sha256_cbor", seed),
            ChunkHash::Blake3 => ("blake3", None),
        };
        write!(f, "chunk={}; hash={name}", self.tokens)?;
        match seed {
            Some(seed) => write!(f, "; seed={seed}"),
            None => Ok(()),
        }
    }
}

impl FromStr for ChunkRule {
    type Err = InvalidChunkRule;

    fn from_str(text: &str) -> Result<Self, InvalidChunkRule> {
        let (mut tokens, mut hash, mut seed) = (None, None, None);
        for parameter in text.split(';').map(str::trim) {
            let number = |value: &str| {
                let number = value.parse::<u32>();
                number.map_err(|_| InvalidChunkRule(format!("{parameter:?} has no valid number")))
            };
            match parameter.split_once('=') {
                Some(("chunk", value)) => tokens = Some(number(value)?),
                Some(("seed", value)) => seed = Some(number(value)?),
                Some(("hash", value)) => hash = Some(value),
                _ => {
                    return Err(InvalidChunkRule(format!(
                        "{parameter:?} is no parameter of a chunk rule"
                    )));
                }
            }
        }
        let tokens = tokens.ok_or_else(|| InvalidChunkRule("the chunk size is missing".into()))?;
        if tokens == 0 || tokens > Self::TOKENS_MAX {
            let max = Self::TOKENS_MAX;
            return Err(InvalidChunkRule(format!(
                "the chunk size {tokens} is outside 1..={max} tokens"
            )));
        }
        let hash = match hash {
            Some("builtin") => ChunkHash::Builtin {
                seed: seed.unwrap_or(0),
            },
            Some("sha256_cbor") => ChunkHash::Sha256Cbor { seed },
            Some("blake3") if seed.is_none() => ChunkHash::Blake3,
            Some("blake3") => return Err(InvalidChunkRule("the hash blake3 has no seed".into())),
            Some(other) => return Err(InvalidChunkRule(format!("the hash {other:?} is unknown"))),
            None => return Err(InvalidChunkRule("the hash is missing".into())),
        };
        Ok(Self { tokens, hash })
    }
}

/// Reads the hash in a key of LMCache, in the form of [`ChunkRule::hashes`].
///
/// LMCache writes a number in hexadecimal digits, with a minus if negative, or a whole digest. `None` if the text is
/// neither.
#[must_use]
pub fn parse_chunk_hash(text: &str) -> Option<u64> {
    // `from_str_radix` would accept a second sign.
    let (negative, digits) = text.strip_prefix('-').map_or((false, text), |rest| (true, rest));
    if digits.is_empty() || digits.len() > 128 || !digits.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }
    let number = u64::from_str_radix(&digits[..digits.len().min(16)], 16).ok()?;
    match (negative, digits.len() > 16) {
        (false, _) => Some(number),
        (true, false) if number <= 1 << 63 => Some(number.wrapping_neg()),
        (true, _) => None,
    }
}

/// The possible hashes of the predecessor of the chunk with this hash and these tokens, if the hash function is
/// [`ChunkHash::Builtin`]. At most five.
pub fn previous_chunk_hashes(chunk_hash: u64, tokens: &[Token]) -> impl Iterator<Item = u64> {
    python::prefixes(chunk_hash.cast_signed(), tokens).map(i64::cast_unsigned)
}

/// The parent of every chunk of a pool in the index.
#[must_use]
pub fn chunk_root(seed: ClusterSeed, pool: &str) -> BlockKey {
    let mut bytes = Vec::with_capacity(64);
    bytes.extend_from_slice(b"cairn-chunk");
    bytes.extend_from_slice(&KEY_FORMAT_VERSION.to_le_bytes());
    frame(&mut bytes, pool.as_bytes());
    BlockKey(xxh3_64_with_seed(&bytes, seed.0))
}

/// The index's key of a chunk in a pool.
///
/// `salt` is the request's cache salt, if the store separates chunks by salt. An empty salt equals none.
#[must_use]
pub fn chunk_key(seed: ClusterSeed, pool: &str, salt: Option<&str>, chunk_hash: u64) -> BlockKey {
    key_below(chunk_root(seed, pool), salt, chunk_hash)
}

/// The index's keys of a prompt's chunks, like [`chunk_key`].
#[must_use]
pub fn chunk_keys(seed: ClusterSeed, pool: &str, salt: Option<&str>, chunk_hashes: &[u64]) -> Vec<BlockKey> {
    let root = chunk_root(seed, pool);
    let keys = chunk_hashes.iter().map(|&hash| key_below(root, salt, hash));
    keys.collect()
}

fn key_below(root: BlockKey, salt: Option<&str>, chunk_hash: u64) -> BlockKey {
    let hash = chunk_hash.to_le_bytes();
    BlockKey(match salt {
        None | Some("") => xxh3_64_with_seed(&hash, root.0),
        Some(salt) => xxh3_64_with_seed(&[&hash, salt.as_bytes()].concat(), root.0),
    })
}

/// The first eight bytes of a digest, big endian.
pub(crate) fn first_word(digest: &[u8]) -> u64 {
    digest[..8].iter().fold(0, |word, &byte| word << 8 | u64::from(byte))
}

// Major types of CBOR (RFC 8949, section 3.1).
pub(crate) const CBOR_UNSIGNED: u8 = 0;
pub(crate) const CBOR_TEXT: u8 = 3;
pub(crate) const CBOR_ARRAY: u8 = 4;

/// Appends the head of a CBOR item in its shortest form: the major type, and a number or length.
pub(crate) fn cbor_head(out: &mut Vec<u8>, major: u8, argument: u64) {
    let major = major << 5;
    let bytes = argument.to_be_bytes();
    match argument {
        0..24 => out.push(major | bytes[7]),
        24..0x100 => out.extend_from_slice(&[major | 24, bytes[7]]),
        0x100..0x1_0000 => out.extend_from_slice(&[major | 25, bytes[6], bytes[7]]),
        0x1_0000..0x1_0000_0000 => {
            out.push(major | 26);
            out.extend_from_slice(&bytes[4..]);
        }
        _ => {
            out.push(major | 27);
            out.extend_from_slice(&bytes);
        }
    }
}
