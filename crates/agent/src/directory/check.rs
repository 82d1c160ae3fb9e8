//! Checks a directory's settings against the file system, before an agent starts.

use std::sync::mpsc;

use super::PATIENCE;
use super::root::{Root, RootError};
use crate::config::{ConfigError, DirectoryConfig, field};

impl DirectoryConfig {
    /// Checks the values, and that an existing directory is a tier.
    ///
    /// # Errors
    /// Names the invalid field and the remedy.
    pub fn check(&self) -> Result<(), ConfigError> {
        let all = std::slice::from_ref(self);
        Self::validate_all(all)?;
        check(all)
    }

    /// The problem, if the size exceeds that of the file system. The directory needn't exist yet.
    #[must_use]
    pub fn lack_of_space(&self) -> Option<String> {
        let path = self.path.clone();
        let space = unless_hung(move || path.ancestors().find_map(|path| rustix::fs::statvfs(path).ok()))??;
        // A file system without a limit has no blocks.
        let capacity = space.f_blocks.saturating_mul(space.f_frsize);
        let gib = capacity as f64 / f64::from(1 << 30);
        (1..self.limit_bytes()).contains(&capacity).then(|| {
            format!("the file system has only {gib:.1} GiB, so the directory stays below that; choose a smaller size")
        })
    }
}

/// Rejects a directory that isn't a tier. Other failures may pass, so the running agent reports them and tries again.
pub fn check(directories: &[DirectoryConfig]) -> Result<(), ConfigError> {
    for (i, directory) in directories.iter().enumerate() {
        let path = directory.path.clone();
        match unless_hung(move || Root::check(&path)) {
            None | Some(Ok(()) | Err(RootError::Io(_) | RootError::ReadOnly)) => {}
            Some(Err(error)) => {
                return Err(field(
                    &format!("directory[{i}].path"),
                    &format!("{}: {error}", directory.path.display()),
                ));
            }
        }
    }
    Ok(())
}

/// The result of a call to a file system; `None` if it doesn't return soon.
fn unless_hung<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, result) = mpsc::channel();
    std::thread::Builder::new()
        .spawn(move || drop(sender.send(call())))
        .ok()?;
    result.recv_timeout(PATIENCE).ok()
}
