//! Prefetches the data that a batch of changes will access, so that the cache misses overlap.

use cairn_blocks::{BlockKey, Depth};

use super::Residency;
use super::arena::CHUNK_KEYS;
use super::segment::SegmentId;
use crate::hint::prefetch;
use crate::{HolderId, Op};

/// Number of changes to prefetch together: few enough that the data stays in the cache until used.
pub const READ_AHEAD: usize = 32;

/// A block whose data is being prefetched.
#[derive(Clone, Copy)]
struct Pending {
    key: BlockKey,
    segment: SegmentId,
    holder: HolderId,
    /// The block's depth at first, then the offset in the segment.
    offset: u32,
}

impl Default for Pending {
    fn default() -> Self {
        Self {
            key: BlockKey(0),
            segment: SegmentId::NONE,
            holder: HolderId(0),
            offset: 0,
        }
    }
}

impl Residency {
    /// Prefetches the data that the first [`READ_AHEAD`] of these changes will access. Changes nothing.
    pub fn approach(&self, ops: &[Op]) {
        let next = &ops[..ops.len().min(READ_AHEAD)];
        for op in next {
            match op {
                Op::Store { holder, keys, .. } => self.prefetch_change(*holder, keys.first().copied()),
                Op::Remove { holder, .. } => self.prefetch_change(*holder, None),
                Op::Clear { .. } | Op::SyncState(_) => {}
            }
        }
        if self.reads_ahead() {
            self.read_ahead(next.iter().filter_map(Op::block));
        }
    }

    /// Prefetches the data that a change accesses first: the segments that the holder changed last and, for a store,
    /// the map entry of the first key.
    #[inline]
    fn prefetch_change(&self, holder: HolderId, first: Option<BlockKey>) {
        if let Some(key) = first {
            self.forest.prefetch_head(key);
        }
        if let Some(state) = self.state(holder) {
            state
                .last
                .iter()
                .for_each(|segment| self.forest.prefetch_segment(*segment));
        }
    }

    /// Whether [`Residency::read_ahead`] has an effect at present.
    #[inline]
    #[must_use]
    pub fn reads_ahead(&self) -> bool {
        self.forest.key_index.table().is_some()
    }

    /// Prefetches the data that changes to these blocks will access. [`Op::block`](crate::Op::block) returns a block in
    /// this form.
    ///
    /// Only has an effect while the index of all keys exists, that is, while many changes concern blocks inside
    /// segments. For changes at the ends of chains, prefetching would cost more than it saves. Changes nothing.
    pub fn read_ahead(&self, blocks: impl Iterator<Item = (HolderId, BlockKey, Depth)>) {
        let Some(table) = self.forest.key_index.table() else {
            return;
        };
        // Each step reads what the previous step prefetched, so the cache misses of a step overlap.
        let mut batch = [Pending::default(); READ_AHEAD];
        let mut count = 0;
        for (pending, (holder, key, depth)) in batch.iter_mut().zip(blocks) {
            table.prefetch(key);
            *pending = Pending {
                key,
                segment: SegmentId::NONE,
                holder,
                offset: depth.0,
            };
            count += 1;
        }
        let batch = &mut batch[..count];
        for pending in &mut *batch {
            let Some(id) = table.first_candidate(pending.key) else {
                continue;
            };
            pending.segment = id;
            let Some(segment) = self.forest.segments.get(id.0 as usize) else {
                continue;
            };
            prefetch(&segment.head);
            prefetch(&segment.coverages);
        }
        for pending in &mut *batch {
            let Some(segment) = self.forest.segments.get(pending.segment.0 as usize) else {
                continue;
            };
            // Correct if the candidate is the right segment. Otherwise the prefetch is useless but harmless.
            pending.offset = pending.offset.wrapping_sub(segment.base).wrapping_sub(1);
            if let Some(chunk) = segment.chunks.get(pending.offset as usize / CHUNK_KEYS) {
                prefetch(chunk);
            }
        }
        for pending in &*batch {
            let Some(segment) = self.forest.segments.get(pending.segment.0 as usize) else {
                continue;
            };
            if let Some(chunk) = segment.chunks.get(pending.offset as usize / CHUNK_KEYS) {
                prefetch(&self.forest.arena.chunk(*chunk)[pending.offset as usize % CHUNK_KEYS]);
            }
            if let Some(holes) = self.holes.get(&(pending.segment, pending.holder)) {
                holes.prefetch(pending.offset);
            }
        }
    }
}
