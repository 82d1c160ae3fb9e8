//! The blocks that a holder lacks inside its coverage of a segment, stored as sorted intervals or as a bit set.

use std::collections::HashMap;
use std::hash::BuildHasherDefault;

use super::bits::Bits;
use super::segment::SegmentId;
use crate::HolderId;
use crate::hint::prefetch;
use crate::ids::IdHasher;

/// Holes by segment and holder. Never iterated in an order that affects results.
pub(super) type HolesMap = HashMap<(SegmentId, HolderId), Holes, BuildHasherDefault<IdHasher>>;

/// Intervals become a bit set if they would use more memory: an interval takes 8 bytes, a bit set one bit per offset.
const OFFSETS_PER_GAP: u32 = 64;
/// A bit set becomes intervals below this much lower density. The distance between the thresholds avoids frequent
/// conversions.
const OFFSETS_PER_GAP_AGAIN: u32 = 512;
/// Up to this number, gaps are always stored as intervals.
const FEW_GAPS: usize = 4;

/// The missing offsets.
#[derive(Clone, Debug)]
pub(super) enum Holes {
    /// Missing ranges `[start, end)`, in ascending order. The ranges neither overlap nor touch.
    Gaps(Vec<(u32, u32)>),
    /// One bit per offset.
    Bits(Bits),
}

impl Default for Holes {
    fn default() -> Self {
        Self::Gaps(Vec::new())
    }
}

impl Holes {
    pub(super) fn is_empty(&self) -> bool {
        self.count() == 0
    }

    /// Number of gaps: maximal missing ranges.
    #[inline]
    pub(super) fn count(&self) -> usize {
        match self {
            Self::Gaps(gaps) => gaps.len(),
            Self::Bits(bits) => bits.gaps(),
        }
    }

    /// Calls `take` for each missing range, in ascending order.
    pub(super) fn for_each_gap(&self, mut take: impl FnMut(u32, u32)) {
        match self {
            Self::Gaps(gaps) => gaps.iter().for_each(|&(start, end)| take(start, end)),
            Self::Bits(bits) => bits.for_each_range(0, bits.end(), true, take),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Gaps(gaps) => gaps.capacity() * 8,
            Self::Bits(bits) => bits.bytes(),
        }
    }

    /// Prefetches the memory that a lookup of this offset reads first.
    #[inline]
    pub(super) fn prefetch(&self, offset: u32) {
        match self {
            Self::Gaps(gaps) => {
                if let Some(middle) = gaps.get(gaps.len() / 2) {
                    prefetch(middle);
                }
            }
            Self::Bits(bits) => bits.prefetch(offset),
        }
    }

    /// Whether the offset is missing.
    #[inline]
    pub(super) fn has(&self, offset: u32) -> bool {
        match self {
            Self::Gaps(gaps) => {
                let after = gaps.partition_point(|gap| gap.0 <= offset);
                after > 0 && offset < gaps[after - 1].1
            }
            Self::Bits(bits) => bits.has(offset),
        }
    }

    /// The first missing offset at or after `from`.
    pub(super) fn first_from(&self, from: u32) -> Option<u32> {
        match self {
            Self::Gaps(gaps) => {
                let after = gaps.partition_point(|gap| gap.1 <= from);
                gaps.get(after).map(|gap| gap.0.max(from))
            }
            Self::Bits(bits) => bits.first_from(from),
        }
    }

    /// The offset after the last one below `end` that isn't missing; 0 if all are.
    pub(super) fn last_present(&self, end: u32) -> u32 {
        match self {
            Self::Gaps(gaps) => {
                let before = gaps.partition_point(|gap| gap.0 < end);
                match before.checked_sub(1).map(|at| gaps[at]) {
                    Some((start, gap_end)) if gap_end >= end => start,
                    Some(_) | None => end,
                }
            }
            Self::Bits(bits) => {
                let mut last = 0;
                bits.for_each_range(0, end, false, |_, to| last = to);
                last
            }
        }
    }

    /// Marks `[start, end)` as missing. Calls `newly` for each part that wasn't missing before.
    pub(super) fn add(&mut self, start: u32, end: u32, mut newly: impl FnMut(u32, u32)) {
        if start >= end {
            return;
        }
        match self {
            Self::Bits(bits) => {
                bits.for_each_range(start, end, false, newly);
                bits.set(start, end);
            }
            Self::Gaps(gaps) => {
                add(gaps, start, end, &mut newly);
                self.use_bits_if_many();
            }
        }
    }

    /// Marks one offset as missing. Returns true if the offset wasn't missing before.
    #[inline]
    pub(super) fn add_one(&mut self, offset: u32) -> bool {
        match self {
            Self::Bits(bits) => bits.set_one(offset),
            Self::Gaps(_) => {
                let mut new = false;
                self.add(offset, offset + 1, |_, _| new = true);
                new
            }
        }
    }

    /// Marks `[start, end)` as present. Calls `newly` for each part that was missing before.
    pub(super) fn fill(&mut self, start: u32, end: u32, mut newly: impl FnMut(u32, u32)) {
        if start >= end {
            return;
        }
        match self {
            Self::Bits(bits) => {
                bits.for_each_range(start, end, true, newly);
                bits.clear(start, end);
                self.use_gaps_if_few();
            }
            Self::Gaps(gaps) => {
                fill(gaps, start, end, &mut newly);
                self.use_bits_if_many();
            }
        }
    }

