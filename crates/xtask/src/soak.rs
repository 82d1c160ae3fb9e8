//! `cargo xtask soak`: the long tests, which run once for each release.

mod results;

use std::path::Path;

use clap::Args;
use clap::builder::PossibleValuesParser;

use crate::check::Action::{Longer, OnTrace, Pytest, Run, SoakRustTests};
use crate::check::{Check, Runner};
use crate::step::say;
use crate::verify;

/// Arguments of `cargo xtask soak`.
#[derive(Args)]
pub struct SoakArgs {
    /// Run only these parts
    #[arg(value_parser = PossibleValuesParser::new(PARTS.iter().map(|part| part.0)))]
    parts: Vec<String>,
    /// Only print the commit and result of each part's last run
    #[arg(long)]
    report: bool,
}

const ANY_MODULE: &str = "[a-z_]+";
const RUST: &[&str] = &["install-nextest"];
const PYTHON: &[&str] = &["install", "build"];

/// Each part names the steps of `verify` that it needs.
#[rustfmt::skip]
const PARTS: &[Check] = &[
    verify::DOCS,
    verify::FIGURES,
    ("old-releases", PYTHON, Pytest("tests/field --soak -m old_release -n 4 --dist worksteal")),
    ("long-tests", RUST, SoakRustTests),
    ("trial-accuracy", RUST, Longer("cairn-replay", "trial_accuracy", "CAIRN_TRIAL_SEEDS", "40")),
    ("trial-advice", RUST, Longer("cairn-replay", "trial_advice", "CAIRN_REHEARSALS", "200")),
    ("never-worse", RUST, Longer("cairn-replay", "never_worse", "CAIRN_LOADS", "600")),
    ("sim-depth", RUST, Longer("cairn-sim", "depth", "CAIRN_DEPTH_SEEDS", "30")),
    ("sim-headroom", RUST, Longer("cairn-sim", "headroom", "CAIRN_HEADROOM_SEEDS", "40")),
    ("sim-index", RUST, Longer("cairn-sim", "seeds", "CAIRN_SIM_SEEDS", "20000")),
    ("sim-isolation", RUST, Longer("cairn-sim", "isolation", "CAIRN_QUEUE_SEEDS", "1000")),
    ("sim-paths", RUST, Longer("cairn-sim", "paths", "CAIRN_PATHS_SEEDS", "24")),
    ("sim-queue", RUST, Longer("cairn-sim", "queue", "CAIRN_CHATS_SEEDS", "24")),
    ("sim-roles", RUST, Longer("cairn-sim", "roles", "CAIRN_ROLES_SEEDS", "120")),
    ("sim-sick-fleets", RUST, Longer("cairn-sim", "sick_fleets", "CAIRN_SICK_SEEDS", "150")),
    ("sim-targets", RUST, Longer("cairn-sim", "targets", "CAIRN_TARGETS_SEEDS", "500")),
    ("sim-training", RUST, Longer("cairn-sim", "training", "CAIRN_TRAINING_SEEDS", "200")),
    ("sim-twins", RUST, Longer("cairn-sim", "twins", "CAIRN_TWINS_SEEDS", "100")),
    // The scenarios of all other simulations, each under a random pair of differences.
    ("sim-twins-of-all", RUST, Longer("cairn-sim", ANY_MODULE, "CAIRN_TWINS_OF_ALL", "true")),
    ("sim-units", RUST, Longer("cairn-sim", "units", "CAIRN_UNITS_SEEDS", "100")),
    ("log-kills", RUST, Longer("cairn-raft-store", "kill", "CAIRN_CRASH_ROUNDS", "200")),
    ("log-power-cuts", RUST, Longer("cairn-raft-store", "power_cut", "CAIRN_POWER_ROUNDS", "60")),
    ("log-damage", RUST, Longer("cairn-raft-store", "damage", "CAIRN_TORN_STEP", "1")),
    ("index-faults", RUST, Longer("cairn-index-node", "faults", "CAIRN_CRASH_ROUNDS", "20")),
    ("residency", RUST, Longer("cairn-index", "residency", "CAIRN_FUZZ_WORLDS", "10000")),
    ("cluster-faults", RUST, Longer("cairn", "faults", "CAIRN_SOAK", "1")),
    // With debug assertions, new inputs for property tests, and one process for all tests of a program.
    ("cargo-test", &[], Run("cargo test --workspace --no-fail-fast")),
    // All long Python tests that no other part has.
    ("field", PYTHON, Pytest(
        "--soak -m soak --ignore=tests/kube --ignore=tests/lmcache --ignore=tests/paced --ignore=tests/real --ignore=tests/reference \
         --ignore=tests/field/test_memory.py"
    )),
    ("reference", PYTHON, Pytest("tests/reference --soak -m soak")),
    ("memory", PYTHON, Pytest("tests/field/test_memory.py --soak -m soak")),
    ("kube", PYTHON, Pytest("tests/kube --soak -m soak")),
    ("lmcache", &["install", "install-vllm", "install-lmcache", "build"], Pytest("tests/lmcache --soak -m soak")),
    ("paced", &["install", "install-vllm", "install-mooncake", "install-sglang", "build"], Pytest("tests/paced --soak -m soak")),
    ("real", &["install", "install-vllm", "install-mooncake", "install-sglang", "build"], Pytest("tests/real --soak -m soak")),
    ("plans", &["build"], Run("python3 tests/plans/speed.py")),
    ("comparison", &[], Run("cargo run --release --locked --manifest-path tests/comparison/Cargo.toml -- --only huge --strict")),
    // Two runs, because the hit rate of a single run of the policy `random` can deviate by two percentage points.
    ("live-replay", &["build"], OnTrace(
        "cargo xtask run bench live --speed 10 --runs 2 --within 2 --trace", "mooncake_conversation_10min.jsonl.gz"
    )),
];

/// Runs the chosen parts one after the other, and records each result at once.
pub fn run(root: &Path, args: &SoakArgs) -> anyhow::Result<()> {
    if args.report {
        return report(root);
    }
    let is_chosen = |part: &&Check| args.parts.is_empty() || args.parts.iter().any(|name| name == part.0);
    let parts = || PARTS.iter().filter(is_chosen);
    let (runner, commit) = (Runner::new(root, &[]), results::tested_commit(root));
    for step in verify::checks().filter(|step| parts().any(|part| part.1.contains(&step.0))) {
        runner.run(step);
    }
    for part in parts() {
        runner.run(part);
        runner.repeat_failed(part);
        results::write(root, part.0, format!("{commit} {}", runner.steps.result(part.0)))?;
    }
    report(root)?;
    runner.steps.summary()
}

fn report(root: &Path) -> anyhow::Result<()> {
    let results = results::read(root)?;
    for (part, ..) in PARTS {
        say(&results::row(
            part,
            results.get(*part).map_or("no run is recorded", String::as_str),
        ));
    }
    Ok(())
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
            if let Longer(package, module, ..) = action
                && *module != ANY_MODULE
            {
                let folder = package.trim_start_matches("cairn-");
                let found = output(
                    &crate::root(),
                    &format!("find crates/{folder}/tests/it -name {module}.rs"),
                );
                assert!(found.is_some_and(|files| !files.is_empty()), "{name}");
            }
        }
    }
}
