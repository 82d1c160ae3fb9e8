//! The coverages of one segment: how much of the segment each holder has, stored inline, as a sorted list, or as a
//! dense array.

use super::dense::DenseCoverage;
use crate::HolderId;

/// How much of a segment one holder has: the offsets below `end`, except for holes, which are stored separately.
///
/// The holder always has the block directly before `end`. The high half is the holder id, then come the [`HOLES`] flag
/// and the end, so coverages sort by holder. A valid coverage is never 0, because the end is at least 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Coverage(u64);

/// Flag in an end: the holder lacks blocks below that end.
pub(super) const HOLES: u32 = 1 << 31;

impl Coverage {
    const NONE: Coverage = Coverage(0);

    pub(super) fn new(holder: HolderId, end: u32, holes: bool) -> Self {
        debug_assert!(end > 0 && end < HOLES);
        Self::from_flagged_end(holder, if holes { HOLES | end } else { end })
    }

    /// Creates a coverage from an end with the [`HOLES`] flag.
    #[inline]
    pub(super) fn from_flagged_end(holder: HolderId, end: u32) -> Self {
        Self(u64::from(holder.0) << 32 | u64::from(end))
    }

    /// The end with the [`HOLES`] flag.
    #[inline]
    pub(super) fn flagged_end(self) -> u32 {
        self.0 as u32
    }

    #[inline]
    pub(super) fn holder(self) -> HolderId {
        HolderId((self.0 >> 32) as u32)
    }

    #[inline]
    pub(super) fn end(self) -> u32 {
        self.flagged_end() & !HOLES
    }

    /// Whether this is a valid coverage of that holder.
    #[inline(always)]
    fn is_of(self, holder: HolderId) -> bool {
        self.holder() == holder && self != Self::NONE
    }

    /// Whether the holder lacks blocks below the end.
    #[inline]
    pub(super) fn holes(self) -> bool {
        self.flagged_end() & HOLES != 0
    }
}

/// The coverages of one segment.
#[derive(Clone, Debug)]
pub(super) enum CoverageSet {
    /// Up to two coverages; unused entries are last.
    Inline([Coverage; 2]),
    /// Three or more coverages, sorted by holder.
    List(Vec<Coverage>),
    /// Array indexed by holder id, used if the ids are close together.
    Dense(DenseCoverage),
}

const _: () = assert!(
    size_of::<CoverageSet>() == 24,
    "the enum tag must fit into invalid values of the list's capacity"
);

/// Longest list that is searched linearly.
const LINEAR: usize = 12;
/// A list with at least this many entries becomes an array if the ids span at most [`DENSE_SPAN_PER_ENTRY`] ids per
/// entry. The array is then no larger than the list.
const DENSE_ENTRIES_MIN: usize = 8;
const DENSE_SPAN_PER_ENTRY: usize = 2;

impl Default for CoverageSet {
    fn default() -> Self {
        Self::Inline([Coverage::NONE; 2])
    }
}

impl CoverageSet {
    /// The coverages as a slice. Empty for the dense representation.
    #[inline]
    fn list(&self) -> &[Coverage] {
        match self {
            Self::Inline(few) => match few {
                [Coverage::NONE, _] => &[],
                [_, Coverage::NONE] => &few[..1],
                _ => few,
            },
            Self::List(list) => list,
            Self::Dense(_) => &[],
        }
    }

    /// The array, if the coverages use the dense representation.
    #[inline]
    pub(super) fn dense(&self) -> Option<&DenseCoverage> {
        match self {
            Self::Dense(dense) => Some(dense),
            Self::Inline(_) | Self::List(_) => None,
        }
    }

