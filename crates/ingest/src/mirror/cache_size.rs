//! Corrects an engine's reported GPU cache size when the cached blocks contradict that size.
//!
//! The groups of a hybrid model share one pool of blocks, and older engines report only the pool's block count.

/// The expected size is too small once the cache has held more than this many quarters of that size.
const TOO_SMALL_QUARTERS: u64 = 5;
/// A corrected size changes when the error reaches 1/`STEP_PARTS`. Each change is a new registration.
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
    /// Records that the cache holds `held` tokens. `named` is the reported capacity in tokens, and `expected` the
    /// capacity at the block size of the events. `shows_running` says whether `held` includes the blocks of running
    /// requests. If not, running requests may be what fills the cache.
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
