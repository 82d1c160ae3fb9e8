//! The data directory: owner, lock and free space.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// Free space in bytes that a start needs by default: enough for a log segment and a snapshot.
pub const FREE_BYTES_MIN: u64 = 64 << 20;
/// What to do about damaged data.
pub(crate) const REPLACE_DATA: &str = "if a majority of the other index nodes runs, start this node with an empty data_dir, and \
                                       it gets its data from them; otherwise keep the directory and restore a saved snapshot";
const IDENTITY: &str = "identity.json";
const LOCK: &str = "lock";
/// The subdirectories.
const PARTS: [&str; 2] = ["log", "snapshots"];
/// Version of the directory layout.
const FORMAT: u32 = 1;

/// The node that owns a data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    /// Layout version.
    pub format: u32,
    /// Name of the cluster.
    pub cluster: String,
    /// Id of the node.
    pub node: u64,
    /// Random number that identifies the directory, chosen at creation.
    pub store: u64,
}

/// Why a data directory can't be used.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// Another process uses the directory.
    #[error("data_dir {} is in use by another process; stop that process or configure another directory", dir.display())]
    Locked {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory can't be read or written.
    #[error("data_dir {}: permission denied ({path}); make the user that runs this node its owner", dir.display())]
    Permission {
        /// The directory.
        dir: PathBuf,
        /// The failed operation.
        path: String,
    },
    /// The disk has too little free space.
    #[error(
        "the disk that holds data_dir {} has {} MiB left, but {} are needed (`min_free_disk_mib`); free some space or configure \
         another directory",
        dir.display(),
        free >> 20,
        need >> 20
    )]
    Full {
        /// The directory.
        dir: PathBuf,
        /// Bytes left.
        free: u64,
        /// Bytes needed.
        need: u64,
    },
    /// The directory belongs to another cluster or node.
    #[error(
        "data_dir {} belongs to {what} {found:?}, but this node is configured as {wanted:?}; correct the configuration or \
         use another directory",
        dir.display()
    )]
    Foreign {
        /// The directory.
        dir: PathBuf,
        /// `cluster` or `node`.
        what: &'static str,
        /// The value stored in the directory.
        found: String,
        /// The configured value.
        wanted: String,
    },
    /// The node might overwrite or delete another program's file.
    #[error(
        "data_dir {} has {}, which isn't this node's; move it away, or configure an empty directory",
        dir.display(),
        file.display()
    )]
    ForeignFile {
        /// The directory.
        dir: PathBuf,
        /// The file, relative to the directory.
        file: PathBuf,
    },
    /// A newer version wrote the directory.
    #[error(
        "data_dir {} has format {found}, but this version supports only {FORMAT}; start the newer version again, the data is \
         unchanged",
        dir.display()
    )]
    Newer {
        /// The directory.
        dir: PathBuf,
        /// The directory's format version.
        found: u32,
    },
    /// The identity file is damaged.
    #[error("data_dir {}: {IDENTITY} {problem}; {REPLACE_DATA}", dir.display())]
    Damaged {
        /// The directory.
        dir: PathBuf,
        /// What is wrong with the file.
        problem: String,
    },
    /// Any other error of the operating system.
    #[error("data_dir {}: can't {doing}", dir.display())]
    Io {
        /// The directory.
        dir: PathBuf,
        /// The failed operation.
        doing: &'static str,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
}

/// A locked data directory; dropping this value releases the lock.
#[derive(Debug)]
pub struct DataDir {
    dir: PathBuf,
    identity: Identity,
    fresh: bool,
    _lock: File,
}

