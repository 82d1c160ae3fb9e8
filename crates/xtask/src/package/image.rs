//! The container image, built from `deploy/image/Containerfile`.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use anyhow::Context;

use super::tree::Tree;
use super::{commit_variable, execute};

/// Programs that build images, the preferred one first.
const BUILDERS: [&str; 3] = ["buildah", "podman", "docker"];

/// Builds the image and returns its name.
pub fn build(root: &Path, program: Option<&Path>, tool_args: &[OsString]) -> anyhow::Result<String> {
    let installed = |builder: &&&str| Command::new(builder).arg("--version").output().is_ok();
    let builder = BUILDERS.iter().find(installed);
    let builder = builder.with_context(|| format!("building an image needs one of: {}", BUILDERS.join(", ")))?;
    let tag = format!("cairn:{}", env!("CARGO_PKG_VERSION"));
    let mut command = Command::new(builder);
    command
        .current_dir(root)
        .args(["build", "--file", "deploy/image/Containerfile", "--tag", &tag]);
    if let Some(program) = program {
        // The builder sees only files below `root`; `.dockerignore` admits this one.
        let tree = Tree::new(root.join("target/image"))?;
        tree.copy(program, "cairn", 0o755)?;
        command.args(["--build-arg", "PROGRAM=target/image/cairn"]);
    } else if let Some((variable, commit)) = commit_variable(root) {
        command.arg(format!("--build-arg={variable}={commit}"));
    }
    execute(command.args(tool_args).arg("."))?;
    Ok(tag)
}
