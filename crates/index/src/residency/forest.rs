//! The forest of segments, with keys and parent-child relations.

use cairn_blocks::BlockKey;

use super::arena::{Arena, CHUNK_KEYS, ChunkId};
use super::coverage::CoverageSet;
use super::key_index::{KeyIndex, STEP_KEYS};
use super::key_table::KeyTable;
use super::segment::{Segment, SegmentId};
use crate::hint::prefetch;
use crate::{mix, mix_sum};

/// A position in the forest: directly after the first `offset` keys of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Position {
    pub segment: SegmentId,
    pub offset: u32,
}

impl Position {
    /// Marks the absence of a position.
    pub(super) const NONE: Position = Position {
        segment: SegmentId::NONE,
        offset: 0,
    };
}

/// Result of looking up the child with a given first key.
pub(super) enum ChildLookup {
    /// The segment that starts with the key at this position.
    Found(SegmentId),
    /// The key starts a segment at another position.
    Conflict,
    /// No segment starts with the key.
    Missing,
}

/// Number of chunks to prefetch before their digests are summed.
const CHUNKS_AHEAD: usize = 8;
/// Number of keys compared per search step, so that the cache misses overlap.
const PROBES: usize = 7;

/// All segments and their keys.
#[derive(Clone)]
pub(super) struct SegmentForest {
    pub arena: Arena,
    pub segments: Vec<Segment>,
    free: Vec<SegmentId>,
    heads: KeyTable,
    /// Index of all keys, built only while many changes concern blocks inside segments.
    pub key_index: KeyIndex,
    /// Number of keys in all segments.
    pub known: u64,
}

impl SegmentForest {
    pub(super) fn new() -> Self {
        Self {
            arena: Arena::new(),
            segments: Vec::new(),
            free: Vec::new(),
            heads: KeyTable::default(),
            key_index: KeyIndex::default(),
            known: 0,
        }
    }

    #[inline]
    pub(super) fn get(&self, segment: SegmentId) -> &Segment {
        &self.segments[segment.0 as usize]
    }

    #[inline]
    pub(super) fn get_mut(&mut self, segment: SegmentId) -> &mut Segment {
        &mut self.segments[segment.0 as usize]
    }

    /// Number of segments in use.
    pub(super) fn live(&self) -> usize {
        self.segments.len() - self.free.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.arena.bytes()
            + self.segments.capacity() * size_of::<Segment>()
            + self.segments.iter().map(Segment::spilled_bytes).sum::<usize>()
            + self.free.capacity() * 4
            + self.heads.bytes()
            + self.key_index.bytes()
    }

    /// The part of `bytes` in anonymous mappings.
    pub(super) fn mapped_bytes(&self) -> usize {
        self.arena.mapped_bytes()
    }

    /// The key at an offset.
    #[inline]
    pub(super) fn key(&self, segment: &Segment, offset: u32) -> BlockKey {
        let offset = offset as usize;
        self.arena.chunk(segment.chunks[offset / CHUNK_KEYS])[offset % CHUNK_KEYS]
    }

    /// The position after the block with this key and depth, if this segment contains it.
    #[inline]
    pub(super) fn position_of(&self, segment: SegmentId, key: BlockKey, depth: u32) -> Option<Position> {
        let found = self.segments.get(segment.0 as usize)?;
        let offset = depth.wrapping_sub(found.base);
        if offset == 0 || offset > found.len {
            return None;
        }
        let stored = if offset == found.len {
            found.last
        } else {
            self.key(found, offset - 1)
        };
        (stored == key).then_some(Position { segment, offset })
    }

    /// The segment that starts with this key at depth 1.
    #[inline]
    pub(super) fn first(&self, key: BlockKey) -> Option<SegmentId> {
        self.heads.find(key, |segment| {
            let segment = self.get(segment);
            segment.head == key && segment.base == 0
        })
    }

