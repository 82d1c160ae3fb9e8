//! Finds the commit and the build profile for `--version`.
//!
//! A commit alone causes no new build, because linking a release takes minutes. So the program names the commit that was checked out
//! when its sources were last compiled. Packages set `CAIRN_COMMIT`.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

/// `git archive` writes the commit here; see `.gitattributes`.
const ARCHIVED: &str = "$Format:%H$";
/// The repository, from this crate's directory.
const ROOT: &str = "../..";
/// Crates, and folders of crates, that aren't part of the program.
const NOT_IN_PROGRAM: [&str; 6] = ["examples", "features", "sim", "testkit", "tests", "xtask"];

fn main() {
    println!("cargo::rerun-if-env-changed=CAIRN_COMMIT");
    let given = env::var("CAIRN_COMMIT").ok().filter(|commit| !commit.trim().is_empty());
    let archived = (!ARCHIVED.starts_with('$')).then(|| ARCHIVED.to_owned());
    let commit = match given.or(archived).or_else(checked_out) {
        Some(commit) => format!("{:.7}", commit.trim()),
        None => "unknown commit".to_owned(),
    };
    println!("cargo::rustc-env=CAIRN_BUILD={commit}, {}", profile());
}

fn checked_out() -> Option<String> {
    // Sources without `.git` may be inside another project's repository.
    if !Path::new(ROOT).join(".git").exists() {
        return None;
    }
    let crates = parts_of_program(&Path::new(ROOT).join("crates"));
    let manifests = ["Cargo.toml", "Cargo.lock"].map(|name| Path::new(ROOT).join(name));
    for path in crates.iter().flat_map(|path| parts_of_program(path)).chain(manifests) {
        println!("cargo::rerun-if-changed={}", path.display());
    }
    git(&["rev-parse", "HEAD"])
}

fn parts_of_program(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.path())
        .filter(|path| !NOT_IN_PROGRAM.iter().any(|name| path.ends_with(name)))
        .collect()
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").current_dir(ROOT).args(args).output().ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Cargo's `PROFILE` is `release` for all profiles that inherit from it, but `OUT_DIR` is below `NAME/build`.
fn profile() -> String {
    let out = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    let name = out.iter().rev().skip_while(|part| *part != "build").nth(1);
    match name.and_then(|name| name.to_str()) {
        Some("debug") => "dev",
        Some(name) => name,
        None => "unknown profile",
    }
    .to_owned()
}
