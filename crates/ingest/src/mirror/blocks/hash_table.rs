//! Finds slots by engine hash. A search usually reads one cache line, which can be prefetched.

use super::Slot;

/// Entries of a bucket. A bucket fills a cache line.
const WIDTH: usize = 12;
/// Average number of entries per bucket at which the table is full. One in ten buckets then has more than [`WIDTH`].
const FULL: usize = 8;
/// Entries whose hashes belong here, or to an earlier, full bucket.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C, align(64))]
struct Bucket {
    /// A part of each entry's hash; 0: no entry.
    tags: [u8; WIDTH],
    /// Number of entries that belong here or before, and are in a later bucket.
    overflow: u32,
    /// Each entry's slot in the low bits, and another part of the hash in the high bits.
    entries: [u32; WIDTH],
}

/// Bits of an entry that contain the slot, enough for [`super::MAX_BLOCKS`].
const SLOT_BITS: u32 = 24;

#[inline]
fn entry(hash: u64, slot: Slot) -> u32 {
    (hash as u32 & !(u32::MAX >> (32 - SLOT_BITS))) | slot
}

/// The slot of an entry, if the entry may have this hash.
#[inline]
fn slot_of(found: u32, hash: u64) -> Option<Slot> {
    let slot = found ^ entry(hash, 0);
    (slot >> SLOT_BITS == 0).then_some(slot)
}

impl Bucket {
    /// Marks the entries that have this tag: bit 0 is the first entry.
    #[cfg(target_arch = "x86_64")]
    #[expect(
        unsafe_code,
        reason = "compares all tags with one instruction; every block needs several comparisons"
    )]
    #[inline]
    fn marks(&self, tag: u8) -> u32 {
        use std::arch::x86_64::{_mm_cmpeq_epi8, _mm_load_si128, _mm_movemask_epi8, _mm_set1_epi8};
        // SAFETY: every x86-64 processor has SSE2. A bucket is aligned to 64 bytes and begins with 16 initialised
        // bytes.
        let equal = unsafe {
            let tags = _mm_load_si128(std::ptr::from_ref(self).cast());
            _mm_movemask_epi8(_mm_cmpeq_epi8(tags, _mm_set1_epi8(tag.cast_signed())))
        };
        // The last four bytes are no tags.
        equal.cast_unsigned() & ((1 << WIDTH) - 1)
    }

    /// Marks the entries that have this tag: bit 0 is the first entry.
    #[cfg(not(target_arch = "x86_64"))]
    #[inline]
    fn marks(&self, tag: u8) -> u32 {
        (0..WIDTH).fold(0, |marks, at| marks | u32::from(self.tags[at] == tag) << at)
    }
}

#[inline]
fn tag(hash: u64) -> u8 {
    (hash as u8).max(1)
}

/// The place of an entry, valid until the entry is removed or the table is rebuilt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Location {
    bucket: u32,
    index: u32,
    pub(super) slot: Slot,
}

impl Location {
    /// No entry.
    pub(super) const NONE: Self = Self {
        bucket: 0,
        index: 0,
        slot: Slot::MAX,
    };
}

/// A hash table of slots. All hashes are 64 uniform bits.
#[derive(Debug, Default)]
pub(super) struct HashTable {
    buckets: Vec<Bucket>,
    len: usize,
}

impl HashTable {
    /// The bucket that a hash belongs to.
    #[inline]
    fn home(&self, hash: u64) -> usize {
        (((hash >> 32) * self.buckets.len() as u64) >> 32) as usize
    }

    #[inline]
    fn after(&self, bucket: usize) -> usize {
        if bucket + 1 == self.buckets.len() {
            0
        } else {
            bucket + 1
        }
    }

    /// The first entry with this hash for which `is_match` is true. `is_match` is called for each entry that may have
    /// the hash.
    #[inline]
    pub(super) fn find(&self, hash: u64, mut is_match: impl FnMut(Slot) -> bool) -> Option<Location> {
        let mut at = self.home(hash);
        loop {
            let bucket = self.buckets.get(at)?;
            let mut marks = bucket.marks(tag(hash));
            while marks != 0 {
                let index = marks.trailing_zeros() as usize;
                if let Some(slot) = slot_of(bucket.entries[index], hash)
                    && is_match(slot)
                {
                    let (bucket, index) = (at as u32, index as u32);
                    return Some(Location { bucket, index, slot });
                }
                marks &= marks - 1;
            }
            if bucket.overflow == 0 {
                return None;
            }
            at = self.after(at);
        }
    }

