//! Replaces a file that Cairn has written in one step, and touches no other file in its directory.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The end of a draft's name. Other programs use `.tmp`, `.new` and `.part` for their own files.
const DRAFT_SUFFIX: &str = ".cairn-draft";
/// The mode that leaves the permissions to the umask.
const ANYBODY: u32 = 0o666;

/// Writes `parts` to `path`. Readers see the old content or the new one, but a crash of the host may leave an empty file.
///
/// # Errors
/// The file can't be written.
pub fn replace(path: &Path, parts: &[&[u8]]) -> io::Result<()> {
    write_draft(path, parts, ANYBODY)?;
    fs::rename(draft_of(path), path)
}

/// Like [`replace`], but waits for the disk. A crash of the host leaves the old content or the new one.
///
/// # Errors
/// The file can't be written.
pub fn replace_durably(path: &Path, parts: &[&[u8]]) -> io::Result<()> {
    replace_with_mode(path, parts, ANYBODY)
}

/// Like [`replace_durably`], for a file with secrets. Only its owner can read it.
///
/// # Errors
/// The file can't be written.
pub fn replace_privately(path: &Path, parts: &[&[u8]]) -> io::Result<()> {
    replace_with_mode(path, parts, 0o600)
}

fn replace_with_mode(path: &Path, parts: &[&[u8]], mode: u32) -> io::Result<()> {
    write_draft(path, parts, mode)?.sync_data()?;
    fs::rename(draft_of(path), path)?;
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
}

/// Where the new content of `path` is until it is complete. The name is fixed, so crashes leave at most one draft of a file.
#[must_use]
pub fn draft_of(path: &Path) -> PathBuf {
    let mut draft = OsString::from(path);
    draft.push(DRAFT_SUFFIX);
    draft.into()
}

/// Whether a file name is that of a draft.
#[must_use]
pub fn is_draft(name: &str) -> bool {
    name.ends_with(DRAFT_SUFFIX)
}

fn write_draft(path: &Path, parts: &[&[u8]], mode: u32) -> io::Result<File> {
    let draft = draft_of(path);
    // Opening an existing draft would follow a link.
    if let Err(error) = fs::remove_file(&draft)
        && error.kind() != ErrorKind::NotFound
    {
        return Err(error);
    }
    let mut file = File::options().write(true).create_new(true).mode(mode).open(draft)?;
    for part in parts {
        file.write_all(part)?;
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacing_changes_no_other_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        let others = ["state.new", "state.part", "state.json.part", "state.json.tmp"].map(|name| dir.path().join(name));
        for other in &others {
            fs::write(other, "mine").unwrap();
        }

        for write in [replace, replace_durably] {
            std::os::unix::fs::symlink(&others[0], draft_of(&path)).unwrap();
            write(&path, &[b"a", b"b"]).unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"ab");
        }

        assert!(others.iter().all(|other| fs::read(other).unwrap() == b"mine"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), others.len() + 1);
    }
}
