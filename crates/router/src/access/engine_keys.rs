//! API keys of engines, for requests that the router sends on its own behalf or for tenants, and to check other clients.

use std::collections::HashMap;
use std::path::PathBuf;

use cairn_net::security::{CredentialFiles, Credentials, FileContent, Reloaded, Secret, SecretFile, equals_secret};
use cairn_telemetry::ConfigWarning;
use http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;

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
    /// The header of the last key that the file has had.
    last: Mutex<Option<HeaderValue>>,
}

/// What a key file means at present.
struct Keys {
    /// A file without a key is probably being replaced, so the router goes on sending the last one.
    header: Option<HeaderValue>,
    /// The keys that admit clients: the file's first, and those of a rotation. A removed key admits nobody.
    admitted: Vec<Vec<u8>>,
    /// Why the file has no key.
    problem: Option<String>,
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
            let Ok(key) = Reloaded::load(KeyFile {
                field: field.clone(),
                path: path.into(),
                last: Mutex::default(),
            });
            if let Some(problem) = key.current().problem.clone() {
                return Err(EngineKeyError { field, problem });
            }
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
        self.0.as_ref()?.current().header.clone()
    }

    /// Whether the engine has a file for its key.
    pub(crate) fn exists(&self) -> bool {
        self.0.is_some()
    }

    /// Whether a client has sent this key.
    pub(crate) fn is_sent(&self, headers: &HeaderMap) -> bool {
        let Some(file) = &self.0 else { return false };
        let sent = sent_keys(headers);
        let is_sent = |key: &Vec<u8>| sent.iter().any(|sent| equals_secret(key, sent));
        file.current().admitted.iter().any(is_sent)
    }
}

impl KeyFile {
    /// Takes the file's first key for the next requests, and returns all keys that admit clients.
    fn accept(&self, content: &FileContent) -> Result<Vec<Vec<u8>>, String> {
        let content = content.as_ref().map_err(String::clone)?;
        let Some(key) = Secret::first_to_send(content)? else {
            if self.last.lock().is_some() {
                return Err("is empty; write the key into it".into());
            }
            let problem = "is empty at start, so no key is sent or accepted until it has one";
            let remedy = "write the engine's key into it, or remove the setting";
            ConfigWarning::new(&self.field, problem, remedy).report();
            return Ok(Vec::new());
        };

        let header = HeaderValue::from_bytes(&[SCHEME, key].concat());
        let mut header = header.map_err(|_| "has a key with control characters; remove them")?;
        // Keeps the key out of logs.
        header.set_sensitive(true);
        *self.last.lock() = Some(header);
        ConfigWarning::withdraw(&self.field);

        if Secret::is_commented(content) {
            let problem = "its only line begins with #, so that line is sent to the engines, but admits no client";
            let remedy = "add the new key. If the key itself begins with #, put it into quotes";
            ConfigWarning::new(&self.field, problem, remedy).costly().report();
            return Ok(Vec::new());
        }
        let listed = SecretFile::parse(content).secrets;
        let further = listed.iter().map(Secret::value).filter(|other| *other != key);
        Ok(std::iter::once(key).chain(further).map(<[u8]>::to_vec).collect())
    }
}

impl CredentialFiles for KeyFile {
    type Content = FileContent;
    type Value = Keys;
    type Error = std::convert::Infallible;

    fn read(&self) -> Result<FileContent, Self::Error> {
        Ok(key_file::read(&self.path))
    }

    fn parse(&self, content: &FileContent) -> Result<Keys, Self::Error> {
        let admitted = self.accept(content);
        let problem = admitted.as_ref().err();
        Ok(Keys {
            header: self.last.lock().clone(),
            problem: problem.map(|problem| format!("{}: {problem}", self.path.display())),
            admitted: admitted.unwrap_or_default(),
        })
    }

    fn describe(&self, _keys: &Keys) -> String {
        format!("API key of engines ({})", self.field)
    }

    fn refused_parts(&self, keys: &Keys) -> Vec<String> {
        Vec::from_iter(keys.problem.iter().map(|problem| format!("{}: {problem}", self.field)))
    }

    fn blank_files(&self, content: &FileContent) -> usize {
        let has_bytes = content.as_ref().is_ok_and(|content| !content.is_empty());
        usize::from(!has_bytes)
    }
}
