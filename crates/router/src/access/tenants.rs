//! Tenants: identifies a request's tenant by its API key, and derives the salt that separates the tenants' caches.

use std::path::Path;
use std::sync::Arc;

use cairn_net::security::{CredentialFiles, Credentials, Reloaded, equals_secret};
use hmac::{Hmac, Mac};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use crate::access::key_file;
use crate::config::TenantConfig;
use crate::error::ApiError;
use crate::pipeline::send::headers::{API_KEY, bearer_token};

/// Maximum number of API keys of a tenant. A rotation needs two.
const KEYS_MAX: usize = 8;

/// SHA-256 of an API key.
type KeyHash = [u8; 32];

/// All tenants. If there are none, all clients share their caches.
#[derive(Default)]
pub(crate) struct Tenants {
    all: Vec<Tenant>,
    /// Those of `tenants_file`.
    listed: Option<Reloaded<TenantList>>,
    in_use: Arc<Mutex<Vec<Vec<KeyHash>>>>,
}

struct Tenant {
    config: Arc<TenantConfig>,
    keys: Reloaded<TenantFiles>,
}

/// What a tenant's files contain.
struct Keys {
    /// Compared in constant time with the key of a request.
    hashes: Vec<KeyHash>,
    /// The key that salts are derived with.
    secret: Vec<u8>,
}

/// The files of one tenant.
struct TenantFiles {
    config: TenantConfig,
    /// Position of the tenant.
    at: usize,
    /// The keys in force by tenant, so that no two tenants get the same one.
    in_use: Arc<Mutex<Vec<Vec<KeyHash>>>>,
}

/// A file of `[[tenant]]` sections, with the files that these name.
struct TenantList {
    path: std::path::PathBuf,
    /// The tenants of the router's own configuration.
    names: Vec<String>,
    in_use: Arc<Mutex<Vec<Vec<KeyHash>>>>,
}

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Sections {
    #[serde(default)]
    tenant: Vec<TenantConfig>,
}

impl TenantList {
    fn invalid(&self, problem: impl ToString) -> TenantError {
        TenantError {
            tenant: "list".into(),
            path: self.path.clone(),
            problem: problem.to_string(),
        }
    }
}

impl CredentialFiles for TenantList {
    type Content = Vec<(TenantConfig, <TenantFiles as CredentialFiles>::Content)>;
    type Value = Vec<(Arc<TenantConfig>, Keys)>;
    type Error = TenantError;

    fn read(&self) -> Result<Self::Content, TenantError> {
        let mut text = String::new();
        let file = std::fs::File::open(&self.path).map_err(|error| self.invalid(error))?;
        let read = std::io::Read::read_to_string(&mut std::io::Read::take(file, 4 << 20), &mut text);
        read.map_err(|error| self.invalid(error))?;
        let text = text.trim_start_matches('\u{feff}');
        // The library's own text quotes the line, which may hold a key by mistake.
        let sections: Sections = toml::from_str(text).map_err(|error| {
            let before = text.bytes().take(error.span().map_or(0, |span| span.start));
            let line = 1 + before.filter(|byte| *byte == b'\n').count();
            self.invalid(format!("line {line}: {}", error.message()))
        })?;
        let with_keys = |config: TenantConfig| {
            let files = TenantFiles {
                config,
                at: 0,
                in_use: Arc::default(),
            };
            files.read().map(|keys| (files.config, keys))
        };
        sections.tenant.into_iter().map(with_keys).collect()
    }

    fn parse(&self, content: &Self::Content) -> Result<Self::Value, TenantError> {
        let mut keys = self.in_use.lock()[..self.names.len()].to_vec();
        keys.resize(self.names.len() + content.len(), Vec::new());
        let (in_use, mut names) = (Arc::new(Mutex::new(keys)), self.names.clone());
        let mut all = Vec::new();
        for (config, keys) in content {
            if names.contains(&config.name) {
                return Err(self.invalid(format!("two tenants have the name {}; use another one", config.name)));
            }
            let files = TenantFiles {
                config: config.clone(),
                at: names.len(),
                in_use: in_use.clone(),
            };
            names.push(config.name.clone());
            all.push((Arc::new(config.clone()), files.parse(keys)?));
        }
        self.in_use.lock().clone_from(&in_use.lock());
        Ok(all)
    }

