//! A compact hash table from keys to segments. An entry takes four bytes, and nearly every lookup reads a single cache
//! line.

use cairn_blocks::BlockKey;

use super::huge_pages::advise_huge_pages;
use super::segment::SegmentId;
use crate::hint::prefetch;

/// Maximum number of entries per line.
const ENTRIES: usize = 15;
/// Average number of entries per line at which the table counts as full. With more, many entries would overflow into
/// other lines.
const ENTRIES_WHEN_FULL: usize = 12;
/// Average number of entries per line in a new table, so that the entries can more than double before a rebuild.
const ENTRIES_AT_FIRST: usize = 5;
/// Maximum distance in lines between an entry and its home line. Only keys chosen to collide reach this limit.
const PROBED_LINES_MAX: usize = 1 << 10;
/// Index in `tags` of the number of entries.
const COUNT: usize = ENTRIES;
/// Number of bits stored per segment id.
const SEGMENT_ID_BITS: u32 = 24;

/// One cache line. Entries are contiguous from the front.
#[derive(Clone, Copy)]
#[repr(align(64))]
struct Line {
    /// Eight hash bits per entry, never 0. Unused entries are 0. The last byte is the number of entries.
    tags: [u8; ENTRIES + 1],
    /// The low three bytes of the segment id, per entry.
    segments: [[u8; 3]; ENTRIES],
    /// Number of entries that overflowed past this line into later lines.
    overflow: [u8; 3],
}

const _: () = assert!(size_of::<Line>() == 64, "a line is a cache line");

/// Maps keys to segments, but stores only 8 hash bits per key: callers compare with the segment's own keys.
#[derive(Clone, Default)]
pub(super) struct SegmentTable {
    lines: Vec<Line>,
    len: usize,
}

/// The home line and the tag of a key.
#[derive(Clone, Copy)]
struct Home {
    line: usize,
    tag: u8,
}

/// A word in which each byte is 1.
const LOW: u64 = 0x0101_0101_0101_0101;

/// Sets the low bit of each byte in `word` that equals `byte`.
#[inline(always)]
fn equal_bytes(word: u64, byte: u8) -> u64 {
    let differing = word ^ (u64::from(byte) * LOW);
    let below = LOW * 0x7f;
    // Sets the high bit of each byte that has any bit set, without a carry into the next byte.
    (!(((differing & below) + below) | differing) >> 7) & LOW
}

impl Line {
    const EMPTY: Line = Line {
        tags: [0; ENTRIES + 1],
        segments: [[0; 3]; ENTRIES],
        overflow: [0; 3],
    };

    /// The entries with this tag.
    #[inline(always)]
    fn matches(&self, tag: u8) -> TagMatches {
        let both = u128::from_le_bytes(self.tags);
        let (low, high) = (both as u64, (both >> 64) as u64);
        // Ignore the last byte, which is the number of entries.
        TagMatches(equal_bytes(low, tag) | (equal_bytes(high, tag) << 1 & (u64::MAX >> 8)))
    }

    #[inline(always)]
    fn segment(&self, at: usize) -> SegmentId {
        let [a, b, c] = self.segments[at];
        SegmentId(u32::from_le_bytes([a, b, c, 0]))
    }

    #[inline(always)]
    fn overflow(&self) -> u32 {
        let [a, b, c] = self.overflow;
        u32::from_le_bytes([a, b, c, 0])
    }

    #[inline]
    fn set_overflow(&mut self, overflow: u32) {
        self.overflow = u24_bytes(overflow);
    }

    /// Adds an entry. Returns false if the line is full.
    #[inline(always)]
    fn push(&mut self, tag: u8, segment: SegmentId) -> bool {
        let at = usize::from(self.tags[COUNT]);
        if at >= ENTRIES {
            return false;
        }
        self.tags[at] = tag;
        self.segments[at] = u24_bytes(segment.0);
        self.tags[COUNT] += 1;
        true
    }

    /// Removes an entry. Returns false if the entry isn't in this line.
    #[inline(always)]
    fn remove(&mut self, tag: u8, segment: SegmentId) -> bool {
        let Some(at) = self.matches(tag).find(|at| self.segment(*at) == segment) else {
            return false;
        };
        // Fill the hole with the last entry.
        let last = usize::from(self.tags[COUNT] - 1);
        self.tags[at] = self.tags[last];
        self.segments[at] = self.segments[last];
        self.tags[last] = 0;
        self.tags[COUNT] -= 1;
        true
    }
}

/// Indexes of entries as a bit mask: index `i` below 8 is bit `8 * i`, and index `8 + i` is bit `8 * i + 1`.
struct TagMatches(u64);

impl Iterator for TagMatches {
    type Item = usize;

    #[inline(always)]
    fn next(&mut self) -> Option<usize> {
        let bit = self.0.trailing_zeros();
        (self.0 != 0).then(|| {
            self.0 &= self.0 - 1;
            (bit / 8 + bit % 8 * 8) as usize
        })
    }
}

#[inline]
fn u24_bytes(number: u32) -> [u8; 3] {
    let [a, b, c, _] = number.to_le_bytes();
    [a, b, c]
}

impl SegmentTable {
    /// The largest segment id that an entry can store.
    pub(super) const SEGMENT_ID_MAX: u32 = (1 << SEGMENT_ID_BITS) - 1;

