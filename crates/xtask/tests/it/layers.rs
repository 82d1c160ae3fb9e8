//! Tests the dependencies between crates. Services depend on adapters and core libraries, adapters only on core
//! libraries. Also tests that programs and tests use the same features of each library.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use serde_json::Value;

/// Cairn crates that each crate may depend on. `*`: any. The test fails for crates that aren't listed, so that new
/// crates get a layer.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("cairn-blocks", &[]),
    ("cairn-numbers", &[]),
    ("cairn-retention", &[]),
    ("cairn-index", &["cairn-blocks"]),
    ("cairn-ingest", &["cairn-blocks", "cairn-index"]),
    ("cairn-routing", &["cairn-blocks", "cairn-index", "cairn-numbers"]),
    (
        "cairn-fleet",
        &["cairn-blocks", "cairn-index", "cairn-numbers", "cairn-routing"],
    ),
    (
        "cairn-replay",
        &[
            "cairn-blocks",
            "cairn-fleet",
            "cairn-index",
            "cairn-ingest",
            "cairn-numbers",
            "cairn-page",
            "cairn-routing",
            "cairn-trial",
        ],
    ),
    (
        "cairn-sim",
        &[
            "cairn-blocks",
            "cairn-fleet",
            "cairn-index",
            "cairn-ingest",
            "cairn-numbers",
            "cairn-routing",
        ],
    ),
    ("cairn-facts", &["cairn-index"]),
    ("cairn-misses", &["cairn-blocks", "cairn-numbers"]),
    ("cairn-checks", &["cairn-misses", "cairn-routing"]),
    ("cairn-page", &[]),
    ("cairn-trial", &["cairn-numbers", "cairn-page"]),
    ("cairn-survey", &["cairn-ingest", "cairn-page"]),
    ("cairn-proto", &["cairn-blocks", "cairn-index"]),
    ("cairn-net", &[]),
    ("cairn-telemetry", &["cairn-net"]),
    ("cairn-tokens", &[]),
    ("cairn-raft-store", &["cairn-blocks", "cairn-index"]),
    (
        "cairn-index-node",
        &[
            "cairn-blocks",
            "cairn-index",
            "cairn-net",
            "cairn-proto",
            "cairn-raft-store",
            "cairn-telemetry",
        ],
    ),
    (
        "cairn-agent",
        &[
            "cairn-blocks",
            "cairn-facts",
            "cairn-index",
            "cairn-ingest",
            "cairn-net",
            "cairn-proto",
            "cairn-retention",
            "cairn-survey",
            "cairn-telemetry",
        ],
    ),
    (
        "cairn-router",
        &[
            "cairn-blocks",
            "cairn-checks",
            "cairn-facts",
            "cairn-index",
            "cairn-misses",
            "cairn-routing",
            "cairn-tokens",
            "cairn-net",
            "cairn-proto",
            "cairn-telemetry",
        ],
    ),
    (
        "cairn-engine-sim",
        &[
            "cairn-blocks",
            "cairn-facts",
            "cairn-fleet",
            "cairn-net",
            "cairn-numbers",
            "cairn-proto",
            "cairn-telemetry",
            "cairn-tokens",
        ],
    ),
    (
        "cairn-tier",
        &["cairn-net", "cairn-proto", "cairn-retention", "cairn-telemetry"],
    ),
    (
        "cairn-cli",
        &[
            "cairn-fleet",
            "cairn-net",
            "cairn-page",
            "cairn-replay",
            "cairn-telemetry",
            "cairn-tokens",
            "cairn-trial",
        ],
    ),
    (
        "cairn-bench",
        &[
            "cairn-blocks",
            "cairn-cli",
            "cairn-facts",
            "cairn-fleet",
            "cairn-index",
            "cairn-ingest",
            "cairn-net",
            "cairn-numbers",
            "cairn-page",
            "cairn-proto",
            "cairn-replay",
            "cairn-routing",
            "cairn-tokens",
            "cairn-trial",
        ],
    ),
    (
        "cairn-planning",
        &[
            "cairn-cli",
            "cairn-fleet",
            "cairn-net",
            "cairn-page",
            "cairn-replay",
            "cairn-routing",
            "cairn-trial",
        ],
    ),
    (
        "cairn-roles",
        &[
            "cairn-agent",
            "cairn-cli",
            "cairn-engine-sim",
            "cairn-facts",
            "cairn-index",
            "cairn-index-node",
            "cairn-net",
            "cairn-router",
            "cairn-routing",
            "cairn-telemetry",
            "cairn-tier",
        ],
    ),
    (
        "cairn-operator",
        &[
            "cairn-agent",
            "cairn-checks",
            "cairn-cli",
            "cairn-facts",
            "cairn-fleet",
            "cairn-index",
            "cairn-index-node",
            "cairn-net",
            "cairn-numbers",
            "cairn-page",
            "cairn-proto",
            "cairn-replay",
            "cairn-roles",
            "cairn-router",
            "cairn-routing",
            "cairn-survey",
            "cairn-telemetry",
            "cairn-trial",
        ],
    ),
    (
        "cairn",
        &[
            "cairn-bench",
            "cairn-cli",
            "cairn-operator",
            "cairn-planning",
            "cairn-roles",
            "cairn-telemetry",
        ],
    ),
    ("cairn-features", &[]),
    ("cairn-fuzz", &["*"]),
    ("cairn-testkit", &["*"]),
    ("xtask", &[]),
];

