//! The steps of `verify`, `fix` and `soak`.

use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use crate::links;
use crate::step::{Steps, cargo, say};
use crate::unstable;

/// Arguments of `cargo xtask verify`.
#[derive(Args)]
pub struct VerifyArgs {
    /// Skip the tests of the console and those with real clients and real vLLM engines, which download Python packages
    #[arg(long)]
    no_python: bool,
}

/// `cargo xtask verify`: runs all checks, the cheapest first.
pub fn run(root: &Path, args: &VerifyArgs) -> anyhow::Result<()> {
    let mut steps = Steps::default();
    steps.run("format", &mut cargo(root, &["fmt", "--all", "--check"]))?;
    steps.time("links", || links::check(root))?;
    steps.install("set up checks of deploy/", &mut script(root, "tests/deploy/setup.sh"))?;
    steps.run("deploy/", &mut script(root, "tests/deploy/check.sh"))?;
    steps.run("Helm chart", &mut python(root, "tests/kube/chart.py"))?;
    let lints = [
        "clippy",
        "--profile=quick",
        "--workspace",
        "--all-targets",
        "--",
        "-D",
        "warnings",
    ];
    steps.run("lints", &mut cargo(root, &lints))?;
    steps.run("build", &mut cargo(root, &["build", "--profile=quick", "--workspace"]))?;
    unstable::script(
        &mut steps,
        "scenarios of real fleets",
        &mut python(root, "tests/field/run.py"),
    )?;
    unstable::script(&mut steps, "Kubernetes", &mut python(root, "tests/kube/cluster.py"))?;
    if !args.no_python {
        steps.run("dependencies", &mut script(root, "tests/deny.sh"))?;
        steps.install("set up real clients", &mut script(root, "tests/clients/setup.sh"))?;
        steps.install("set up real engines", &mut script(root, "tests/real/setup.sh"))?;
        steps.install("set up the console's test", &mut script(root, "tests/console/setup.sh"))?;
    }
    unstable::tests(&mut steps, root)?;
    let mut docs = cargo(root, &["doc", "--profile=quick", "--workspace", "--no-deps", "--quiet"]);
    steps.run("docs", docs.env("RUSTDOCFLAGS", "-D warnings"))?;
    if args.no_python {
        say("SKIPPED: licences of dependencies, the console, real clients and real engines (--no-python)");
    } else {
        for (name, path) in [
            ("console", "tests/console/run.sh"),
            ("real clients", "tests/clients/run.sh"),
            ("real engines", "tests/real/run.sh"),
        ] {
            unstable::script(&mut steps, name, &mut script(root, path))?;
        }
    }
    steps.summary();
    Ok(())
}

/// Arguments of `cargo xtask kube`.
#[derive(Args)]
pub struct KubeArgs {
    /// Steps to run after the installation: request, network, objects, scaling, upgrades, lost_index, engines
    /// (default: all)
    steps: Vec<String>,
}

/// `cargo xtask kube`: tests the Helm chart on a Kubernetes cluster.
pub fn kube(root: &Path, args: &KubeArgs) -> anyhow::Result<()> {
    let mut steps = Steps::default();
    steps.run("Helm chart", &mut python(root, "tests/kube/chart.py"))?;
    if std::env::var_os("CAIRN_BIN").is_none() {
        steps.run("build", &mut cargo(root, &["build", "--profile=quick", "--workspace"]))?;
    }
    steps.run("cluster", python(root, "tests/kube/cluster.py").args(&args.steps))?;
    steps.summary();
    Ok(())
}

/// `cargo xtask fix`: applies automatic lint fixes and formats the code.
pub fn fix(root: &Path) -> anyhow::Result<()> {
    let mut steps = Steps::default();
    let lints = [
        "clippy",
        "--profile=quick",
        "--workspace",
        "--all-targets",
        "--fix",
        "--allow-dirty",
        "--allow-staged",
    ];
    steps.run("lints", &mut cargo(root, &lints))?;
    steps.run("format", &mut cargo(root, &["fmt", "--all"]))
}

/// `cargo xtask soak`: runs the long tests. Environment variables set their sizes.
pub fn soak(root: &Path) -> anyhow::Result<()> {
    let mut steps = Steps::default();
    // `--workspace` keeps the features of dependencies as in other builds. Testing one package would recompile them.
    let test = |target: &str, filter: &str| {
        let mut command = cargo(root, &["test", "--profile=quick", "--workspace", "--test", target]);
        command.args(["--", "--nocapture", "--test-threads", "1", filter]);
        command
    };
    steps.test(
        "simulation, 20,000 seeds",
        test("seeds", "").env("CAIRN_SIM_SEEDS", "20000"),
    )?;
    steps.test(
        "crash suite, 200 kills",
        test("engine", "kill::").env("CAIRN_CRASH_ROUNDS", "200"),
    )?;
    steps.test(
        "crash suite, 60 power cuts",
        test("engine", "power_cut::").env("CAIRN_POWER_ROUNDS", "60"),
    )?;
    steps.test(
        "crash suite, torn and flipped bytes at every offset",
        test("engine", "damage::").env("CAIRN_TORN_STEP", "1"),
    )?;
    steps.test(
        "index node cluster, 20 kills",
        test("cluster", "faults::").env("CAIRN_CRASH_ROUNDS", "20"),
    )?;
    steps.test(
        "index compared with a reference model, 20 M operations",
        test("residency", "").env("CAIRN_FUZZ_WORLDS", "10000"),
    )?;
    steps.run(
        "index with a hundred million block locations",
        cargo(
            root,
            &["run", "--release", "--manifest-path", "tests/comparison/Cargo.toml"],
        )
        .args(["--", "--only", "huge", "--strict"]),
    )?;
    steps.test(
        "faults under load, full length",
        test("faults", "").env("CAIRN_SOAK", "1"),
    )?;
    steps.run("build", &mut cargo(root, &["build", "--profile=quick", "--workspace"]))?;
    match std::env::var("CAIRN_DATA") {
        Ok(data) => steps.run(
            "ten minutes of the Mooncake conversation trace, live compared with replay",
            &mut live(root, &data),
        )?,
        Err(_) => say("SKIPPED: live compared with replay: set CAIRN_DATA=<directory of traces>"),
    }
    steps.summary();
    Ok(())
}

/// Compares live hit rates with those of `cairn replay`. Two runs, because the hit rate of a single run of the policy
/// `random` can deviate by two percentage points.
fn live(root: &Path, data: &str) -> Command {
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from);
    let mut command = Command::new(target.join("quick").join("cairn"));
    command.current_dir(root).args([
        "bench", "live", "--speed", "10", "--runs", "2", "--within", "2", "--trace",
    ]);
    command.arg(Path::new(data).join("mooncake_conversation_10min.jsonl.gz"));
    command
}

fn python(root: &Path, path: &str) -> Command {
    let mut command = Command::new("python3");
    command.current_dir(root).arg("-B").arg(path);
    command
}

fn script(root: &Path, path: &str) -> Command {
    let mut command = Command::new("bash");
    command.current_dir(root).arg(path);
    command
}
