//! Makes the content of a version from a file, or from a stored version.

use std::path::{Path, PathBuf};

use anyhow::anyhow;
use cairn_proto::v1::{self, ConfigurationRequest};
use cairn_router::document::{FleetConfig, Keys, Settings};

use crate::inspect::IndexAccess;

/// What the index stores of a version.
#[derive(Default, PartialEq)]
pub(crate) struct Content {
    pub settings: Settings,
    pub keys: Keys,
}

/// A valid file.
pub(super) struct File {
    path: PathBuf,
    written: toml::Table,
    config: FleetConfig,
}

impl File {
    /// Reads and validates the file, but none that it names.
    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        let (config, written) = cairn_roles::read_fleet(path)?;
        Ok(Self {
            path: path.to_owned(),
            written,
            config,
        })
    }

    /// Reads the keys and the templates. Tenants keep their secrets from `before`.
    pub(super) fn content(&self, before: &Keys) -> anyhow::Result<Content> {
        let directory = self.path.parent().unwrap_or(Path::new(""));
        Ok(Content {
            settings: Settings::read(&self.written, &self.config, directory)?,
            keys: Keys::read(&self.config.tenant, directory, before).map_err(anyhow::Error::msg)?,
        })
    }
}

impl Content {
    /// A stored version; the number 0 stands for the present one. Only that has keys. A cluster without versions has empty content.
    pub(crate) async fn fetch(index: &IndexAccess, version: u64) -> anyhow::Result<(Option<v1::Version>, Self)> {
        let request = ConfigurationRequest { version };
        let reply = (index.call_of_level_3(|mut admin| async move { admin.configuration(request).await })).await?;
        let Some(found) = reply.version else {
            return Ok((None, Self::default()));
        };
        let unreadable = |problem| anyhow!("cannot read version {}: {problem}", found.number);
        let content = Self {
            settings: Settings::decode(&reply.settings).map_err(unreadable)?,
            keys: match reply.keys.is_empty() {
                true => Keys::default(),
                false => Keys::decode(&reply.keys).map_err(unreadable)?,
            },
        };
        Ok((Some(found), content))
    }

    /// These settings with the keys of the `present` version.
    pub(super) fn with_keys_of(self, present: &Self) -> anyhow::Result<Self> {
        let tenants = |content: &Self| {
            let config = content.settings.config();
            config
                .map(|config| config.tenant)
                .map_err(|problem| anyhow!("a version is no longer valid: {problem}"))
        };
        Ok(Self {
            keys: present.keys.kept_for(&tenants(present)?, &tenants(&self)?),
            settings: self.settings,
        })
    }
}