impl DataDir {
    /// Opens or creates the data directory of a node; `store` identifies a new directory.
    ///
    /// # Errors
    /// [`DirectoryError`], with cause and remedy.
    pub fn open(dir: &Path, cluster: &str, node: u64, store: u64, free_bytes_min: u64) -> Result<Self, DirectoryError> {
        std::fs::create_dir_all(dir).map_err(|error| failed(dir, "create it", error))?;
        let lock = lock(dir)?;
        require_free_bytes(dir, free_bytes_min)?;
        let (identity, fresh) = match read_identity(dir)? {
            Some(identity) => (identity, false),
            None => {
                if dir.join("log").join("db").exists() {
                    let problem = "is missing, but there is a log".to_owned();
                    return Err(DirectoryError::Damaged {
                        dir: dir.to_owned(),
                        problem,
                    });
                }
                for part in PARTS {
                    reject_files(dir, part, |name| name != "lost+found")?;
                }
                let identity = Identity {
                    format: FORMAT,
                    cluster: cluster.to_owned(),
                    node,
                    store,
                };
                write_identity(dir, &identity)?;
                (identity, true)
            }
        };
        let foreign = |what, found: String, wanted: String| {
            Err(DirectoryError::Foreign {
                dir: dir.to_owned(),
                what,
                found,
                wanted,
            })
        };
        if identity.cluster != cluster {
            return foreign("cluster", identity.cluster, cluster.to_owned());
        }
        if identity.node != node {
            return foreign("node", identity.node.to_string(), node.to_string());
        }
        reject_files(dir, "log", is_mistaken_by_sled)?;
        for part in PARTS {
            std::fs::create_dir_all(dir.join(part)).map_err(|error| failed(dir, "create its subdirectories", error))?;
            close_to_others(&dir.join(part)).map_err(|error| {
                failed(
                    dir,
                    "close `log` and `snapshots` to other users, as `chmod o-rwx` does",
                    error,
                )
            })?;
        }
        Ok(Self {
            dir: dir.to_owned(),
            identity,
            fresh,
            _lock: lock,
        })
    }

    /// The node that owns the directory.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Whether `open` created the directory.
    #[must_use]
    pub fn is_fresh(&self) -> bool {
        self.fresh
    }

    /// Directory of the log.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// Directory of the snapshots.
    #[must_use]
    pub fn snapshots(&self) -> PathBuf {
        self.dir.join("snapshots")
    }
}

fn failed(dir: &Path, doing: &'static str, source: io::Error) -> DirectoryError {
    match source.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => DirectoryError::Permission {
            dir: dir.to_owned(),
            path: format!("can't {doing}: {source}"),
        },
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => DirectoryError::Full {
            dir: dir.to_owned(),
            free: 0,
            need: FREE_BYTES_MIN,
        },
        _ => DirectoryError::Io {
            dir: dir.to_owned(),
            doing,
            source,
        },
    }
}

/// Fails if the subdirectory `part` has an entry whose name `is_foreign`.
fn reject_files(dir: &Path, part: &str, is_foreign: impl Fn(&str) -> bool) -> Result<(), DirectoryError> {
    let unlisted = |error| failed(dir, "list its subdirectories", error);
    let entries = match std::fs::read_dir(dir.join(part)) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(unlisted(error)),
    };
    for entry in entries {
        let name = entry.map_err(unlisted)?.file_name();
        if is_foreign(&name.to_string_lossy()) {
            return Err(DirectoryError::ForeignFile {
                dir: dir.to_owned(),
                file: Path::new(part).join(name),
            });
        }
    }
    Ok(())
}

