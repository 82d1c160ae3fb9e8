//! The parts of the soak, by what they need of the machine. Each names the steps of `verify` that it needs.
//!
//! Long parts come first in their list, so that none runs alone at the end.
//! `--part` selects Python tests by their marker `part`. A test without that marker is in the part that has its folder's name.

use crate::check::Action::{IdleRustTests, Longer, OnTrace, Pytest, Run, Script, Search, SoakRustTests};
use crate::check::Check;
use crate::verify;

/// The simulations that play scenarios.
const SCENARIOS: &str = "(headroom|health|isolation|learning|lending|paths|roles|sick_fleets|targets|training|units)";
const RUST: &[&str] = &["install-nextest", "build-tests"];
const PYTHON: &[&str] = &["install", "build"];
const VLLM: &[&str] = &[
    "install",
    "install-vllm",
    "install-newest-vllm",
    "install-mooncake",
    "build",
];
#[rustfmt::skip]
const PACED: &[&str] = &["install", "install-vllm", "install-newest-vllm", "install-sglang", "install-routers", "build"];

/// These parts read no clock, so a busy machine can't change their results.
#[rustfmt::skip]
pub const COMPUTING: &[Check] = &[
    ("trial-accuracy", RUST, Longer("cairn-replay", "trial_accuracy", "CAIRN_TRIAL_SEEDS", ["4", "40"])),
    ("trial-advice", RUST, Longer("cairn-replay", "trial_advice", "CAIRN_REHEARSALS", ["50", "200"])),
    ("long-tests", RUST, SoakRustTests),
    ("never-worse", RUST, Search("cairn-replay", "never_worse", "LOADS", 600, 200)),
    ("sim-index", RUST, Search("cairn-sim", "seeds", "SIM", 20_000, 240)),
    ("sim-isolation", RUST, Search("cairn-sim", "isolation", "QUEUE", 1_000, 240)),
    ("sim-targets", RUST, Search("cairn-sim", "targets", "TARGETS", 500, 180)),
    ("sim-twins", RUST, Search("cairn-sim", "twins", "TWINS", 100, 240)),
    // Each seed takes a tenth of the scenarios, each under a random pair of differences.
    ("sim-twins-of-all", RUST, Search("cairn-sim", SCENARIOS, "TWINS_OF_ALL", 2, 60)),
    ("sim-depth", RUST, Search("cairn-sim", "depth", "DEPTH", 30, 20)),
    ("sim-headroom", RUST, Search("cairn-sim", "headroom", "HEADROOM", 40, 20)),
    ("sim-paths", RUST, Search("cairn-sim", "paths", "PATHS", 24, 20)),
    ("sim-queue", RUST, Search("cairn-sim", "queue", "CHATS", 24, 20)),
    ("sim-roles", RUST, Search("cairn-sim", "roles", "ROLES", 120, 30)),
    ("sim-sick-fleets", RUST, Search("cairn-sim", "sick_fleets", "SICK", 150, 60)),
    ("sim-small-caches", RUST, Search("cairn-sim", "small_caches", "SMALL", 40, 30)),
    ("sim-training", RUST, Search("cairn-sim", "training", "TRAINING", 200, 20)),
    ("sim-units", RUST, Search("cairn-sim", "units", "UNITS", 100, 40)),
    ("residency", RUST, Search("cairn-index", "residency", "RESIDENCY", 10_000, 40)),
    ("plans", &["build"], Script("python3 tests/plans/speed.py recording", "python3 tests/plans/speed.py recording day")),
];

/// These parts check SLOs on several paced engines, which need more than a core at times.
#[rustfmt::skip]
pub const DEMANDING: &[Check] = &[
    ("paced-slos", PACED, Pytest("tests/paced --soak -m soak --part paced-slos")),
    ("paced-routers", PACED, Pytest("tests/paced --soak -m soak --part paced-routers")),
];

/// These parts mostly wait, and check times that a busy neighbour would distort.
#[rustfmt::skip]
pub const WAITING: &[Check] = &[
    ("forecasts", PYTHON, Pytest("tests/field --soak -m soak --part forecasts")),
    ("reference", PYTHON, Pytest("tests/reference --soak -m soak --part reference")),
    // Two runs, because the hit rate of a single run of the policy `random` can deviate by two percentage points.
    ("live-replay", &["build"], OnTrace(
        "cargo xtask run bench live --speed 10 --runs 2 --within 2 --trace", "mooncake_conversation_10min.jsonl.gz"
    )),
    ("paced", PACED, Pytest("tests/paced --soak -m soak --part paced")),
    ("real-small-cache", VLLM, Pytest("tests/real --soak -m soak --part real-small-cache")),
    ("cluster-faults", RUST, Longer("cairn", "faults", "CAIRN_SOAK", ["1", "1"])),
    ("index-faults", RUST, Longer("cairn-index-node", "faults", "CAIRN_CRASH_ROUNDS", ["20", "20"])),
    ("log-damage", RUST, Longer("cairn-raft-store", "damage", "CAIRN_TORN_STEP", ["7", "1"])),
    ("log-kills", RUST, Longer("cairn-raft-store", "kill", "CAIRN_CRASH_ROUNDS", ["200", "200"])),
    ("log-power-cuts", RUST, Longer("cairn-raft-store", "power_cut", "CAIRN_POWER_ROUNDS", ["60", "60"])),
];

