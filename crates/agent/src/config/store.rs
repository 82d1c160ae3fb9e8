//! The `[[store]]` section of the configuration.

use std::net::IpAddr;
use std::path::PathBuf;

use cairn_blocks::{BlockSize, ChunkRule};
use cairn_net::security::names_link_local;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use url::Url;

use super::{ConfigError, field};

/// Maximum number of stores per agent.
pub const MAX_STORES: usize = 64;
/// Port of a store whose URL names none.
const DEFAULT_PORT: u16 = 6379;

/// One store of KV chunks: `cairn tier`, Redis or Valkey.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StoreConfig {
    /// URL of the store: `redis://HOST:PORT`, or `rediss://` for TLS. A path such as `/2` selects a database.
    #[schemars(example = "redis://127.0.0.1:6379")]
    pub url: String,
    /// User name for the store, if it has users.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = &"cairn")]
    pub username: Option<String>,
    /// File with the store's password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = "/etc/cairn/store-password")]
    pub password_file: Option<PathBuf>,
    /// PEM file with the CA certificate for a `rediss` store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = "/etc/cairn/store-ca.pem")]
    pub ca_file: Option<PathBuf>,
    /// Which engines read the store: `host` (those of this host), `pool` (all), or `auto` (`host` for a loopback address).
    #[serde(default)]
    #[schemars(with = "String")]
    pub reach: StoreReach,
    /// LMCache's `chunk_size` and `pre_caching_hash_algorithm` (`builtin`, `sha256_cbor` or `blake3`). With `PYTHONHASHSEED=N`
    /// on the engines, add `; seed=N`.
    #[serde(default = "default_chunks")]
    pub chunks: String,
    /// Pool of all chunks in the store. Empty: the pool of the engines that serve the model in a chunk's key.
    #[serde(default)]
    pub pool: String,
    /// Allow a link-local address for the store.
    #[serde(default)]
    pub allow_link_local: bool,
}

/// Which engines read a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StoreReach {
    /// The engines of this host if the store has a loopback address, otherwise all engines of the pool.
    #[default]
    Auto,
    /// The engines of this host.
    Host,
    /// All engines of the pool.
    Pool,
}

/// LMCache's defaults.
fn default_chunks() -> String {
    "chunk=256; hash=builtin".to_owned()
}

/// Where a store is, from a valid URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreAddress {
    /// Host name or IP address, without brackets.
    pub host: String,
    /// Port.
    pub port: u16,
    /// Number of the database.
    pub database: u32,
    /// Whether connections use TLS.
    pub tls: bool,
}

impl StoreAddress {
    /// Whether only processes on this host can reach the store.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost"
            || self
                .host
                .parse::<IpAddr>()
                .is_ok_and(|ip| ip.to_canonical().is_loopback())
    }

    fn parse(text: &str) -> Result<Self, String> {
        let url = Url::parse(text).map_err(|error| error.to_string())?;
        let tls = match url.scheme() {
            "redis" => false,
            "rediss" => true,
            _ => return Err("it must begin with redis:// or rediss://".to_owned()),
        };
        if !url.username().is_empty() || url.password().is_some() {
            return Err("it has a user name or password; set username and password_file instead".to_owned());
        }
        let host = url
            .host_str()
            .filter(|host| !host.is_empty())
            .ok_or("the host is missing")?;
        let database = match url.path().trim_matches('/') {
            "" => 0,
            path => path
                .parse()
                .map_err(|_| format!("{path:?} isn't the number of a database"))?,
        };
        Ok(Self {
            host: host.trim_start_matches('[').trim_end_matches(']').to_owned(),
            port: url.port().unwrap_or(DEFAULT_PORT),
            database,
            tls,
        })
    }
}

impl StoreConfig {
    /// The store at `url`, with default settings.
    #[must_use]
    pub fn at(url: &str) -> Self {
        Self {
            url: url.to_owned(),
            username: None,
            password_file: None,
            ca_file: None,
            reach: StoreReach::Auto,
            chunks: default_chunks(),
            pool: String::new(),
            allow_link_local: false,
        }
    }

    /// Where the store is.
    ///
    /// # Errors
    /// What is wrong with the URL.
    pub(crate) fn address(&self) -> Result<StoreAddress, String> {
        StoreAddress::parse(&self.url)
    }

    /// The rule by which the store's chunks are named.
    ///
    /// # Errors
    /// What is wrong with `chunks`.
    pub(crate) fn rule(&self) -> Result<ChunkRule, String> {
        self.chunks
            .parse()
            .map_err(|error: cairn_blocks::InvalidChunkRule| error.to_string())
    }

    /// Block size of a pool of which the index knows no engine yet. The pool's engines replace this value.
    pub(crate) const BLOCK_SIZE: BlockSize = BlockSize::DEFAULT;

    /// Checks all values. `section` is where the store is configured, for error messages.
    pub(crate) fn validate(&self, section: &str) -> Result<(), ConfigError> {
        let name = |part: &str| format!("{section}.{part}");
        let address = self.address().map_err(|fault| {
            let text = "is not the URL of a store";
            field(
                &name("url"),
                &format!("{text} ({fault}); write redis://HOST:PORT or rediss://HOST:PORT"),
            )
        })?;
        if address.tls && self.ca_file.is_none() {
            return Err(field(
                &name("ca_file"),
                "is required for a rediss store; name the PEM file with the CA certificate",
            ));
        }
        if !self.allow_link_local && names_link_local(&address.host) {
            return Err(field(
                &name("url"),
                "has a link-local address; set allow_link_local = true if a store listens there",
            ));
        }
        if self.username.is_some() && self.password_file.is_none() {
            return Err(field(&name("password_file"), "is required with username"));
        }
        self.rule().map_err(|fault| field(&name("chunks"), &fault))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_give_host_port_and_database() {
        let address = |url: &str| StoreAddress::parse(url).unwrap();
        let local = address("redis://127.0.0.1:6380/2");
        assert_eq!(
            (local.host.as_str(), local.port, local.database, local.tls),
            ("127.0.0.1", 6380, 2, false)
        );
        assert!(local.is_loopback());
        let remote = address("rediss://cache.example");
        assert_eq!(
            (remote.host.as_str(), remote.port, remote.tls),
            ("cache.example", 6379, true)
        );
        assert!(!remote.is_loopback());
        assert!(address("redis://[::1]:1/").is_loopback());
        for (url, part) in [
            ("http://x:1", "redis://"),
            ("redis://user:secret@x:1", "password_file"),
            ("redis://x:1/two", "database"),
            ("redis:///1", "host"),
        ] {
            let fault = StoreAddress::parse(url).unwrap_err();
            assert!(fault.contains(part) && !fault.contains("secret"), "{url}: {fault}");
        }
    }

    #[test]
    fn invalid_settings_are_rejected_by_name() {
        let check = |change: fn(&mut StoreConfig), part: &str| {
            let mut store = StoreConfig::at("redis://10.0.0.5:6379");
            store.validate("store[0]").unwrap();
            change(&mut store);
            let message = store.validate("store[0]").unwrap_err().to_string();
            assert!(message.contains(part), "{message}");
        };
        check(|store| store.url = "rediss://10.0.0.5".into(), "store[0].ca_file");
        check(|store| store.url = "redis://169.254.169.254".into(), "link-local");
        check(|store| store.chunks = "chunk=0; hash=builtin".into(), "store[0].chunks");
        check(|store| store.username = Some("u".into()), "store[0].password_file");
    }
}
