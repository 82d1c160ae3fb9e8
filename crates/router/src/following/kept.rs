//! The version that a router keeps on disk, so that it can start without the index.

use std::io::ErrorKind;
use std::path::Path;

use cairn_index::Stamp;
use serde::{Deserialize, Serialize};

use crate::live::document::stored::{FORMAT, decode, encode};
use crate::live::document::{FleetConfig, Keys, Settings};

/// Name of the file in the data directory.
const FILE: &str = "configuration.json";

/// A valid version.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Kept {
    format: u32,
    /// The name of the cluster. Another cluster's versions have another order.
    pub cluster: String,
    version: u64,
    at_ms: u64,
    settings: Settings,
    pub keys: Keys,
    /// The content of `settings`.
    #[serde(skip)]
    pub config: FleetConfig,
}

impl Kept {
    /// # Errors
    /// The settings are invalid.
    pub(super) fn new(cluster: String, stamp: Stamp, settings: Settings, keys: Keys) -> Result<Self, String> {
        Ok(Self {
            format: FORMAT,
            cluster,
            version: stamp.number,
            at_ms: stamp.at_ms,
            config: settings.config()?,
            settings,
            keys,
        })
    }

    /// The version of the previous run, unless it is for another `cluster`. An empty name stands for any.
    ///
    /// # Errors
    /// The file exists, and can't be used.
    pub(crate) fn load(data_dir: &str, cluster: &str) -> Result<Option<Self>, String> {
        let path = Path::new(data_dir).join(FILE);
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| format!("can't read {}: {error}", path.display()))?,
        };
        let unusable = |problem| {
            let path = path.display();
            format!(
                "{path} can't be used ({problem}); move it away, and the router gets the configuration from the index"
            )
        };
        let mut kept: Self = decode(&bytes, FORMAT).map_err(unusable)?;
        kept.config = kept.settings.config().map_err(unusable)?;
        Ok((cluster.is_empty() || cluster == kept.cluster).then_some(kept))
    }

    pub(super) fn stamp(&self) -> Stamp {
        Stamp {
            number: self.version,
            at_ms: self.at_ms,
        }
    }

    /// # Errors
    /// The file can't be written. The previous one is then removed if possible, because it may have revoked keys.
    pub(super) fn save(&self, data_dir: &str) -> Result<(), String> {
        let path = Path::new(data_dir).join(FILE);
        let bytes = encode(self);
        cairn_net::own_file::replace_privately(&path, &[&bytes]).map_err(|error| {
            let fate = match std::fs::remove_file(&path) {
                Err(error) if error.kind() != ErrorKind::NotFound => "an older version",
                Ok(()) | Err(_) => "no version",
            };
            let path = path.display();
            format!("can't write {path} ({error}), so a restart without the index would find {fate}; correct that, and restart the router")
        })
    }
}
