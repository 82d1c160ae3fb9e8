//! Tells evictions in an engine's queue from other causes of a smaller hit than predicted.
//!
//! An engine doesn't protect the cached prefix of a request that waits there. So the prompts ahead can evict a prefix that the index
//! showed at dispatch, and only the usage shows that loss. But wrong reports and wrong predictions look the same. Turns with no prefill ahead are the
//! control group: nothing could evict their prefixes, so their misses have other causes.

/// The control group confirms the predictions if it has this number of hits, and [`HITS_PER_MISS`] more for each miss.
const HITS_MIN: u32 = 4;
const HITS_PER_MISS: u32 = 7;
/// Misses among the last eight waiting turns that a confirmed worker hardly has by chance. Evictions come in runs, because a lost
/// prefix is computed again and evicts the next one.
const MISSES_MIN: u32 = 5;

/// The hit that a later turn should have on its worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpectedHit {
    pub(crate) tokens: u32,
    /// Whether the worker had other prefills at dispatch.
    pub(crate) waits: bool,
}

/// The last later turns of one worker. Each has one bit, the newest last.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReportedMisses {
    control_hits: u32,
    control_misses: u32,
    waiting_misses: u8,
}

impl ReportedMisses {
    /// Records a report. Returns whether the report is a miss that only an eviction in the engine's queue explains.
    pub(crate) fn observe(&mut self, expected: ExpectedHit, is_miss: bool) -> bool {
        if !expected.waits {
            self.control_hits = self.control_hits << 1 | u32::from(!is_miss);
            self.control_misses = self.control_misses << 1 | u32::from(is_miss);
            return false;
        }
        self.waiting_misses = self.waiting_misses << 1 | u8::from(is_miss);
        let is_confirmed =
            self.control_hits.count_ones() >= HITS_MIN + HITS_PER_MISS * self.control_misses.count_ones();
        is_miss && is_confirmed && self.waiting_misses.count_ones() >= MISSES_MIN
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// The share of 10,000 turns that count as evicted. A third of the turns don't wait.
    fn evicted_share(control_misses: f64, waiting_misses: f64) -> f64 {
        let mut random = SmallRng::seed_from_u64(1);
        let mut misses = ReportedMisses::default();
        let is_evicted = |turn: &u32| {
            let waits = !turn.is_multiple_of(3);
            let is_miss = random.random_bool(if waits { waiting_misses } else { control_misses });
            misses.observe(ExpectedHit { tokens: 2_000, waits }, is_miss)
        };
        (0..10_000).filter(is_evicted).count() as f64 / 10_000.0
    }

    #[test]
    fn misses_of_only_waiting_turns_are_evictions() {
        assert!(evicted_share(0.0, 1.0) > 0.66);
        assert!(evicted_share(0.02, 0.8) > 0.45);
    }

    #[test]
    fn misses_that_do_not_depend_on_waiting_are_no_evictions() {
        for share in [0.02, 0.05, 0.1, 0.15, 0.2, 0.3, 0.5, 1.0] {
            assert!(evicted_share(share, share) < 0.002, "{share}");
        }
    }
}