    /// Adds an entry unless `is_same` is true for an existing entry that may have the hash. Returns whether the entry
    /// was added. [`HashTable::has_room`] must be true.
    #[inline]
    pub(super) fn insert_new(&mut self, hash: u64, slot: Slot, is_same: impl FnMut(Slot) -> bool) -> bool {
        let at = self.home(hash);
        let (bucket, tag) = (&mut self.buckets[at], tag(hash));
        let free = bucket.marks(0);
        // Nearly always a slot is free, and no other entry has the tag.
        if free != 0 && bucket.overflow == 0 && bucket.marks(tag) == 0 {
            let index = free.trailing_zeros() as usize;
            (bucket.tags[index], bucket.entries[index]) = (tag, entry(hash, slot));
            self.len += 1;
            return true;
        }
        let is_new = self.find(hash, is_same).is_none();
        if is_new {
            self.insert(hash, slot);
        }
        is_new
    }

    /// Adds an entry. [`HashTable::has_room`] must be true.
    #[inline]
    pub(super) fn insert(&mut self, hash: u64, slot: Slot) {
        let mut at = self.home(hash);
        loop {
            let bucket = &mut self.buckets[at];
            let free = bucket.marks(0);
            if free != 0 {
                let index = free.trailing_zeros() as usize;
                (bucket.tags[index], bucket.entries[index]) = (tag(hash), entry(hash, slot));
                self.len += 1;
                return;
            }
            bucket.overflow += 1;
            at = self.after(at);
        }
    }

    /// Removes the entry of `slot`, which has this hash. `expected` is the entry's likely location.
    #[inline]
    pub(super) fn remove(&mut self, hash: u64, slot: Slot, expected: Location) {
        let found = if expected.slot == slot {
            Some(expected)
        } else {
            self.find(hash, |found| found == slot)
        };
        let Some(Location { bucket, index, .. }) = found else {
            return;
        };
        self.buckets[bucket as usize].tags[index as usize] = 0;
        self.len -= 1;
        let mut passed = self.home(hash);
        while passed != bucket as usize {
            self.buckets[passed].overflow -= 1;
            passed = self.after(passed);
        }
    }

    /// Whether another entry fits.
    #[inline]
    pub(super) fn has_room(&self) -> bool {
        self.len < self.buckets.len() * FULL
    }

    /// Replaces all entries, and allocates space for `capacity` entries.
    pub(super) fn rebuild(&mut self, capacity: usize, entries: impl Iterator<Item = (u64, Slot)>) {
        // The old buckets are freed first.
        self.buckets = Vec::new();
        self.buckets = vec![Bucket::default(); capacity.div_ceil(FULL)];
        self.len = 0;
        for (hash, slot) in entries {
            self.insert(hash, slot);
        }
    }

    /// Loads the bucket of a hash into the CPU cache.
    #[inline]
    pub(super) fn prefetch(&self, hash: u64) {
        if let Some(bucket) = self.buckets.get(self.home(hash)) {
            cairn_index::prefetch(bucket);
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.buckets.capacity() * size_of::<Bucket>()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn table_equals_a_set_under_random_changes() {
        let mut rng = SmallRng::seed_from_u64(7);
        // Few different hashes, so that buckets overflow and entries differ only in their slots.
        let hashes: Vec<u64> = (0..40).map(|_| rng.random()).collect();
        let (mut table, mut model) = (HashTable::default(), BTreeSet::new());
        assert!(table.find(5, |_| true).is_none());
        for _ in 0..20_000 {
            let (hash, slot) = (hashes[rng.random_range(0..40)], rng.random_range(0..8));
            if model.remove(&(hash, slot)) {
                let located = table.find(hash, |found| found == slot).unwrap();
                let expected = if rng.random() { located } else { Location::NONE };
                table.remove(hash, slot, expected);
            } else {
                if !table.has_room() {
                    table.rebuild(model.len() + 16, model.iter().copied());
                }
                if rng.random() {
                    table.insert(hash, slot);
                } else {
                    assert!(table.insert_new(hash, slot, |other| other == slot));
                }
                assert!(!table.insert_new(hash, slot, |other| other == slot));
                model.insert((hash, slot));
            }
            let hash = hashes[rng.random_range(0..40)];
            let mut found = BTreeSet::new();
            table.find(hash, |slot| !found.insert(slot));
            let mut expected = model.iter().filter(|(h, _)| *h == hash);
            assert!(expected.all(|(_, slot)| found.contains(slot)));
        }
        for (hash, slot) in model {
            table.remove(hash, slot, Location::NONE);
        }
        assert_eq!(table.len, 0);
        let is_empty = |bucket: &Bucket| bucket.overflow == 0 && bucket.tags == [0; WIDTH];
        assert!(table.buckets.iter().all(is_empty));
    }
}
