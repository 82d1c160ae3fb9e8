//! The event log that all indexes process: blocks stored and removed by workers, and queries with the expected results.

use cairn_blocks::{BlockKey, BlockSize, ClusterSeed, Namespace, Token, next_key};
use kv_index::{ContentHash, SequenceHash, chain_prefix_hash};

/// Tokens per block.
pub const BLOCK_TOKENS: usize = 16;
/// Seed of the cluster.
pub const SEED: ClusterSeed = ClusterSeed(7);
/// Name of the pool.
pub const POOL: &str = "bench";
/// Stands for the missing parent of a first block.
pub const NONE: u32 = u32::MAX;

/// Position of a block in [`Blocks`].
pub type BlockId = u32;

/// A range of [`Log::ids`].
#[derive(Clone, Copy)]
pub struct Span {
    start: u32,
    len: u32,
}

/// One event.
pub enum Event {
    /// A worker has cached consecutive blocks of one chain.
    Store {
        /// The worker.
        worker: u32,
        /// The blocks.
        blocks: Span,
    },
    /// A worker has evicted blocks, in this order.
    Remove {
        /// The worker.
        worker: u32,
        /// The blocks.
        blocks: Span,
    },
    /// A query: how many leading blocks of a prompt does each worker have?
    Match {
        /// The prompt.
        blocks: Span,
        /// [`checksum`] of the correct result.
        expected: u64,
        /// Leading blocks on the best worker.
        best: u32,
    },
}

/// Properties of all blocks, by block id.
#[derive(Default)]
pub struct Blocks {
    /// The parent block, or [`NONE`].
    pub parent: Vec<BlockId>,
    /// Number of ancestors.
    pub depth: Vec<u32>,
    /// Seed of the block's tokens.
    pub word: Vec<u64>,
    /// The engine's hash of the block, which depends on all ancestors.
    pub engine: Vec<u64>,
    /// Cairn's block key.
    pub key: Vec<BlockKey>,
}

impl Blocks {
    /// Adds a block.
    pub fn push(&mut self, parent: BlockId, word: u64) -> BlockId {
        let id = self.parent.len() as BlockId;
        // Engine hashes are chained like the hashes that Dynamo's positional index computes itself. The other indexes
        // treat the hashes as opaque.
        let (depth, engine, parent_key) = if parent == NONE {
            (0, content(word), root())
        } else {
            let at = parent as usize;
            let engine = chain_prefix_hash(SequenceHash(self.engine[at]), ContentHash(content(word)));
            (self.depth[at] + 1, engine.0, self.key[at])
        };
        self.parent.push(parent);
        self.depth.push(depth);
        self.word.push(word);
        self.engine.push(engine);
        self.key.push(next_key(parent_key, &tokens(word), &[]));
        id
    }

    /// A hash of the block's tokens without the ancestors: the "local" or "content" hash of the other indexes.
    pub fn content(&self, id: BlockId) -> u64 {
        content(self.word[id as usize])
    }
}

/// The tokens of a block.
pub fn tokens(word: u64) -> [Token; BLOCK_TOKENS] {
    let mut out = [0; BLOCK_TOKENS];
    let mut at = word;
    for pair in out.chunks_exact_mut(2) {
        at = mix(at.wrapping_add(0x9e37_79b9_7f4a_7c15));
        pair[0] = (at >> 40) as Token;
        pair[1] = (at & 0x1_ffff) as Token;
    }
    out
}

/// The content hash of a block.
pub fn content(word: u64) -> u64 {
    mix(word ^ 0x5851_f42d_4c95_7f2d)
}

/// The parent key of all first blocks.
pub fn root() -> BlockKey {
    Namespace {
        seed: SEED,
        pool: POOL,
        block_size: BlockSize::DEFAULT,
        adapter: "",
        salt: "",
    }
    .root()
}

/// The finalizer of SplitMix64 (Steele, Lea, Flood 2014).
pub fn mix(word: u64) -> u64 {
    let mut z = word;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Checksum of a query result, independent of the order of the workers. Workers without a block don't count.
pub fn checksum(result: impl IntoIterator<Item = (u32, u32)>) -> u64 {
    result
        .into_iter()
        .filter(|(_, depth)| *depth > 0)
        .map(|(worker, depth)| mix(u64::from(worker) << 32 | u64::from(depth)))
        .fold(0, u64::wrapping_add)
}

/// The event log of a workload.
#[derive(Default)]
pub struct Log {
    /// Number of workers.
    pub workers: u32,
    /// Blocks in each worker's cache.
    pub capacity: u32,
    /// All blocks.
    pub blocks: Blocks,
    /// Block ids that the spans of the events refer to.
    pub ids: Vec<BlockId>,
    /// The events in order.
    pub events: Vec<Event>,
    /// Number of blocks stored and removed.
    pub changes: u64,
    /// Block locations at the end: blocks in all caches, counted once per cache.
    pub memberships: u64,
}

impl Log {
    /// The blocks of a span.
    pub fn span(&self, span: Span) -> &[BlockId] {
        &self.ids[span.start as usize..][..span.len as usize]
    }

    /// Appends block ids and returns the span.
    pub fn keep(&mut self, ids: &[BlockId]) -> Span {
        let start = u32::try_from(self.ids.len()).expect("a workload has fewer than four billion blocks");
        self.ids.extend_from_slice(ids);
        Span {
            start,
            len: ids.len() as u32,
        }
    }
}
