//! `cargo xtask soak`: the long tests, which run once for each release.

mod inputs;
mod report;
mod results;

use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::path::Path;

use clap::Args;
use clap::builder::PossibleValuesParser;

use crate::check::Action::{Longer, OnTrace, Pytest, Run, Script, Search, SoakRustTests};
use crate::check::{Check, Runner};
use crate::verify;

/// Arguments of `cargo xtask soak`.
#[derive(Args)]
pub struct SoakArgs {
    /// Run only these parts
    #[arg(value_parser = PossibleValuesParser::new(PARTS.iter().map(|part| part.0)))]
    parts: Vec<String>,
    /// Only print the last result of each part, and fail if one is stale, red or missing
    #[arg(long)]
    report: bool,
    /// Leave out the parts whose last result is green and still holds
    #[arg(long)]
    resume: bool,
    /// Run the searches without a time budget, and the measurements at their full size
    #[arg(long)]
    full: bool,
}

/// The searches of a run begin at a random seed in this range. Rules were tuned on lower seeds, and simulations give higher ones a meaning.
const FIRST_SEEDS: Range<u64> = 30_000..900_000;
const ANY_MODULE: &str = "[a-z_]+";
const RUST: &[&str] = &["install-nextest"];
const PYTHON: &[&str] = &["install", "build"];

/// Each part names the steps of `verify` that it needs.
#[rustfmt::skip]
const PARTS: &[Check] = &[
    verify::DOCS,
    verify::FIGURES,
    ("old-releases", PYTHON, Pytest("tests/field --soak -m old_release -n 4 --dist worksteal")),
    ("last-release", PYTHON, Script("tests/last_release/compare.sh --seconds 420", "tests/last_release/compare.sh --seconds 3600")),
    ("last-release-proof", PYTHON, Pytest("tests/last_release --soak -m soak")),
    ("long-tests", RUST, SoakRustTests),
    ("trial-accuracy", RUST, Longer("cairn-replay", "trial_accuracy", "CAIRN_TRIAL_SEEDS", "40")),
    ("trial-advice", RUST, Longer("cairn-replay", "trial_advice", "CAIRN_REHEARSALS", "200")),
    ("never-worse", RUST, Search("cairn-replay", "never_worse", "LOADS", 600, 200)),
    ("sim-depth", RUST, Search("cairn-sim", "depth", "DEPTH", 30, 20)),
    ("sim-headroom", RUST, Search("cairn-sim", "headroom", "HEADROOM", 40, 40)),
    ("sim-index", RUST, Search("cairn-sim", "seeds", "SIM", 20_000, 240)),
    ("sim-isolation", RUST, Search("cairn-sim", "isolation", "QUEUE", 1_000, 240)),
    ("sim-paths", RUST, Search("cairn-sim", "paths", "PATHS", 24, 20)),
    ("sim-queue", RUST, Search("cairn-sim", "queue", "CHATS", 24, 20)),
    ("sim-roles", RUST, Search("cairn-sim", "roles", "ROLES", 120, 30)),
    ("sim-sick-fleets", RUST, Search("cairn-sim", "sick_fleets", "SICK", 150, 60)),
    ("sim-targets", RUST, Search("cairn-sim", "targets", "TARGETS", 500, 180)),
    ("sim-training", RUST, Search("cairn-sim", "training", "TRAINING", 200, 20)),
    ("sim-twins", RUST, Search("cairn-sim", "twins", "TWINS", 100, 240)),
    // The scenarios of all other simulations, each under a random pair of differences.
    ("sim-twins-of-all", RUST, Longer("cairn-sim", ANY_MODULE, "CAIRN_TWINS_OF_ALL", "true")),
    ("sim-units", RUST, Search("cairn-sim", "units", "UNITS", 100, 40)),
    ("log-kills", RUST, Longer("cairn-raft-store", "kill", "CAIRN_CRASH_ROUNDS", "200")),
    ("log-power-cuts", RUST, Longer("cairn-raft-store", "power_cut", "CAIRN_POWER_ROUNDS", "60")),
    ("log-damage", RUST, Longer("cairn-raft-store", "damage", "CAIRN_TORN_STEP", "1")),
    ("index-faults", RUST, Longer("cairn-index-node", "faults", "CAIRN_CRASH_ROUNDS", "20")),
    ("residency", RUST, Search("cairn-index", "residency", "RESIDENCY", 10_000, 40)),
    ("cluster-faults", RUST, Longer("cairn", "faults", "CAIRN_SOAK", "1")),
    // With debug assertions, new inputs for property tests, and one process for all tests of a program.
    ("cargo-test", &[], Run("cargo test --workspace --no-fail-fast")),
    // All long Python tests that no other part has.
    ("field", PYTHON, Pytest(
        "--soak -m soak --ignore=tests/kube --ignore=tests/lmcache --ignore=tests/paced --ignore=tests/real --ignore=tests/reference \
         --ignore=tests/last_release --ignore=tests/field/test_memory.py"
    )),
    ("reference", PYTHON, Pytest("tests/reference --soak -m soak")),
    ("memory", PYTHON, Pytest("tests/field/test_memory.py --soak -m soak")),
    ("kube", PYTHON, Pytest("tests/kube --soak -m soak")),
    ("lmcache", &["install", "install-vllm", "install-lmcache", "build"], Pytest("tests/lmcache --soak -m soak")),
    ("paced", &["install", "install-vllm", "install-mooncake", "install-sglang", "build"], Pytest("tests/paced --soak -m soak")),
    ("real", &["install", "install-vllm", "install-mooncake", "install-sglang", "build"], Pytest("tests/real --soak -m soak")),
    ("plans", &["build"], Script("python3 tests/plans/speed.py recording", "python3 tests/plans/speed.py recording day")),
    ("comparison", &[], Run("cargo run --release --locked --manifest-path tests/comparison/Cargo.toml -- --only huge --strict")),
    // Two runs, because the hit rate of a single run of the policy `random` can deviate by two percentage points.
    ("live-replay", &["build"], OnTrace(
        "cargo xtask run bench live --speed 10 --runs 2 --within 2 --trace", "mooncake_conversation_10min.jsonl.gz"
    )),
];