    /// Creates an empty table with capacity for more than twice this number of entries.
    pub(super) fn with_capacity_for(entries: usize) -> Self {
        let count = entries / ENTRIES_AT_FIRST + 1;
        let mut lines = Vec::with_capacity(count);
        advise_huge_pages(lines.spare_capacity_mut());
        lines.resize(count, Line::EMPTY);
        Self { lines, len: 0 }
    }

    pub(super) fn bytes(&self) -> usize {
        self.lines.capacity() * size_of::<Line>()
    }

    /// Whether this many further entries fit.
    #[inline]
    pub(super) fn has_capacity_for(&self, entries: usize) -> bool {
        self.len + entries <= self.lines.len() * ENTRIES_WHEN_FULL
    }

    /// Calls `take` for every segment that may contain the key.
    #[inline]
    pub(super) fn for_each_candidate(&self, key: BlockKey, mut take: impl FnMut(SegmentId)) {
        let Home { mut line, tag } = self.home(key);
        // Terminates: the overflow counters show where to stop, and the table is never completely full.
        while let Some(found) = self.lines.get(line) {
            found.matches(tag).for_each(|at| take(found.segment(at)));
            if found.overflow() == 0 {
                return;
            }
            line = self.next_line(line);
        }
    }

    /// The first segment in the key's home line that may contain the key.
    #[inline]
    pub(super) fn first_candidate(&self, key: BlockKey) -> Option<SegmentId> {
        let Home { line, tag } = self.home(key);
        let line = self.lines.get(line)?;
        line.matches(tag).next().map(|at| line.segment(at))
    }

    /// Prefetches the home line of a key.
    #[inline]
    pub(super) fn prefetch(&self, key: BlockKey) {
        if let Some(line) = self.lines.get(self.home(key).line) {
            prefetch(line);
        }
    }

    /// Adds an entry. The table must have free capacity, and the segment id must be at most
    /// [`SegmentTable::SEGMENT_ID_MAX`].
    ///
    /// Returns false if no line near the home line has space. The table is then unusable.
    #[inline]
    pub(super) fn insert(&mut self, key: BlockKey, segment: SegmentId) -> bool {
        let Home { mut line, tag } = self.home(key);
        self.len += 1;
        for _ in 0..PROBED_LINES_MAX {
            if self.lines[line].push(tag, segment) {
                return true;
            }
            let overflow = self.lines[line].overflow();
            self.lines[line].set_overflow(overflow + 1);
            line = self.next_line(line);
        }
        false
    }

    /// Removes the entry with this key and segment. Panics if the entry doesn't exist.
    #[inline]
    pub(super) fn remove(&mut self, key: BlockKey, segment: SegmentId) {
        let Home { mut line, tag } = self.home(key);
        self.len -= 1;
        while !self.lines[line].remove(tag, segment) {
            let overflow = self.lines[line].overflow();
            self.lines[line].set_overflow(overflow.checked_sub(1).expect("a removed entry exists"));
            line = self.next_line(line);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    fn home(&self, key: BlockKey) -> Home {
        // Fibonacci hashing (Knuth, TAOCP 6.4). Real keys are uniformly distributed, but keys in tests may not be.
        let hash = key.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Home {
            line: (((hash >> 32) * self.lines.len() as u64) >> 32) as usize,
            // 0 marks an unused entry.
            tag: ((hash >> 24) as u8).max(1),
        }
    }

    #[inline]
    fn next_line(&self, line: usize) -> usize {
        if line + 1 == self.lines.len() { 0 } else { line + 1 }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn inserted_entries_are_found_until_removed() {
        let mut rng = SmallRng::seed_from_u64(3);
        let mut table = SegmentTable::with_capacity_for(600);
        let mut there: Vec<(BlockKey, SegmentId)> = Vec::new();
        for step in 0..40_000u32 {
            if table.has_capacity_for(1) && (step / 900 % 2 == 0 || there.is_empty()) {
                // Some keys occur several times, for the same segment or for different segments.
                let spread = if rng.random_bool(0.5) { 3 } else { u64::MAX };
                let new = (
                    BlockKey(rng.random_range(0..spread)),
                    SegmentId(rng.random_range(0..50)),
                );
                assert!(table.insert(new.0, new.1));
                there.push(new);
            } else {
                let (key, segment) = there.swap_remove(rng.random_range(0..there.len()));
                table.remove(key, segment);
            }
            let (key, segment) = *there
                .get(step as usize % there.len().max(1))
                .unwrap_or(&(BlockKey(1), SegmentId(0)));
            let mut found = 0;
            table.for_each_candidate(key, |candidate| found += usize::from(candidate == segment));
            // Other keys can have the same line and tag.
            assert!(found >= there.iter().filter(|entry| **entry == (key, segment)).count());
        }
        assert!(there.len() > 100);
        there.drain(..).for_each(|(key, segment)| table.remove(key, segment));
        let empty = |line: &Line| line.tags == Line::EMPTY.tags && line.overflow() == 0;
        assert!(table.lines.iter().all(empty));
    }

    #[test]
    fn colliding_keys_use_a_limited_number_of_lines() {
        let mut table = SegmentTable::with_capacity_for(20_000);
        let fit = ENTRIES * PROBED_LINES_MAX;
        assert!((0..fit).all(|_| table.insert(BlockKey(5), SegmentId(1))));
        assert!(table.has_capacity_for(1) && !table.insert(BlockKey(5), SegmentId(1)));
    }
}
