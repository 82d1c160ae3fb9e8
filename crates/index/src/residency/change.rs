//! Changes to the residency: store, remove and clear.

use cairn_blocks::{BlockKey, Depth};
use smallvec::SmallVec;

use super::coverage::Coverage;
use super::forest::{ChildLookup, Position};
use super::segment::SegmentId;
use super::{Cursor, DEPTH_MAX, Removed, Residency, Stored};
use crate::{HolderId, mix};

/// A range of offsets in one segment.
#[derive(Clone, Copy)]
struct SegmentRange {
    segment: SegmentId,
    start: u32,
    end: u32,
}

/// Result of following a chain through the segments.
struct MatchedPath {
    ranges: SmallVec<SegmentRange, 8>,
    /// Number of keys that were found.
    found: usize,
    /// The position after the last key that was found. `None` at the root.
    end: Option<Position>,
}

impl Residency {
    /// Stores `keys[skip..]`, a contiguous part of the chain below `anchor`, for the holder.
    ///
    /// `anchor` is the chain's root key if `anchor_depth` is 0, else a block that the holder holds at that depth. The
    /// first `skip` keys only identify ancestors.
    pub fn store(
        &mut self,
        holder: HolderId,
        anchor: BlockKey,
        anchor_depth: Depth,
        skip: u32,
        keys: &[BlockKey],
    ) -> Stored {
        self.store_beside(holder, &[], anchor, anchor_depth, skip, keys)
    }

    /// Like [`Residency::store`], but the anchor may also be held by one of `siblings`, the other caches of the same
    /// source.
    pub fn store_beside(
        &mut self,
        holder: HolderId,
        siblings: &[HolderId],
        anchor: BlockKey,
        anchor_depth: Depth,
        skip: u32,
        keys: &[BlockKey],
    ) -> Stored {
        let Some(state) = self.state(holder) else {
            return Stored::UnknownHolder;
        };
        let last = state.last[Cursor::Store as usize];
        let depth_left = usize::try_from(DEPTH_MAX.saturating_sub(anchor_depth.0)).unwrap_or(0);
        if keys.len() > depth_left || self.weight() >= self.weight_max {
            return Stored::Full;
        }
        if skip == 0
            && let Some(coverage) = self.appendable(last, holder, anchor, anchor_depth.0, keys)
        {
            return Stored::Done {
                new_blocks: self.append(coverage, last, keys),
            };
        }
        let at = match anchor_depth.0 {
            0 => None,
            depth => {
                let own = self.locate(holder, anchor, depth);
                let others = || {
                    let mut others = siblings.iter().filter(|&&b| b != holder);
                    others.find_map(|&b| self.locate(b, anchor, depth))
                };
                match own.or_else(others) {
                    Some(position) => Some(position),
                    None => return Stored::UnknownAnchor,
                }
            }
        };
        if skip as usize >= keys.len() {
            return Stored::Done { new_blocks: 0 };
        }
        let Some(path) = self.match_path(at, anchor, keys) else {
            return Stored::Refused;
        };
        Stored::Done {
            new_blocks: self.store_path(holder, anchor, skip, keys, &path),
        }
    }

    /// Fast path for decoding: returns the holder's coverage if the keys extend the segment of the holder's last store,
    /// and the coverage reaches the end of that segment.
    #[inline]
    fn appendable(
        &self,
        id: SegmentId,
        holder: HolderId,
        anchor: BlockKey,
        depth: u32,
        keys: &[BlockKey],
    ) -> Option<Coverage> {
        let segment = self.forest.segments.get(id.0 as usize)?;
        let &first = keys.first()?;
        if segment.last != anchor || segment.len == 0 || segment.base + segment.len != depth {
            return None;
        }
        let coverage = segment.coverages.find(holder)?;
        let at = Position {
            segment: id,
            offset: segment.len,
        };
        let is_new = || matches!(self.forest.lookup_child(Some(at), anchor, first), ChildLookup::Missing);
        (coverage.end() == segment.len && is_new()).then_some(coverage)
    }

    /// Appends keys to a segment and to the coverage that reaches the segment's end. Returns the number of keys.
    #[inline]
    fn append(&mut self, coverage: Coverage, id: SegmentId, keys: &[BlockKey]) -> u32 {
        let holder = coverage.holder();
        let segment = self.forest.get_mut(id);
        let old_last_key = segment.last;
        segment
            .coverages
            .set(Coverage::new(holder, segment.len + keys.len() as u32, coverage.holes()));
        self.forest.extend(id, keys);
        self.state_mut(holder)
            .expect("the caller found the coverage")
            .digest
            .add_all(keys);
        self.move_end(holder, Cursor::Store, id, old_last_key);
        keys.len() as u32
    }

