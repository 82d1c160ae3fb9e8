//! Queries: the position of a block, and the length of the prefix that each holder has.

use cairn_blocks::{BlockKey, Depth};

use super::Residency;
use super::coverage::Coverage;
use super::forest::Position;
use super::segment::{Segment, SegmentId};
use super::simd;
use crate::HolderId;

impl Residency {
    /// Computes how many leading blocks of the chain `keys` each holder has without a gap. `out` is indexed by holder
    /// id.
    pub fn match_prefix(&self, keys: &[BlockKey], out: &mut Vec<u32>) {
        out.clear();
        let first = keys.first().and_then(|&first| self.forest.first(first));
        let Some(mut id) = first else {
            out.resize(self.holders.len(), 0);
            return;
        };
        let mut segment = self.forest.get(id);
        let mut base = self.forest.common(segment, 0, keys);
        let mut may_continue = self.begin(id, segment, base, out);
        while let Some(&next) = keys.get(base as usize).filter(|_| may_continue) {
            let Some(child) = self.forest.child(id, base, next) else {
                return;
            };
            id = child;
            segment = self.forest.get(id);
            let common = self.forest.common(segment, 0, &keys[base as usize..]);
            may_continue = self.deepen(id, segment, base, common, out);
            base += common;
        }
    }

    /// Sets each holder's depth to the number of the first `common` keys that the holder has in the first segment of a
    /// chain. Returns false if no holder can have all `common` keys.
    #[inline]
    fn begin(&self, id: SegmentId, segment: &Segment, common: u32, out: &mut Vec<u32>) -> bool {
        let holders = self.holders.len();
        if let Some(dense) = segment.coverages.dense().filter(|dense| dense.is_whole()) {
            let first = holders.min(dense.first() as usize);
            out.resize(first, 0);
            let ends = dense.ends();
            simd::begin(&ends[..ends.len().min(holders - first)], common, out);
            out.resize(holders, 0);
            return true;
        }
        out.resize(holders, 0);
        let mut all = false;
        for coverage in segment.coverages.iter() {
            let held = self.contiguous_end(id, coverage, 0).min(common);
            if let Some(depth) = out.get_mut(coverage.holder().0 as usize) {
                *depth = held;
            }
            all |= held == common;
        }
        all
    }

    /// Adds the number of the first `common` keys of this segment to the depth of each holder that has all blocks above
    /// the segment. Returns true if one of the holders has all `common` keys.
    #[inline(always)]
    fn deepen(&self, id: SegmentId, segment: &Segment, base: u32, common: u32, out: &mut [u32]) -> bool {
        if let Some(dense) = segment.coverages.dense().filter(|dense| dense.is_whole()) {
            let first = out.len().min(dense.first() as usize);
            return simd::deepen(dense.ends(), base, common, &mut out[first..]);
        }
        let mut all = false;
        for coverage in segment.coverages.iter() {
            if let Some(depth) = out.get_mut(coverage.holder().0 as usize) {
                all |= simd::step(depth, self.contiguous_end(id, coverage, 0), base, common);
            }
        }
        all
    }

    /// Adds to `held`, which is indexed by holder id, how many leading `chunks` each holder has.
    ///
    /// Each chunk is a separate chain with a single block. All holders with one of these chunks must have 0 before.
    #[inline(never)]
    pub fn match_chunks(&self, chunks: &[BlockKey], held: &mut Vec<u32>) {
        held.resize(self.holders.len(), 0);
        for (before, &chunk) in (0..).zip(chunks) {
            let Some(id) = self.forest.first(chunk) else { return };
            if !self.deepen(id, self.forest.get(id), before, 1, held) {
                return;
            }
        }
    }

    /// The depth up to which one holder has the chain `keys` without a gap, starting after depth `from`.
    #[must_use]
    pub fn match_from(&self, holder: HolderId, keys: &[BlockKey], from: Depth) -> Depth {
        self.match_any(&[holder], keys, from)
    }

    /// The depth up to which each block of the chain `keys` is in at least one of the `holders`, starting after depth `from`.
    #[must_use]
    pub fn match_any(&self, holders: &[HolderId], keys: &[BlockKey], from: Depth) -> Depth {
        let mut reached = from.0;
        let Some(mut id) = keys.first().and_then(|&first| self.forest.first(first)) else {
            return from;
        };
        let mut base = 0u32;
        loop {
            let segment = self.forest.get(id);
            let common = self.forest.common(segment, 0, &keys[base as usize..]);
            while base + common > reached {
                let coverages = holders.iter().filter_map(|&holder| segment.coverages.find(holder));
                let ends = coverages.map(|coverage| self.contiguous_end(id, coverage, reached - base));
                let held = ends.max().unwrap_or(0).min(common);
                if base + held <= reached {
                    return Depth(reached);
                }
                reached = base + held;
            }
            base += common;
            let Some(&next) = keys.get(base as usize) else {
                return Depth(reached);
            };
            match self.forest.child(id, base, next) {
                Some(child) => id = child,
                None => return Depth(reached),
            }
        }
    }

    /// The greatest depth at which one holder has a block of the chain `keys`, with or without the blocks above.
    #[must_use]
    pub fn last_held(&self, holder: HolderId, keys: &[BlockKey]) -> Depth {
        self.last_held_by_any(&[holder], keys)
    }