    /// All coverages, sorted by holder.
    #[inline]
    pub(super) fn iter(&self) -> impl Iterator<Item = Coverage> + '_ {
        let dense = self.dense().into_iter().flat_map(DenseCoverage::iter);
        self.list().iter().copied().chain(dense)
    }

    pub(super) fn len(&self) -> usize {
        self.dense().map_or_else(|| self.list().len(), DenseCoverage::len)
    }

    /// Heap memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Inline(_) => 0,
            Self::List(list) => list.capacity() * size_of::<Coverage>(),
            Self::Dense(dense) => dense.bytes(),
        }
    }

    /// The holder's coverage.
    #[inline(always)]
    pub(super) fn find(&self, holder: HolderId) -> Option<Coverage> {
        let Self::Inline([one, two]) = self else {
            return self.find_slow(holder);
        };
        if one.is_of(holder) {
            return Some(*one);
        }
        two.is_of(holder).then_some(*two)
    }

    fn find_slow(&self, holder: HolderId) -> Option<Coverage> {
        match self {
            Self::Inline(_) => None,
            Self::Dense(dense) => dense.find(holder),
            Self::List(list) => search(list, holder).ok().map(|at| list[at]),
        }
    }

    /// The largest end, or 0 without coverages.
    #[inline]
    pub(super) fn max_end(&self) -> u32 {
        match self {
            Self::Dense(dense) => dense.max_end(),
            Self::Inline(few) => few[0].end().max(few[1].end()),
            Self::List(list) => list.iter().fold(0, |most, coverage| most.max(coverage.end())),
        }
    }

    /// Inserts or replaces the holder's coverage. Returns true if the holder had none.
    #[inline(always)]
    pub(super) fn set(&mut self, coverage: Coverage) -> bool {
        if let Self::Inline([one, _]) = self {
            if one.is_of(coverage.holder()) {
                *one = coverage;
                return false;
            }
            if *one == Coverage::NONE {
                *one = coverage;
                return true;
            }
        }
        self.set_slow(coverage)
    }

    /// [`CoverageSet::set`] for segments with coverages of other holders.
    fn set_slow(&mut self, coverage: Coverage) -> bool {
        let holder = coverage.holder();
        match self {
            Self::Inline([_, two]) if two.is_of(holder) => {
                *two = coverage;
                false
            }
            Self::Inline(few @ [_, Coverage::NONE]) => {
                few[1] = coverage;
                few.sort_unstable();
                true
            }
            Self::Inline(few) => {
                let mut list = few.to_vec();
                list.push(coverage);
                list.sort_unstable();
                *self = Self::List(list);
                true
            }
            Self::List(list) => match search(list, holder) {
                Ok(at) => {
                    list[at] = coverage;
                    false
                }
                Err(at) => {
                    list.insert(at, coverage);
                    let span = (list[list.len() - 1].holder().0 - list[0].holder().0) as usize + 1;
                    if list.len() >= DENSE_ENTRIES_MIN && span <= list.len() * DENSE_SPAN_PER_ENTRY {
                        *self = Self::Dense(DenseCoverage::new(list));
                    }
                    true
                }
            },
            Self::Dense(dense) => dense.set(coverage).unwrap_or_else(|| self.dense_to_list(coverage)),
        }
    }

    /// Converts the array to a list and adds a coverage whose holder id is too far from the others.
    #[cold]
    fn dense_to_list(&mut self, coverage: Coverage) -> bool {
        *self = Self::List(self.iter().collect());
        self.set(coverage)
    }

    /// Removes the holder's coverage. Returns true if the holder had one.
    pub(super) fn remove(&mut self, holder: HolderId) -> bool {
        match self {
            Self::Inline(few) => {
                let Some(at) = few.iter().position(|coverage| coverage.is_of(holder)) else {
                    return false;
                };
                *few = [if at == 0 { few[1] } else { few[0] }, Coverage::NONE];
                true
            }
            Self::List(list) => {
                let Ok(at) = search(list, holder) else { return false };
                list.remove(at);
                if let [last] = list[..] {
                    *self = Self::Inline([last, Coverage::NONE]);
                }
                true
            }
            Self::Dense(dense) => {
                let had = dense.remove(holder);
                if dense.is_sparse() {
                    let list: Vec<Coverage> = dense.iter().collect();
                    *self = match list[..] {
                        [] => Self::default(),
                        [one] => Self::Inline([one, Coverage::NONE]),
                        [one, two] => Self::Inline([one, two]),
                        _ => Self::List(list),
                    };
                }
                had
            }
        }
    }
}

/// Binary or linear search for the holder's coverage in a list, with the result of [`slice::binary_search`].
#[inline]
fn search(list: &[Coverage], holder: HolderId) -> Result<usize, usize> {
    if list.len() > LINEAR {
        return list.binary_search_by_key(&holder, |coverage| coverage.holder());
    }
    let at = list.iter().take_while(|coverage| coverage.holder() < holder).count();
    match list.get(at) {
        Some(coverage) if coverage.holder() == holder => Ok(at),
        Some(_) | None => Err(at),
    }
}