    /// Follows `keys` through the segments from `at`, or from the root. Returns `None` if one of the keys starts a
    /// segment at another position.
    fn match_path(&self, at: Option<Position>, root: BlockKey, keys: &[BlockKey]) -> Option<MatchedPath> {
        let mut path = MatchedPath {
            ranges: SmallVec::new(),
            found: 0,
            end: at,
        };
        loop {
            if let Some(position) = &mut path.end {
                let segment = self.forest.get(position.segment);
                let common = self.forest.common(segment, position.offset, &keys[path.found..]);
                if common > 0 {
                    let end = position.offset + common;
                    path.ranges.push(SegmentRange {
                        segment: position.segment,
                        start: position.offset,
                        end,
                    });
                    position.offset = end;
                    path.found += common as usize;
                }
            }
            let Some(&next) = keys.get(path.found) else {
                return Some(path);
            };
            match self.forest.lookup_child(path.end, root, next) {
                ChildLookup::Found(segment) => path.end = Some(Position { segment, offset: 0 }),
                ChildLookup::Conflict => return None,
                ChildLookup::Missing => return Some(path),
            }
        }
    }

    /// Adds the keys that were found to the holder's coverage, and stores the others in a new or extended segment.
    fn store_path(
        &mut self,
        holder: HolderId,
        root: BlockKey,
        skip: u32,
        keys: &[BlockKey],
        path: &MatchedPath,
    ) -> u32 {
        let mut new_blocks = 0;
        let mut left = skip;
        for range in &path.ranges {
            let skipped = left.min(range.end - range.start);
            left -= skipped;
            if range.start + skipped < range.end {
                new_blocks += self.add_range(
                    holder,
                    SegmentRange {
                        start: range.start + skipped,
                        ..*range
                    },
                );
            }
        }
        let rest = &keys[path.found..];
        let mut last = path.end.map(|end| end.segment);
        if !rest.is_empty() {
            let segment = match path.end {
                Some(at) if at.offset == self.forest.get(at.segment).len => {
                    self.forest.extend(at.segment, rest);
                    at.segment
                }
                Some(_) | None => self.forest.add(path.end, root, rest),
            };
            let end = self.forest.get(segment).len;
            let start = end - rest.len() as u32 + left;
            new_blocks += self.add_range(holder, SegmentRange { segment, start, end });
            last = Some(segment);
        }
        if let (Some(state), Some(last)) = (self.state_mut(holder), last) {
            state.last[Cursor::Store as usize] = last;
        }
        new_blocks
    }

    /// Adds a range to the holder's coverage. Returns the number of blocks that the holder didn't hold before.
    fn add_range(&mut self, holder: HolderId, range: SegmentRange) -> u32 {
        let SegmentRange {
            segment: id,
            start,
            end,
        } = range;
        let state = self.holders[holder.0 as usize]
            .as_mut()
            .expect("the caller checked the holder");
        let segment = self.forest.get(id);
        let mut new_blocks = 0u32;
        let mut sum = 0u64;
        let mut newly = |start, end| {
            new_blocks += end - start;
            sum = sum.wrapping_add(self.forest.mix(segment, start, end));
        };
        let coverage = segment.coverages.find(holder);
        let old_end = coverage.map_or(0, Coverage::end);
        let mut has_holes = coverage.is_some_and(Coverage::holes);
        if start > old_end {
            let holes = self.holes.entry((id, holder)).or_default();
            self.gaps -= holes.count() as u64;
            holes.add(old_end, start, |_, _| {});
            self.gaps += holes.count() as u64;
            has_holes = true;
        } else if has_holes {
            let holes = self
                .holes
                .get_mut(&(id, holder))
                .expect("a coverage with the flag has holes");
            self.gaps -= holes.count() as u64;
            holes.fill(start, end.min(old_end), &mut newly);
            self.gaps += holes.count() as u64;
            if holes.is_empty() {
                self.holes.remove(&(id, holder));
                has_holes = false;
            }
        }
        if end > old_end {
            newly(start.max(old_end), end);
        }
        let new_end = end.max(old_end);
        let old_last_key = match old_end {
            0 => {
                state.segments.insert(self.forest.key(segment, new_end - 1), id);
                None
            }
            old_end if old_end < new_end => Some(self.forest.key(segment, old_end - 1)),
            _ => None,
        };
        state.digest.blocks += u64::from(new_blocks);
        state.digest.digest = state.digest.digest.wrapping_add(sum);
        let new = Coverage::new(holder, new_end, has_holes);
        if coverage != Some(new) {
            self.coverage_count += u64::from(self.forest.get_mut(id).coverages.set(new));
        }
        if let Some(old_last_key) = old_last_key {
            self.move_end(holder, Cursor::Store, id, old_last_key);
        }
        new_blocks
    }

