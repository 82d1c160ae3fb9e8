//! Settings of a source, and the types of the source's interface.

use cairn_blocks::{BlockSize, ClusterSeed};
use cairn_index::{HolderId, Incarnation, Seq, SourceId, Tier};

/// Settings of a source.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SourceConfig {
    /// Seed of the cluster's block keys.
    pub seed: ClusterSeed,
    /// Name of the pool.
    pub pool: String,
    /// Canonical block size of the pool.
    pub block_size: BlockSize,
    /// Tiers in the order of the registration's holders; the GPU is first. Events of other tiers are counted and ignored.
    pub tiers: Vec<Tier>,
    /// Engine blocks that fit into the GPU cache, 0 if unknown. After storing this number of blocks, the engine has
    /// replaced the whole cache.
    pub capacity_blocks: u64,
    /// Whether prompts may contain media. Then a bare extra key of a first block may be a media identity instead of a salt.
    pub multimodal: bool,
    /// Whether the engine has a replay socket.
    pub replay: bool,
    /// Whether the engine publishes events at all.
    pub events: bool,
}

impl SourceConfig {
    /// Default limit of the engine blocks in a mirror: the cache of a small model on a GPU with 128 GB. At about 40
    /// bytes per block, a full mirror takes 160 MB.
    pub const MAX_BLOCKS: usize = 4 << 20;
}

/// A registration that the index accepted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Registration {
    /// The source's id in the index.
    pub source: SourceId,
    /// Number of the source's incarnation.
    pub incarnation: Incarnation,
    /// Ids of the source's tiers, in the order of the registration.
    pub holders: Vec<HolderId>,
    /// Last batch of the incarnation that the index applied.
    pub seq: Seq,
    /// Whether an earlier incarnation continues.
    pub resumed: bool,
}

/// How a replay ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplayEnd {
    /// The engine's end marker arrived.
    Complete,
    /// The end marker didn't arrive in time, or the socket failed.
    Failed,
}

/// An engine rank's own counters of the work done since startup.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Served {
    /// Prompt tokens that the rank has computed, excluding cache hits.
    pub computed_tokens: u64,
    /// Prompts that the rank has finished computing.
    pub prompts: u64,
    /// Requests that the rank is working on.
    pub in_progress: u32,
    /// The engine's block size in tokens. Each prompt may have up to `block_tokens - 1` computed tokens that fill no
    /// block.
    pub block_tokens: u32,
}

impl Served {
    /// Number of tokens computed since `earlier` that must have filled blocks.
    pub(crate) fn stored_since(&self, earlier: &Self) -> u64 {
        let prompts = self.prompts.saturating_sub(earlier.prompts);
        let computed = self.computed_tokens.saturating_sub(earlier.computed_tokens);
        computed.saturating_sub(prompts.saturating_mul(self.partial_block()))
    }

    /// Upper bound of the tokens in [`Served::stored_since`] that belong to unfinished prompts and may fill no block.
    pub(crate) fn unfinished(&self) -> u64 {
        u64::from(self.in_progress) * self.partial_block()
    }

    fn partial_block(&self) -> u64 {
        u64::from(self.block_tokens.saturating_sub(1))
    }
}

/// What the caller must do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Request all messages from `from` on from the engine's replay socket. Pass the messages to
    /// [`crate::Source::replayed`], then call [`crate::Source::replay_ended`].
    RequestReplay {
        /// Sequence number of the first message.
        from: u64,
    },
    /// Register without `resume`, because the engine restarted or the index lost track. Then call
    /// [`crate::Source::registered`].
    Reregister,
    /// Stop reporting this source, because another agent registered a newer incarnation.
    Stop {
        /// The newer incarnation.
        current: Incarnation,
    },
}

/// What the index holds for one holder.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HolderAudit {
    /// The holder's id.
    pub holder: HolderId,
    /// Number of blocks.
    pub blocks: u64,
    /// Digest of the blocks' keys.
    pub digest: u64,
}

/// Result of an audit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AuditOutcome {
    /// Index and mirror agree.
    Equal,
    /// Changes are in flight, so index and mirror can't be compared.
    InFlight,
    /// Index and mirror differ. All blocks are reported again.
    Mismatch,
}