    /// Removes all gaps from `end` on. Returns the new end of the coverage, which is lower than `end` if a gap touches
    /// `end`.
    pub(super) fn truncate(&mut self, end: u32) -> u32 {
        match self {
            Self::Bits(bits) => {
                let end = bits.truncate(end);
                self.use_gaps_if_few();
                end
            }
            Self::Gaps(gaps) => {
                let keep = gaps.partition_point(|gap| gap.0 < end);
                gaps.truncate(keep);
                match gaps.last() {
                    Some(&(start, gap_end)) if gap_end >= end => {
                        gaps.pop();
                        start
                    }
                    Some(_) | None => end,
                }
            }
        }
    }

    fn use_bits_if_many(&mut self) {
        let Self::Gaps(gaps) = self else { return };
        let end = gaps.last().map_or(0, |gap| gap.1);
        if gaps.len() <= FEW_GAPS || (end / OFFSETS_PER_GAP) as usize >= gaps.len() {
            return;
        }
        let mut bits = Bits::default();
        gaps.iter().for_each(|&(start, end)| bits.set(start, end));
        *self = Self::Bits(bits);
    }

    fn use_gaps_if_few(&mut self) {
        let Self::Bits(bits) = self else { return };
        if bits.gaps() > FEW_GAPS / 2 && (bits.end() / OFFSETS_PER_GAP_AGAIN) as usize <= bits.gaps() {
            return;
        }
        let mut gaps = Vec::with_capacity(bits.gaps());
        bits.for_each_range(0, bits.end(), true, |start, end| gaps.push((start, end)));
        *self = Self::Gaps(gaps);
    }
}

fn add(gaps: &mut Vec<(u32, u32)>, start: u32, end: u32, newly: &mut impl FnMut(u32, u32)) {
    // Merge the new gap with all touching or overlapping gaps.
    let first = gaps.partition_point(|gap| gap.1 < start);
    let last = gaps.partition_point(|gap| gap.0 <= end);
    let mut at = start;
    for gap in &gaps[first..last] {
        if at < gap.0.min(end) {
            newly(at, gap.0.min(end));
        }
        at = at.max(gap.1);
    }
    if at < end {
        newly(at, end);
    }
    if first == last {
        gaps.insert(first, (start, end));
    } else {
        gaps[first] = (gaps[first].0.min(start), gaps[last - 1].1.max(end));
        gaps.drain(first + 1..last);
    }
}

fn fill(gaps: &mut Vec<(u32, u32)>, start: u32, end: u32, newly: &mut impl FnMut(u32, u32)) {
    let first = gaps.partition_point(|gap| gap.1 <= start);
    let last = gaps.partition_point(|gap| gap.0 < end);
    if first >= last {
        return;
    }
    for gap in &gaps[first..last] {
        newly(gap.0.max(start), gap.1.min(end));
    }
    let before = (gaps[first].0, start);
    let after = (end, gaps[last - 1].1);
    let keep = [before, after].into_iter().filter(|gap| gap.0 < gap.1);
    gaps.splice(first..last, keep);
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Reference model: the gaps in an array of flags.
    fn gaps(missing: &[bool]) -> Vec<(u32, u32)> {
        let mut gaps: Vec<(u32, u32)> = Vec::new();
        for at in (0..missing.len()).filter(|&at| missing[at]) {
            match gaps.last_mut() {
                Some(last) if last.1 == at as u32 => last.1 += 1,
                _ => gaps.push((at as u32, at as u32 + 1)),
            }
        }
        gaps
    }

    #[test]
    fn intervals_and_bit_set_match_model() {
        let mut conversions = 0;
        for seed in 0..60 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let len = rng.random_range(1..700u32);
            let mut missing = vec![false; len as usize];
            let mut holes = Holes::default();
            for _ in 0..400 {
                let was_bits = matches!(holes, Holes::Bits(_));
                let start = rng.random_range(0..len);
                let most = if rng.random_bool(0.9) { 3 } else { len };
                let end = (start + rng.random_range(1..=most)).min(len);
                let set = rng.random_bool(if seed % 2 == 0 { 0.5 } else { 0.8 });
                let mut newly = Vec::new();
                if set {
                    holes.add(start, end, |from, to| newly.extend(from..to));
                } else {
                    holes.fill(start, end, |from, to| newly.extend(from..to));
                }
                let changed: Vec<u32> = (start..end).filter(|&at| missing[at as usize] != set).collect();
                assert_eq!(newly, changed);
                missing[start as usize..end as usize].fill(set);
                if rng.random_bool(0.02) {
                    let cut = rng.random_range(0..=len);
                    let end = (0..cut).rev().find(|&at| !missing[at as usize]).map_or(0, |at| at + 1);
                    assert_eq!(holes.truncate(cut), end);
                    missing[end as usize..].fill(false);
                }
                let mut found = Vec::new();
                holes.for_each_gap(|start, end| found.push((start, end)));
                assert_eq!(found, gaps(&missing));
                assert_eq!(holes.count(), found.len());
                let one = rng.random_range(0..len);
                assert_eq!(holes.add_one(one), !missing[one as usize]);
                missing[one as usize] = true;
                assert_eq!(holes.count(), gaps(&missing).len());
                let from = rng.random_range(0..len);
                assert_eq!(holes.has(from), missing[from as usize]);
                assert_eq!(holes.first_from(from), (from..len).find(|&at| missing[at as usize]));
                let last = (0..from).rev().find(|&at| !missing[at as usize]);
                assert_eq!(holes.last_present(from), last.map_or(0, |at| at + 1));
                conversions += u32::from(was_bits != matches!(holes, Holes::Bits(_)));
            }
        }
        assert!(
            conversions > 60,
            "only {conversions} conversions between intervals and bits"
        );
    }
}