/// The sans-IO core libraries.
const CORES: [&str; 14] = [
    "cairn-checks",
    "cairn-misses",
    "cairn-retention",
    "cairn-trial",
    "cairn-facts",
    "cairn-fleet",
    "cairn-page",
    "cairn-survey",
    "cairn-blocks",
    "cairn-index",
    "cairn-ingest",
    "cairn-routing",
    "cairn-replay",
    "cairn-sim",
];
/// Libraries for I/O, clocks and telemetry, which core libraries must not depend on.
const IO_LIBRARIES: [&str; 12] = [
    "tokio",
    "tonic",
    "hyper",
    "axum",
    "tracing",
    "tracing-subscriber",
    "prometheus-client",
    "opentelemetry",
    "sled",
    "openraft",
    "zeromq",
    "chrono",
];

/// Runs `cargo` and returns its standard output.
fn cargo(args: &[&str]) -> String {
    let output = Command::new(env!("CARGO")).args(args).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// The crates of the workspace, as cargo describes them.
pub fn metadata() -> Value {
    serde_json::from_str(&cargo(&["metadata", "--no-deps", "--format-version", "1"])).unwrap()
}

/// Whether this is chrono without the features that read a clock.
fn only_parses_dates(dependency: &Value) -> bool {
    let mut features = dependency["features"].as_array().unwrap().iter();
    dependency["name"] == "chrono"
        && dependency["uses_default_features"] == false
        && !features.any(|name| name == "clock" || name == "now")
}

/// The dependencies of each crate, without dev-dependencies.
fn crates() -> BTreeMap<String, Vec<String>> {
    let metadata = metadata();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let packages = metadata["packages"].as_array().unwrap().iter();
    packages
        .map(|package| {
            let dependencies = package["dependencies"].as_array().unwrap().iter();
            let normal =
                dependencies.filter(|dependency| dependency["kind"].is_null() && !only_parses_dates(dependency));
            (text(&package["name"]), normal.map(|d| text(&d["name"])).collect())
        })
        .collect()
}

#[test]
fn crates_depend_only_on_lower_layers() {
    let allowed: BTreeMap<&str, &[&str]> = ALLOWED_DEPENDENCIES.iter().copied().collect();
    let mut wrong = Vec::new();
    for (name, dependencies) in crates() {
        let Some(allowed_dependencies) = allowed.get(name.as_str()) else {
            wrong.push(format!("{name} is missing in ALLOWED_DEPENDENCIES"));
            continue;
        };
        for dependency in dependencies.iter().map(String::as_str) {
            if dependency.starts_with("cairn")
                && !allowed_dependencies.contains(&"*")
                && !allowed_dependencies.contains(&dependency)
            {
                wrong.push(format!("{name} must not depend on {dependency}"));
            }
            if CORES.contains(&name.as_str()) && IO_LIBRARIES.contains(&dependency) {
                wrong.push(format!("{name} is a core library and must not depend on {dependency}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// A model or a mock that shared code with the simulated engines would agree with them even where both are wrong.
#[test]
fn learned_model_and_mocks_are_independent_of_the_fleet() {
    let (crates, metadata) = (crates(), metadata());
    for name in ["cairn-routing", "cairn-testkit"] {
        let mut packages = metadata["packages"].as_array().unwrap().iter();
        let own = &packages.find(|package| package["name"] == name).unwrap()["dependencies"];
        // The list includes the dependencies of tests.
        let own = own.as_array().unwrap().iter();
        let mut open: Vec<&str> = own.map(|dependency| dependency["name"].as_str().unwrap()).collect();
        let mut reached = BTreeSet::new();
        while let Some(next) = open.pop() {
            if reached.insert(next) {
                open.extend(crates.get(next).into_iter().flatten().map(String::as_str));
            }
        }
        assert!(reached.contains("cairn-blocks"), "{reached:?}");
        assert!(
            !reached.contains("cairn-fleet"),
            "{name} must not depend on cairn-fleet"
        );
    }
}

#[test]
fn openraft_and_sled_are_confined_to_raft_crates() {
    let crates = crates();
    let dependents_of = |library: &str| -> Vec<&str> {
        let dependents = crates
            .iter()
            .filter(|(_, dependencies)| dependencies.iter().any(|name| name == library));
        dependents.map(|(dependency, _)| dependency.as_str()).collect()
    };
    assert_eq!(dependents_of("sled"), ["cairn-raft-store"]);
    let raft = dependents_of("openraft");
    assert!(
        raft.iter()
            .all(|p| ["cairn-raft-store", "cairn-index-node"].contains(p)),
        "{raft:?}"
    );
}

/// Each library that `cargo tree` lists with these options, with its version and features.
fn built(options: &str) -> BTreeSet<String> {
    let mut args = vec!["tree", "--locked", "--prefix", "none", "--format", "{p} {f}"];
    args.extend(options.split(' '));
    let tree = cargo(&args);
    tree.lines()
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect()
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn features_crate_has_the_features_of_the_workspace() {
    let (alone, all) = (built("-p cairn-features"), built("--workspace"));
    let twice: Vec<&String> = alone.difference(&all).collect();
    assert!(
        twice.is_empty(),
        "add what gives these more features to crates/features/Cargo.toml: {twice:#?}"
    );
}

/// If tests enable more features of a library than programs do, cargo compiles it and its dependents twice.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn tests_and_programs_use_equal_library_features() {
    let program = built("--workspace --edges normal,build");
    let tests = built("--workspace --edges normal,build,dev");
    // Ignore libraries that only tests use: they are compiled once.
    let name = |line: &str| line.split(' ').take(2).collect::<Vec<_>>().join(" ");
    let used: BTreeSet<String> = program.iter().map(|line| name(line)).collect();
    let twice: Vec<&String> = tests
        .difference(&program)
        .filter(|line| used.contains(&name(line)) && !line.starts_with("cairn-testkit "))
        .collect();
    assert!(
        twice.is_empty(),
        "enable these features in [workspace.dependencies]: {twice:#?}"
    );
}