    /// Removes `count` adjacent blocks of one chain from the holder, from `key` at `depth` upwards.
    ///
    /// Does nothing if the holder doesn't hold `key` at `depth`. Ancestors that the holder doesn't hold are skipped.
    pub fn remove(&mut self, holder: HolderId, key: BlockKey, depth: Depth, count: u32) -> Removed {
        if let Some(segment) = self.removable_tail(holder, key, depth.0, count) {
            self.remove_tail(holder, segment, count);
            return Removed { blocks: count };
        }
        if count == 1
            && self.reads_ahead()
            && self.state(holder).is_some()
            && let Some(found) = self.unique_position(key, depth.0)
        {
            return found.map_or_else(Removed::default, |position| self.remove_one(holder, key, position));
        }
        let Some(mut position) = self.locate(holder, key, depth.0) else {
            return Removed::default();
        };
        let mut left = count.min(depth.0);
        let mut blocks = 0;
        while left > 0 {
            let segment = self.forest.get(position.segment);
            let range = SegmentRange {
                segment: position.segment,
                start: position.offset.saturating_sub(left),
                end: position.offset,
            };
            left -= range.end - range.start;
            // Determine the next position first, because removing the range can free the segment.
            let next = match segment.parent {
                _ if range.start > 0 => Position {
                    segment: position.segment,
                    offset: range.start,
                },
                SegmentId::NONE => Position::NONE,
                parent => Position {
                    segment: parent,
                    offset: segment.base - self.forest.get(parent).base,
                },
            };
            blocks += self.remove_range(holder, range);
            if next == Position::NONE {
                break;
            }
            position = next;
        }
        self.set_removal_cursor(holder, position.segment);
        Removed { blocks }
    }

    /// Fast path for eviction from the end of a chain: returns the segment of the holder's last removal if the blocks
    /// end that segment, and the holder covers the segment completely and keeps some blocks.
    fn removable_tail(&self, holder: HolderId, key: BlockKey, depth: u32, count: u32) -> Option<SegmentId> {
        let [stored, id] = self.state(holder)?.last;
        let segment = self.forest.segments.get(id.0 as usize)?;
        if segment.last != key || segment.base + segment.len != depth || count == 0 || count >= segment.len {
            return None;
        }
        let coverage = segment.coverages.find(holder)?;
        // The general lookup tries the segment of the last store first, so that segment must not contain the block.
        let is_first = stored == id || self.forest.position_of(stored, key, depth).is_none();
        (coverage.end() == segment.len && !coverage.holes() && is_first).then_some(id)
    }

    /// Removes the last `count` keys of a segment from the holder, whose coverage reaches the end of the segment.
    fn remove_tail(&mut self, holder: HolderId, id: SegmentId, count: u32) {
        let segment = self.forest.get_mut(id);
        let (old_last_key, old_len) = (segment.last, segment.len);
        let new_end = old_len - count;
        segment.coverages.set(Coverage::new(holder, new_end, false));
        let sum = match count {
            1 => mix(old_last_key),
            _ => self.forest.mix(self.forest.get(id), new_end, old_len),
        };
        let digest = &mut self.state_mut(holder).expect("the caller found the coverage").digest;
        digest.blocks -= u64::from(count);
        digest.digest = digest.digest.wrapping_sub(sum);
        self.move_end(holder, Cursor::Removal, id, old_last_key);
        self.forest.trim(id);
    }

    /// Like [`Residency::remove`] for the single block before a position, which the holder may not hold.
    fn remove_one(&mut self, holder: HolderId, key: BlockKey, position: Position) -> Removed {
        let start = position.offset - 1;
        let segment = self.forest.get(position.segment);
        let Some(coverage) = segment
            .coverages
            .find(holder)
            .filter(|coverage| position.offset <= coverage.end())
        else {
            return Removed::default();
        };
        if 0 < start && position.offset < coverage.end() {
            return self.remove_inside(holder, key, position, coverage);
        }
        // The next removal probably concerns the parent block, which can be in another segment. Determine that segment
        // first, because removing the range can free this segment.
        let next = if start > 0 || segment.parent == SegmentId::NONE {
            position.segment
        } else {
            segment.parent
        };
        let inside = segment.len != position.offset;
        let range = SegmentRange {
            segment: position.segment,
            start,
            end: position.offset,
        };
        let blocks = self.remove_range(holder, range);
        if blocks > 0 {
            if inside {
                self.forest.key_index.count_hit();
            }
            self.set_removal_cursor(holder, next);
        }
        Removed { blocks }
    }

