//! Simulates many seeds. Seeds that violate an invariant are added to `failing_seeds.txt`, and later runs start with
//! them.
#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::PathBuf;

use cairn_sim::{Plan, Report, run};
use cairn_testkit::seeds;

/// Number of seeds, unless `CAIRN_SIM_SEEDS` is set.
const SEEDS: u64 = 10;
/// Invariants that the runs must check.
const INVARIANTS: [&str; 20] = [
    "INV-01", "INV-02", "INV-03", "INV-04", "INV-05", "INV-06", "INV-07", "INV-08", "INV-09", "INV-10", "INV-11",
    "INV-12", "INV-13", "INV-14", "INV-15", "INV-16", "INV-17", "INV-18", "INV-19", "INV-20",
];

fn kept_path() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/failing_seeds.txt")
}

/// Seeds that violated an invariant before, in the order of the file.
fn kept() -> Vec<u64> {
    let text = std::fs::read_to_string(kept_path()).unwrap_or_default();
    let seed = |line: &str| line.split('#').next().and_then(|s| s.trim().parse().ok());
    text.lines().filter_map(seed).collect()
}

/// The last trace lines before the violation.
fn story(seed: u64) -> String {
    let report = run(Plan::from_seed(seed).traced());
    let mut text = String::new();
    for line in report.trace.lines.iter().rev().take(60).rev() {
        let _ = writeln!(text, "{line}");
    }
    text
}

#[derive(Default)]
struct Sum {
    seeds: u64,
    requests: u64,
    completed: u64,
    faults: u64,
    predicted: u64,
    cached: u64,
    events: u64,
    checks: BTreeMap<&'static str, u64>,
}

impl Sum {
    fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.requests += report.requests;
        self.completed += report.completed;
        self.faults += report.faults;
        self.predicted += report.predicted_tokens;
        self.cached += report.cached_tokens;
        self.events += report.events;
        for (invariant, n) in &report.checks {
            *self.checks.entry(invariant).or_default() += n;
        }
    }
}

#[test]
fn no_seed_violates_an_invariant() {
    let before = kept();
    let known: BTreeSet<u64> = before.iter().copied().collect();
    let fresh = seeds("SIM", 1..SEEDS + 1).filter(|seed| !known.contains(seed));
    let mut sum = Sum::default();
    let mut violated = Vec::new();
    for seed in before.iter().copied().chain(fresh) {
        let report = run(Plan::from_seed(seed));
        if let Some(violation) = &report.violation {
            eprintln!("seed {seed}: {violation}");
            violated.push((seed, violation.clone()));
            if violated.len() >= 10 {
                break;
            }
        }
        sum.add(&report);
    }
    let new: Vec<_> = violated.iter().filter(|(seed, _)| !known.contains(seed)).collect();
    if !new.is_empty() {
        let file = std::fs::OpenOptions::new().create(true).append(true).open(kept_path());
        match file {
            Ok(mut file) => {
                for (seed, violation) in new {
                    let _ = writeln!(file, "{seed} # {}", violation.invariant);
                }
            }
            Err(error) => eprintln!("can't write the failing seeds to {}: {error}", kept_path().display()),
        }
    }
    println!(
        "{} seeds: {} events, {} faults, {} of {} requests completed, {} cached tokens predicted, {} reported, checks {:?}",
        sum.seeds, sum.events, sum.faults, sum.completed, sum.requests, sum.predicted, sum.cached, sum.checks
    );
    if let Some((seed, violation)) = violated.first() {
        panic!(
            "{} seeds violated an invariant; seed {seed}: {violation}\n{}",
            violated.len(),
            story(*seed)
        );
    }
    if sum.seeds >= 100 {
        let unchecked: Vec<_> = INVARIANTS.iter().filter(|id| !sum.checks.contains_key(**id)).collect();
        assert!(unchecked.is_empty(), "never checked: {unchecked:?}");
        assert!(
            sum.completed * 100 >= sum.requests * 90,
            "at least 90% of the requests should complete despite faults"
        );
    }
}

/// Applies and slow links change the whole run. Most kept seeds have found their fault without them.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn kept_seeds_violate_no_invariant_without_applies() {
    for seed in kept() {
        let plan = Plan {
            apply_every_ms: 0,
            link_bytes_per_s: None,
            ..Plan::from_seed(seed)
        };
        assert_eq!(run(plan).violation, None, "seed {seed}");
    }
}
