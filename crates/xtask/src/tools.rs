//! Commands for the test runners, with the tools that `tests/setup.sh` installs.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::step::Step;

/// A command in the root directory of the workspace. Spaces separate the words of `line`.
pub fn command(root: &Path, line: &str) -> Command {
    let mut words = line.split_whitespace();
    let mut command = Command::new(words.next().unwrap_or_default());
    command.current_dir(root).args(words).env("PATH", search_path());
    let builds = matches!(line.split(' ').nth(1), Some("build" | "test" | "nextest"));
    if env::var_os("RUSTC_WRAPPER").is_none() && builds && line.contains("profile quick") {
        command.env("RUSTC_WRAPPER", root.join("tests/rustc_for_tests.sh"));
    }
    // `cargo run` sets these for xtask. Build scripts that watch them would run again after each build outside of xtask.
    for (name, _) in env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"]
            .iter()
            .any(|prefix| name.to_string_lossy().starts_with(prefix))
        {
            command.env_remove(name);
        }
    }
    command
}

/// pytest with these arguments.
pub fn pytest(root: &Path, args: &str) -> Command {
    let mut command = Command::new(cache().join("python/bin/pytest"));
    command.current_dir(root).env("PATH", search_path());
    // Otherwise each of the many Python processes compiles its libraries again.
    command.env_remove("PYTHONDONTWRITEBYTECODE");
    command
        .args(["--color=no", "--durations=5"])
        .args(args.split_whitespace());
    command
}

/// The standard output of a command, if the command succeeds.
pub fn output(root: &Path, line: &str) -> Option<String> {
    let output = command(root, line).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    output.status.success().then(|| text.trim().to_owned())
}

/// The commit that is checked out.
pub fn commit(root: &Path) -> Option<String> {
    // Sources without `.git` may be inside another project's repository.
    output(root, "git rev-parse --short=7 HEAD").filter(|_| root.join(".git").exists())
}

/// Narrows a filter of nextest: tests with `needs_X` in their name are skipped if this machine lacks X.
pub fn skip_unmet_needs(root: &Path, step: &mut Step, filter: &str) -> String {
    let is_set = |name| env::var_os(name).is_some_and(|value| !value.is_empty());
    let works = |line| output(root, line).is_some();
    let needs = [
        ("captures", is_set("CAIRN_CAPTURES"), "set CAIRN_CAPTURES"),
        ("data", is_set("CAIRN_DATA"), "set CAIRN_DATA"),
        ("releases", is_set("CAIRN_RELEASES"), "set CAIRN_RELEASES"),
        ("jaeger", is_set("JAEGER_BIN"), "set JAEGER_BIN"),
        ("redis", find("redis-server").is_some(), "install redis-server"),
        ("valgrind", find("valgrind").is_some(), "install valgrind"),
        ("netns", works("unshare --net ip link"), "run as root, with iproute2"),
    ];
    let mut filter = format!("({filter})");
    for (need, _, remedy) in needs.iter().filter(|(_, is_met, _)| !is_met) {
        step.print(&format!("SKIPPED tests named needs_{need}: {remedy}"));
        filter += &format!(" - test(needs_{need})");
    }
    filter
}

/// Cargo's target directory.
pub fn target(root: &Path) -> PathBuf {
    root.join(env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

fn cache() -> PathBuf {
    env::home_dir().unwrap_or_default().join(".cache/cairn")
}

fn search_path() -> String {
    format!("{}:{}/bin", env::var("PATH").unwrap_or_default(), cache().display())
}

/// The path of an installed program.
pub fn find(program: &str) -> Option<PathBuf> {
    env::split_paths(&search_path())
        .map(|folder| folder.join(program))
        .find(|path| path.is_file())
}
