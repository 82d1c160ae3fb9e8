//! The cluster's configuration: the file of `cairn apply`, and the two documents that the index stores of it.

mod keys;
mod revoked;
pub(crate) mod stored;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;

use cairn_tokens::{LoadOptions, ModelTokens};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::config::{Config, ConfigError, PoolConfig, QueueConfig, TenantConfig, read_template};
pub use keys::Keys;
pub use revoked::Fingerprints;
use stored::{FORMAT, decode, encode};

const NO_NAME: &str = "is not a name; write 1 to 256 bytes, without control characters or spaces at an end";

fn is_name(text: &str) -> bool {
    (1..=256).contains(&text.len()) && text.trim() == text && !text.contains(char::is_control)
}

/// The tenants, pools and queue of all routers that follow the cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FleetConfig {
    /// Tenants. `cairn apply` reads their files. A relative path starts at this file's directory.
    pub tenant: Vec<TenantConfig>,
    /// Settings of single pools. `cairn apply` reads a `chat_template`, but each router needs a `tokenizer` on its own host.
    pub pool: Vec<PoolConfig>,
    /// When requests wait in the routers.
    pub queue: QueueConfig,
}

impl FleetConfig {
    /// Checks all sections without reading a file. It rejects what a router's own file only gets a warning for, because no
    /// router has to start with it.
    ///
    /// # Errors
    /// The first invalid field.
    pub fn validate(&self) -> Result<(), ConfigError> {
        TenantConfig::validate_keys(&self.tenant)?;
        let mut names = HashSet::new();
        let mut owners = HashMap::new();
        for (i, tenant) in self.tenant.iter().enumerate() {
            let (key, problem) = if !is_name(&tenant.name) {
                return Err(ConfigError::new(&format!("tenant[{i}].name"), NO_NAME.into()));
            } else if !names.insert(&tenant.name) {
                ("name", "another tenant has the same name; use another one")
            } else if tenant.hashes().any(|key| *owners.entry(key).or_insert(i) != i) {
                ("keys", "another tenant has the same key; give each tenant its own")
            } else if tenant.weight == 0 {
                ("weight", "is 0; write at least 1")
            } else if !tenant.class.is_empty() && !self.queue.classes.contains_key(&tenant.class) {
                (
                    "class",
                    "queue.classes lacks this class; correct the name, or add the class",
                )
            } else {
                continue;
            };
            let problem = format!("{problem} (tenant {:?})", tenant.name);
            return Err(ConfigError::new(&format!("tenant[{i}].{key}"), problem));
        }

        let has_names = |pool: &PoolConfig| pool.aliases.iter().chain([&pool.name]).all(|name| is_name(name));
        if let Some(i) = self.pool.iter().position(|pool| !has_names(pool)) {
            return Err(ConfigError::new(
                &format!("pool[{i}]"),
                format!("its name or an alias {NO_NAME}"),
            ));
        }
        match self
            .validate_pools()?
            .correct_sections()
            .into_iter()
            .find(|warning| warning.costly)
        {
            Some(fault) => Err(ConfigError::new(
                &fault.setting,
                format!("{}; {}", fault.problem, fault.remedy),
            )),
            None => Ok(()),
        }
    }

    /// Checks the paths of tenants for a router's `fleet_file`, which has no directory of its own for them.
    ///
    /// # Errors
    /// The first relative path.
    pub fn check_absolute_paths(&self) -> Result<(), String> {
        let files = (self.tenant.iter()).flat_map(|tenant| [tenant.key_file(), tenant.secret_file.as_deref()]);
        match files.flatten().find(|file| file.is_relative()) {
            Some(file) => Err(format!("{} is relative; write the whole path", file.display())),
            None => Ok(()),
        }
    }

    /// Checks what no router can serve with. Returns the settings of a router with these pools and this queue.
    pub(crate) fn validate_pools(&self) -> Result<Config, ConfigError> {
        let is_of_host = |pool: &PoolConfig| {
            let own = pool.of_host();
            !own.policy.is_empty() || !own.pass_through_url.is_empty()
        };
        if let Some(i) = self.pool.iter().position(is_of_host) {
            let problem =
                "pass_through_url and the policy pass-through belong to a host; write them into each router's own file";
            return Err(ConfigError::new(&format!("pool[{i}]"), problem.into()));
        }

        let config = Config {
            pool: self.pool.clone(),
            queue: self.queue.clone(),
            ..Config::default()
        };
        config.validate_pools()?;
        Ok(config)
    }
}

/// A version without its keys.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    format: u32,
    /// A [`FleetConfig`] with only the keys that the file sets, so that a later release's defaults apply.
    pub sections: Value,
    /// The text of each `chat_template`, by its path.
    pub templates: BTreeMap<String, String>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            format: FORMAT,
            sections: Value::Object(serde_json::Map::new()),
            templates: BTreeMap::new(),
        }
    }
}

impl Settings {
    /// The settings of a valid file, which is in `directory`. Reads the templates.
    ///
    /// # Errors
    /// A template is unreadable or invalid.
    pub fn read(written: &toml::Table, config: &FleetConfig, directory: &Path) -> Result<Self, ConfigError> {
        let mut templates = BTreeMap::new();
        for (i, pool) in config
            .pool
            .iter()
            .enumerate()
            .filter(|(_, pool)| !pool.chat_template.is_empty())
        {
            let path = directory.join(&pool.chat_template);
            let wrong = |problem| {
                ConfigError::new(
                    &format!("pool[{i}].chat_template"),
                    format!("{} {problem}", path.display()),
                )
            };
            let text = read_template(&path).map_err(wrong)?;
            let options = LoadOptions {
                chat_template: Some(text.clone()),
                ..LoadOptions::default()
            };
            ModelTokens::embedded_with(options).map_err(|error| wrong(format!("is invalid: {error}")))?;
            templates.insert(pool.chat_template.clone(), text);
        }
        let settings = Self {
            format: FORMAT,
            sections: serde_json::json!(written),
            templates,
        };
        // JSON has no dates, and no infinite numbers.
        if FleetConfig::deserialize(&settings.sections).ok().as_ref() != Some(config) {
            return Err(ConfigError::new(
                "pool",
                "has a date or an infinite number; write it as text".into(),
            ));
        }
        Ok(settings)
    }

    /// Reads a stored document.
    ///
    /// # Errors
    /// It is damaged, or from a later release.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        decode(bytes, FORMAT)
    }

    /// The document as it is stored.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// The valid sections, with the templates' texts.
    ///
    /// # Errors
    /// This release doesn't accept them.
    pub fn config(&self) -> Result<FleetConfig, String> {
        let mut config = FleetConfig::deserialize(&self.sections).map_err(|error| error.to_string())?;
        config.validate().map_err(|error| error.to_string())?;
        for pool in config.pool.iter_mut().filter(|pool| !pool.chat_template.is_empty()) {
            let text = self.templates.get(&pool.chat_template);
            pool.template_text = Some(text.ok_or("a chat template is missing")?.as_str().into());
        }
        Ok(config)
    }
}

#[cfg(test)]
mod tests;