    /// The greatest depth at which one of the `holders` has a block of the chain `keys`.
    #[must_use]
    pub fn last_held_by_any(&self, holders: &[HolderId], keys: &[BlockKey]) -> Depth {
        let mut last = 0;
        let Some(mut id) = keys.first().and_then(|&first| self.forest.first(first)) else {
            return Depth(last);
        };
        let mut base = 0u32;
        loop {
            let segment = self.forest.get(id);
            let common = self.forest.common(segment, 0, &keys[base as usize..]);
            let coverages = holders.iter().filter_map(|&holder| segment.coverages.find(holder));
            let ends = coverages.map(|coverage| {
                let end = coverage.end().min(common);
                if coverage.holes() {
                    return self.holes[&(id, coverage.holder())].last_present(end);
                }
                end
            });
            if let Some(end) = ends.max().filter(|end| *end > 0) {
                last = base + end;
            }
            base += common;
            let Some(&next) = keys.get(base as usize) else {
                return Depth(last);
            };
            match self.forest.child(id, base, next) {
                Some(child) => id = child,
                None => return Depth(last),
            }
        }
    }

    /// The leading blocks of the chain `keys` that some holder has, or that lead to a held block.
    #[must_use]
    pub fn known_prefix(&self, keys: &[BlockKey]) -> Depth {
        let (mut base, mut next) = (0, keys.first().and_then(|&first| self.forest.first(first)));
        while let Some(id) = next {
            base += self.forest.common(self.forest.get(id), 0, &keys[base as usize..]);
            next = keys
                .get(base as usize)
                .and_then(|&key| self.forest.child(id, base, key));
        }
        Depth(base)
    }

    /// The first offset from `offset` on that the coverage lacks.
    #[inline(always)]
    fn contiguous_end(&self, segment: SegmentId, coverage: Coverage, offset: u32) -> u32 {
        if coverage.holes() {
            self.first_hole(segment, coverage, offset)
        } else {
            coverage.end()
        }
    }

    #[inline(never)]
    fn first_hole(&self, segment: SegmentId, coverage: Coverage, offset: u32) -> u32 {
        let holes = &self.holes[&(segment, coverage.holder())];
        holes.first_from(offset).unwrap_or_else(|| coverage.end())
    }

    /// Whether the holder has the block before the position.
    fn holds(&self, holder: HolderId, position: Position) -> bool {
        let segment = self.forest.get(position.segment);
        let Some(coverage) = segment.coverages.find(holder) else {
            return false;
        };
        position.offset <= coverage.end()
            && !(coverage.holes() && self.holes[&(position.segment, holder)].has(position.offset - 1))
    }

    /// The position after a block that the holder has; `None` for other blocks.
    pub(super) fn locate(&mut self, holder: HolderId, key: BlockKey, depth: u32) -> Option<Position> {
        if self.reads_ahead()
            && let Some(found) = self.unique_position(key, depth)
        {
            let position = found.filter(|position| self.holds(holder, *position))?;
            self.count_inside(holder, position);
            return Some(position);
        }
        self.search(holder, key, depth)
    }

    /// Looks a block up in the index of all keys, regardless of holder.
    ///
    /// Returns `None` if the index isn't complete or contains several matching positions. The caller must then search
    /// the holder's own segments, so that replicas with and without the index choose the same position. Returns
    /// `Some(None)` if the block doesn't exist.
    #[inline]
    pub(super) fn unique_position(&self, key: BlockKey, depth: u32) -> Option<Option<Position>> {
        let table = self.forest.key_index.table()?;
        let (mut found, mut matches) = (None, 0);
        table.for_each_candidate(key, |segment| {
            let position = self.forest.position_of(segment, key, depth);
            matches += u32::from(position.is_some());
            found = position.or(found);
        });
        (matches <= 1).then_some(found)
    }

    /// Counts a use of the index of all keys, unless the block ends a coverage: the holder's own table would find such
    /// a block as quickly.
    #[inline]
    fn count_inside(&mut self, holder: HolderId, position: Position) {
        let segment = self.forest.get(position.segment);
        let coverage = segment.coverages.find(holder);
        if coverage.is_some_and(|coverage| position.offset < coverage.end()) {
            self.forest.key_index.count_hit();
        }
    }

    /// [`Residency::locate`] without the index of all keys.
    fn search(&mut self, holder: HolderId, key: BlockKey, depth: u32) -> Option<Position> {
        let state = self.state(holder)?;
        let checked = |segment: SegmentId| {
            let position = self.forest.position_of(segment, key, depth)?;
            self.holds(holder, position).then_some(position)
        };
        let [stored, removed] = state.last;
        if let Some(position) = checked(stored).or_else(|| checked(removed)) {
            return Some(position);
        }
        let mut moved = state.moved.iter().flatten().map(|moved| moved.0);
        if let Some(position) = moved.find_map(checked) {
            return Some(position);
        }
        let mut found = None;
        state.segments.find(key, |segment| {
            found = checked(segment);
            found.is_some()
        });
        if found.is_some() {
            return found;
        }
        found = state.segments.segments().find_map(checked);
        let scanned = state.segments.len();
        if !self.reads_ahead()
            && self
                .forest
                .key_index
                .count_scan(scanned, self.forest.known, self.forest.segments.len())
        {
            self.forest.index_more_keys();
        }
        found
    }
}
