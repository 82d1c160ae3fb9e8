//! Finds the commit and the build profile for `--version`. No other crate knows them, so a new commit recompiles only this one.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

/// `git archive` writes the commit here; see `.gitattributes`.
const ARCHIVED: &str = "$Format:%H$";
/// The repository, from this crate's directory.
const ROOT: &str = "../..";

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
    let branch = git(&["rev-parse", "--symbolic-full-name", "HEAD"])?;
    for name in ["HEAD", "reftable", &branch] {
        let path = Path::new(ROOT).join(git(&["rev-parse", "--git-path", name])?);
        // Cargo takes a missing file for a changed one. A packed branch gets a file with its next commit.
        let mut candidates = path.ancestors().take(name.split('/').count());
        if let Some(watched) = candidates.find(|path| path.exists()) {
            println!("cargo::rerun-if-changed={}", watched.display());
        }
    }
    git(&["rev-parse", "HEAD"])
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
