//! `cargo xtask package`: builds the packages that users install.

mod deb;
mod image;
mod tree;
mod wheel;

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail};
use clap::{Args, ValueEnum};

use crate::step::{cargo, say};

/// Arguments of `cargo xtask package`.
#[derive(Args)]
pub struct PackageArgs {
    /// The package to build
    kind: Kind,
    /// Package this program instead of compiling one with the profile `release`
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Directory for the package
    #[arg(long, value_name = "DIR", default_value = "target/packages")]
    output: PathBuf,
    /// Further arguments for the tool that builds the package, after `--`
    #[arg(last = true)]
    tool_args: Vec<OsString>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Kind {
    /// A Python wheel that carries the program
    Wheel,
    /// A Debian package with systemd units, man pages and shell completions
    Deb,
    /// A container image, built with buildah, podman or docker
    Image,
}

/// Builds one package and prints its path or name.
pub fn run(root: &Path, args: &PackageArgs) -> anyhow::Result<()> {
    let output = root.join(&args.output);
    fs::create_dir_all(&output).with_context(|| format!("creating {}", output.display()))?;
    let program = args
        .program
        .as_deref()
        .map(|path| {
            path.canonicalize()
                .with_context(|| format!("--program {}", path.display()))
        })
        .transpose()?;
    let built = match args.kind {
        Kind::Wheel => wheel::build(root, program.as_deref(), &output, &args.tool_args)?,
        Kind::Deb => deb::build(
            root,
            &program.map_or_else(|| compile(root), Ok)?,
            &output,
            &args.tool_args,
        )?,
        Kind::Image => image::build(root, program.as_deref(), &args.tool_args)?,
    };
    say(&built);
    Ok(())
}

/// Compiles the program as it is released, without symbols.
fn compile(root: &Path) -> anyhow::Result<PathBuf> {
    let mut build = cargo(root, &["build", "--release", "--locked", "--package", "cairn"]);
    build.envs(commit_variable(root));
    execute(build.env("CARGO_PROFILE_RELEASE_STRIP", "symbols"))?;
    Ok(crate::tools::target(root).join("release/cairn"))
}

/// Makes a package name the commit that is checked out, even if an earlier build had the same sources.
fn commit_variable(root: &Path) -> Option<(&'static str, String)> {
    let given = std::env::var("CAIRN_COMMIT").ok().filter(|commit| !commit.is_empty());
    Some(("CAIRN_COMMIT", given.or_else(|| crate::tools::commit(root))?))
}

/// Runs a command that must succeed.
fn execute(command: &mut Command) -> anyhow::Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    let status = command
        .status()
        .with_context(|| format!("starting {name}; is it installed?"))?;
    if !status.success() {
        bail!("{name} failed ({status})");
    }
    Ok(())
}

/// Runs a command that must succeed, and returns its standard output.
fn output_of(command: &mut Command) -> anyhow::Result<Vec<u8>> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command
        .stderr(std::process::Stdio::inherit())
        .output()
        .with_context(|| format!("starting {name}; is it installed?"))?;
    if !output.status.success() {
        bail!("{name} failed ({})", output.status);
    }
    Ok(output.stdout)
}