/// Runs the chosen parts one after the other, and records each result at once.
pub fn run(root: &Path, args: &SoakArgs) -> anyhow::Result<()> {
    let reports = report::judge(root, PARTS)?;
    if args.report {
        return report::print(&reports);
    }
    let is_due = |name: &str| !args.resume || reports.iter().any(|each| each.part == name && each.fault.is_some());
    let is_named = |name: &str| args.parts.is_empty() || args.parts.iter().any(|part| part == name);
    let parts = || PARTS.iter().filter(|part| is_named(part.0) && is_due(part.0));
    let commit = results::tested_commit(root);
    let runner = Runner {
        is_full: args.full,
        first_seed: FIRST_SEEDS.start + RandomState::new().hash_one(()) % (FIRST_SEEDS.end - FIRST_SEEDS.start),
        ..Runner::new(root, &[])
    };
    for step in verify::checks().filter(|step| parts().any(|part| part.1.contains(&step.0))) {
        runner.run(step);
    }
    for part in parts() {
        runner.run(part);
        runner.repeat_failed(part);
        let mut result = format!("{commit} {}", runner.steps.result(part.0));
        if matches!(part.2, Search(..)) {
            result += &format!(", from seed {}", runner.first_seed);
        }
        results::write(root, part.0, result)?;
    }
    let mut reports = report::judge(root, PARTS)?;
    reports.retain(|each| is_named(each.part));
    let summary = runner.steps.summary();
    report::print(&reports).and(summary)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tools::output;

    #[test]
    fn parts_name_steps_and_modules_that_exist() {
        for (name, needs, action) in PARTS {
            let is_step = |need: &&str| verify::checks().any(|step| step.0 == *need);
            assert!(needs.iter().all(is_step), "{name}");
            if let Longer(package, module, ..) | Search(package, module, ..) = action
                && *module != ANY_MODULE
            {
                let folder = package.trim_start_matches("cairn-");
                let found = output(
                    &crate::root(),
                    &format!("find crates/{folder}/tests/it -name {module}.rs"),
                );
                assert!(found.is_some_and(|files| !files.is_empty()), "{name}");
            }
            if let Search(package, module, search, ..) = action {
                let folder = package.trim_start_matches("cairn-");
                let file = crate::root().join(format!("crates/{folder}/tests/it/{module}.rs"));
                assert!(
                    std::fs::read_to_string(file)
                        .unwrap()
                        .contains(&format!("(\"{search}\", ")),
                    "{name}"
                );
            }
        }
    }
}
