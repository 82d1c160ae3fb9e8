//! Checks output files before long work, so that no result is lost.

use std::fs::OpenOptions;
use std::path::Path;

use anyhow::Context;

use crate::output;

/// Fails if `file` can't be written. An existing file is unchanged, and no new file is left behind.
pub fn check(option: &str, file: &Path) -> anyhow::Result<()> {
    if file.as_os_str() == "-" {
        output::note(format!(
            "warning: {option} - writes a file named `-`, not to standard output"
        ));
    }
    let existed = file.symlink_metadata().is_ok();
    OpenOptions::new()
        .append(true)
        .create(true)
        .open(file)
        .with_context(|| format!("cannot write {option} {}", file.display()))?;
    if !existed {
        std::fs::remove_file(file).with_context(|| format!("cannot remove the test file {}", file.display()))?;
    }
    Ok(())
}

/// Fails if `file` is one of the command's `inputs`.
pub fn protect<'a>(option: &str, file: &Path, mut inputs: impl Iterator<Item = &'a Path>) -> anyhow::Result<()> {
    let own = file.canonicalize().ok();
    let is_input = own.is_some() && inputs.any(|input| input.canonicalize().ok() == own);
    anyhow::ensure!(
        !is_input,
        "{option} {} would overwrite an input; name another file",
        file.display()
    );
    Ok(())
}
