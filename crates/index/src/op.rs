//! Changes that a source reports, grouped into ordered batches of limited size.

use cairn_blocks::{BlockKey, Depth};

use crate::{HolderId, Incarnation, Seq, SourceId};

/// A change to the blocks in a holder, or to the sync state of the source.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Op {
    /// Adds a contiguous part of a chain to a holder.
    Store {
        /// The holder.
        holder: HolderId,
        /// The parent of `keys[0]`: the chain's root key if `anchor_depth` is 0, else a block in the index.
        anchor: BlockKey,
        /// Depth of `anchor`; 0 for the root.
        anchor_depth: Depth,
        /// The first `skip` keys only identify ancestors, which this holder doesn't hold.
        skip: u32,
        /// Keys from depth `anchor_depth + 1` on. Each key is the child of the previous key. Never empty.
        keys: Vec<BlockKey>,
    },
    /// Removes `count` adjacent blocks of one chain from a holder.
    Remove {
        /// The holder.
        holder: HolderId,
        /// The deepest block to remove.
        key: BlockKey,
        /// Depth of `key`.
        depth: Depth,
        /// Number of blocks to remove, from `key` upwards. At least 1 and at most `depth`.
        count: u32,
    },
    /// Removes all blocks from a holder.
    Clear {
        /// The holder.
        holder: HolderId,
    },
    /// Sets the sync state of the source.
    SyncState(SyncState),
}

impl Op {
    /// Holder, key and depth of the block that must be located to apply this change.
    #[must_use]
    pub fn block(&self) -> Option<(HolderId, BlockKey, Depth)> {
        match self {
            Self::Store {
                holder,
                anchor,
                anchor_depth,
                ..
            } => (anchor_depth.0 > 0).then_some((*holder, *anchor, *anchor_depth)),
            Self::Remove { holder, key, depth, .. } => Some((*holder, *key, *depth)),
            Self::Clear { .. } | Self::SyncState(_) => None,
        }
    }
}

/// Whether the index matches the caches of a source.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncState {
    /// The index contains every change, without gaps.
    Exact,
    /// The index may differ from the caches, for this reason.
    Degraded(DegradedReason),
}

impl SyncState {
    /// Why the index may differ from the caches; `None` if the index is exact.
    #[must_use]
    pub fn reason(self) -> Option<DegradedReason> {
        match self {
            Self::Exact => None,
            Self::Degraded(reason) => Some(reason),
        }
    }

    /// `exact`, or the name of the reason.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.reason().map_or("exact", DegradedReason::as_str)
    }
}

/// Why the index may differ from the caches of a source.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum DegradedReason {
    /// Events were lost and can't be replayed. Older blocks are unverified until the engine has replaced its complete
    /// cache.
    Gap,
    /// The agent is replaying lost events.
    Replaying,
    /// The engine has several KV cache groups, and the events don't determine the cache hits. [`crate::Inexact`] says
    /// why.
    Hybrid,
    /// The engine is configured to publish events, but sends none while serving requests.
    Silent,
    /// The engine publishes no events. The cache content is estimated.
    NoEvents,
    /// The engine's block size, tokenizer or block hashes don't match the pool.
    Mismatch,
    /// The lease of the source's agent expired.
    LeaseLapsed,
    /// A limit on memory or queue length was reached, and some blocks were left out.
    Bounded,
}

impl DegradedReason {
    /// The name in the status, in logs and in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Gap => "gap",
            Self::Replaying => "replaying",
            Self::Hybrid => "hybrid",
            Self::Silent => "silent",
            Self::NoEvents => "no_events",
            Self::Mismatch => "mismatch",
            Self::LeaseLapsed => "lease_lapsed",
            Self::Bounded => "bounded",
        }
    }
}

/// Changes from one source, applied atomically.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Batch {
    /// The source.
    pub source: SourceId,
    /// The source's incarnation.
    pub incarnation: Incarnation,
    /// Sequence number, without gaps within an incarnation.
    pub seq: Seq,
    /// The changes, in order.
    pub ops: Vec<Op>,
}
