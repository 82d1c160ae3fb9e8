//! Makes the content of a version from a file, or from a stored version.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use cairn_index::FeatureLevel;
use cairn_proto::v1::{self, ConfigurationRequest};
use cairn_router::TenantConfig;
use cairn_router::document::{FleetConfig, Keys, Settings};
use serde::Deserialize;
use serde_json::json;

use crate::inspect::IndexAccess;

/// What the index stores of a version.
#[derive(Clone, Default, PartialEq)]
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

/// A version as the index has it.
pub(crate) struct Stored {
    /// `None` if the cluster has no version. The content is then empty.
    pub version: Option<v1::Version>,
    pub content: Content,
    /// The level at which the next version would be stored.
    pub level: FeatureLevel,
    /// Whether the present version is that of a backup.
    pub is_restored: bool,
}

impl Stored {
    /// The number 0 stands for the present version. Only that has keys.
    pub(crate) async fn fetch(index: &IndexAccess, version: u64) -> anyhow::Result<Self> {
        let request = ConfigurationRequest { version };
        let reply = (index.call(|mut admin| async move { admin.configuration(request).await })).await?;
        let mut content = Content::default();
        if let Some(found) = &reply.version {
            let unreadable = |problem| anyhow!("cannot read version {}: {problem}", found.number);
            content.settings = Settings::decode(&reply.settings).map_err(unreadable)?;
            if !reply.keys.is_empty() {
                content.keys = Keys::decode(&reply.keys).map_err(unreadable)?;
            }
        }
        Ok(Self {
            version: reply.version,
            content,
            level: FeatureLevel(reply.feature_level),
            is_restored: reply.is_restored,
        })
    }
}

impl Content {
    /// The sections `[[tenant]]`.
    pub(super) fn tenants(&self) -> Vec<TenantConfig> {
        Vec::deserialize(&self.settings.sections["tenant"]).unwrap_or_default()
    }

    /// These settings with the keys of the `present` version, also under `keys`.
    pub(super) fn with_keys_of(mut self, present: &Self) -> anyhow::Result<Self> {
        let tenants = |content: &Self| {
            let config = content.settings.config();
            config
                .map(|config| config.tenant)
                .map_err(|problem| anyhow!("a version is no longer valid: {problem}"))
        };
        let (present_tenants, restored) = (tenants(present)?, tenants(&self)?);
        let named = HashMap::<_, _>::from_iter(
            present_tenants
                .iter()
                .filter_map(|own| Some((&own.name, own.keys.as_ref()?))),
        );
        for (at, tenant) in restored.iter().enumerate() {
            let keys = named.get(&tenant.name).copied();
            if keys.is_some() || tenant.keys.is_some() {
                self.settings.sections["tenant"][at]["keys"] = json!(keys.cloned().unwrap_or_default());
            }
        }
        Ok(Self {
            keys: present.keys.kept_for(&present_tenants, &restored),
            settings: self.settings,
        })
    }
}
