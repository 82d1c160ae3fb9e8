//! The section `[[tenant]]`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cairn_telemetry::ConfigWarning;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{ConfigError, one};

/// Maximum number of API keys of a tenant. A rotation needs two.
pub(crate) const KEYS_MAX: usize = 8;
/// The start of a hash under `keys`.
const SCHEME: &str = "sha256:";
/// A key without a name is called after this many bytes of its hash. That is too few to confirm a guessed key.
const NAMING_BYTES: usize = 3;
/// An error has only this much of a key's name.
const NAME_CHARS_SHOWN: usize = 8;

/// SHA-256 of an API key.
pub(crate) type KeyHash = [u8; 32];

/// A tenant under `[[tenant]]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TenantConfig {
    /// Unique name, used in error messages.
    #[schemars(example = "team-a")]
    pub name: String,
    /// File with the API key that its clients send as `Authorization: Bearer` or `x-api-key`; several during a rotation, one
    /// a line. A tenant needs this or `keys`.
    #[serde(default)]
    #[schemars(example = "/etc/cairn/team-a.key")]
    pub api_key_file: PathBuf,
    /// Its keys by name, each as `sha256:` and the key's hash. `cairn config key` makes one. Such a file has no secret.
    #[serde(default, deserialize_with = "named_hashes")]
    #[schemars(with = "Option<serde_json::Value>", example = serde_json::json!({"ci": "sha256:HASH"}))]
    pub keys: Option<BTreeMap<String, String>>,
    /// File with the secret that its cache salts are derived with; tenants with the same secret share a cache. Without it, the
    /// secret is derived from the first key of `api_key_file`, or with `keys` from `tenant_secret_file`.
    #[serde(default)]
    #[schemars(example = "/etc/cairn/team-a.secret")]
    pub secret_file: Option<PathBuf>,
    /// The tenant's share of the engines' time while requests wait, relative to other tenants.
    #[serde(default = "one")]
    pub weight: u32,
    /// The priority class of its requests, from `queue.classes`.
    #[serde(default)]
    pub class: String,
    /// The highest class number that a header can select. Unset: that of `class`, or 0.
    #[serde(default)]
    #[schemars(example = 0)]
    pub highest_class: Option<i32>,
    /// The only models and adapters that the tenant may use. Unset: all.
    #[serde(default)]
    #[schemars(example = ["my-model"])]
    pub models: Option<Vec<String>>,
}

impl TenantConfig {
    /// A tenant with default settings.
    #[must_use]
    pub fn new(name: &str, api_key_file: PathBuf) -> Self {
        Self {
            name: name.into(),
            api_key_file,
            keys: None,
            secret_file: None,
            weight: 1,
            class: String::new(),
            highest_class: None,
            models: None,
        }
    }

    /// The file with its keys, if it has one.
    #[must_use]
    pub fn key_file(&self) -> Option<&std::path::Path> {
        Some(self.api_key_file.as_path()).filter(|path| !path.as_os_str().is_empty())
    }

    /// The hashes under `keys`.
    pub(crate) fn hashes(&self) -> impl Iterator<Item = KeyHash> {
        self.keys.iter().flatten().filter_map(|(_, text)| parse_hash(text).ok())
    }

    /// A key's name under `keys`, or else the start of its hash.
    #[must_use]
    pub fn key_name(&self, key: &KeyHash) -> String {
        let mut named = self.keys.iter().flatten();
        match named.find(|(_, text)| parse_hash(text).as_ref() == Ok(key)) {
            Some((name, _)) => name.clone(),
            None => format!("{SCHEME}{}", hex::encode(&key[..NAMING_BYTES])),
        }
    }

    /// Checks the settings of the keys.
    pub(crate) fn validate_keys(sections: &[Self]) -> Result<(), ConfigError> {
        for (i, tenant) in sections.iter().enumerate() {
            let wrong = |field: &str, problem: &str| {
                ConfigError::new(
                    &format!("tenant[{i}].{field}"),
                    format!("{problem} (tenant {:?})", tenant.name),
                )
            };
            let Some(keys) = &tenant.keys else {
                tenant
                    .key_file()
                    .ok_or_else(|| wrong("api_key_file", "is missing; set it, or list hashes under `keys`"))?;
                continue;
            };
            if keys.len() > KEYS_MAX {
                return Err(wrong(
                    "keys",
                    &format!("at most {KEYS_MAX} are allowed; remove those that no client sends"),
                ));
            }
            for (name, text) in keys {
                // A name may be the key itself too.
                let start = String::from_iter(name.chars().take(NAME_CHARS_SHOWN));
                check_key_name(name).map_err(|problem| wrong("keys", problem))?;
                parse_hash(text)
                    .map_err(|problem| wrong("keys", &format!("the entry that begins with {start:?} {problem}")))?;
            }
        }
        Ok(())
    }

    /// The warnings about the sections of one file, if they have settings that don't do what they say.
    pub(crate) fn warnings(sections: &[Self]) -> impl Iterator<Item = ConfigWarning> {
        let remedy = "give the other tenants higher weights, or this one a lower highest_class";
        let has_no_weight = sections.iter().any(|tenant| tenant.weight == 0);
        let weight = has_no_weight.then(|| ConfigWarning::new("tenant.weight", "0 counts as 1", remedy));
        let has_no_name = sections.iter().any(|tenant| tenant.name.trim().is_empty());
        let problem = "is empty, so logs and reports can't tell this tenant from requests without one";
        weight
            .into_iter()
            .chain(has_no_name.then(|| ConfigWarning::new("tenant.name", problem, "write a name")))
    }
}

pub(crate) fn hash(key: &[u8]) -> KeyHash {
    Sha256::digest(key).into()
}

/// The line for a key under `[tenant.keys]`.
///
/// # Errors
/// The name is invalid.
pub fn key_entry(name: &str, key: &str) -> Result<String, &'static str> {
    check_key_name(name)?;
    let text = format!("{SCHEME}{}", hex::encode(hash(key.as_bytes())));
    Ok(toml::Table::from_iter([(name.to_owned(), text.into())])
        .to_string()
        .trim_end()
        .to_owned())
}

/// The library's own error would quote the value, which may be a key.
fn named_hashes<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<BTreeMap<String, String>>, D::Error> {
    serde_json::from_value(serde_json::Value::deserialize(from)?).map_err(|_| {
        serde::de::Error::custom("`keys` takes only entries such as name = \"sha256:HASH\"; write the tenant's other settings above [tenant.keys]")
    })
}

fn check_key_name(name: &str) -> Result<(), &'static str> {
    let is_plain = name.chars().all(|c| c.is_alphanumeric() || "-_.@".contains(c));
    match is_plain && (1..=64).contains(&name.len()) {
        true => Ok(()),
        false => Err("a key's name has 1 to 64 letters, digits and signs of -_.@"),
    }
}

/// No error has the text, because it may be the key itself.
fn parse_hash(text: &str) -> Result<KeyHash, &'static str> {
    let digits = text.strip_prefix(SCHEME).unwrap_or_default();
    let mut parsed = KeyHash::default();
    if hex::decode_to_slice(digits, &mut parsed).is_err() {
        return Err("is not \"sha256:\" with 64 hex digits; `cairn config key` makes a key and its entry");
    }
    if parsed == hash(b"") {
        return Err("is the hash of an empty text, which would admit everybody; hash the key");
    }
    Ok(parsed)
}
