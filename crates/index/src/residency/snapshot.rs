//! The residency's part of a snapshot: all segments with position, keys and coverages, parents before children.
//!
//! The snapshot includes the tables and cursors that locate a holder's blocks. A restored replica therefore behaves
//! exactly like the original, even if the keys from an agent contradict each other.

use std::io::{self, Read, Write};

use cairn_blocks::BlockKey;

use super::coverage::Coverage;
use super::forest::{ChildLookup, Position};
use super::key_table::KeyTable;
use super::segment::{Segment, SegmentId};
use super::{DEPTH_MAX, HolderState, Residency};
use crate::HolderId;
use crate::codec::{DecodeError, Decoder, Encoder};

/// Parent number of a segment directly below a root.
const BELOW_ROOT: u64 = 0;

impl Residency {
    /// Writes the complete residency.
    pub(crate) fn put<W: Write>(&self, out: &mut Encoder<'_, W>) -> io::Result<()> {
        let order = self.parents_first();
        out.varint(order.len() as u64)?;
        // Number of each segment in the snapshot, starting with 1, indexed by segment id.
        let mut numbers = vec![0u32; self.forest.segments.len()];
        for (at, id) in (1u32..).zip(&order) {
            numbers[id.0 as usize] = at;
            self.put_segment(out, *id, &numbers)?;
        }
        self.holders
            .iter()
            .flatten()
            .try_for_each(|state| put_holder(out, state, &numbers))
    }

    /// All segments, level by level: first the segments directly below a root, then the children of each in order.
    fn parents_first(&self) -> Vec<SegmentId> {
        let ids = (0..self.forest.segments.len() as u32).map(SegmentId);
        let mut order: Vec<SegmentId> = ids
            .filter(|&id| self.forest.get(id).len > 0 && self.forest.get(id).parent == SegmentId::NONE)
            .collect();
        order.reserve(self.forest.live() - order.len());
        let mut next = 0;
        while let Some(&id) = order.get(next) {
            let mut child = self.forest.get(id).first_child;
            while child != SegmentId::NONE {
                order.push(child);
                child = SegmentId(self.forest.get(child).siblings[1]);
            }
            next += 1;
        }
        order
    }

    fn put_segment<W: Write>(&self, out: &mut Encoder<'_, W>, id: SegmentId, numbers: &[u32]) -> io::Result<()> {
        let segment = self.forest.get(id);
        if segment.parent == SegmentId::NONE {
            out.varint(BELOW_ROOT)?;
            out.key(segment.root())?;
        } else {
            out.varint(numbers[segment.parent.0 as usize])?;
            out.varint(segment.base - self.forest.get(segment.parent).base)?;
        }
        out.varint(segment.len)?;
        let mut written = Ok(());
        self.forest.for_each_slice(segment, 0, segment.len, |keys| {
            if written.is_ok() {
                written = out.keys(keys);
            }
        });
        written?;
        out.varint(segment.coverages.len() as u64)?;
        for coverage in segment.coverages.iter() {
            out.varint(coverage.holder().0)?;
            out.varint(u64::from(coverage.end()) << 1 | u64::from(coverage.holes()))?;
            if coverage.holes() {
                let holes = &self.holes[&(id, coverage.holder())];
                out.varint(holes.count() as u64)?;
                let mut written = Ok(());
                holes.for_each_gap(|start, end| {
                    if written.is_ok() {
                        written = out.varint(start).and_then(|()| out.varint(end));
                    }
                });
                written?;
            }
        }
        Ok(())
    }