    /// The segment that starts with this key and is a child of `parent` at this depth.
    #[inline]
    pub(super) fn child(&self, parent: SegmentId, depth: u32, key: BlockKey) -> Option<SegmentId> {
        self.heads.find(key, |segment| {
            let segment = self.get(segment);
            segment.head == key && segment.parent == parent && segment.base == depth
        })
    }

    /// Prefetches the map entry for a segment's first key.
    #[inline]
    pub(super) fn prefetch_head(&self, key: BlockKey) {
        self.heads.prefetch(key);
    }

    /// Prefetches a segment. Does nothing for an invalid id.
    #[inline]
    pub(super) fn prefetch_segment(&self, segment: SegmentId) {
        if let Some(segment) = self.segments.get(segment.0 as usize) {
            prefetch(&segment.head);
            prefetch(&segment.coverages);
        }
    }

    /// Looks up the segment that starts with `key` at `at`, or below `root` if `at` is `None`.
    pub(super) fn lookup_child(&self, at: Option<Position>, root: BlockKey, key: BlockKey) -> ChildLookup {
        let Some(found) = self.heads.find(key, |segment| self.get(segment).head == key) else {
            return ChildLookup::Missing;
        };
        let segment = self.get(found);
        let is_child = match at {
            None => segment.parent == SegmentId::NONE && segment.root() == root,
            Some(at) => segment.parent == at.segment && segment.base == self.get(at.segment).base + at.offset,
        };
        if is_child {
            ChildLookup::Found(found)
        } else {
            ChildLookup::Conflict
        }
    }

    /// Length of the common prefix of `keys` and the segment's keys from `offset` on. A key depends on all its
    /// ancestors, so if the last keys are equal, all are.
    #[inline]
    pub(super) fn common(&self, segment: &Segment, offset: u32, keys: &[BlockKey]) -> u32 {
        let most = (segment.len - offset).min(u32::try_from(keys.len()).unwrap_or(u32::MAX));
        if most == 0 {
            return 0;
        }
        let last = if offset + most == segment.len {
            segment.last
        } else {
            self.key(segment, offset + most - 1)
        };
        if last == keys[most as usize - 1] {
            return most;
        }
        let keys = &keys[..most as usize - 1];
        // This chain probably diverges where other chains do, so test the last branching point first.
        let (mut low, mut high) = (0, keys.len());
        let branch = segment.child_max.wrapping_sub(offset) as usize;
        if branch < keys.len() {
            if self.key(segment, segment.child_max) == keys[branch] {
                low = branch + 1;
            } else {
                high = branch;
                if branch == 0 || self.key(segment, segment.child_max - 1) == keys[branch - 1] {
                    return branch as u32;
                }
            }
        }
        self.search(segment, offset, keys, low, high)
    }

    /// Multi-way search for the first key that differs from the segment's. All keys below `low` are equal, and none
    /// from `high` on.
    fn search(&self, segment: &Segment, offset: u32, keys: &[BlockKey], mut low: usize, mut high: usize) -> u32 {
        while high - low > PROBES {
            let step = (high - low) / (PROBES + 1);
            let mut equal = 0;
            for probe in 1..=PROBES {
                let at = low + probe * step;
                equal += usize::from(self.key(segment, offset + at as u32) == keys[at]);
            }
            // Equality is monotone, so the number of equal probes shows where the common prefix ends.
            if equal < PROBES {
                high = low + (equal + 1) * step;
            }
            if equal > 0 {
                low += equal * step + 1;
            }
        }
        let mut equal = low;
        for (at, &key) in keys.iter().enumerate().take(high).skip(low) {
            equal += usize::from(self.key(segment, offset + at as u32) == key);
        }
        equal as u32
    }

