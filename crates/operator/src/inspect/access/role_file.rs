//! Reads the file that `--config` names, with the types of the role that it belongs to.

use std::path::Path;

use anyhow::Context;
use cairn_cli::config_file;

/// The keys that commands use from a file that no role accepts, such as a tier's or that of a later release.
const SHARED_KEYS: [&str; 5] = [
    "listen",
    "index",
    "security",
    "operator_token_file",
    "engine_api_key_file",
];

/// The configuration of a role.
pub enum RoleFile {
    Index(Box<cairn_index_node::Config>),
    Agent(Box<cairn_agent::Config>),
    /// Also the shared keys of any other file. `listen` is empty if that file has none.
    Router(Box<cairn_router::Config>),
}

impl RoleFile {
    /// Each role rejects the keys of the others.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let text = config_file::text(path)?;
        let config = toml::from_str(&text).map(Self::Index);
        let config = config.or_else(|_| toml::from_str(&text).map(Self::Agent));
        let config = config.or_else(|_| toml::from_str(&text).map(Self::Router));
        let config = config.or_else(|_| {
            let mut table: toml::Table = text.parse()?;
            table.retain(|key, _| SHARED_KEYS.contains(&key));
            table.entry("listen").or_insert_with(|| "".into());
            table.try_into().map(Self::Router)
        });
        config.with_context(|| format!("--config: the configuration {} is invalid", path.display()))
    }
}
