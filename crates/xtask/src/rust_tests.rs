//! `cargo xtask test` and `cargo xtask run`: the loop after an edit. Both share their build with `verify`.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::{env, thread};

use anyhow::{Context, ensure};
use clap::Args;

use crate::step::say;
use crate::tools::{command, find, target};

/// Most tests of services only wait, so this many of them share a core. `.config/nextest.toml` gives busy tests as many slots.
const SLOTS_PER_CORE: usize = 3;
/// Builds the program. With `--examples`, dependencies get the features that tests use, and are compiled once.
pub const BUILD: &str = "cargo build --profile quick -p cairn -p cairn-features --bin cairn --examples";

/// Arguments of `cargo xtask test`.
#[derive(Args, Default)]
pub struct TestArgs {
    /// Test only this crate: a folder in `crates`, or its package's name
    #[arg(value_name = "CRATE", value_parser = package)]
    package: Option<String>,
    /// Run only the tests whose name contains this text
    filter: Option<String>,
    /// Further arguments for the test programs, after `--`, such as `--ignored` or `--nocapture`
    #[arg(last = true)]
    harness_args: Vec<String>,
}

/// `cargo xtask test`: runs each test once.
pub fn test(root: &Path, args: &TestArgs) -> anyhow::Result<()> {
    let mut tests = if find("cargo-nextest").is_some() {
        nextest(root, args.package.as_deref())
    } else {
        say("cargo-nextest isn't installed, so the test programs run one after the other, which takes longer");
        let mut tests = runner(root, "cargo test --profile quick --tests", args.package.as_deref());
        set_default(&mut tests, "RUST_TEST_THREADS", slots());
        tests
    };
    tests.arg("--").args(&args.filter).args(&args.harness_args);
    if args.harness_args.iter().any(|arg| arg.ends_with("-ignored")) {
        tests.args(["--skip", "child_process"]);
    }
    Err(incrementally(root, &mut tests).exec()).context("starting cargo")
}

/// `cargo xtask run`: builds `cairn`, and runs it in the caller's directory.
pub fn run(root: &Path, args: &[OsString]) -> anyhow::Result<()> {
    let status = incrementally(root, &mut command(root, BUILD)).status();
    ensure!(status.context("starting cargo")?.success(), "the build failed");
    let program = target(root).join("quick/cairn");
    Err(Command::new(&program).args(args).exec()).with_context(|| format!("starting {}", program.display()))
}

/// nextest for one package, or for all.
pub fn nextest(root: &Path, package: Option<&str>) -> Command {
    let mut tests = runner(root, "cargo nextest run --cargo-profile quick --retries 0", package);
    set_default(&mut tests, "NEXTEST_TEST_THREADS", slots());
    tests
}

fn runner(root: &Path, line: &str, package: Option<&str>) -> Command {
    let mut tests = command(root, line);
    match package {
        Some(package) => tests.args(["-p", package, "-p", "cairn-features"]),
        None => tests.arg("--workspace"),
    };
    tests.arg("--no-fail-fast");
    // Only a change may make a property test fail. Plain `cargo test`, which the soak runs, draws new inputs.
    set_default(&mut tests, "PROPTEST_RNG_SEED", 1);
    tests
}

/// Makes `tests/rustc_for_tests.sh` compile incrementally, unless the caller has turned that off for cargo.
fn incrementally<'a>(root: &Path, cargo: &'a mut Command) -> &'a mut Command {
    if env::var_os("CARGO_INCREMENTAL").is_none_or(|value| value != "0") {
        cargo.env("CAIRN_INCREMENTAL_DIR", target(root).join("quick/incremental"));
    }
    cargo
}

fn set_default(command: &mut Command, variable: &str, value: usize) {
    if env::var_os(variable).is_none() {
        command.env(variable, value.to_string());
    }
}

fn slots() -> usize {
    SLOTS_PER_CORE * thread::available_parallelism().map_or(1, usize::from)
}

/// The package of a crate that the user names.
fn package(name: &str) -> Result<String, String> {
    let folder = name.strip_prefix("cairn-").unwrap_or(name);
    if !crate::root().join("crates").join(folder).join("Cargo.toml").exists() {
        return Err(format!(
            "there is no crates/{folder}; `cargo xtask test -- {name}` finds tests by name in all crates"
        ));
    }
    Ok(match folder {
        "cairn" | "xtask" => folder.to_owned(),
        _ => format!("cairn-{folder}"),
    })
}