    fn describe(&self, all: &Self::Value) -> String {
        format!("list of tenants; number of tenants: {}", all.len())
    }
}

/// A tenant's file can't be used.
#[derive(Debug, thiserror::Error)]
#[error("tenant {tenant}: {}: {problem}", path.display())]
pub(crate) struct TenantError {
    tenant: String,
    path: std::path::PathBuf,
    problem: String,
}

impl TenantFiles {
    fn invalid(&self, path: &Path, problem: impl Into<String>) -> TenantError {
        TenantError {
            tenant: self.config.name.clone(),
            path: path.to_path_buf(),
            problem: problem.into(),
        }
    }
}

impl CredentialFiles for TenantFiles {
    /// The API keys, and the secret if it has a file.
    type Content = (Vec<u8>, Option<Vec<u8>>);
    type Value = Keys;
    type Error = TenantError;

    fn read(&self) -> Result<Self::Content, TenantError> {
        let read = |path: &Path| key_file::read(path).map_err(|problem| self.invalid(path, problem));
        let secret = self.config.secret_file.as_deref().map(read).transpose()?;
        Ok((read(&self.config.api_key_file)?, secret))
    }

    fn parse(&self, (keys, secret): &Self::Content) -> Result<Keys, TenantError> {
        let invalid = |problem: String| self.invalid(&self.config.api_key_file, problem);
        let keys = keys.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
        let keys: Vec<&[u8]> = keys.filter(|key| !key.is_empty()).collect();
        if keys.len() > KEYS_MAX {
            let lines = keys.len();
            return Err(invalid(format!(
                "has {lines} keys, but at most {KEYS_MAX} are allowed; remove those that no client sends"
            )));
        }
        let hashes: Vec<KeyHash> = keys.iter().map(|key| Sha256::digest(key).into()).collect();
        let mut in_use = self.in_use.lock();
        let others = in_use.iter().enumerate().filter(|(at, _)| *at != self.at);
        if others
            .flat_map(|(_, others)| others)
            .any(|other| hashes.contains(other))
        {
            return Err(invalid(
                "another tenant has the same key; give each tenant its own".into(),
            ));
        }
        in_use[self.at].clone_from(&hashes);
        let secret = match secret {
            Some(secret) => secret.clone(),
            None => hmac(keys.first().copied().unwrap_or_default(), b"cairn tenant secret"),
        };
        Ok(Keys { hashes, secret })
    }

    fn describe(&self, keys: &Keys) -> String {
        format!(
            "API keys of tenant {}; number of keys: {}",
            self.config.name,
            keys.hashes.len()
        )
    }
}

impl Tenants {
    /// Reads the files of all tenants, and again when they change, as long as `credentials` are watched.
    pub(crate) fn load(config: &[TenantConfig], credentials: &Credentials) -> Result<Self, TenantError> {
        let in_use = Arc::new(Mutex::new(vec![Vec::new(); config.len()]));
        let mut all: Vec<Tenant> = Vec::new();
        for (at, tenant) in config.iter().enumerate() {
            let files = TenantFiles {
                config: tenant.clone(),
                at,
                in_use: in_use.clone(),
            };
            if all.iter().any(|other| other.config.name == tenant.name) {
                return Err(files.invalid(
                    &tenant.api_key_file,
                    "another tenant has the same name; use another one",
                ));
            }
            let keys = Reloaded::load(files)?;
            credentials.watch_files(&keys);
            all.push(Tenant {
                config: Arc::new(tenant.clone()),
                keys,
            });
        }
        Ok(Self {
            all,
            listed: None,
            in_use,
        })
    }

    /// Adds the tenants in a file, and follows its changes. Clients then need a key, even while it lists none.
    pub(crate) fn with_file(mut self, path: &str, credentials: &Credentials) -> Result<Self, TenantError> {
        if !path.is_empty() {
            let listed = Reloaded::load(TenantList {
                path: path.into(),
                names: self.all.iter().map(|tenant| tenant.config.name.clone()).collect(),
                in_use: self.in_use.clone(),
            })?;
            credentials.watch_files(&listed);
            self.listed = Some(listed);
        }
        Ok(self)
    }