    /// Reads what [`Residency::put`] wrote. `holders` are the holders in the registry.
    pub(crate) fn read<R: Read>(
        input: &mut Decoder<R>,
        holders: impl Iterator<Item = HolderId>,
    ) -> Result<Self, DecodeError> {
        let mut read = Self::new();
        holders.for_each(|holder| read.add_holder(holder));
        let count = input.count("the number of segments", u32::MAX as usize - 1)?;
        let mut keys = Vec::new();
        for at in 0..count {
            read.read_segment(input, at as u32, &mut keys)?;
        }
        let ends_live = read
            .forest
            .segments
            .iter()
            .all(|segment| segment.len == segment.child_max.max(segment.coverages.max_end()));
        let mut counts = vec![0usize; read.holders.len()];
        for coverage in read.forest.segments.iter().flat_map(|segment| segment.coverages.iter()) {
            counts[coverage.holder().0 as usize] += 1;
        }
        for (holder, coverages) in (0..).map(HolderId).zip(counts) {
            if read.state(holder).is_some() {
                read.read_holder(input, holder, coverages)?;
            }
        }
        if ends_live {
            Ok(read)
        } else {
            Err(DecodeError::Invalid("a segment with unused keys at its end"))
        }
    }

    fn read_segment<R: Read>(
        &mut self,
        input: &mut Decoder<R>,
        at: u32,
        keys: &mut Vec<BlockKey>,
    ) -> Result<(), DecodeError> {
        let (position, root, base) = match input.varint("a segment's parent")? {
            BELOW_ROOT => (None, input.key("a segment's root")?, 0),
            parent if parent <= u64::from(at) => {
                let segment = SegmentId(parent as u32 - 1);
                let offset = input.varint_u32("a segment's position")?;
                let found: &Segment = self.forest.get(segment);
                if offset == 0 || offset > found.len {
                    return Err(DecodeError::Invalid("a segment's position"));
                }
                (Some(Position { segment, offset }), BlockKey(0), found.base + offset)
            }
            _ => return Err(DecodeError::Invalid("a segment's parent")),
        };
        let len = input.count("a segment's length", DEPTH_MAX.saturating_sub(base) as usize)?;
        if len == 0 {
            return Err(DecodeError::Invalid("a segment without keys"));
        }
        keys.clear();
        input.for_each_key(len, "a segment's keys", |key| keys.push(key))?;
        if !matches!(self.forest.lookup_child(position, root, keys[0]), ChildLookup::Missing) {
            return Err(DecodeError::Invalid(
                "a segment that starts with the first key of another one",
            ));
        }
        let id = self.forest.add(position, root, keys);
        let coverages = input.count("the number of a segment's coverages", self.holders.len())?;
        let mut before = None;
        for _ in 0..coverages {
            let holder = HolderId(input.varint_u32("a coverage's holder")?);
            if before.is_some_and(|before| before >= holder) || self.state(holder).is_none() {
                return Err(DecodeError::Invalid("a coverage's holder"));
            }
            before = Some(holder);
            self.read_coverage(input, id, holder)?;
        }
        Ok(())
    }

    fn read_coverage<R: Read>(
        &mut self,
        input: &mut Decoder<R>,
        id: SegmentId,
        holder: HolderId,
    ) -> Result<(), DecodeError> {
        let packed = input.varint("a coverage's end")?;
        let (end, has_holes) = (packed >> 1, packed & 1 == 1);
        let end = u32::try_from(end).unwrap_or(u32::MAX);
        if end == 0 || end > self.forest.get(id).len {
            return Err(DecodeError::Invalid("a coverage's end"));
        }
        let mut missing = (0, 0);
        if has_holes {
            let count = input.count("the number of gaps", end as usize)?;
            let holes = self.holes.entry((id, holder)).or_default();
            let mut end_before = None;
            for _ in 0..count {
                let gap = (input.varint_u32("a gap")?, input.varint_u32("a gap")?);
                if gap.0 >= gap.1 || gap.1 >= end || end_before.is_some_and(|end| end >= gap.0) {
                    return Err(DecodeError::Invalid("a gap"));
                }
                end_before = Some(gap.1);
                holes.add(gap.0, gap.1, |_, _| {});
                let segment = self.forest.get(id);
                missing = (
                    missing.0 + gap.1 - gap.0,
                    self.forest.mix(segment, gap.0, gap.1).wrapping_add(missing.1),
                );
            }
            if holes.is_empty() {
                return Err(DecodeError::Invalid(
                    "a coverage without the gaps that its flag announces",
                ));
            }
            self.gaps += holes.count() as u64;
        }
        let segment = self.forest.get(id);
        let sum = self.forest.mix(segment, 0, end).wrapping_sub(missing.1);
        let state = self.state_mut(holder).expect("the caller checked the holder");
        state.digest.blocks += u64::from(end - missing.0);
        state.digest.digest = state.digest.digest.wrapping_add(sum);
        self.forest
            .get_mut(id)
            .coverages
            .set(Coverage::new(holder, end, has_holes));
        self.coverage_count += 1;
        Ok(())
    }

