//! The `[[tenant]]` sections of a file.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use cairn_telemetry::{ConfigWarning, config_text};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::config::{Config, TenantConfig};

/// The TOML keys of the file, so that an error can say where a misplaced key belongs.
const KEYS: &str =
    "[[tenant]]\nname = \napi_key_file = \nkeys = \nsecret_file = \nweight = \nclass = \nhighest_class = \nmodels = ";

/// The content of `tenants_file`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OnlyTenants {
    #[serde(default)]
    tenant: Vec<TenantConfig>,
}

/// The tenants of `tenants_file`.
#[derive(Clone, Default, PartialEq)]
pub(super) struct List {
    pub tenants: Vec<TenantConfig>,
    /// The warnings about the file's text.
    pub warnings: Vec<ConfigWarning>,
}

impl List {
    /// Reads the content of `tenants_file` by the rules of the router's own file.
    ///
    /// # Errors
    /// Names the line, the fault and the correction.
    pub(super) fn parse(content: &[u8]) -> Result<Self, String> {
        let text = config_text::decode(content)?;
        let tenants = parse::<OnlyTenants>(&text)?.tenant;
        TenantConfig::validate_keys(&tenants).map_err(|error| error.to_string())?;
        Ok(Self {
            tenants,
            warnings: config_text::warnings(&text),
        })
    }
}

/// Reads the router's own file.
///
/// # Errors
/// Names the line, the fault and the correction.
pub(super) fn parse_configuration(content: &[u8]) -> Result<Config, String> {
    parse(&config_text::decode(content)?)
}

/// The keys that a valid `content` sets under `[queue]`.
pub(super) fn queue_in(content: &[u8]) -> Option<toml::Table> {
    let mut all: toml::Table = config_text::decode(content).ok()?.parse().ok()?;
    all.remove("queue")
        .map_or(Some(toml::Table::new()), |queue| queue.try_into().ok())
}

/// The key files and hashes that files name.
#[derive(Clone, Default)]
pub(super) struct Names(pub HashSet<PathBuf>);

impl Names {
    pub(super) fn of(tenants: &[TenantConfig]) -> Self {
        let hashes = tenants.iter().flat_map(|tenant| tenant.keys.iter().flatten());
        let files = tenants.iter().filter_map(TenantConfig::key_file).map(PathBuf::from);
        Self(files.chain(hashes.map(|(_, hash)| hash.into())).collect())
    }

    /// All that may be such a name in an invalid `content`. `None` if no line has a key, unless the content is complete TOML
    /// with other settings, as after the deletion of the last tenant.
    pub(super) fn in_invalid(content: &[u8]) -> Option<Self> {
        let lines = code_lines(content);
        let is_complete = || toml::from_str::<toml::Table>(&lines.join("\n")).is_ok_and(|table| !table.is_empty());
        let is_list = lines.iter().any(|line| has_key(line)) || is_complete();
        is_list.then(|| Self(lines.iter().flat_map(|line| words(line)).map(PathBuf::from).collect()))
    }

    /// Removes the keys of a tenant that aren't named, so that a mistake doesn't keep a revoked key valid. Returns whether any
    /// is left. `is_renamed` tells a key file whose content is that of a named one.
    pub(super) fn keep_keys_of(&self, tenant: &mut TenantConfig, is_renamed: impl FnOnce(&Path) -> bool) -> bool {
        if !tenant
            .key_file()
            .is_some_and(|path| self.0.contains(path) || is_renamed(path))
        {
            tenant.api_key_file = PathBuf::new();
        }
        if let Some(keys) = &mut tenant.keys {
            keys.retain(|_, hash| self.0.contains(Path::new(hash)));
        }
        tenant.key_file().is_some() || tenant.hashes().next().is_some()
    }
}

fn has_key(line: &str) -> bool {
    line.contains("api_key_file") || line.contains("sha256:")
}

/// Whether an invalid text may be meant to have tenants.
pub(super) fn may_have_tenants(text: &str) -> bool {
    let lines = code_lines(text.as_bytes());
    lines
        .iter()
        .any(|line| has_key(line) || line.trim_start_matches(['[', ' ']).starts_with("ten"))
}

/// The value of `tenants_file` in an invalid `content`, even if that key is misspelt.
pub(super) fn tenants_file_in(content: &[u8]) -> Option<String> {
    let lines = code_lines(content);
    let sets_file = |line: &&String| line.starts_with("tenant") && !has_key(line) && !line.contains("secret");
    words(lines.iter().find(sets_file)?)
        .into_iter()
        .rfind(|word| !word.is_empty())
}

fn code_lines(content: &[u8]) -> Vec<String> {
    let text = config_text::decode(content).unwrap_or_else(|_| String::from_utf8_lossy(content).into_owned());
    let lines = text.lines().map(str::trim_start);
    lines.filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
}

pub(super) fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    toml::from_str(text).map_err(|error| config_text::fault(&error, text, KEYS))
}

/// The string value that a line sets. For any other line, all quoted text before a comment.
fn words(line: &str) -> Vec<String> {
    let table = toml::from_str::<toml::Table>(line).unwrap_or_default();
    if let Some(text) = table.values().find_map(toml::Value::as_str) {
        return vec![text.to_owned()];
    }
    let code = line.split('#').next().unwrap_or_default();
    let words = code.split(['"', '\'', '“', '”', '=']);
    words.map(|word| word.trim().to_owned()).collect()
}
