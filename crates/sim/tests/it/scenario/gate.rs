//! Decides whether a simulation passes, from the results of all its seeds.
//!
//! Any change to routing gives each seed another run. An invariant has to hold in all of them. A bound on a measured value, such as
//! a TTFT relative to a twin run, has outliers by chance, so only a quantile of the seeds has to meet it.
#![expect(clippy::print_stdout, reason = "the results are for whoever repeats a seed")]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

/// A simulation with fewer seeds has no outlier. So a seed that is repeated alone fails.
const SEEDS_FOR_FIRST_OUTLIER: usize = 3;
/// Long runs gate on about the p99.
const SEEDS_PER_FURTHER_OUTLIER: usize = 100;

/// The seeds in which a rule has to hold.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Holds {
    Always,
    ExceptForOutliers,
    /// More than half of the seeds: the gate is on the median.
    Mostly,
}

/// The results of each rule.
#[derive(Default)]
pub struct Gate(BTreeMap<(String, Holds), Seeds>);

#[derive(Default)]
struct Seeds {
    applied: BTreeSet<u64>,
    broken: BTreeSet<u64>,
}

impl Gate {
    /// Records one check of a rule. A seed counts once, however often it breaks the rule.
    pub fn record(&mut self, seed: u64, rule: impl Debug, holds: Holds, is_met: bool) {
        let seeds = self.0.entry((format!("{rule:?}"), holds)).or_default();
        seeds.applied.insert(seed);
        seeds.broken.extend((!is_met).then_some(seed));
    }

    /// Records whether a scenario has produced the situation that it was written for.
    pub fn record_situation(&mut self, seed: u64, has_occurred: bool) {
        self.record(seed, "the situation occurs", Holds::Mostly, has_occurred);
    }

    /// Fails if one of the rules was never checked.
    #[track_caller]
    pub fn assert_applied(&self, rules: &[impl Debug]) {
        for rule in rules.iter().map(|rule| format!("{rule:?}")) {
            assert!(self.0.keys().any(|(name, _)| *name == rule), "{rule} never applied");
        }
    }

    /// Prints all results, including the outliers. Fails if too many seeds break a rule.
    #[track_caller]
    pub fn assert_passes(&self) {
        for ((rule, holds), Seeds { applied, broken }) in &self.0 {
            println!(
                "{rule} ({holds:?}) applied to {} seeds; broken by {broken:?}",
                applied.len()
            );
        }
        assert!(!self.0.is_empty(), "no rule applied");
        let failures = self.failures();
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }

    fn failures(&self) -> Vec<String> {
        let all = BTreeSet::from_iter(self.0.values().flat_map(|seeds| &seeds.applied));
        let failure = |((rule, holds), Seeds { applied, broken }): (&(String, Holds), &Seeds)| {
            let outliers = match holds {
                Holds::Always => 0,
                Holds::Mostly => (applied.len() - 1) / 2,
                Holds::ExceptForOutliers => {
                    usize::from(all.len() >= SEEDS_FOR_FIRST_OUTLIER) + applied.len() / SEEDS_PER_FURTHER_OUTLIER
                }
            };
            (broken.len() > outliers).then(|| format!("seeds {broken:?} break {rule}, and at most {outliers} may"))
        };
        self.0.iter().filter_map(failure).collect()
    }
}

#[test]
fn only_bounds_have_outliers() {
    for (holds, seeds, outliers) in [
        (Holds::Always, 500, 0),
        (Holds::ExceptForOutliers, 2, 0),
        (Holds::ExceptForOutliers, 3, 1),
        (Holds::ExceptForOutliers, 99, 1),
        (Holds::ExceptForOutliers, 500, 6),
        (Holds::Mostly, 1, 0),
        (Holds::Mostly, 10, 4),
    ] {
        for broken in [0, outliers, outliers + 1] {
            let mut gate = Gate::default();
            for seed in 0..seeds {
                gate.record(seed, "rule", holds, seed >= broken);
                gate.record(seed, "rule", holds, true);
            }
            assert_eq!(
                gate.failures().is_empty(),
                broken <= outliers,
                "{holds:?}: {broken} of {seeds}"
            );
        }
    }
}
