//! A dense array with the coverage ends of one segment, which prefix matching processes with SIMD instructions.

use super::coverage::{Coverage, HOLES};
use crate::HolderId;

/// Coverage ends by holder id, from the first holder on; 0 for holders without coverage.
///
/// Header and ends share one allocation.
#[derive(Clone, Debug)]
pub(super) struct DenseCoverage(Box<[u32]>);

/// Header field: id of the first holder.
const FIRST: usize = 0;
/// Header field: number of holders with coverage.
const COUNT: usize = 1;
/// Header field: number of holders with holes.
const HOLED: usize = 2;
/// Index of the first end, aligned to 16 bytes.
const ENDS: usize = 4;

/// An array with more ids per entry than this becomes a list, which is then smaller.
const SPAN_PER_ENTRY_MAX: usize = 4;
/// A growing array gets spare capacity of one part in `GROWTH`, and at least `GROWTH_MIN` ids.
const GROWTH: usize = 8;
const GROWTH_MIN: usize = 4;

impl DenseCoverage {
    /// Creates the array from a non-empty list that is sorted by holder.
    pub(super) fn new(list: &[Coverage]) -> Self {
        let first = list[0].holder().0;
        let span = (list[list.len() - 1].holder().0 - first) as usize + 1;
        let mut dense = Self(vec![0; ENDS + span].into_boxed_slice());
        dense.0[FIRST] = first;
        list.iter().for_each(|coverage| {
            dense.set(*coverage);
        });
        dense
    }

    #[inline]
    pub(super) fn first(&self) -> u32 {
        self.0[FIRST]
    }

    pub(super) fn len(&self) -> usize {
        self.0[COUNT] as usize
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.len() * 4
    }

    /// Whether no holder has holes.
    #[inline]
    pub(super) fn is_whole(&self) -> bool {
        self.0[HOLED] == 0
    }

    /// Ends from the first holder on; 0 for holders without coverage. The ends include [`HOLES`] flags unless the array
    /// is whole.
    #[inline]
    pub(super) fn ends(&self) -> &[u32] {
        &self.0[ENDS..]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Coverage> + '_ {
        let ends = (self.first()..).zip(self.ends());
        ends.filter(|(_, end)| **end != 0)
            .map(|(id, end)| Coverage::from_flagged_end(HolderId(id), *end))
    }

    #[inline]
    pub(super) fn find(&self, holder: HolderId) -> Option<Coverage> {
        let end = *self.ends().get(holder.0.wrapping_sub(self.first()) as usize)?;
        (end != 0).then(|| Coverage::from_flagged_end(holder, end))
    }

    #[inline]
    pub(super) fn max_end(&self) -> u32 {
        // Signed, because more processors have one instruction for a signed maximum. Ends are far below both limits.
        let most = self
            .ends()
            .iter()
            .fold(0, |most: i32, end| most.max((end & !HOLES) as i32));
        most as u32
    }

    /// Inserts or replaces a coverage. Returns whether the holder had none, or `None` if the holder's id is too far
    /// from the others.
    #[inline]
    pub(super) fn set(&mut self, coverage: Coverage) -> Option<bool> {
        let at = coverage.holder().0.wrapping_sub(self.first()) as usize;
        if at >= self.ends().len() {
            return self.grow(coverage.holder().0).then(|| self.set(coverage)).flatten();
        }
        let before = std::mem::replace(&mut self.0[ENDS + at], coverage.flagged_end());
        let new = before == 0;
        self.0[COUNT] += u32::from(new);
        self.0[HOLED] = self.0[HOLED] + u32::from(coverage.holes()) - u32::from(before & HOLES != 0);
        Some(new)
    }

    /// Removes the holder's coverage. Returns true if the holder had one.
    pub(super) fn remove(&mut self, holder: HolderId) -> bool {
        let at = holder.0.wrapping_sub(self.first()) as usize;
        let Some(end) = self.0[ENDS..].get_mut(at) else {
            return false;
        };
        let end = std::mem::take(end);
        self.0[COUNT] -= u32::from(end != 0);
        self.0[HOLED] -= u32::from(end & HOLES != 0);
        end != 0
    }

    #[inline]
    pub(super) fn is_sparse(&self) -> bool {
        self.len() * SPAN_PER_ENTRY_MAX < self.ends().len()
    }

    /// Extends the array to include a holder. Returns false if the array would become too sparse.
    #[cold]
    fn grow(&mut self, id: u32) -> bool {
        let (old_first, old_span) = (self.first() as usize, self.ends().len());
        let (old_end, id) = (old_first + old_span, id as usize);
        let (first, end) = (old_first.min(id), old_end.max(id + 1));
        if (end - first) > (self.len() + 1) * SPAN_PER_ENTRY_MAX {
            return false;
        }
        let more = ((end - first) / GROWTH).max(GROWTH_MIN);
        let first = if id < old_first {
            first.saturating_sub(more)
        } else {
            first
        };
        let end = if id < old_first { end } else { end + more };
        let mut words = vec![0; ENDS + end - first].into_boxed_slice();
        words[..ENDS].copy_from_slice(&self.0[..ENDS]);
        words[FIRST] = first as u32;
        words[ENDS + old_first - first..][..old_span].copy_from_slice(self.ends());
        self.0 = words;
        true
    }
}