/// These parts run on real time and keep a core busy. They bear a neighbour that does the same.
#[rustfmt::skip]
pub const BUSY: &[Check] = &[
    ("old-tests", PYTHON, Run("tests/last_release/old_tests.sh")),
    ("kube", PYTHON, Pytest("tests/kube --soak -m soak --part kube")),
    ("real", VLLM, Pytest("tests/real --soak -m soak --part real")),
    ("real-newest", VLLM, Pytest("tests/real --soak -m soak --part real-newest --newest-vllm")),
    ("paced-recipes", PACED, Pytest("tests/paced --soak -m soak --part paced-recipes --newest-vllm")),
    ("coding-agents", &["install", "install-vllm", "install-newest-vllm", "install-agents", "build"], Pytest(
        "tests/paced --soak -m soak --part coding-agents --newest-vllm"
    )),
    ("paced-hits", PACED, Pytest("tests/paced --soak -m soak --part paced-hits --newest-vllm -n 2")),
    ("stores", &["install", "install-vllm", "install-newest-vllm", "install-sglang", "install-mooncake", "build"], Pytest(
        "tests/stores --soak -m soak --part stores --newest-vllm"
    )),
    ("lmcache", &["install", "install-vllm", "install-lmcache", "build"], Pytest("tests/lmcache --soak -m soak --part lmcache -n 2 --dist loadfile")),
    ("dialects", &["install", "install-vllm", "install-sglang", "install-dialects", "build"], Pytest("tests/dialects --soak -m soak --part dialects")),
    ("last-release", PYTHON, Script(
        "tests/last_release/compare.sh --seed {seed} --seconds 420", "tests/last_release/compare.sh --seed {seed} --seconds 3600"
    )),
    ("last-release-proof", PYTHON, Pytest("tests/last_release --soak -m soak --part last_release")),
    // With debug assertions, new inputs for property tests, and one process for all tests of a program.
    ("cargo-test", &["build-debug"], Run("cargo test --workspace --no-fail-fast")),
    ("field", PYTHON, Pytest(
        "tests --soak -m soak --part field --part clients --part console --part deploy --part gateway --part lint --part manual"
    )),
    ("memory", PYTHON, Pytest("tests/field --soak -m soak --part memory")),
    verify::FIGURES,
];

/// These parts need an idle machine, or hold cargo's lock.
#[rustfmt::skip]
pub const ALONE: &[Check] = &[
    verify::DOCS,
    ("calibration", RUST, IdleRustTests),
    ("alone", PYTHON, Pytest("tests --soak -m soak --part alone")),
    ("comparison", &["build-comparison"], Run("cargo run --release --locked --manifest-path tests/comparison/Cargo.toml -- --only huge --strict")),
];

/// Every part.
pub fn all() -> impl Iterator<Item = &'static Check> {
    [COMPUTING, DEMANDING, WAITING, BUSY, ALONE].into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::tools::output;

    #[test]
    fn parts_name_steps_and_modules_that_exist() {
        for (name, needs, action) in all() {
            let is_step = |need: &&str| verify::checks().any(|step| step.0 == *need);
            assert!(needs.iter().all(is_step), "{name}");
            if let Longer(package, module, ..) | Search(package, module, ..) = action
                && *module != SCENARIOS
            {
                let folder = package.trim_start_matches("cairn-");
                let found = output(
                    &crate::root(),
                    &format!("find crates/{folder}/tests/it -name {module}.rs"),
                );
                assert!(found.is_some_and(|files| !files.is_empty()), "{name}");
            }
            if let Search(package, module, search, ..) = action
                && *module != SCENARIOS
            {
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

    /// Whether pytest with these arguments runs the long tests that a file has in this part.
    fn selects(line: &str, file: &Path, part: &str) -> bool {
        let words = Vec::from_iter(line.split_whitespace());
        file.starts_with(words[0]) && words.windows(2).any(|pair| pair == ["--part", part])
    }

    #[test]
    fn each_long_python_test_has_exactly_one_part() {
        let lines = Vec::from_iter(all().filter_map(|part| match part.2 {
            Pytest(line) => Some(line),
            _ => None,
        }));

        for file in output(&crate::root(), "find tests -name test_*.py").unwrap().lines() {
            let text = std::fs::read_to_string(crate::root().join(file)).unwrap();
            let marked = text
                .split("mark.part(\"")
                .skip(1)
                .filter_map(|rest| rest.split('"').next());
            for part in marked.chain(file.split('/').nth(1)) {
                let runs = lines.iter().filter(|line| selects(line, Path::new(file), part));
                assert_eq!(runs.count(), 1, "the part `{part}` of {file}");
            }
        }
    }
}
