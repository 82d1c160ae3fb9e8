//! The files of a package, collected in a directory.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;

/// A directory that is emptied at the start, and the contained files.
pub struct Tree {
    root: PathBuf,
}

impl Tree {
    /// Creates an empty directory; deletes what an earlier run left there.
    pub fn new(root: PathBuf) -> anyhow::Result<Self> {
        if root.exists() {
            fs::remove_dir_all(&root).with_context(|| format!("deleting {}", root.display()))?;
        }
        fs::create_dir_all(&root).with_context(|| format!("creating {}", root.display()))?;
        set_mode(&root, 0o755)?;
        Ok(Self { root })
    }

    /// The directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Creates a subdirectory and returns the path.
    pub fn directory(&self, path: &str) -> anyhow::Result<PathBuf> {
        let mut full = self.root.clone();
        for part in Path::new(path) {
            full.push(part);
            if !full.exists() {
                fs::create_dir(&full).with_context(|| format!("creating {}", full.display()))?;
                set_mode(&full, 0o755)?;
            }
        }
        Ok(full)
    }

    /// Writes a file with the given permissions.
    pub fn write(&self, path: &str, mode: u32, content: impl AsRef<[u8]>) -> anyhow::Result<PathBuf> {
        if let Some((directory, _)) = path.rsplit_once('/') {
            self.directory(directory)?;
        }
        let full = self.root.join(path);
        fs::write(&full, content).with_context(|| format!("writing {}", full.display()))?;
        set_mode(&full, mode)?;
        Ok(full)
    }

    /// Copies a file with the given permissions.
    pub fn copy(&self, from: &Path, path: &str, mode: u32) -> anyhow::Result<PathBuf> {
        let content = fs::read(from).with_context(|| format!("reading {}", from.display()))?;
        self.write(path, mode, content)
    }
}

fn set_mode(path: &Path, mode: u32) -> anyhow::Result<()> {
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
        .with_context(|| format!("setting the permissions of {}", path.display()))
}
