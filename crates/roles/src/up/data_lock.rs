//! Takes a data directory for `cairn up`. The lock file also shows that `cairn up` has used the directory before.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

const LOCK: &str = "up.lock";

/// Locks the directory against other runs. Fails if this is the first run, and it would replace one of the user's files.
pub fn lock(data: &Path) -> anyhow::Result<File> {
    let path = data.join(LOCK);
    if !path.exists()
        && let Some(file) = replaced_file(data)
    {
        bail!(
            "`cairn up` would replace {}, which it hasn't written; move the file, or choose another directory with --data",
            file.display()
        );
    }

    let opened = File::options().create(true).append(true).open(&path);
    let file = opened.with_context(|| format!("cannot open {}", path.display()))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => bail!(
            "another `cairn up` uses {}; stop it, or choose another directory with --data",
            data.display()
        ),
        Err(TryLockError::Error(error)) => Err(error).with_context(|| format!("cannot lock {}", path.display())),
    }
}

/// An existing file that this run or a later one, with other options, may replace.
fn replaced_file(data: &Path) -> Option<PathBuf> {
    let configs = std::fs::read_dir(data.join("config")).into_iter().flatten().flatten();
    let configs = configs.filter(|entry| is_config(&entry.file_name().to_string_lossy()));
    let others = ["tenant-header", "config/operator-token", "log/load.log"].map(|name| data.join(name));
    let mut files = configs.map(|entry| entry.path()).chain(others);
    files.find(|path| path.symlink_metadata().is_ok())
}

/// Whether a name is like `router-1.toml`.
fn is_config(name: &str) -> bool {
    let Some((role, number)) = name.strip_suffix(".toml").and_then(|stem| stem.split_once('-')) else {
        return false;
    };
    ["engine", "index", "agent", "router"].contains(&role) && number.parse::<u32>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(data: &Path, name: &str) {
        let path = data.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, "mine").unwrap();
    }

    #[test]
    fn first_run_rejects_files_that_it_would_replace() {
        for name in [
            "config/router-1.toml",
            "config/engine-64.toml",
            "tenant-header",
            "log/load.log",
        ] {
            let data = tempfile::tempdir().unwrap();
            add(data.path(), name);
            // A rejection must not count as a run.
            for _ in 0..2 {
                let error = lock(data.path()).unwrap_err().to_string();
                assert!(error.contains(name), "{error}");
            }
        }
    }

    #[test]
    fn other_files_and_those_of_earlier_runs_are_accepted() {
        let data = tempfile::tempdir().unwrap();
        add(data.path(), "config/router.toml");
        drop(lock(data.path()).unwrap());

        add(data.path(), "config/router-1.toml");
        add(data.path(), LOCK);
        drop(lock(data.path()).unwrap());
        assert_eq!(std::fs::read(data.path().join(LOCK)).unwrap(), b"mine");
    }
}
