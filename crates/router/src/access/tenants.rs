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
}

struct Tenant {
    name: String,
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
            if all.iter().any(|other| other.name == tenant.name) {
                return Err(files.invalid(
                    &tenant.api_key_file,
                    "another tenant has the same name; use another one",
                ));
            }
            let keys = Reloaded::load(files)?;
            credentials.watch_files(&keys);
            all.push(Tenant {
                name: tenant.name.clone(),
                keys,
            });
        }
        Ok(Self { all })
    }

    /// The name of a tenant that [`Tenants::salt`] returned; empty without one.
    pub(crate) fn name(&self, tenant: Option<usize>) -> &str {
        tenant
            .and_then(|tenant| self.all.get(tenant))
            .map_or("", |tenant| &tenant.name)
    }

    /// The salt of a request's block keys: the client's own if there are no tenants, else one that only this tenant can
    /// get. Also returns the tenant, whose salt replaces the one in the request body.
    pub(crate) fn salt(
        &self,
        headers: &http::HeaderMap,
        client_salt: Option<&str>,
    ) -> Result<(String, Option<usize>), ApiError> {
        if self.all.is_empty() {
            return Ok((client_salt.unwrap_or_default().to_string(), None));
        }
        // Some clients of Anthropic's API send both, and only one is meant.
        let sent = [bearer_token(headers), headers.get(API_KEY).map(|key| key.as_bytes())];
        let sent = sent.map(|key| -> KeyHash { Sha256::digest(key.unwrap_or_default()).into() });
        let all = self.all.iter().enumerate();
        // Compares all, so that the duration doesn't reveal which tenant has a similar key.
        let found = all.fold(None, |found, (at, tenant)| {
            let keys = tenant.keys.current();
            let is_sent = |key: &KeyHash| sent.iter().fold(false, |found, sent| found | equals_secret(key, sent));
            let is_found = keys.hashes.iter().fold(false, |found, key| found | is_sent(key));
            if is_found { Some((at, keys)) } else { found }
        });
        let Some((at, keys)) = found else {
            return Err(ApiError::new(
                http::StatusCode::UNAUTHORIZED,
                "authentication_error",
                "invalid_api_key",
                "the API key is missing or unknown; send the key of your tenant as `Authorization: Bearer` or `x-api-key`",
            ));
        };
        Ok((
            hex(&hmac(&keys.secret, client_salt.unwrap_or_default().as_bytes())),
            Some(at),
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
        }
    }

    fn salt(tenants: &Tenants, key: &str, salt: Option<&str>) -> Result<(String, Option<usize>), ApiError> {
        let mut headers = http::HeaderMap::new();
        headers.insert("authorization", format!("Bearer {key}").parse().unwrap());
        tenants.salt(&headers, salt)
    }

    #[test]
    fn two_tenants_never_get_the_same_salt() {
        let dir = tempfile::tempdir().unwrap();
        let configured = ["a", "b"].map(|name| tenant(dir.path(), name));
        let tenants = Tenants::load(&configured, &Credentials::default()).unwrap();
        let salt = |key: &str, client_salt: Option<&str>| salt(&tenants, key, client_salt);
        let a = salt("key-of-a", Some("s")).unwrap();
        assert_eq!(a, salt("key-of-a", Some("s")).unwrap());
        assert_eq!(tenants.name(a.1), "a");
        assert_ne!(a, salt("key-of-b", Some("s")).unwrap());
        assert_ne!(a, salt("key-of-a", None).unwrap());
        assert_eq!(salt("key-of-c", None).unwrap_err().code, "invalid_api_key");
        let mut headers = http::HeaderMap::new();
        headers.insert("authorization", "bearer another".parse().unwrap());
        headers.insert(API_KEY, "key-of-a".parse().unwrap());
        assert_eq!(
            tenants.salt(&headers, Some("s")).unwrap(),
            a,
            "a client of Anthropic's API"
        );
        assert_eq!(
            Tenants::default().salt(&http::HeaderMap::new(), Some("s")).unwrap(),
            ("s".into(), None)
        );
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
        assert_eq!(salt(&tenants, "key-of-a", None).unwrap().1, Some(0));
        assert_eq!(salt(&tenants, "key-of-b", None).unwrap().1, Some(1));
        // The key is free once the first tenant has another one.
        std::fs::write(dir.path().join("a"), "new-key").unwrap();
        tenants.all[0].keys.read_again();
        tenants.all[1].keys.read_again();
        assert_eq!(salt(&tenants, "key-of-a", None).unwrap().1, Some(1));
        assert!(Tenants::load(&[configured[0].clone(), configured[0].clone()], &Credentials::default()).is_err());
    }
}
