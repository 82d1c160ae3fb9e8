//! The versions that measured programs report. Cairn's version includes the commit and build profile.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail};
use cairn_cli::output;
use serde::Serialize;

/// The first line that `program` prints when run with `args`.
pub fn reported(program: &Path, args: &[&str]) -> anyhow::Result<String> {
    let name = program.display();
    let output = Command::new(program)
        .args(args)
        .output()
        .with_context(|| format!("cannot run {name}"))?;
    let (text, errors) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    match text.trim().lines().next() {
        Some(line) if output.status.success() => Ok(line.to_owned()),
        Some(_) | None => bail!(
            "{name} printed no version: {}",
            errors.lines().last().unwrap_or_default()
        ),
    }
}

/// The version of this program, such as `cairn 0.4.0 (1a2b3c4, release)`.
pub fn own() -> anyhow::Result<String> {
    // Unlike the file's name, this link survives a new build during a long benchmark.
    reported(Path::new("/proc/self/exe"), &["--version"])
}

/// Prints the version of this program as the first line of a report.
pub fn print() -> anyhow::Result<()> {
    let version = own()?;
    let is_optimised = version.ends_with("release)");
    let warning = if is_optimised {
        ""
    } else {
        ": not fully optimised; build with --release to measure"
    };
    output::line(format!("{version}{warning}\n"));
    Ok(())
}

/// Prints a report, which is a JSON object, with this program's `version`.
pub fn print_json(report: &impl Serialize) -> anyhow::Result<()> {
    let mut report = serde_json::to_value(report)?;
    report["version"] = own()?.into();
    output::line(report.to_string());
    Ok(())
}
