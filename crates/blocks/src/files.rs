//! The hashes by which engines name the KV files in a directory.
//!
//! A file holds one chunk of a prompt, and is named after the SHA-256 digest of the chunk's last block. Each digest covers the
//! previous one. So the file names of a prompt follow from its token ids and its salt.
//!
//! The formulas come from vLLM 0.36 (`hash_block_tokens` in `v1/core/kv_cache_utils.py`) and SGLang 1.0.1 (`get_storage_hash_str` in
//! `mem_cache/utils.py`).

mod pickle;

use std::fmt;

use sha2::{Digest, Sha256};

use crate::chunks::{CBOR_ARRAY, CBOR_TEXT, CBOR_UNSIGNED, DEFAULT_START, cbor_head, first_word};
use crate::{BlockSize, ChunkRule, Token};

/// A SHA-256 digest.
pub type FileDigest = [u8; 32];

const CBOR_BYTES: u8 = 2;
const CBOR_NULL: u8 = 0xf6;
/// vLLM's tag of a salt among a block's extra keys.
const SALT_TAG: &str = "cache_salt";

/// How an engine divides prompts into files, and names them.
///
/// As text: `vllm_sha256 16x16`, with the blocks per file and the tokens per block, and optionally the engines' `PYTHONHASHSEED`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct FileRule {
    hash: FileHash,
    blocks: u32,
    block_size: BlockSize,
    seed: Option<u32>,
}

/// The hash function of a [`FileRule`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum FileHash {
    /// vLLM's default `sha256`, over Python's pickle encoding.
    VllmPickle,
    /// vLLM's `sha256_cbor`.
    VllmCbor,
    /// SGLang's hash of pages.
    Sglang,
}

impl FileHash {
    const ALL: [Self; 3] = [Self::VllmPickle, Self::VllmCbor, Self::Sglang];

    fn name(self) -> &'static str {
        match self {
            Self::VllmPickle => "vllm_sha256",
            Self::VllmCbor => "vllm_sha256_cbor",
            Self::Sglang => "sglang",
        }
    }
}

impl FileRule {
    /// The rule for files of `blocks` blocks. `seed` is the engines' `PYTHONHASHSEED`, which only vLLM uses. `None` if a file would be
    /// empty or longer than [`ChunkRule::TOKENS_MAX`].
    #[must_use]
    pub fn new(hash: FileHash, blocks: u32, block_size: BlockSize, seed: Option<u32>) -> Option<Self> {
        let tokens = blocks.checked_mul(block_size.tokens())?;
        (1..=ChunkRule::TOKENS_MAX).contains(&tokens).then_some(Self {
            hash,
            blocks,
            block_size,
            seed,
        })
    }

    /// Reads the text form.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        let name = words.next()?;
        let hash = FileHash::ALL.into_iter().find(|hash| hash.name() == name)?;
        let (blocks, block_size) = words.next()?.split_once('x')?;
        let block_size = BlockSize::new(block_size.parse().ok()?).ok()?;
        let seed = words.next().map(str::parse).transpose().ok()?;
        if words.next().is_some() {
            return None;
        }
        Self::new(hash, blocks.parse().ok()?, block_size, seed)
    }

    /// Number of tokens in a file.
    #[must_use]
    pub fn tokens(&self) -> u32 {
        self.blocks * self.block_size.tokens()
    }

    /// The first eight bytes of each of the [`FileRule::digests`], big endian.
    #[must_use]
    pub fn hashes(&self, salt: &str, tokens: &[Token]) -> Vec<u64> {
        let digests = self.digests(salt, tokens);
        digests.iter().map(|digest| first_word(digest)).collect()
    }

    /// The digests that name the files of a prompt's complete chunks. An empty salt equals none.
    #[must_use]
    pub fn digests(&self, mut salt: &str, tokens: &[Token]) -> Vec<FileDigest> {
        let mut bytes = Vec::with_capacity(5 * self.block_size.tokens() as usize + 64);
        let mut parent = self.start(salt);
        let mut digests = Vec::with_capacity(tokens.len() / self.tokens() as usize);
        for chunk in tokens.chunks_exact(self.tokens() as usize) {
            for block in chunk.chunks_exact(self.block_size.tokens() as usize) {
                bytes.clear();
                let previous = parent.as_ref().map_or(&[][..], |digest| &digest[..]);
                match self.hash {
                    FileHash::VllmPickle => pickle::block(&mut bytes, previous, block, salt),
                    FileHash::VllmCbor => cbor_block(&mut bytes, previous, block, salt),
                    FileHash::Sglang => {
                        bytes.extend_from_slice(previous);
                        bytes.extend(block.iter().flat_map(|token| token.to_le_bytes()));
                    }
                }
                parent = Some(Sha256::digest(&bytes).into());
                salt = "";
            }
            digests.extend(parent);
        }
        digests
    }

    /// The parent of a prompt's first block.
    fn start(&self, salt: &str) -> Option<FileDigest> {
        let seed = self
            .seed
            .map_or_else(|| DEFAULT_START.to_owned(), |seed| seed.to_string());
        let mut bytes = Vec::new();
        match self.hash {
            FileHash::VllmPickle => pickle::text(&mut bytes, &seed),
            FileHash::VllmCbor => cbor_text(&mut bytes, &seed),
            FileHash::Sglang if salt.is_empty() => return None,
            FileHash::Sglang => {
                // The two bytes say that the request has no `extra_key`, and has a salt.
                bytes.extend_from_slice(b"sglang-cache-namespace-v1\x00\x01");
                bytes.extend_from_slice(&(salt.len() as u64).to_le_bytes());
                bytes.extend_from_slice(salt.as_bytes());
            }
        }
        Some(Sha256::digest(&bytes).into())
    }
}

impl fmt::Display for FileRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}x{}", self.hash.name(), self.blocks, self.block_size.tokens())?;
        self.seed.map_or(Ok(()), |seed| write!(f, " {seed}"))
    }
}

/// Appends `[parent, [token, ...], extra]`, where `extra` is null or `[["cache_salt", salt]]`.
fn cbor_block(out: &mut Vec<u8>, parent: &[u8], tokens: &[Token], salt: &str) {
    cbor_head(out, CBOR_ARRAY, 3);
    cbor_head(out, CBOR_BYTES, parent.len() as u64);
    out.extend_from_slice(parent);
    cbor_head(out, CBOR_ARRAY, tokens.len() as u64);
    for &token in tokens {
        cbor_head(out, CBOR_UNSIGNED, token.into());
    }
    if salt.is_empty() {
        out.push(CBOR_NULL);
    } else {
        cbor_head(out, CBOR_ARRAY, 1);
        cbor_head(out, CBOR_ARRAY, 2);
        cbor_text(out, SALT_TAG);
        cbor_text(out, salt);
    }
}

fn cbor_text(out: &mut Vec<u8>, text: &str) {
    cbor_head(out, CBOR_TEXT, text.len() as u64);
    out.extend_from_slice(text.as_bytes());
}
