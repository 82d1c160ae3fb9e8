//! Learns the size of a worker's caches from the hits that the engine reports. Engines don't name the size of a tier.
//!
//! A prompt is lost if its reuse distance exceeds that size. Single reports can be wrong, so the estimate is the threshold that explains
//! most of the recent reports: a [decision stump](https://en.wikipedia.org/wiki/Decision_stump).

use std::collections::VecDeque;

/// The number of reports that count.
const REPORTS: usize = 32;
/// Another threshold has to explain this number of further reports. An estimate thus lasts while a limit of the working set prevents losses.
const GAIN_MIN: usize = 4;
/// Each report raises the estimate by one part in this number. Routers avoid a worker that seems to have lost a prompt, so few
/// reports would show that the estimate is too low.
const GROWTH_PARTS: u64 = 4_096;

#[derive(Clone, Debug, Default)]
pub(super) struct LearnedCapacity {
    /// Reuse distances in tokens, each with whether the prompt was lost. The newest comes last.
    reports: VecDeque<(u64, bool)>,
    tokens: Option<u64>,
}

impl LearnedCapacity {
    pub(super) fn observe(&mut self, distance: u64, is_lost: bool) {
        if self.reports.len() == REPORTS {
            self.reports.pop_front();
        }
        self.reports.push_back((distance, is_lost));
        self.tokens = self.tokens.map(|tokens| tokens.saturating_add(tokens / GROWTH_PARTS));
        let of_losses = self.reports.iter().filter(|(_, is_lost)| *is_lost);
        let thresholds = of_losses.map(|(distance, _)| Some(*distance)).chain([None]);
        if let Some((errors, best)) = thresholds.map(|threshold| (self.errors(threshold), threshold)).min()
            && errors + GAIN_MIN <= self.errors(self.tokens)
        {
            self.tokens = best;
        }
    }

    /// `None` while the caches seem to keep everything.
    pub(super) fn tokens(&self) -> Option<u64> {
        self.tokens
    }

    /// The number of reports that contradict a threshold.
    fn errors(&self, threshold: Option<u64>) -> usize {
        let contradicts = |(distance, is_lost): &&(u64, bool)| *is_lost != threshold.is_some_and(|at| *distance >= at);
        self.reports.iter().filter(contradicts).count()
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// The estimates after each of 2,000 turns with distances of up to a million tokens. One report in twenty is a false miss.
    fn estimates(learned: &mut LearnedCapacity, capacity: u64) -> Vec<Option<u64>> {
        let mut random = SmallRng::seed_from_u64(capacity);
        let estimate = |_| {
            let distance = random.random_range(0..1_000_000);
            learned.observe(distance, distance > capacity || random.random_bool(0.05));
            learned.tokens()
        };
        (0..2_000).map(estimate).collect()
    }

    #[test]
    fn estimate_follows_the_capacity_despite_false_misses() {
        let mut learned = LearnedCapacity::default();
        for capacity in [600_000, 300_000, 700_000] {
            let is_near = |tokens: &&Option<u64>| tokens.is_some_and(|tokens| tokens.abs_diff(capacity) < 120_000);
            let near = estimates(&mut learned, capacity).iter().filter(is_near).count();
            assert!(near > 1_800, "{capacity}: {near}");
        }
    }

    #[test]
    fn false_misses_alone_set_no_limit() {
        let limited = estimates(&mut LearnedCapacity::default(), u64::MAX);
        assert!(limited.iter().flatten().count() < 20);
    }
}
