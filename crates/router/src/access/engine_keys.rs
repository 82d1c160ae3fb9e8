//! API keys of engines, for requests that the router sends on its own behalf or for tenants, and to check other clients.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use cairn_net::security::{CredentialFiles, Credentials, Reloaded, Secret, SecretFile, equals_secret};
use cairn_telemetry::ConfigWarning;
use http::{HeaderMap, HeaderValue};

use crate::access::key_file;
use crate::config::Config;
use crate::headers::sent_keys;

const SCHEME: &[u8] = b"Bearer ";

/// The keys of all engines.
#[derive(Clone, Default)]
pub(crate) struct EngineKeys {
    by_url: HashMap<String, EngineKey>,
    /// The key for engines that have no separate key.
    default: EngineKey,
    admin: EngineKey,
}

/// The key of one engine, as the `authorization` header of a request. The key is reloaded when the file changes.
#[derive(Clone, Default)]
pub(crate) struct EngineKey(Option<Reloaded<KeyFile>>);

/// A file with the key of one or all engines.
struct KeyFile {
    /// The configuration field that names the file.
    field: String,
    path: PathBuf,
    has_had_key: AtomicBool,
}

/// A key file can't be used.
#[derive(Debug, thiserror::Error)]
#[error("{field}: {problem}")]
pub(crate) struct EngineKeyError {
    /// The field that names the file.
    pub field: String,
    /// The file, the fault, and the remedy.
    pub problem: String,
}

impl EngineKeys {
    /// Reads the configured files, and again after each change, as long as `credentials` are watched.
    ///
    /// # Errors
    /// A file can't be used.
    pub(crate) fn load(config: &Config, credentials: &Credentials) -> Result<Self, EngineKeyError> {
        let load = |field: String, path: &str| {
            if path.is_empty() {
                return Ok(EngineKey::default());
            }
            let key = Reloaded::load(KeyFile {
                field,
                path: path.into(),
                has_had_key: AtomicBool::new(false),
            })?;
            credentials.watch_files(&key);
            Ok(EngineKey(Some(key)))
        };
        let mut by_url = HashMap::new();
        for (i, engine) in config.engine.iter().enumerate() {
            let key = load(format!("engine[{i}].api_key_file"), &engine.api_key_file)?;
            if key.0.is_some() {
                by_url.insert(engine.url.trim_end_matches('/').to_string(), key);
            }
        }
        Ok(Self {
            by_url,
            default: load("engine_api_key_file".into(), &config.engine_api_key_file)?,
            admin: load("engine_admin_key_file".into(), &config.engine_admin_key_file)?,
        })
    }

    /// The key with which the engine at `url` loads adapters.
    pub(crate) fn admin_of(&self, url: &str) -> EngineKey {
        match self.admin.0 {
            Some(_) => self.admin.clone(),
            None => self.of(url),
        }
    }

    /// Whether a client has sent the key of any engine.
    pub(crate) fn is_any_sent(&self, headers: &HeaderMap) -> bool {
        self.default.is_sent(headers) || self.by_url.values().any(|key| key.is_sent(headers))
    }

    /// Whether some engine has a key of its own.
    pub(crate) fn may_differ(&self) -> bool {
        !self.by_url.is_empty()
    }

    /// The key of the engine at `url`.
    pub(crate) fn of(&self, url: &str) -> EngineKey {
        self.by_url.get(url).unwrap_or(&self.default).clone()
    }
}

impl EngineKey {
    /// The header for the next request; `None` without a key.
    pub(crate) fn header(&self) -> Option<HeaderValue> {
        Option::clone(&self.0.as_ref()?.current())
    }

    /// Whether the engine has a file for its key.
    pub(crate) fn exists(&self) -> bool {
        self.0.is_some()
    }

    /// Whether a client has sent this key.
    pub(crate) fn is_sent(&self, headers: &HeaderMap) -> bool {
        let Some(header) = self.header() else { return false };
        let key = &header.as_bytes()[SCHEME.len()..];
        sent_keys(headers).iter().any(|sent| equals_secret(key, sent))
    }
}

impl KeyFile {
    fn invalid(&self, problem: &str) -> EngineKeyError {
        EngineKeyError {
            field: self.field.clone(),
            problem: format!("{}: {problem}", self.path.display()),
        }
    }
}

impl CredentialFiles for KeyFile {
    type Content = Vec<u8>;
    type Value = Option<HeaderValue>;
    type Error = EngineKeyError;

    fn read(&self) -> Result<Vec<u8>, EngineKeyError> {
        key_file::read(&self.path).map_err(|problem| self.invalid(&problem))
    }

    fn parse(&self, content: &Vec<u8>) -> Result<Option<HeaderValue>, EngineKeyError> {
        let key = Secret::first_to_send(content);
        let Some(key) = key.map_err(|problem| self.invalid(&problem))? else {
            // A file that becomes empty is probably being replaced.
            if self.has_had_key.load(Ordering::Relaxed) {
                return Err(self.invalid("is empty; write the key into it"));
            }
            let problem = "is empty at start, so no key is sent or accepted until it has one";
            let remedy = "write the engine's key into it, or remove the setting";
            ConfigWarning::new(&self.field, problem, remedy).report();
            return Ok(None);
        };
        let mut value = HeaderValue::from_bytes(&[SCHEME, key].concat())
            .map_err(|_| self.invalid("has a key with control characters; remove them"))?;
        // Keeps the key out of logs.
        value.set_sensitive(true);
        self.has_had_key.store(true, Ordering::Relaxed);
        ConfigWarning::withdraw(&self.field);
        Ok(Some(value))
    }

    fn describe(&self, _key: &Option<HeaderValue>) -> String {
        format!("API key of engines ({})", self.field)
    }
}
