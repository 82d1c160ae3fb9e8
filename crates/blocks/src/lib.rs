//! Derives block keys: chained 64-bit hashes that identify KV blocks, equal in agents, routers and the simulator.
//!
//! The block hashes of engines can't be compared, because engines use different seeds, algorithms, widths and block
//! sizes. So Cairn derives its own keys from token ids. A key depends on all earlier blocks of the chain, so equal keys
//! stand for equal prefixes. The golden vectors in `tests/golden/keys.json` fix the exact bytes that are hashed.
//!
//! Stores that LMCache writes to hold chunks, not blocks. [`ChunkRule`] derives chunk names from token ids, and
//! [`FileRule`] the names of the files that engines write to a directory.
//!
//! Two blocks may get the same 64-bit key: a collision can misroute a request, but never returns wrong data.

mod chain;
mod chunks;
mod files;
mod key;
mod namespace;
mod run_salt;

pub use chain::{Chain, MediaSpan};
pub use chunks::{
    ChunkHash, ChunkRule, InvalidChunkRule, chunk_key, chunk_keys, chunk_root, parse_chunk_hash, previous_chunk_hashes,
};
pub use files::{FileDigest, FileHash, FileRule};
pub use key::{BlockKey, next_key};
pub use namespace::{BlockSize, ClusterSeed, InvalidBlockSize, KEY_FORMAT_VERSION, Namespace};
pub use run_salt::{with_run, without_run};

/// A token id of the model's tokenizer.
pub type Token = u32;

/// Position of a block in its chain. The first block has depth 1, the root has depth 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Depth(pub u32);
