//! A small hash table from keys to segments that doesn't store the keys: callers compare with the segment's own keys.

use cairn_blocks::BlockKey;

use super::huge_pages::advise_huge_pages;
use super::segment::SegmentId;
use crate::hint::prefetch;

/// Initial number of slots.
const FIRST_SLOTS: usize = 8;

/// A table with more slots per entry than this is halved.
const SPARSE: usize = 16;

/// Segments by 32 bits of the key, with linear probing and backward-shift deletion.
///
/// An empty slot is 0. Otherwise the high half is the low half of the key, and the low half is the segment id plus one.
#[derive(Clone, Default)]
pub(super) struct KeyTable {
    slots: Vec<u64>,
    len: usize,
}

impl KeyTable {
    pub(super) fn bytes(&self) -> usize {
        self.slots.capacity() * 8
    }

    /// Prefetches the first slot for a key.
    #[inline]
    pub(super) fn prefetch(&self, key: BlockKey) {
        if let Some(slot) = self.slots.get(self.home(tag(key)) & self.slots.len().wrapping_sub(1)) {
            prefetch(slot);
        }
    }

    /// The first segment with a matching key for which `is` returns true.
    #[inline]
    pub(super) fn find(&self, key: BlockKey, mut is: impl FnMut(SegmentId) -> bool) -> Option<SegmentId> {
        if self.slots.is_empty() {
            return None;
        }
        let (tag, mask) = (tag(key), self.slots.len() - 1);
        let mut at = self.home(tag);
        loop {
            let slot = self.slots[at & mask];
            if slot == 0 {
                return None;
            }
            if slot >> 32 == u64::from(tag) {
                let segment = segment_of(slot);
                if is(segment) {
                    return Some(segment);
                }
            }
            at += 1;
        }
    }

    /// Adds an entry.
    pub(super) fn insert(&mut self, key: BlockKey, segment: SegmentId) {
        // Keep the load factor at or below 3/4, so that probe sequences stay short.
        if (self.len + 1) * 4 > self.slots.len() * 3 {
            self.resize((self.slots.len() * 2).max(FIRST_SLOTS));
        }
        self.len += 1;
        self.place(u64::from(tag(key)) << 32 | u64::from(segment.0 + 1));
    }

    /// Removes the entry with this key and segment. Panics if the entry doesn't exist.
    pub(super) fn remove(&mut self, key: BlockKey, segment: SegmentId) {
        let wanted = u64::from(tag(key)) << 32 | u64::from(segment.0 + 1);
        let mask = self.slots.len() - 1;
        let mut at = self.home(tag(key)) & mask;
        while self.slots[at] != wanted {
            assert!(self.slots[at] != 0, "a removed entry exists");
            at = (at + 1) & mask;
        }
        self.len -= 1;
        let mut hole = at;
        loop {
            at = (at + 1) & mask;
            let slot = self.slots[at];
            if slot == 0 {
                break;
            }
            // An entry can move to the hole unless its home slot is after the hole.
            let home = self.home((slot >> 32) as u32) & mask;
            if (at.wrapping_sub(home) & mask) >= (at.wrapping_sub(hole) & mask) {
                self.slots[hole] = slot;
                hole = at;
            }
        }
        self.slots[hole] = 0;
        if self.slots.len() > FIRST_SLOTS && self.len * SPARSE < self.slots.len() {
            self.resize(self.slots.len() / 2);
        }
    }

    /// Number of entries.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Number of slots.
    pub(super) fn slots(&self) -> usize {
        self.slots.len()
    }

    /// All entries with their slot, in slot order.
    pub(super) fn entries(&self) -> impl Iterator<Item = (usize, SegmentId)> + '_ {
        self.slots
            .iter()
            .enumerate()
            .filter(|(_, slot)| **slot != 0)
            .map(|(at, &slot)| (at, segment_of(slot)))
    }

    /// Whether a table with this number of entries can have this number of slots.
    pub(super) fn plausible(slots: usize, len: usize) -> bool {
        let full = len * 4 > slots * 3;
        let sparse = slots > FIRST_SLOTS && len * SPARSE < slots;
        slots == 0 && len == 0 || slots.is_power_of_two() && slots >= FIRST_SLOTS && !full && !sparse
    }

    /// Restores a table with exactly these entries in these slots. Returns `None` if no sequence of changes could have
    /// produced this layout.
    pub(super) fn with_entries(slots: usize, entries: &[(usize, BlockKey, SegmentId)]) -> Option<Self> {
        if !Self::plausible(slots, entries.len()) {
            return None;
        }
        let mut table = Self {
            slots: empty(slots),
            len: entries.len(),
        };
        for &(at, key, segment) in entries {
            let slot = table.slots.get_mut(at).filter(|slot| **slot == 0)?;
            *slot = u64::from(tag(key)) << 32 | u64::from(segment.0 + 1);
        }
        // There must be no empty slot between the home slot of an entry and the entry.
        let mask = slots.wrapping_sub(1);
        let reachable = entries.iter().all(|&(at, key, _)| {
            let home = table.home(tag(key)) & mask;
            (0..at.wrapping_sub(home) & mask).all(|step| table.slots[(home + step) & mask] != 0)
        });
        reachable.then_some(table)
    }

    /// All segments, in unspecified order.
    pub(super) fn segments(&self) -> impl Iterator<Item = SegmentId> + '_ {
        self.slots
            .iter()
            .filter(|&&slot| slot != 0)
            .map(|&slot| segment_of(slot))
    }

    #[inline]
    fn home(&self, tag: u32) -> usize {
        // Fibonacci hashing (Knuth, TAOCP 6.4). Real keys are uniformly distributed, but keys in tests may not be.
        (tag.wrapping_mul(0x9e37_79b9) as usize) >> (32 - self.slots.len().trailing_zeros().min(32))
    }

    fn place(&mut self, slot: u64) {
        let mask = self.slots.len() - 1;
        let mut at = self.home((slot >> 32) as u32) & mask;
        while self.slots[at] != 0 {
            at = (at + 1) & mask;
        }
        self.slots[at] = slot;
    }

    fn resize(&mut self, slots: usize) {
        let old = std::mem::replace(&mut self.slots, empty(slots));
        for slot in old.into_iter().filter(|&slot| slot != 0) {
            self.place(slot);
        }
    }
}

fn empty(slots: usize) -> Vec<u64> {
    let slots = vec![0; slots];
    advise_huge_pages(&slots);
    slots
}

#[inline]
fn tag(key: BlockKey) -> u32 {
    key.0 as u32
}

#[inline]
fn segment_of(slot: u64) -> SegmentId {
    SegmentId(slot as u32 - 1)
}
