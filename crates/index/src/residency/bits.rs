//! A growable bit set that tracks the number of gaps: maximal ranges of set bits.

use crate::hint::prefetch;

/// Bits by offset. Bits past the last word are clear.
#[derive(Clone, Debug, Default)]
pub(super) struct Bits {
    words: Vec<u64>,
    gaps: u32,
}

/// Bits per word.
const WORD: u32 = u64::BITS;

/// Mask of the part of `[start, end)` that lies in the word with index `at`. The word must overlap the range.
#[inline]
fn mask(at: usize, start: u32, end: u32) -> u64 {
    let base = at as u32 * WORD;
    let low = u64::MAX << start.saturating_sub(base);
    let after = end - base;
    if after < WORD { low & !(u64::MAX << after) } else { low }
}

impl Bits {
    /// Number of maximal ranges of set bits.
    #[inline]
    pub(super) fn gaps(&self) -> usize {
        self.gaps as usize
    }

    /// An upper bound for set bits: all bits from this offset on are clear.
    #[inline]
    pub(super) fn end(&self) -> u32 {
        self.words.len() as u32 * WORD
    }

    pub(super) fn bytes(&self) -> usize {
        self.words.capacity() * 8
    }

    /// Prefetches the word that contains an offset.
    #[inline]
    pub(super) fn prefetch(&self, offset: u32) {
        if let Some(word) = self.words.get((offset / WORD) as usize) {
            prefetch(word);
        }
    }

    /// The word that contains an offset.
    #[inline]
    fn word(&self, offset: usize) -> u64 {
        self.words.get(offset / WORD as usize).copied().unwrap_or(0)
    }

    #[inline]
    pub(super) fn has(&self, offset: u32) -> bool {
        self.word(offset as usize) >> (offset % WORD) & 1 == 1
    }

    /// Sets the bits in `[start, end)`, which must not be empty.
    #[inline]
    pub(super) fn set(&mut self, start: u32, end: u32) {
        let words = (end - 1) as usize / WORD as usize + 1;
        if words > self.words.len() {
            self.words.resize(words, 0);
        }
        self.change(start, end, |word, mask| word | mask);
    }

    /// Sets one bit. Returns true if the bit was clear.
    #[inline]
    pub(super) fn set_one(&mut self, offset: u32) -> bool {
        if offset >= self.end() || offset == 0 {
            let clear = !self.has(offset);
            self.set(offset, offset + 1);
            return clear;
        }
        if self.has(offset) {
            return false;
        }
        let neighbours = u32::from(self.has(offset - 1)) + u32::from(self.has(offset + 1));
        self.words[(offset / WORD) as usize] |= 1 << (offset % WORD);
        self.gaps = self.gaps + 1 - neighbours;
        true
    }

    /// Clears the bits in `[start, end)`, which must not be empty.
    #[inline]
    pub(super) fn clear(&mut self, start: u32, end: u32) {
        self.change(start, end, |word, mask| word & !mask);
    }

    /// Applies `to` to each word of a range, with the mask of the affected bits, and updates the number of gaps.
    #[inline]
    fn change(&mut self, start: u32, end: u32, to: impl Fn(u64, u64) -> u64) {
        let end = end.min(self.end());
        if start >= end {
            return;
        }
        let (first, last) = ((start / WORD) as usize, ((end - 1) / WORD) as usize);
        // The bits before `first` and after `last` don't change, so only gaps that start between `first` and the first
        // bit after `last` can change.
        let mut before = self.words[..first].last().map_or(0, |word| word >> (WORD - 1));
        let mut before_new = before;
        let (mut removed, mut added) = (0, 0);
        for (at, word) in self.words[first..=last].iter_mut().enumerate() {
            let old = *word;
            let new = to(old, mask(first + at, start, end));
            removed += (old & !(old << 1 | before)).count_ones();
            added += (new & !(new << 1 | before_new)).count_ones();
            (before, before_new) = (old >> (WORD - 1), new >> (WORD - 1));
            *word = new;
        }
        let after = self.words.get(last + 1).map_or(0, |word| word & 1);
        removed += (after & !before) as u32;
        added += (after & !before_new) as u32;
        self.gaps = self.gaps + added - removed;
    }

    /// The first set bit at or after `from`.
    pub(super) fn first_from(&self, from: u32) -> Option<u32> {
        self.next(from, self.end(), true)
    }

    /// The first bit in `[from, end)` that is set, or clear if `set` is false.
    #[inline]
    fn next(&self, from: u32, end: u32, set: bool) -> Option<u32> {
        if from >= end {
            return None;
        }
        let flip = if set { 0 } else { u64::MAX };
        let mut at = (from / WORD) as usize;
        let last = ((end - 1) / WORD) as usize;
        let mut word = (self.words.get(at).copied().unwrap_or(0) ^ flip) & u64::MAX << (from % WORD);
        loop {
            if word != 0 {
                let found = at as u32 * WORD + word.trailing_zeros();
                return (found < end).then_some(found);
            }
            if at == last {
                return None;
            }
            at += 1;
            word = self.words.get(at).copied().unwrap_or(0) ^ flip;
        }
    }

    /// Calls `take` for each maximal range in `[start, end)` of set bits, or of clear bits if `set` is false.
    #[inline]
    pub(super) fn for_each_range(&self, start: u32, end: u32, set: bool, mut take: impl FnMut(u32, u32)) {
        let mut at = start;
        while let Some(from) = self.next(at, end, set) {
            let to = self.next(from + 1, end, !set).unwrap_or(end);
            take(from, to);
            at = to;
        }
    }

    /// Clears the bits from `end` on and the set bits directly before `end`. Returns the offset after the last clear
    /// bit below `end`, or 0 if there is none.
    pub(super) fn truncate(&mut self, end: u32) -> u32 {
        let mut words = end.div_ceil(WORD) as usize;
        if words > self.words.len() {
            return end;
        }
        let mut clear_end = 0;
        while words > 0 {
            let clear = !self.words[words - 1] & mask(words - 1, 0, end.min(words as u32 * WORD));
            if clear != 0 {
                clear_end = words as u32 * WORD - clear.leading_zeros();
                break;
            }
            words -= 1;
        }
        if clear_end < self.end() {
            self.clear(clear_end, self.end());
        }
        self.words.truncate(words);
        clear_end
    }
}