/// sled deletes all files `snap.*` in its directory. In its own, a position of 16 hexadecimal digits follows the dot.
fn is_mistaken_by_sled(name: &str) -> bool {
    let Some(rest) = name.strip_prefix("snap.") else {
        return false;
    };
    let position = rest.strip_suffix(".generating").unwrap_or(rest);
    position.len() != 16 || !position.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn lock(dir: &Path) -> Result<File, DirectoryError> {
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(dir.join(LOCK))
        .map_err(|error| failed(dir, "open its lock file", error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(DirectoryError::Locked { dir: dir.to_owned() }),
        Err(TryLockError::Error(error)) => Err(failed(dir, "lock it", error)),
    }
}

/// Bytes left on the disk that holds `dir`.
pub(crate) fn free_bytes(dir: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(dir)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Fails if the disk that holds `dir` has less than `need` bytes left.
pub(crate) fn require_free_bytes(dir: &Path, need: u64) -> Result<(), DirectoryError> {
    let free = free_bytes(dir).map_err(|error| failed(dir, "get its free space", error))?;
    if free < need {
        let dir = dir.to_owned();
        return Err(DirectoryError::Full { dir, free, need });
    }
    Ok(())
}

fn read_identity(dir: &Path) -> Result<Option<Identity>, DirectoryError> {
    let text = match std::fs::read(dir.join(IDENTITY)) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(dir, "read its identity file", error)),
    };
    let damaged = |problem: String| DirectoryError::Damaged {
        dir: dir.to_owned(),
        problem,
    };
    /// The part that every format has.
    #[derive(Deserialize)]
    struct Format {
        format: u32,
    }
    let undecodable = |error: serde_json::Error| damaged(format!("can't be decoded ({error})"));
    let Format { format: found } = serde_json::from_slice(&text).map_err(undecodable)?;
    if found != FORMAT {
        let dir = dir.to_owned();
        return Err(DirectoryError::Newer { dir, found });
    }
    serde_json::from_slice(&text).map(Some).map_err(undecodable)
}

fn write_identity(dir: &Path, identity: &Identity) -> Result<(), DirectoryError> {
    let write = || -> io::Result<()> {
        let text = serde_json::to_vec_pretty(identity)?;
        write_durably(dir, IDENTITY, |file| file.write_all(&text))
    };
    write().map_err(|error| failed(dir, "write its identity file", error))
}

/// Writes a file atomically, even if the node crashes: write, fsync, rename, fsync the directory.
pub(crate) fn write_durably(
    dir: &Path,
    name: &str,
    content: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let temporary = dir.join(format!("{name}.cairn-draft"));
    let mut file = File::create(&temporary)?;
    content(&mut file)?;
    file.sync_all()?;
    drop(file);
    std::fs::rename(&temporary, dir.join(name))?;
    File::open(dir)?.sync_all()
}

/// The log and the snapshots have the secrets of the tenants' salts.
fn close_to_others(path: &Path) -> std::io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    match std::fs::metadata(path)?.permissions().mode() {
        mode if mode & 0o007 == 0 => Ok(()),
        mode => std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode & !0o077)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path) -> Result<DataDir, DirectoryError> {
        DataDir::open(dir, "c", 1, 7, 0)
    }

    fn add(dir: &Path, name: &str) {
        let path = dir.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, "mine").unwrap();
    }

    #[test]
    fn new_directory_with_files_in_its_parts_is_rejected() {
        for name in ["log/conf", "snapshots/written-1.tmp"] {
            let dir = tempfile::tempdir().unwrap();
            add(dir.path(), name);
            // A rejection must not make the directory the node's.
            for _ in 0..2 {
                let error = open(dir.path()).unwrap_err().to_string();
                assert!(error.contains(name), "{error}");
            }
        }
    }

    #[test]
    fn other_files_stay_unless_sled_would_delete_them() {
        let dir = tempfile::tempdir().unwrap();
        add(dir.path(), "identity.json.tmp");
        drop(open(dir.path()).unwrap());
        assert_eq!(std::fs::read(dir.path().join("identity.json.tmp")).unwrap(), b"mine");

        for name in [
            "log/notes",
            "log/snap.00000000000A1B2C",
            "log/snap.00000000000A1B2D.generating",
        ] {
            add(dir.path(), name);
        }
        drop(open(dir.path()).unwrap());

        add(dir.path(), "log/snap.tar");
        assert!(matches!(open(dir.path()), Err(DirectoryError::ForeignFile { .. })));
    }
}
