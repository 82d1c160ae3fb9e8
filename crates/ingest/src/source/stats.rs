//! Metrics of a source.

use crate::RefusalCounts;

/// Counters and gauges of a source.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct SourceStats {
    /// Events that were rejected, in whole or in part.
    pub refused: RefusalCounts,
    /// Messages that were applied.
    pub messages: u64,
    /// Events in these messages.
    pub events: u64,
    /// Engine restarts.
    pub restarts: u64,
    /// Gaps in the event stream that no replay could fill.
    pub gaps: u64,
    /// Messages that were lost in these gaps.
    pub lost_batches: u64,
    /// Replays that were requested from the engine.
    pub replays: u64,
    /// Times that the blocks of a sleeping engine were removed.
    pub purges: u64,
    /// Messages that name another rank than the connection's.
    pub rank_mismatches: u64,
    /// Audits that found a difference between index and mirror.
    pub mismatches: u64,
    /// Engine blocks that are held, over all tiers.
    pub blocks: u64,
    /// Engine blocks that are held, by tier in the order of the holders.
    pub held_blocks: Vec<u64>,
    /// Unverified copies: held before events were lost, and not confirmed since.
    pub unverified: u64,
    /// Unverified blocks that the engine turned out to hold.
    pub unverified_confirmed: u64,
    /// Unverified copies that the engine turned out to lack.
    pub unverified_removed: u64,
    /// Unverified copies that were dropped because the engine had replaced the whole cache.
    pub unverified_expired: u64,
    /// Blocks in the quarantine, which wait for a parent or for tokens.
    pub quarantined: u64,
    /// Blocks of outer tiers that a clear removed although the engine may still have them.
    pub cleared_outer: u64,
    /// Live messages that wait for a replay to end.
    pub buffered: u64,
    /// Upper bound of the changes that aren't in a batch yet.
    pub outbox: u64,
    /// Batches that the index hasn't acknowledged.
    pub unacked: u64,
    /// The engine's sequence number of the last applied message.
    pub engine_seq: Option<u64>,
    /// Batches that were sent again.
    pub resent: u64,
    /// Times that a batch had to wait because too many were unacknowledged.
    pub window_full: u64,
    /// Stores that the index couldn't apply because the anchor is unknown.
    pub unknown_anchors: u64,
    /// Times that all blocks were reported again.
    pub full_repairs: u64,
    /// Blocks that weren't reported because the unreported ancestors don't fit in a batch.
    pub unanchored: u64,
    /// Memory of the mirror, in bytes.
    pub mirror_bytes: u64,
}