    /// Like [`Residency::remove_one`] for a block inside the holder's coverage. Neither the end of the coverage nor the
    /// segment changes.
    fn remove_inside(&mut self, holder: HolderId, key: BlockKey, position: Position, coverage: Coverage) -> Removed {
        let holes = if coverage.holes() {
            self.holes
                .get_mut(&(position.segment, holder))
                .expect("a coverage with the flag has holes")
        } else {
            let segment = self.forest.get_mut(position.segment);
            segment.coverages.set(Coverage::new(holder, coverage.end(), true));
            self.holes.entry((position.segment, holder)).or_default()
        };
        let before = holes.count() as u64;
        if !holes.add_one(position.offset - 1) {
            return Removed::default();
        }
        self.gaps = self.gaps + holes.count() as u64 - before;
        self.forest.key_index.count_hit();
        let state = self.state_mut(holder).expect("the caller checked the holder");
        state.digest.remove(key);
        state.last[Cursor::Removal as usize] = position.segment;
        Removed { blocks: 1 }
    }

    /// Remembers a segment as the probable target of the holder's next removal.
    fn set_removal_cursor(&mut self, holder: HolderId, segment: SegmentId) {
        // A cursor only refers to a segment that the holder covers, and so never outlives the segment.
        let covered = self.forest.get(segment).coverages.find(holder).is_some();
        if let Some(state) = self.state_mut(holder).filter(|_| covered) {
            state.last[Cursor::Removal as usize] = segment;
        }
    }

    /// Removes a range from the holder's coverage. Returns the number of blocks that the holder held.
    fn remove_range(&mut self, holder: HolderId, range: SegmentRange) -> u32 {
        let SegmentRange {
            segment: id,
            start,
            end,
        } = range;
        let state = self.holders[holder.0 as usize]
            .as_mut()
            .expect("the caller checked the holder");
        let segment = self.forest.get(id);
        let Some(coverage) = segment.coverages.find(holder) else {
            return 0;
        };
        let (old_end, end) = (coverage.end(), end.min(coverage.end()));
        if start >= end {
            return 0;
        }
        let mut removed = 0u32;
        let mut sum = 0u64;
        let new_end;
        let mut has_holes = coverage.holes();
        if has_holes || end < old_end {
            let holes = self.holes.entry((id, holder)).or_default();
            self.gaps -= holes.count() as u64;
            holes.add(start, end, |start, end| {
                removed += end - start;
                sum = sum.wrapping_add(self.forest.mix(segment, start, end));
            });
            // Only a range that reaches the end moves the end.
            new_end = if end == old_end {
                holes.truncate(old_end)
            } else {
                old_end
            };
            self.gaps += holes.count() as u64;
            has_holes = !holes.is_empty();
            if !has_holes {
                self.holes.remove(&(id, holder));
            }
        } else {
            removed = end - start;
            sum = self.forest.mix(segment, start, end);
            new_end = start;
        }
        state.digest.blocks -= u64::from(removed);
        state.digest.digest = state.digest.digest.wrapping_sub(sum);
        if new_end == old_end {
            if has_holes != coverage.holes() {
                self.forest
                    .get_mut(id)
                    .coverages
                    .set(Coverage::new(holder, new_end, has_holes));
            }
            return removed;
        }
        let old_last_key = self.forest.key(segment, old_end - 1);
        if new_end > 0 {
            self.forest
                .get_mut(id)
                .coverages
                .set(Coverage::new(holder, new_end, has_holes));
            self.move_end(holder, Cursor::Removal, id, old_last_key);
        } else {
            let moved = state
                .moved
                .iter_mut()
                .find(|moved| moved.is_some_and(|moved| moved.0 == id));
            let key = moved.and_then(Option::take).map_or(old_last_key, |moved| moved.1);
            state.segments.remove(key, id);
            state
                .last
                .iter_mut()
                .filter(|last| **last == id)
                .for_each(|last| *last = SegmentId::NONE);
            self.forest.get_mut(id).coverages.remove(holder);
            self.coverage_count -= 1;
        }
        self.forest.trim(id);
        removed
    }

    /// Removes all blocks of a holder, in time proportional to the holder's segment count.
    pub fn clear(&mut self, holder: HolderId) {
        let Some(state) = self.state_mut(holder) else { return };
        let segments = std::mem::replace(state, super::HolderState::new()).segments;
        for id in segments.segments() {
            let segment = self.forest.get_mut(id);
            let coverage = segment
                .coverages
                .find(holder)
                .expect("the holder's table contains the segments that it covers");
            segment.coverages.remove(holder);
            self.coverage_count -= 1;
            if coverage.holes() {
                let holes = self.holes.remove(&(id, holder)).unwrap_or_default();
                self.gaps -= holes.count() as u64;
            }
            self.forest.trim(id);
        }
    }
}