    /// Whether every client has to be a tenant.
    pub(crate) fn are_required(&self) -> bool {
        !self.all.is_empty() || self.listed.is_some()
    }

    /// The salt of a request's block keys: the client's own if there are no tenants, else one that only this tenant can
    /// get. Also returns the tenant, whose salt replaces the one in the request body.
    pub(crate) fn salt(
        &self,
        headers: &http::HeaderMap,
        client_salt: Option<&str>,
    ) -> Result<(String, Option<Arc<TenantConfig>>), ApiError> {
        if !self.are_required() {
            return Ok((client_salt.unwrap_or_default().to_string(), None));
        }
        // Some clients of Anthropic's API send both, and only one is meant.
        let sent = [bearer_token(headers), headers.get(API_KEY).map(|key| key.as_bytes())];
        let sent = sent.map(|key| -> KeyHash { Sha256::digest(key.unwrap_or_default()).into() });
        let mut found = None;
        // Compares all, so that the duration doesn't reveal which tenant has a similar key.
        let mut compare = |config: &Arc<TenantConfig>, keys: &Keys| {
            let is_sent = |key: &KeyHash| sent.iter().fold(false, |found, sent| found | equals_secret(key, sent));
            if keys.hashes.iter().fold(false, |found, key| found | is_sent(key)) {
                found = Some((Arc::clone(config), keys.secret.clone()));
            }
        };
        for tenant in &self.all {
            compare(&tenant.config, &tenant.keys.current());
        }
        if let Some(listed) = &self.listed {
            listed.current().iter().for_each(|(config, keys)| compare(config, keys));
        }
        let Some((tenant, secret)) = found else {
            return Err(ApiError::new(
                http::StatusCode::UNAUTHORIZED,
                "authentication_error",
                "invalid_api_key",
                "the API key is missing or unknown; send the key of your tenant as `Authorization: Bearer` or `x-api-key`",
            ));
        };
        Ok((
            hex(&hmac(&secret, client_salt.unwrap_or_default().as_bytes())),
            Some(tenant),
        ))
    }
}

fn hmac(secret: &[u8], text: &[u8]) -> Vec<u8> {
    let mut mac = <Hmac<Sha256> as Mac>::new_from_slice(secret).expect("HMAC accepts keys of any length");
    mac.update(text);
    mac.finalize().into_bytes().to_vec()
}

fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    bytes
        .iter()
        .fold(String::with_capacity(bytes.len() * 2), |mut text, byte| {
            let _ = write!(text, "{byte:02x}");
            text
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A tenant with one API key.
    fn tenant(dir: &Path, name: &str) -> TenantConfig {
        let path = dir.join(name);
        std::fs::write(&path, format!("key-of-{name}\n")).unwrap();
        TenantConfig {
            name: name.into(),
            api_key_file: path,
            secret_file: None,
            weight: 1,
            highest_class: 0,
        }
    }

    /// The salt and the tenant's name.
    fn salt(tenants: &Tenants, key: &str, salt: Option<&str>) -> Result<(String, String), ApiError> {
        let mut headers = http::HeaderMap::new();
        headers.insert("authorization", format!("Bearer {key}").parse().unwrap());
        let (salt, tenant) = tenants.salt(&headers, salt)?;
        Ok((salt, tenant.unwrap().name.clone()))
    }

    #[test]
    fn file_of_tenants_is_followed_and_a_broken_one_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tenants.toml");
        let section = |name| {
            let key_file = tenant(dir.path(), name).api_key_file;
            format!(
                "[[tenant]]\r\nname = '{name}'\r\napi_key_file = '{}'\r\n",
                key_file.display()
            )
        };
        std::fs::write(&path, "").unwrap();
        let credentials = Credentials::default();
        let tenants = Tenants::load(&[tenant(dir.path(), "a")], &credentials).unwrap();
        let tenants = tenants.with_file(path.to_str().unwrap(), &credentials).unwrap();
        let known_with = |text: String| {
            std::fs::write(&path, text).unwrap();
            tenants.listed.as_ref().unwrap().read_again();
            ["a", "b", "c"].map(|name| salt(&tenants, &format!("key-of-{name}"), None).is_ok())
        };
        assert_eq!(known_with(format!("\u{feff}{}", section("b"))), [true, true, false]);
        assert_eq!(known_with(section("c") + "wieght = 2"), [true, true, false]);
        assert_eq!(known_with(section("c") + &section("a")), [true, true, false]);
        assert_eq!(known_with(section("c") + "weight = 2"), [true, false, true]);
    }

    #[test]
    fn two_tenants_never_get_the_same_salt() {
        let dir = tempfile::tempdir().unwrap();
        let configured = ["a", "b"].map(|name| tenant(dir.path(), name));
        let tenants = Tenants::load(&configured, &Credentials::default()).unwrap();
        let salt = |key: &str, client_salt: Option<&str>| salt(&tenants, key, client_salt);
        let a = salt("key-of-a", Some("s")).unwrap();
        assert_eq!(a, salt("key-of-a", Some("s")).unwrap());
        assert_eq!(a.1, "a");
        assert_ne!(a, salt("key-of-b", Some("s")).unwrap());
        assert_ne!(a, salt("key-of-a", None).unwrap());
        assert_eq!(salt("key-of-c", None).unwrap_err().code, "invalid_api_key");
        let mut headers = http::HeaderMap::new();
        headers.insert("authorization", "bearer another".parse().unwrap());
        headers.insert(API_KEY, "key-of-a".parse().unwrap());
        assert_eq!(
            tenants.salt(&headers, Some("s")).unwrap().0,
            a.0,
            "a client of Anthropic's API"
        );
        let (salt, tenant) = Tenants::default().salt(&http::HeaderMap::new(), Some("s")).unwrap();
        assert_eq!((salt.as_str(), tenant.is_none()), ("s", true));
    }

    #[test]
    fn both_keys_of_a_rotation_have_the_same_salt() {
        let dir = tempfile::tempdir().unwrap();
        let configured = [tenant(dir.path(), "a")];
        let tenants = Tenants::load(&configured, &Credentials::default()).unwrap();
        let write = |text: &str| {
            std::fs::write(dir.path().join("a"), text).unwrap();
            tenants.all[0].keys.read_again();
        };
        let before = salt(&tenants, "key-of-a", None).unwrap();
        write("key-of-a\nnew-key");
        assert_eq!(salt(&tenants, "key-of-a", None).unwrap(), before);
        assert_eq!(salt(&tenants, "new-key", None).unwrap(), before);
        write("new-key");
        assert_eq!(salt(&tenants, "key-of-a", None).unwrap_err().code, "invalid_api_key");
        salt(&tenants, "new-key", None).unwrap();
        write(&"key\n".repeat(KEYS_MAX + 1));
        salt(&tenants, "new-key", None).unwrap();
    }

    #[test]
    fn tenant_keeps_its_key_if_the_new_one_belongs_to_another() {
        let dir = tempfile::tempdir().unwrap();
        let configured = ["a", "b"].map(|name| tenant(dir.path(), name));
        let tenants = Tenants::load(&configured, &Credentials::default()).unwrap();
        std::fs::write(dir.path().join("b"), "key-of-a").unwrap();
        tenants.all[1].keys.read_again();
        assert_eq!(salt(&tenants, "key-of-a", None).unwrap().1, "a");
        assert_eq!(salt(&tenants, "key-of-b", None).unwrap().1, "b");
        // The key is free once the first tenant has another one.
        std::fs::write(dir.path().join("a"), "new-key").unwrap();
        tenants.all[0].keys.read_again();
        tenants.all[1].keys.read_again();
        assert_eq!(salt(&tenants, "key-of-a", None).unwrap().1, "b");
        assert!(Tenants::load(&[configured[0].clone(), configured[0].clone()], &Credentials::default()).is_err());
    }
}
