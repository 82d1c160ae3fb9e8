//! An optional index of all keys, which finds blocks inside segments. The index exists only while it saves time.
//!
//! Engines usually evict from the end of a chain and store at the end, and a holder's own table finds these blocks
//! directly. For any other block, the lookup scans all segments of the holder. If this happens often, for example
//! because an engine evicts at random, an index of all keys is faster.
//!
//! The index is built in small steps during such lookups. The index contains only data derived from the segments, never
//! changes the result of a lookup, and is dropped when the cost exceeds the saving.

use cairn_blocks::BlockKey;

use super::segment::SegmentId;
use super::segment_table::SegmentTable;

/// Maximum number of keys in the index, which limits the size to 430 MiB.
const KEYS_MAX: u64 = 32 << 20;
/// Number of keys that each lookup adds while the index is built.
pub(super) const STEP_KEYS: u32 = 512;
/// The index is built after lookups scanned at least `SCANNED_MIN` segments, and at least `SCANNED_PER_CHANGE` per
/// added or removed key.
const SCANNED_PER_CHANGE: u64 = 4;
const SCANNED_MIN: u64 = 1 << 10;
/// The index is dropped if used less than once per this many added or removed keys.
const CHANGES_PER_HIT_MAX: u64 = 32;
/// Number of added or removed keys after which the use of the index is evaluated. A larger index uses its key count
/// instead, because a rebuild costs one insertion per key.
const WINDOW: u64 = 16 << 10;

/// Number of keys to prefetch before the first write, so that cache misses overlap.
const PREFETCH_DISTANCE: usize = 32;

/// Maps every key to the segments that contain it.
#[derive(Clone, Default)]
pub(super) struct KeyIndex {
    table: SegmentTable,
    /// All keys of the segments with lower ids are in the table.
    indexed_below: u32,
    /// Whether the keys of all segments are in the table.
    complete: bool,
    started: bool,
    /// Scanned segments before the table is started, and useful table lookups afterwards.
    uses: u64,
    /// Number of keys added and removed in the same period.
    changes: u64,
}

impl KeyIndex {
    pub(super) fn bytes(&self) -> usize {
        self.table.bytes()
    }

    /// The table, if complete.
    #[inline]
    pub(super) fn table(&self) -> Option<&SegmentTable> {
        self.complete.then_some(&self.table)
    }

    /// Whether the table must contain the keys of this segment.
    #[inline]
    fn covers(&self, segment: SegmentId) -> bool {
        self.complete || segment.0 < self.indexed_below
    }

    /// Counts a lookup that was faster because of the table.
    #[inline]
    pub(super) fn count_hit(&mut self) {
        self.uses += 1;
    }

    /// Counts the segments that a lookup scanned. `known` is the total number of keys, and all segment ids are below
    /// `ids`. Returns true if the caller should add more keys to the table.
    #[cold]
    pub(super) fn count_scan(&mut self, segments: usize, known: u64, ids: usize) -> bool {
        if self.started {
            return true;
        }
        self.uses += segments as u64;
        if known > KEYS_MAX || ids > SegmentTable::SEGMENT_ID_MAX as usize {
            return false;
        }
        if self.uses < SCANNED_MIN || self.uses < self.changes.saturating_mul(SCANNED_PER_CHANGE) {
            return false;
        }
        // The table has a fixed size and is rebuilt when full. A larger table would cause more cache misses.
        self.table = SegmentTable::with_capacity_for(known as usize);
        (self.started, self.uses, self.changes) = (true, 0, 0);
        true
    }

    /// The next segment whose keys are to be added.
    pub(super) fn next_segment(&self) -> SegmentId {
        SegmentId(self.indexed_below)
    }

    /// Marks the next segment as complete.
    pub(super) fn advance(&mut self) {
        self.indexed_below += 1;
    }

    /// Marks the table as complete.
    pub(super) fn finish(&mut self) {
        self.complete = self.started;
        (self.uses, self.changes) = (0, 0);
    }

    /// Adds keys of a segment. Drops the table and returns false if the keys don't fit.
    pub(super) fn insert_keys(&mut self, keys: &[BlockKey], segment: SegmentId) -> bool {
        if !self.table.has_capacity_for(keys.len()) || segment.0 > SegmentTable::SEGMENT_ID_MAX {
            self.reset();
            return false;
        }
        let (first, later) = keys.split_at(keys.len().min(PREFETCH_DISTANCE));
        first.iter().for_each(|key| self.table.prefetch(*key));
        let mut later = later.iter();
        for key in keys {
            if let Some(key) = later.next() {
                self.table.prefetch(*key);
            }
            if !self.table.insert(*key, segment) {
                self.reset();
                return false;
            }
        }
        true
    }

    /// Records that keys were added to a segment.
    #[inline]
    pub(super) fn keys_added(&mut self, keys: &[BlockKey], segment: SegmentId) {
        self.count(keys.len());
        if self.started && self.covers(segment) {
            self.insert_keys(keys, segment);
        }
    }

    /// Records that keys were removed from a segment.
    #[inline]
    pub(super) fn keys_removed(&mut self, keys: &[BlockKey], segment: SegmentId) {
        self.count(keys.len());
        if self.started && self.covers(segment) {
            keys.iter().for_each(|key| self.table.prefetch(*key));
            keys.iter().for_each(|key| self.table.remove(*key, segment));
        }
    }

    /// Whether the table exists, complete or not.
    #[inline]
    pub(super) fn is_started(&self) -> bool {
        self.started
    }

    #[inline]
    pub(super) fn count(&mut self, keys: usize) {
        self.changes += keys as u64;
        if self.changes >= WINDOW {
            self.evaluate();
        }
    }

    #[cold]
    fn evaluate(&mut self) {
        if self.changes < self.table.len() as u64 {
            return;
        }
        if self.complete && self.uses * CHANGES_PER_HIT_MAX < self.changes {
            self.reset();
        } else {
            self.uses /= 2;
            self.changes /= 2;
        }
    }

    fn reset(&mut self) {
        *self = Self::default();
    }
}
