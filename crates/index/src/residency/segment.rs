//! A segment: a node of the compressed radix trees, with the holders that cover it.

use cairn_blocks::BlockKey;
use smallvec::SmallVec;

use super::arena::ChunkId;
use super::coverage::CoverageSet;

/// Index of a segment. The index is reused after the segment is freed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct SegmentId(pub u32);

impl SegmentId {
    /// Marks the absence of a segment.
    pub(super) const NONE: SegmentId = SegmentId(u32::MAX);
}

/// A contiguous range of one chain.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    /// First key.
    pub head: BlockKey,
    /// Last key.
    pub last: BlockKey,
    /// Depth of the block before the segment's first block; 0 directly below a root.
    pub base: u32,
    /// Number of keys; 0 if this id is free.
    pub len: u32,
    /// The parent segment, or `NONE` directly below a root.
    pub parent: SegmentId,
    /// The first of the linked list of child segments.
    pub first_child: SegmentId,
    /// Previous and next child of the same parent. Directly below a root: the halves of the root key.
    pub siblings: [u32; 2],
    /// The largest offset of a child; 0 without children.
    pub child_max: u32,
    /// The chunks that contain the keys.
    pub chunks: SmallVec<ChunkId, 4>,
    /// How much of the segment each holder has.
    pub coverages: CoverageSet,
}

impl Segment {
    /// The root key of the chain. Only valid without a parent.
    pub(super) fn root(&self) -> BlockKey {
        BlockKey(u64::from(self.siblings[0]) << 32 | u64::from(self.siblings[1]))
    }

    pub(super) fn root_siblings(root: BlockKey) -> [u32; 2] {
        [(root.0 >> 32) as u32, root.0 as u32]
    }

    /// Heap memory in bytes.
    pub(super) fn spilled_bytes(&self) -> usize {
        let chunks = if self.chunks.spilled() {
            self.chunks.capacity() * 4
        } else {
            0
        };
        chunks + self.coverages.bytes()
    }
}
