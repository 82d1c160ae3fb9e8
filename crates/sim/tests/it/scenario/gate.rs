//! Decides whether a simulation passes, from the results of all its seeds.
//!
//! Any change to routing gives each seed another run. An invariant has to hold in all of them. A bound on a measured value, such as
//! a TTFT relative to a twin run, has outliers by chance, so only a quantile of the seeds has to meet it.
//! On the soak's new seeds, the gate only counts such outliers, and the soak compares their share with the last release's.
#![expect(clippy::print_stdout, reason = "the results are for whoever repeats a seed")]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use cairn_testkit::Tally;

/// A simulation with fewer seeds has no outlier. So a seed that is repeated alone fails.
const SEEDS_FOR_FIRST_OUTLIER: usize = 3;
/// The share of all seeds that may exceed a bound.
const OUTLIER_SHARE: f64 = 0.01;
/// The same for a bound that holds [`Holds::Usually`].
const UNUSUAL_SHARE: f64 = 0.04;
/// The chance that a rule with just that share fails after a change to routing.
const FALSE_ALARMS_MAX: f64 = 0.01;

/// The most outliers that chance explains among these seeds: a quantile of the binomial distribution, and at least one.
fn outliers_by_chance(seeds: usize, share: f64) -> usize {
    let mut log_chance = seeds as f64 * (1.0 - share).ln();
    let (mut outliers, mut chance_of_more) = (0, 1.0 - log_chance.exp());
    while chance_of_more > FALSE_ALARMS_MAX {
        log_chance += ((seeds - outliers) as f64 / (outliers + 1) as f64 * share / (1.0 - share)).ln();
        chance_of_more -= log_chance.exp();
        outliers += 1;
    }
    outliers.max(1)
}

/// The seeds in which a rule has to hold.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Holds {
    Always,
    ExceptForOutliers,
    /// All but a few percent of the seeds.
    Usually,
    /// More than half of the seeds: the gate is on the median.
    Mostly,
}

/// The results of each rule.
#[derive(Default)]
pub struct Gate {
    rules: BTreeMap<(String, Holds), Seeds>,
    /// Only for new seeds.
    tally: Option<Tally>,
}

#[derive(Default)]
struct Seeds {
    applied: BTreeSet<u64>,
    broken: BTreeSet<u64>,
}

impl Gate {
    /// The gate for the seeds of this search. The default gate is for seeds that the test names.
    pub fn of_search(name: &str) -> Self {
        Self {
            tally: Tally::of_search(name),
            ..Self::default()
        }
    }

    /// Records one check of a rule. A seed counts once, however often it breaks the rule.
    pub fn record(&mut self, seed: u64, rule: impl Debug, holds: Holds, is_met: bool) {
        let seeds = self.rules.entry((format!("{rule:?}"), holds)).or_default();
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
            assert!(self.rules.keys().any(|(name, _)| *name == rule), "{rule} never applied");
        }
    }

    /// Prints all results, including the outliers. Fails if too many seeds break a rule.
    #[track_caller]
    pub fn assert_passes(&self) {
        for ((rule, holds), Seeds { applied, broken }) in &self.rules {
            println!(
                "{rule} ({holds:?}) applied to {} seeds; broken by {broken:?}",
                applied.len()
            );
            if let Some(tally) = &self.tally
                && *holds != Holds::Always
            {
                for seed in applied {
                    tally.count(rule.trim_matches('"'), !broken.contains(seed));
                }
            }
        }

        assert!(!self.rules.is_empty(), "no rule applied");
        let failures = self.failures();
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }

    fn failures(&self) -> Vec<String> {
        let all = BTreeSet::from_iter(self.rules.values().flat_map(|seeds| &seeds.applied));
        let failure = |((rule, holds), Seeds { applied, broken }): (&(String, Holds), &Seeds)| {
            let outliers = match holds {
                Holds::Always => 0,
                Holds::Mostly | Holds::ExceptForOutliers | Holds::Usually if self.tally.is_some() => return None,
                Holds::Mostly => (applied.len() - 1) / 2,
                Holds::ExceptForOutliers | Holds::Usually if all.len() < SEEDS_FOR_FIRST_OUTLIER => 0,
                Holds::ExceptForOutliers => outliers_by_chance(applied.len(), OUTLIER_SHARE),
                Holds::Usually => outliers_by_chance(applied.len(), UNUSUAL_SHARE),
            };
            (broken.len() > outliers).then(|| format!("seeds {broken:?} break {rule}, and at most {outliers} may"))
        };
        self.rules.iter().filter_map(failure).collect()
    }
}

#[test]
fn only_bounds_have_outliers() {
    for (holds, seeds, outliers) in [
        (Holds::Always, 500, 0),
        (Holds::ExceptForOutliers, 2, 0),
        (Holds::ExceptForOutliers, 3, 1),
        (Holds::ExceptForOutliers, 15, 1),
        (Holds::ExceptForOutliers, 16, 2),
        (Holds::ExceptForOutliers, 99, 4),
        (Holds::ExceptForOutliers, 500, 11),
        (Holds::Usually, 1, 0),
        (Holds::Usually, 40, 5),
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

#[test]
fn only_an_invariant_fails_on_new_seeds() {
    for holds in [Holds::Always, Holds::ExceptForOutliers, Holds::Usually, Holds::Mostly] {
        let mut gate = Gate {
            tally: Some(Tally::at("unused".into())),
            ..Gate::default()
        };
        for seed in 0..10 {
            gate.record(seed, "rule", holds, false);
        }
        assert_eq!(gate.failures().is_empty(), holds != Holds::Always, "{holds:?}");
    }
}
