//! The `[[directory]]` section of the configuration.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ConfigError, StoreReach, field};

/// Maximum number of directories per agent.
const MAX_DIRECTORIES: usize = 16;
/// Largest size in GiB: an exbibyte.
const SIZE_GIB_MAX: f64 = (1_u64 << 30) as f64;
const PATH_BYTES_MAX: usize = 256;

/// One directory in which engines store KV blocks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DirectoryConfig {
    /// Absolute path. Engines write to `POOL/REVISION` below it: their pool's name and their `revision`. The agent deletes their files there,
    /// and rejects a directory with other content.
    #[schemars(example = "/dev/shm/cairn-tier")]
    pub path: PathBuf,
    /// Size of all files in GiB, which may be a fraction.
    #[schemars(example = 512)]
    pub size_gib: f64,
    /// Which engines have the directory: `host` (those of this host), `pool` (all), or `auto` (`pool` for a network file system).
    #[serde(default)]
    #[schemars(with = "String")]
    pub reach: StoreReach,
    /// `PYTHONHASHSEED` of the vLLM engines, if they have that variable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = 42)]
    pub hash_seed: Option<u32>,
    /// Id of the engines' user. The agent gives the directory to it, which needs the capability `CHOWN`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = 2000)]
    pub user: Option<u32>,
}

impl DirectoryConfig {
    /// The path that commands choose: CPU memory on every Linux host.
    pub const USUAL_PATH: &str = "/dev/shm/cairn-tier";

    pub(crate) fn limit_bytes(&self) -> u64 {
        (self.size_gib * f64::from(1 << 30)) as u64
    }

    /// Checks all directories of an agent.
    pub(crate) fn validate_all(all: &[Self]) -> Result<(), ConfigError> {
        if all.len() > MAX_DIRECTORIES {
            return Err(field(
                "directory",
                &format!("there are more than {MAX_DIRECTORIES} directories"),
            ));
        }
        for (i, directory) in all.iter().enumerate() {
            let path = &directory.path;
            let invalid = |key: &str, fault: &str| Err(field(&format!("directory[{i}].{key}"), fault));
            if !path.is_absolute() || path.file_name().is_none() || path.as_os_str().len() > PATH_BYTES_MAX {
                return invalid(
                    "path",
                    "must be an absolute path of at most 256 bytes, such as \"/dev/shm/cairn-tier\"",
                );
            }
            if all[..i]
                .iter()
                .any(|other| other.path.starts_with(path) || path.starts_with(&other.path))
            {
                return invalid("path", "overlaps another directory; list each tier once");
            }
            if directory.user == Some(u32::MAX) {
                return invalid("user", "must be the id of a user, such as 2000");
            }
            if !(directory.size_gib > 0.0 && directory.size_gib <= SIZE_GIB_MAX) {
                return invalid(
                    "size_gib",
                    "must be a positive number of GiB up to a billion, such as 512",
                );
            }
        }
        Ok(())
    }
}
