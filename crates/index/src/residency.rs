//! Block residency: which holder holds which block.
//!
//! The blocks form a forest of compressed radix trees. A node is a [`Segment`](segment::Segment): a contiguous range of
//! one chain, shared by all chains that have this prefix. Segments are never split. A chain that diverges in the middle
//! of a segment gets a child segment, attached at that offset, and a store past the end of a segment extends that
//! segment.
//!
//! For each segment, a holder has one [`Coverage`](coverage::Coverage): the offset at which the held blocks end.
//! Missing blocks below that offset are recorded separately, per segment and holder, as [`Holes`].
//!
//! Only the first key of each segment is in a global map. Every other block is addressed by holder, depth and key. The
//! lookup tries the segments that the holder changed last, then the segments whose coverage ends with that key, then
//! all segments of the holder that reach that depth.
//!
//! A block stays while a holder has the block or a descendant. Blocks that nobody needs are freed immediately and their
//! memory is reused.

mod arena;
mod bits;
mod change;
mod coverage;
mod dense;
mod forest;
mod holes;
mod huge_pages;
mod key_index;
mod key_table;
mod lookup;
mod read_ahead;
mod segment;
mod segment_table;
mod simd;
mod snapshot;

use std::fmt;

use cairn_blocks::BlockKey;

use crate::{HolderDigest, HolderId};
use forest::SegmentForest;
use holes::{Holes, HolesMap};
use key_table::KeyTable;
pub use read_ahead::READ_AHEAD;
use segment::SegmentId;

/// Maximum depth of a block: 268 million tokens at the default block size.
pub const DEPTH_MAX: u32 = 1 << 24;
/// Default limit for [`Residency::weight`] in bytes. Every replica must use the same limit.
pub const WEIGHT_MAX: u64 = 64 << 30;

/// Result of a store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stored {
    /// The holder now holds the blocks.
    Done {
        /// Number of blocks that the holder didn't hold before.
        new_blocks: u32,
    },
    /// Neither the holder nor its sibling caches hold the anchor at that depth. Send the chain again from the root.
    UnknownAnchor,
    /// One of the keys already starts a segment at another position. Nothing was stored.
    Refused,
    /// The holder doesn't exist.
    UnknownHolder,
    /// The limit on memory or depth is reached. Nothing was stored.
    Full,
}

/// Result of a removal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Removed {
    /// Number of blocks that the holder held and no longer holds.
    pub blocks: u32,
}

/// Which holder holds which block.
#[derive(Clone)]
pub struct Residency {
    forest: SegmentForest,
    /// Indexed by holder id.
    holders: Vec<Option<HolderState>>,
    /// Missing blocks below the end of a coverage, for coverages that have any.
    holes: HolesMap,
    /// Number of coverages of all holders.
    coverage_count: u64,
    /// Number of gaps in `holes`.
    gaps: u64,
    weight_max: u64,
}

/// State of one holder.
#[derive(Clone)]
struct HolderState {
    /// The segments that this holder covers, by the last key of the coverage. For a segment in `moved`, the key is an
    /// earlier one.
    segments: KeyTable,
    digest: HolderDigest,
    /// The segments of the last store and of the last removal, indexed by [`Cursor`].
    last: [SegmentId; 2],
    /// Segments whose entry in `segments` has an outdated key, with that key. Decoding and eviction move the end of a
    /// coverage with every block, so the entry is updated only when the holder changes another segment.
    moved: [Option<(SegmentId, BlockKey)>; 2],
}

/// The kind of change that a holder's cursor belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cursor {
    Store,
    Removal,
}

impl HolderState {
    fn new() -> Self {
        Self {
            segments: KeyTable::default(),
            digest: HolderDigest::default(),
            last: [SegmentId::NONE; 2],
            moved: [None; 2],
        }
    }
}

impl Default for Residency {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Residency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Residency")
            .field("holders", &self.holders.iter().flatten().count())
            .field("segments", &self.forest.live())
            .field("blocks", &self.forest.known)
            .finish_non_exhaustive()
    }
}

impl Residency {
    /// An empty residency without holders.
    #[must_use]
    pub fn new() -> Self {
        Self {
            forest: SegmentForest::new(),
            holders: Vec::new(),
            holes: HolesMap::default(),
            coverage_count: 0,
            gaps: 0,
            weight_max: WEIGHT_MAX,
        }
    }

    /// Like [`Residency::new`], with a limit other than [`WEIGHT_MAX`]. Every replica must use the same limit.
    #[must_use]
    pub fn with_weight_max(weight_max: u64) -> Self {
        Self {
            weight_max,
            ..Self::new()
        }
    }

