//! `cargo xtask soak`: the long tests.

use std::path::Path;

use crate::step::Steps;
use crate::tools::{command, nextest, pytest};

/// Rust tests that a variable makes longer: crate, module, variable and value. nextest fails if it finds no such test.
const LONGER: [(&str, &str, &str, &str); 12] = [
    ("cairn-replay", "trial_accuracy", "CAIRN_TRIAL_SEEDS", "40"),
    ("cairn-sim", "isolation", "CAIRN_QUEUE_SEEDS", "1000"),
    ("cairn-sim", "targets", "CAIRN_TARGETS_SEEDS", "500"),
    ("cairn-sim", "roles", "CAIRN_ROLES_SEEDS", "120"),
    ("cairn-sim", "units", "CAIRN_UNITS_SEEDS", "100"),
    ("cairn-sim", "seeds", "CAIRN_SIM_SEEDS", "20000"),
    ("cairn-raft-store", "kill", "CAIRN_CRASH_ROUNDS", "200"),
    ("cairn-raft-store", "power_cut", "CAIRN_POWER_ROUNDS", "60"),
    ("cairn-raft-store", "damage", "CAIRN_TORN_STEP", "1"),
    ("cairn-index-node", "faults", "CAIRN_CRASH_ROUNDS", "20"),
    ("cairn-index", "residency", "CAIRN_FUZZ_WORLDS", "10000"),
    ("cairn", "faults", "CAIRN_SOAK", "1"),
];

/// Runs all long tests.
pub fn run(root: &Path) -> anyhow::Result<()> {
    let steps = Steps::default();
    for script in [
        "tests/setup.sh",
        "tests/real/setup.sh",
        "tests/real/setup_mooncake.sh",
        "tests/lmcache/setup.sh",
        "tests/paced/setup.sh",
    ] {
        steps.run(script, |step| step.install(command(root, "bash").arg(script)));
    }
    for (package, module, variable, value) in LONGER {
        steps.run(&format!("{package} {module}"), |step| {
            let filter = format!("binary_id({package}::it) & test(/(^|::){module}::/)");
            let mut tests = nextest(root, step, &filter);
            step.run(tests.args(["--profile", "soak", "--no-capture"]).env(variable, value))
        });
    }
    steps.run("real engines", |step| step.run(&mut pytest(root, "--soak -m soak")));
    steps.run("time and memory of plans", |step| {
        step.run(&mut command(root, "python3 tests/plans/speed.py"))
    });
    steps.run("a hundred million block locations", |step| {
        let huge = "cargo run --release --manifest-path tests/comparison/Cargo.toml -- --only huge --strict";
        step.run(&mut command(root, huge))
    });
    steps.run("live compared with replay", |step| {
        let Some(data) = std::env::var_os("CAIRN_DATA") else {
            return step.skip("set CAIRN_DATA");
        };
        // Two runs, because the hit rate of a single run of the policy `random` can deviate by two percentage points.
        let live = "cargo run --profile quick -- bench live --speed 10 --runs 2 --within 2 --trace";
        step.run(command(root, live).arg(Path::new(&data).join("mooncake_conversation_10min.jsonl.gz")))
    });
    steps.summary()
}
