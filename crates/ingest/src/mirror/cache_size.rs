//! Corrects the size that an engine names for its GPU cache, if the blocks that it keeps contradict it.
//!
//! The groups of a hybrid model share one pool of blocks, and older engines name only the number of these.

/// The cache has held this share of the expected size, in quarters: the size is too small.
const TOO_SMALL_QUARTERS: u64 = 5;
/// A corrected size changes when it is off by this part. Each change is a new registration.
const STEP_PARTS: u64 = 8;

/// What a GPU cache has held and evicted, in tokens of the primary group.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CacheSize {
    peak: u64,
    pub(super) evicted: u64,
    /// `None` while nothing contradicts the named size.
    pub(super) corrected: Option<u64>,
}

impl CacheSize {
    /// The cache holds `held` tokens, and the engine says that `named` fit. With the block size of its events, `expected` do.
    /// `shows_running` says whether these include the blocks of running requests. Otherwise those may be what fills the cache.
    pub(super) fn observe(&mut self, named: u64, expected: u64, held: u64, shows_running: bool) {
        self.peak = self.peak.max(held);
        let size = if self.peak > (expected / 4).saturating_mul(TOO_SMALL_QUARTERS) {
            // A cache that has evicted nothing has room for more.
            if self.evicted == 0 { 2 * self.peak } else { self.peak }
        } else if shows_running && self.evicted >= expected && (1..expected / 2).contains(&self.peak) {
            self.peak
        } else {
            self.corrected = (expected != named).then_some(expected);
            return;
        };
        if self
            .corrected
            .is_none_or(|known| known.abs_diff(size) > known / STEP_PARTS)
        {
            self.corrected = Some(size);
        }
    }
}
