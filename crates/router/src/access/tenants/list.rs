//! The `[[tenant]]` sections of a file.

use std::collections::HashSet;
use std::path::PathBuf;

use cairn_telemetry::{ConfigWarning, config_text};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::config::TenantConfig;

/// The TOML keys of the file, so that an error can say where a misplaced key belongs.
const KEYS: &str =
    "[[tenant]]\nname = \napi_key_file = \nsecret_file = \nweight = \nclass = \nhighest_class = \nmodels = ";

/// The content of `tenants_file`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OnlyTenants {
    #[serde(default)]
    tenant: Vec<TenantConfig>,
}

/// The content of the router's configuration. A wrong setting elsewhere must not hold up a change of tenants.
#[derive(Deserialize)]
struct AmongSettings {
    #[serde(default)]
    tenant: Vec<TenantConfig>,
}

/// The tenants of a file.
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
    pub(super) fn of_tenants_file(content: &[u8]) -> Result<Self, String> {
        let text = config_text::decode(content)?;
        Ok(Self {
            tenants: parse::<OnlyTenants>(&text)?.tenant,
            warnings: config_text::warnings(&text),
        })
    }

    /// Reads the tenants in the router's own file.
    ///
    /// # Errors
    /// The same.
    pub(super) fn of_configuration(content: &[u8]) -> Result<Self, String> {
        Ok(Self {
            tenants: parse::<AmongSettings>(&config_text::decode(content)?)?.tenant,
            warnings: Vec::new(),
        })
    }

    /// Removes the tenants whose key files an invalid `content` no longer names, so that a mistake in one section
    /// doesn't keep the key of another section valid. A text without any key file is no list, and removes nobody.
    pub(super) fn keep_named_in(&mut self, content: &[u8]) {
        let text = config_text::decode(content).unwrap_or_else(|_| String::from_utf8_lossy(content).into_owned());
        let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        if lines.clone().any(|line| line.contains("api_key_file")) {
            let named: HashSet<PathBuf> = lines.flat_map(words).map(PathBuf::from).collect();
            self.tenants.retain(|tenant| named.contains(&tenant.api_key_file));
        }
    }
}

fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    // The library's own text quotes the line, which may hold a key by mistake.
    toml::from_str(text).map_err(|error| {
        let before = text.bytes().take(error.span().map_or(0, |span| span.start));
        let line = 1 + before.filter(|byte| *byte == b'\n').count();
        let explained = config_text::explain(&error, text, KEYS);
        format!("line {line}: {}", explained.as_deref().unwrap_or(error.message()))
    })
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