    /// Wrapping sum of [`mix`] over a range of keys.
    pub(super) fn mix(&self, segment: &Segment, start: u32, end: u32) -> u64 {
        if end - start == 1 {
            return mix(self.key(segment, start));
        }
        let chunks = start as usize / CHUNK_KEYS..(end as usize).div_ceil(CHUNK_KEYS);
        let chunks = segment.chunks.get(chunks).unwrap_or_default();
        let prefetch_chunk = |chunk: &ChunkId| self.arena.prefetch(*chunk);
        chunks.iter().take(CHUNKS_AHEAD).for_each(prefetch_chunk);
        let mut further = chunks.iter().skip(CHUNKS_AHEAD);
        let mut sum = 0u64;
        self.for_each_slice(segment, start, end, |keys| {
            further.next().into_iter().for_each(prefetch_chunk);
            sum = sum.wrapping_add(mix_sum(keys));
        });
        sum
    }

    /// Calls `take` with the keys of a range, chunk by chunk.
    pub(super) fn for_each_slice(&self, segment: &Segment, start: u32, end: u32, mut take: impl FnMut(&[BlockKey])) {
        let (mut at, end) = (start as usize, end as usize);
        while at < end {
            let within = at % CHUNK_KEYS;
            let to = (within + end - at).min(CHUNK_KEYS);
            take(&self.arena.chunk(segment.chunks[at / CHUNK_KEYS])[within..to]);
            at += to - within;
        }
    }

    /// Creates a segment with these keys at `at`, or below `root` if `at` is `None`.
    pub(super) fn add(&mut self, at: Option<Position>, root: BlockKey, keys: &[BlockKey]) -> SegmentId {
        let id = self.free.pop().unwrap_or(SegmentId(self.segments.len() as u32));
        let mut segment = Segment {
            head: keys[0],
            last: keys[0],
            base: 0,
            len: 0,
            parent: SegmentId::NONE,
            first_child: SegmentId::NONE,
            siblings: Segment::root_siblings(root),
            child_max: 0,
            chunks: smallvec::SmallVec::new(),
            coverages: CoverageSet::default(),
        };
        if let Some(at) = at {
            let parent = self.get_mut(at.segment);
            segment.base = parent.base + at.offset;
            segment.parent = at.segment;
            segment.siblings = [SegmentId::NONE.0, parent.first_child.0];
            parent.child_max = parent.child_max.max(at.offset);
            let next = std::mem::replace(&mut parent.first_child, id);
            if next != SegmentId::NONE {
                self.get_mut(next).siblings[0] = id.0;
            }
        }
        if id.0 as usize == self.segments.len() {
            self.segments.push(segment);
        } else {
            *self.get_mut(id) = segment;
        }
        self.heads.insert(keys[0], id);
        self.extend(id, keys);
        id
    }

    /// Appends keys to a segment.
    pub(super) fn extend(&mut self, id: SegmentId, keys: &[BlockKey]) {
        self.key_index.keys_added(keys, id);
        let segment = &mut self.segments[id.0 as usize];
        let mut left = keys;
        let mut at = segment.len as usize;
        let chunks = (at + keys.len()).div_ceil(CHUNK_KEYS);
        if chunks > segment.chunks.len() {
            segment.chunks.reserve_exact(chunks - segment.chunks.len());
        }
        while !left.is_empty() {
            let within = at % CHUNK_KEYS;
            if within == 0 {
                segment.chunks.push(self.arena.alloc());
            }
            let now = left.len().min(CHUNK_KEYS - within);
            self.arena.chunk_mut(segment.chunks[at / CHUNK_KEYS])[within..within + now].copy_from_slice(&left[..now]);
            left = &left[now..];
            at += now;
        }
        segment.len = at as u32;
        segment.last = keys[keys.len() - 1];
        self.known += keys.len() as u64;
    }

