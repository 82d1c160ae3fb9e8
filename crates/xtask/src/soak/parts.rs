//! The parts of the soak, by what they need of the machine. Each names the steps of `verify` that it needs.
//!
//! Long parts come first in their list, so that none runs alone at the end.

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

/// These parts mostly wait, and check times that a busy neighbour would distort.
#[rustfmt::skip]
pub const WAITING: &[Check] = &[
    ("paced-slos", PACED, Pytest("tests/paced/test_batch_jobs.py tests/paced/test_lending.py tests/paced/test_predictions.py --soak -m soak")),
    ("paced-routers", PACED, Pytest("tests/paced/test_survey.py tests/paced/test_live_trials.py --soak -m soak")),
    ("forecasts", PYTHON, Pytest("tests/field/test_forecasts.py --soak -m soak")),
    ("kube", PYTHON, Pytest("tests/kube --soak -m soak")),
    ("reference", PYTHON, Pytest("tests/reference --soak -m soak")),
    // Two runs, because the hit rate of a single run of the policy `random` can deviate by two percentage points.
    ("live-replay", &["build"], OnTrace(
        "cargo xtask run bench live --speed 10 --runs 2 --within 2 --trace", "mooncake_conversation_10min.jsonl.gz"
    )),
    // The tests on paced engines that no other part has.
    ("paced", PACED, Pytest(
        "tests/paced --soak -m soak --ignore=tests/paced/test_batch_jobs.py --ignore=tests/paced/test_lending.py \
         --ignore=tests/paced/test_predictions.py --ignore=tests/paced/test_survey.py --ignore=tests/paced/test_live_trials.py \
         --ignore=tests/paced/test_hybrid_hits.py --ignore=tests/paced/test_recipes.py"
    )),
    ("real-small-cache", VLLM, Pytest("tests/real/test_small_cache.py --soak -m soak")),
    ("cluster-faults", RUST, Longer("cairn", "faults", "CAIRN_SOAK", ["1", "1"])),
    ("index-faults", RUST, Longer("cairn-index-node", "faults", "CAIRN_CRASH_ROUNDS", ["20", "20"])),
    ("log-damage", RUST, Longer("cairn-raft-store", "damage", "CAIRN_TORN_STEP", ["7", "1"])),
    ("log-kills", RUST, Longer("cairn-raft-store", "kill", "CAIRN_CRASH_ROUNDS", ["200", "200"])),
    ("log-power-cuts", RUST, Longer("cairn-raft-store", "power_cut", "CAIRN_POWER_ROUNDS", ["60", "60"])),
];

/// These parts run on real time and keep a core busy. They bear a neighbour that does the same.
#[rustfmt::skip]
pub const BUSY: &[Check] = &[
    // The tests on real vLLM that no other part has.
    ("real", VLLM, Pytest(
        "tests/real --soak -m soak --ignore=tests/real/test_splits.py --ignore=tests/real/test_vllm_directory.py \
         --ignore=tests/real/test_continuation.py --ignore=tests/real/test_hub_models.py --ignore=tests/real/test_media_names.py \
         --ignore=tests/real/test_small_cache.py --ignore=tests/real/test_peer_fetch.py"
    )),
    ("paced-recipes", PACED, Pytest("tests/paced/test_recipes.py --newest-vllm --soak -m soak")),
    ("real-newest", VLLM, Pytest(
        "tests/real/test_splits.py tests/real/test_vllm_directory.py --newest-vllm --soak -m soak \
         --deselect=tests/real/test_splits.py::test_trace_shows_a_hit_in_the_cpu_tier"
    )),
    ("real-peers", VLLM, Pytest("tests/real/test_peer_fetch.py --newest-vllm --soak -m soak")),
    // Its tier runs only on the oldest vLLM.
    ("real-cpu-tier", VLLM, Pytest("tests/real/test_splits.py::test_trace_shows_a_hit_in_the_cpu_tier --soak -m soak")),
    ("real-models", VLLM, Pytest("tests/real/test_continuation.py tests/real/test_hub_models.py tests/real/test_media_names.py --soak -m soak")),
    ("paced-hits", PACED, Pytest("tests/paced/test_hybrid_hits.py --newest-vllm --soak -m soak -n 2")),
    ("lmcache", &["install", "install-vllm", "install-lmcache", "build"], Pytest("tests/lmcache --soak -m soak -n 2 --dist loadfile")),
    ("dialects", &["install", "install-vllm", "install-sglang", "install-dialects", "build"], Pytest("tests/dialects --soak -m soak")),
    ("last-release", PYTHON, Script(
        "tests/last_release/compare.sh --seed {seed} --seconds 420", "tests/last_release/compare.sh --seed {seed} --seconds 3600"
    )),
    ("last-release-proof", PYTHON, Pytest("tests/last_release --soak -m soak")),
    // With debug assertions, new inputs for property tests, and one process for all tests of a program.
    ("cargo-test", &["build-debug"], Run("cargo test --workspace --no-fail-fast")),
    // All long Python tests that no other part has.
    ("field", PYTHON, Pytest(
        "--soak -m soak --ignore=tests/kube --ignore=tests/lmcache --ignore=tests/paced --ignore=tests/real --ignore=tests/reference \
         --ignore=tests/dialects --ignore=tests/last_release --ignore=tests/field/test_memory.py --ignore=tests/field/test_forecasts.py \
         --ignore=tests/field/test_directory_hosts.py"
    )),
    ("memory", PYTHON, Pytest("tests/field/test_memory.py --soak -m soak")),
    ("old-releases", PYTHON, Pytest("tests/field --soak -m old_release -n 4 --dist worksteal")),
    verify::FIGURES,
];

/// These parts measure speed, or hold cargo's lock.
#[rustfmt::skip]
pub const ALONE: &[Check] = &[
    verify::DOCS,
    ("calibration", RUST, IdleRustTests),
    ("million-files", PYTHON, Pytest("tests/field/test_directory_hosts.py --soak -m soak")),
    ("comparison", &["build-comparison"], Run("cargo run --release --locked --manifest-path tests/comparison/Cargo.toml -- --only huge --strict")),
];

/// Every part.
pub fn all() -> impl Iterator<Item = &'static Check> {
    [COMPUTING, WAITING, BUSY, ALONE].into_iter().flatten()
}

#[cfg(test)]
mod tests {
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

    #[test]
    fn each_ignored_file_has_a_part_of_its_own() {
        let lines = all().filter_map(|part| match part.2 {
            Pytest(line) => Some(line),
            _ => None,
        });
        let words = Vec::from_iter(lines.flat_map(str::split_whitespace));
        let ignored = Vec::from_iter(words.iter().filter_map(|word| word.strip_prefix("--ignore=")));
        assert!(!ignored.is_empty());
        for path in ignored {
            assert!(words.contains(&path), "{path}");
        }
    }
}
