//! Decides whether the cached tokens that an engine reports keep contradicting the index. Such a worker is *mispredicted*.
//!
//! The check needs no knowledge of the cause. The result is shown to operators, and doesn't affect routing.

/// A report contradicts a prediction if the two differ by at least 128 tokens, and by more than 1/16 of the larger
/// value. A smaller difference is usually the last block of a response, whose event is still in transit.
const ERROR_TOKENS_MIN: u32 = 128;
const TOLERATED_FRACTION: u32 = 16;

/// A worker is mispredicted from five contradictions in the recent hits, until at most one is left. Every worker has a
/// few, because other routers' requests can overtake KV events.
pub const MISPREDICTED_FROM: u32 = 5;
const MISPREDICTED_UNTIL: u32 = 1;

/// The last hits of one worker, predicted or reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contradictions {
    /// One bit for each hit, the newest last.
    shorter: u16,
    longer: u16,
    is_mispredicted: bool,
}

impl Contradictions {
    /// Number of hits that count.
    pub const HITS: u32 = u16::BITS;

    pub(crate) fn observe(&mut self, predicted: u32, cached: u32) {
        let hit = predicted.max(cached);
        let error = predicted.abs_diff(cached);
        if hit < ERROR_TOKENS_MIN {
            return;
        }
        let contradicts = error >= ERROR_TOKENS_MIN && error > hit / TOLERATED_FRACTION;
        self.shorter = self.shorter << 1 | u16::from(contradicts && cached < predicted);
        self.longer = self.longer << 1 | u16::from(contradicts && cached > predicted);
        let count = self.shorter() + self.longer();
        self.is_mispredicted = count >= MISPREDICTED_FROM || self.is_mispredicted && count > MISPREDICTED_UNTIL;
    }

    /// Whether the reports keep contradicting the predictions.
    #[must_use]
    pub fn is_mispredicted(self) -> bool {
        self.is_mispredicted
    }

    /// Number of hits that were shorter than predicted.
    #[must_use]
    pub fn shorter(self) -> u32 {
        self.shorter.count_ones()
    }

    /// Number of hits that were longer than predicted.
    #[must_use]
    pub fn longer(self) -> u32 {
        self.longer.count_ones()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_third_hit_wrong_is_mispredicted_until_hits_agree() {
        for wrong in [(0, 6_000), (6_000, 0), (6_000, 5_000)] {
            let mut hits = Contradictions::default();
            for (predicted, cached) in [wrong, (9_000, 9_000), (9_000, 9_000)].repeat(5) {
                hits.observe(predicted, cached);
            }
            (0..100).for_each(|_| hits.observe(0, 0));
            (0..8).for_each(|_| hits.observe(9_000, 9_000));
            assert!(hits.is_mispredicted(), "{wrong:?}");
            (0..8).for_each(|_| hits.observe(9_000, 9_000));
            assert!(!hits.is_mispredicted(), "{wrong:?}");
        }
    }

    #[test]
    fn last_blocks_and_rare_races_are_not_mispredicted() {
        let mut hits = Contradictions::default();
        for (predicted, cached) in [(0, 6_000), (192, 256), (20_000, 21_024), (0, 64), (512, 512)].repeat(20) {
            hits.observe(predicted, cached);
            assert!(!hits.is_mispredicted());
        }
    }
}
