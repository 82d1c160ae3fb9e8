//! The Python wheel, built by maturin from `pyproject.toml`.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use super::tree::Tree;
use super::{commit_variable, execute, output_of};
use crate::step::cargo;

const MATURIN_VERSION: &str = "1.16.0";

/// Builds the wheel and returns its path.
pub fn build(root: &Path, program: Option<&Path>, output: &Path, tool_args: &[OsString]) -> anyhow::Result<String> {
    let wheels = Tree::new(output.join("wheel"))?;
    let mut command = Command::new(maturin()?);
    command
        .current_dir(root)
        .envs(commit_variable(root))
        .args(["build", "--out"])
        .arg(wheels.root())
        .args(tool_args);
    if let Some(program) = program {
        let stand_in = stand_in(root, program, output)?;
        command.env("CARGO", stand_in);
    }
    execute(&mut command)?;
    let wheel = fs::read_dir(wheels.root())?
        .next()
        .context("maturin built no wheel")??;
    let path = output.join(wheel.file_name());
    fs::rename(wheel.path(), &path)?;
    Ok(path.display().to_string())
}

/// The installed maturin, or one that is installed from PyPI into the user's cache.
fn maturin() -> anyhow::Result<PathBuf> {
    if Command::new("maturin").arg("--version").output().is_ok() {
        return Ok("maturin".into());
    }
    let home = std::env::var_os("HOME").context("HOME isn't set")?;
    let environment = Path::new(&home).join(".cache/cairn/maturin").join(MATURIN_VERSION);
    let maturin = environment.join("bin/maturin");
    if !maturin.exists() {
        execute(Command::new("python3").args(["-m", "venv"]).arg(&environment))?;
        let package = format!("maturin=={MATURIN_VERSION}");
        execute(Command::new(environment.join("bin/pip")).args(["-q", "install", &package]))?;
    }
    Ok(maturin)
}

/// Writes a script that maturin runs instead of cargo. For a build, it reports `program` as the result; everything else it
/// passes on to cargo.
fn stand_in(root: &Path, program: &Path, output: &Path) -> anyhow::Result<PathBuf> {
    let tree = Tree::new(output.join("program"))?;
    // A copy, because maturin moves and changes the file.
    let copy = tree.copy(program, "cairn", 0o755)?;
    let id = output_of(&mut cargo(root, &["pkgid", "--offline", "--package", "cairn"]))?;
    let id = String::from_utf8(id).context("cargo printed a package id that isn't UTF-8")?;
    let manifest = root.join("crates/cairn/Cargo.toml");
    let source = root.join("crates/cairn/src/main.rs");
    // The escapes of Rust's debug format are those of JSON for all paths without control characters.
    let artifact = format!(
        r#"{{"reason":"compiler-artifact","package_id":{id:?},"manifest_path":{manifest:?},"target":{{"kind":["bin"],"crate_types":["bin"],"name":"cairn","src_path":{source:?},"edition":"2024","doc":true,"doctest":false,"test":false}},"profile":{{"opt_level":"3","debuginfo":0,"debug_assertions":false,"overflow_checks":false,"test":false}},"features":[],"filenames":[{copy:?}],"executable":{copy:?},"fresh":true}}"#,
        id = id.trim(),
    );
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let script = format!("#!/bin/sh\n[ \"$1\" = rustc ] || exec '{cargo}' \"$@\"\ncat <<'END'\n{artifact}\nEND\n");
    tree.write("cargo", 0o755, script)
}