    /// Adds a holder without blocks. Does nothing if the holder exists.
    pub fn add_holder(&mut self, holder: HolderId) {
        let at = holder.0 as usize;
        if at >= self.holders.len() {
            self.holders.resize_with(at + 1, || None);
        }
        self.holders[at].get_or_insert_with(HolderState::new);
    }

    /// Removes a holder and its blocks, in time proportional to the holder's segment count.
    pub fn remove_holder(&mut self, holder: HolderId) {
        self.clear(holder);
        if let Some(slot) = self.holders.get_mut(holder.0 as usize) {
            *slot = None;
        }
        while self.holders.last().is_some_and(Option::is_none) {
            self.holders.pop();
        }
    }

    /// Number of blocks that the holder holds.
    #[must_use]
    pub fn holder_blocks(&self, holder: HolderId) -> u64 {
        self.holder_digest(holder).blocks
    }

    /// Number and digest of the blocks that the holder holds.
    #[must_use]
    pub fn holder_digest(&self, holder: HolderId) -> HolderDigest {
        self.state(holder)
            .map_or_else(HolderDigest::default, |state| state.digest)
    }

    /// Number of distinct blocks in the index: held blocks and their ancestors.
    #[must_use]
    pub fn known_blocks(&self) -> u64 {
        self.forest.known
    }

    /// Number of segments.
    #[must_use]
    pub fn segment_count(&self) -> u64 {
        self.forest.live() as u64
    }

    /// Number of (segment, holder) pairs in which the holder has blocks.
    #[must_use]
    pub fn coverage_count(&self) -> u64 {
        self.coverage_count
    }

    /// Memory of this structure in bytes, without allocator overhead. Visits every segment.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let holders = self.holders.iter().flatten().map(|h| h.segments.bytes()).sum::<usize>();
        let holes = self.holes.values().map(Holes::bytes).sum::<usize>();
        self.forest.bytes()
            + holders
            + self.holders.capacity() * size_of::<Option<HolderState>>()
            + holes
            + self.holes.capacity() * (size_of::<((SegmentId, HolderId), Holes)>() + 1)
    }

    /// The part of [`Residency::memory_bytes`] in anonymous mappings, which allocator statistics don't include.
    #[must_use]
    pub fn mapped_bytes(&self) -> usize {
        self.forest.mapped_bytes()
    }

    /// Accounted size in bytes, which the memory limit applies to. The size is equal on every replica, and doesn't
    /// depend on the allocator or on spare capacity.
    #[must_use]
    pub fn weight(&self) -> u64 {
        /// Bytes per chunk, including the entry in the segment's chunk list.
        const CHUNK: u64 = arena::CHUNK_KEYS as u64 * 8 + 4;
        /// Bytes per segment, including the entry in the map of first keys.
        const SEGMENT: u64 = size_of::<segment::Segment>() as u64 + 16;
        /// Bytes per coverage, including the entry in the holder's table.
        const COVERAGE: u64 = 8 + 16;
        /// Bytes per gap.
        const GAP: u64 = 16;
        self.forest.arena.used() as u64 * CHUNK
            + self.forest.live() as u64 * SEGMENT
            + self.coverage_count * COVERAGE
            + self.gaps * GAP
    }

    /// Records that the holder's coverage of `segment` no longer ends with the key `old`. Updates the entry in the
    /// holder's table only when the cursor moves to another segment.
    fn move_end(&mut self, holder: HolderId, cursor: Cursor, segment: SegmentId, old: BlockKey) {
        let Some(state) = self.holders.get_mut(holder.0 as usize).and_then(Option::as_mut) else {
            return;
        };
        if state.moved.iter().flatten().any(|moved| moved.0 == segment) {
            return;
        }
        if let Some((before, key)) = state.moved[cursor as usize].replace((segment, old)) {
            let found = self.forest.get(before);
            let coverage = found
                .coverages
                .find(holder)
                .expect("the holder still covers a segment with an outdated entry");
            state.segments.remove(key, before);
            state
                .segments
                .insert(self.forest.key(found, coverage.end() - 1), before);
        }
    }

    fn state(&self, holder: HolderId) -> Option<&HolderState> {
        self.holders.get(holder.0 as usize)?.as_ref()
    }

    fn state_mut(&mut self, holder: HolderId) -> Option<&mut HolderState> {
        self.holders.get_mut(holder.0 as usize)?.as_mut()
    }
}