    /// Reads what [`put_holder`] wrote. Segment ids are the numbers in the snapshot minus one.
    fn read_holder<R: Read>(
        &mut self,
        input: &mut Decoder<R>,
        holder: HolderId,
        coverages: usize,
    ) -> Result<(), DecodeError> {
        const WRONG: DecodeError = DecodeError::Invalid("a holder's table of segments");
        let mut last = [SegmentId::NONE; 2];
        for cursor in &mut last {
            *cursor = SegmentId(input.varint_u32("a holder's cursor")?.wrapping_sub(1));
        }
        let mut moved = [None; 2];
        for entry in &mut moved {
            if let Some(segment) = input.varint_u32("a holder's cursor")?.checked_sub(1) {
                *entry = Some((SegmentId(segment), input.key("a holder's cursor")?));
            }
        }
        let slots = input.count("a holder's slots", u32::MAX as usize)?;
        if !KeyTable::plausible(slots, coverages) {
            return Err(WRONG);
        }
        let mut entries = Vec::with_capacity(coverages);
        for _ in 0..coverages {
            let slot = input.count("a holder's slot", slots)?;
            let id = SegmentId(input.varint_u32("a holder's segment")?);
            let segment = self.forest.segments.get(id.0 as usize).ok_or(WRONG)?;
            let coverage = segment.coverages.find(holder).ok_or(WRONG)?;
            let moved = moved.iter().flatten().find(|moved| moved.0 == id);
            let key = moved.map_or_else(|| self.forest.key(segment, coverage.end() - 1), |moved| moved.1);
            entries.push((slot, key, id));
        }
        let mut segments: Vec<SegmentId> = entries.iter().map(|entry| entry.2).collect();
        segments.sort_unstable();
        let distinct = segments.windows(2).all(|pair| pair[0] != pair[1]);
        let cursors = last.iter().filter(|&&segment| segment != SegmentId::NONE).copied();
        let mut known = cursors.chain(moved.iter().flatten().map(|moved| moved.0));
        let all_known = known.all(|segment| segments.binary_search(&segment).is_ok());
        let twice = matches!(moved, [Some(a), Some(b)] if a.0 == b.0);
        let table = KeyTable::with_entries(slots, &entries).ok_or(WRONG)?;
        if !distinct || !all_known || twice {
            return Err(WRONG);
        }
        let state = self.state_mut(holder).expect("the caller passes existing holders");
        (state.segments, state.last, state.moved) = (table, last, moved);
        Ok(())
    }
}

/// Writes the tables and cursors that locate a holder's segments.
fn put_holder<W: Write>(out: &mut Encoder<'_, W>, state: &HolderState, numbers: &[u32]) -> io::Result<()> {
    let number_of = |segment: SegmentId| {
        if segment == SegmentId::NONE {
            0
        } else {
            numbers[segment.0 as usize]
        }
    };
    for segment in state.last {
        out.varint(number_of(segment))?;
    }
    for moved in state.moved {
        match moved {
            Some((segment, key)) => {
                out.varint(number_of(segment))?;
                out.key(key)?;
            }
            None => out.varint(0u32)?,
        }
    }
    out.varint(state.segments.slots() as u64)?;
    for (slot, segment) in state.segments.entries() {
        out.varint(slot as u64)?;
        out.varint(number_of(segment) - 1)?;
    }
    Ok(())
}