    /// Removes the keys at the end of a segment that no holder and no child needs. If none is left, frees the segment
    /// and continues with the parent.
    pub(super) fn trim(&mut self, id: SegmentId) {
        let mut id = id;
        loop {
            let segment = self.get(id);
            if segment.len == 0 {
                return;
            }
            let end = segment.child_max.max(segment.coverages.max_end());
            if end == segment.len {
                return;
            }
            if end > 0 {
                self.truncate(id, end);
                return;
            }
            let parent = segment.parent;
            self.free(id);
            if parent == SegmentId::NONE {
                return;
            }
            id = parent;
        }
    }

    fn truncate(&mut self, id: SegmentId, end: u32) {
        self.forget_keys(id, end);
        let segment = &mut self.segments[id.0 as usize];
        self.known -= u64::from(segment.len - end);
        segment.len = end;
        let chunks = (end as usize).div_ceil(CHUNK_KEYS);
        if chunks < segment.chunks.len() {
            for chunk in segment.chunks.drain(chunks..) {
                self.arena.release(chunk);
            }
        }
        let last = end as usize - 1;
        segment.last = self.arena.chunk(segment.chunks[last / CHUNK_KEYS])[last % CHUNK_KEYS];
    }

    /// Removes the keys of a segment from `start` on from the index of all keys.
    fn forget_keys(&mut self, id: SegmentId, start: u32) {
        let segment = &self.segments[id.0 as usize];
        let (start, end) = (start as usize, segment.len as usize);
        if !self.key_index.is_started() {
            return self.key_index.count(end - start);
        }
        let mut at = start;
        while at < end {
            let within = at % CHUNK_KEYS;
            let to = (within + end - at).min(CHUNK_KEYS);
            let keys = &self.arena.chunk(segment.chunks[at / CHUNK_KEYS])[within..to];
            self.key_index.keys_removed(keys, id);
            at += to - within;
        }
    }

    /// Adds the keys of further segments to the index of all keys, about [`STEP_KEYS`] per call.
    #[cold]
    pub(super) fn index_more_keys(&mut self) {
        let (mut added, mut keys) = (0, Vec::new());
        while added < STEP_KEYS {
            let id = self.key_index.next_segment();
            let Some(segment) = self.segments.get(id.0 as usize) else {
                return self.key_index.finish();
            };
            self.for_each_slice(segment, 0, segment.len, |part| keys.extend_from_slice(part));
            let len = segment.len;
            if !self.key_index.insert_keys(&keys, id) {
                return;
            }
            keys.clear();
            // Count unused segments too, to bound the work of one call.
            added += len + 1;
            self.key_index.advance();
        }
    }

    /// Frees a segment that has neither coverages nor children.
    fn free(&mut self, id: SegmentId) {
        self.forget_keys(id, 0);
        let segment = &mut self.segments[id.0 as usize];
        self.known -= u64::from(segment.len);
        segment.len = 0;
        let (head, parent, base, siblings) = (segment.head, segment.parent, segment.base, segment.siblings);
        for chunk in std::mem::take(&mut segment.chunks) {
            self.arena.release(chunk);
        }
        segment.coverages = CoverageSet::default();
        self.heads.remove(head, id);
        self.free.push(id);
        if parent == SegmentId::NONE {
            return;
        }
        let [before, after] = siblings.map(SegmentId);
        if before == SegmentId::NONE {
            self.get_mut(parent).first_child = after;
        } else {
            self.get_mut(before).siblings[1] = after.0;
        }
        if after != SegmentId::NONE {
            self.get_mut(after).siblings[0] = before.0;
        }
        let offset = base - self.get(parent).base;
        if self.get(parent).child_max == offset {
            self.get_mut(parent).child_max = self.last_child(parent, offset);
        }
    }

    /// The largest offset of a child, with `most` as a known upper bound.
    fn last_child(&self, parent: SegmentId, most: u32) -> u32 {
        let parent = self.get(parent);
        let (mut child, mut last) = (parent.first_child, 0);
        while child != SegmentId::NONE && last < most {
            let segment = self.get(child);
            last = last.max(segment.base - parent.base);
            child = SegmentId(segment.siblings[1]);
        }
        last
    }
}
