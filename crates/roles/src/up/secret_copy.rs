//! Copies of secrets for other programs.
//!
//! The user's own file may have comments, names and several secrets, which only Cairn understands.

use std::io::Write;
use std::path::Path;

use anyhow::Context;
use tempfile::NamedTempFile;

/// Writes `text` to the file `name` in `folder`. Only its owner can read the file, and it is deleted on drop, so that a data
/// directory that is kept for its logs has no secret.
pub fn write(folder: &Path, name: &str, text: &str) -> anyhow::Result<NamedTempFile> {
    let path = folder.join(name);
    let create = || {
        // A cluster that was killed has left its copy.
        if path.exists() {
            std::fs::remove_file(&path)?;
        }
        let mut file = tempfile::Builder::new()
            .prefix(name)
            .rand_bytes(0)
            .tempfile_in(folder)?;
        file.write_all(text.as_bytes())?;
        std::io::Result::Ok(file)
    };
    create().with_context(|| format!("cannot write {}", path.display()))
}
