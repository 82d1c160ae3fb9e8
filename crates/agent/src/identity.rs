//! The agent's data directory, persistent id and host name.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use cairn_net::own_file;

use crate::config::Identity;

/// Why the data directory can't be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// A file or directory can't be read or written.
    #[error("data directory {path}: {source}; set data_dir to a directory that the agent can write to")]
    Io {
        /// Path of the file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// Another agent uses the directory.
    #[error("data directory {0} is in use by another agent; give each agent its own data_dir")]
    Locked(PathBuf),
    /// The id file has invalid content.
    #[error("{0} has no valid agent id; remove the file and the agent generates a new id")]
    BadId(PathBuf),
}

/// The agent's data directory, locked for as long as this lives.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    _lock: File,
}

impl DataDir {
    /// Creates the directory if missing, and takes the lock.
    ///
    /// # Errors
    /// When the directory can't be written to, or is locked by another agent.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        let io = |source| DataDirError::Io {
            path: path.to_owned(),
            source,
        };
        fs::create_dir_all(path.join("checkpoints")).map_err(io)?;
        let lock = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path.join("lock"))
            .map_err(io)?;
        match lock.try_lock() {
            Ok(()) => Ok(Self {
                path: path.to_owned(),
                _lock: lock,
            }),
            Err(TryLockError::WouldBlock) => Err(DataDirError::Locked(path.to_owned())),
            Err(TryLockError::Error(source)) => Err(io(source)),
        }
    }

    /// Directory of the checkpoints.
    #[must_use]
    pub fn checkpoints(&self) -> PathBuf {
        self.path.join("checkpoints")
    }

    /// The configured id. Without one, the host name plus a random part that is generated once and kept in a file.
    ///
    /// # Errors
    /// When that file can't be read or written.
    pub fn agent_id(&self, identity: &Identity, host: &str) -> Result<String, DataDirError> {
        if !identity.id.is_empty() {
            return Ok(identity.id.clone());
        }
        let path = self.path.join("agent-id");
        let random = match fs::read_to_string(&path) {
            Ok(text) => {
                let text = text.trim().to_owned();
                let valid = !text.is_empty() && text.len() <= 64 && text.bytes().all(|b| b.is_ascii_alphanumeric());
                if !valid {
                    return Err(DataDirError::BadId(path));
                }
                text
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let random = uuid::Uuid::new_v4().simple().to_string()[..12].to_owned();
                own_file::replace_durably(&path, &[random.as_bytes()]).map_err(|source| DataDirError::Io {
                    path: path.clone(),
                    source,
                })?;
                random
            }
            Err(source) => return Err(DataDirError::Io { path, source }),
        };
        Ok(format!("{host}-{random}"))
    }
}

/// The configured host name, otherwise the machine's.
#[must_use]
pub fn host_name(identity: &Identity) -> String {
    if !identity.host.is_empty() {
        return identity.host.clone();
    }
    for path in ["/proc/sys/kernel/hostname", "/etc/hostname"] {
        if let Ok(name) = fs::read_to_string(path) {
            let name = name.trim();
            if !name.is_empty() && name.len() <= 253 && !name.chars().any(char::is_control) {
                return name.to_owned();
            }
        }
    }
    "localhost".to_owned()
}

/// Name of the source of one rank.
#[must_use]
pub fn source_name(engine_url: &str, rank: u32) -> String {
    format!("{engine_url}#{rank}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_id_is_kept_and_directory_is_locked() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path()).unwrap();
        let id = first.agent_id(&Identity::default(), "h").unwrap();
        assert!(id.starts_with("h-") && id.len() == 14, "{id}");
        assert!(matches!(DataDir::open(dir.path()), Err(DataDirError::Locked(_))));
        drop(first);
        let again = DataDir::open(dir.path()).unwrap();
        assert_eq!(again.agent_id(&Identity::default(), "h").unwrap(), id);
        fs::write(dir.path().join("agent-id"), "../../x").unwrap();
        assert!(matches!(
            again.agent_id(&Identity::default(), "h"),
            Err(DataDirError::BadId(_))
        ));
    }
}
