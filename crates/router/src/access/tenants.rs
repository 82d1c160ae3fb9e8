//! Tenants: identifies a request's tenant by its API key, and derives the salt that separates the tenants' caches.

mod files;
mod history;
mod list;
mod roster;
mod saved;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairn_net::security::{Credentials, Reloaded, Secret, equals_secret};

use crate::config::{Config, TenantConfig};
use crate::error::ApiError;
use crate::headers::sent_keys;
use files::TenantFiles;
use history::History;
use roster::{KeyHash, hash, hmac};

/// The tenants that a configuration and its `tenants_file` list at the moment. A file that a router would reject lists none.
#[must_use]
pub fn listed_tenants(config: &Config) -> Vec<TenantConfig> {
    let content = std::fs::read(&config.tenants_file).unwrap_or_default();
    let in_file = list::List::parse(&content).unwrap_or_default().tenants;
    config.tenant.iter().cloned().chain(in_file).collect()
}

/// Whether a router with these settings serves only tenants because it has had some.
#[must_use]
pub fn stays_closed(config: &Config) -> bool {
    History::new(config).keeps_closed()
}

/// All tenants. If there are none, all clients share their caches.
#[derive(Default)]
pub(crate) struct Tenants {
    files: Option<Reloaded<TenantFiles>>,
    is_held: Arc<AtomicBool>,
    history: Option<Arc<History>>,
}

impl Tenants {
    /// Reads the tenants of a configuration and their files, and again after each change, as long as `credentials` are
    /// watched. With a `tenants_file`, clients need a key even while the list is empty.
    ///
    /// # Errors
    /// The first file that can't be used, and what to do. A revoked tenant is no error.
    pub(crate) fn load(config: &Config, credentials: &Credentials) -> Result<Self, String> {
        // A trainer's router can't have tenants.
        if config.training.enabled {
            return Ok(Self::default());
        }
        let history = Arc::new(History::new(config));
        if !config.has_tenants() && config.source_file.is_empty() && !history.keeps_closed() {
            return Ok(Self {
                history: Some(history),
                ..Self::default()
            });
        }

        let files = TenantFiles::new(config, Arc::clone(&history))?;
        let is_held = Arc::clone(&files.is_held);
        let Ok(files) = Reloaded::load(files);
        if let Some(problem) = files.current().problems.first() {
            return Err(problem.clone());
        }
        credentials.watch_files(&files);
        Ok(Self {
            files: Some(files),
            is_held,
            history: Some(history),
        })
    }

    /// From now on, remembers across restarts that the router has had tenants.
    ///
    /// # Errors
    /// The router has tenants, and no place to record that.
    pub(crate) fn keep_history(&self) -> Result<(), String> {
        let Some(history) = &self.history else { return Ok(()) };
        let has_tenants = self.are_required();
        history.begin(has_tenants);
        if has_tenants { history.record() } else { Ok(()) }
    }

    /// Returns a check whether the saved configuration is kept from taking effect.
    pub(crate) fn hold_check(&self) -> impl Fn() -> bool + Send + Sync + use<> {
        let is_held = Arc::clone(&self.is_held);
        move || is_held.load(Ordering::Relaxed)
    }

    /// Whether every client has to be a tenant. Removing the last tenant doesn't open the router to everybody.
    pub(crate) fn are_required(&self) -> bool {
        self.files.as_ref().is_some_and(|files| files.current().is_required)
    }

    /// Whether more than one tenant is in force.
    pub(crate) fn are_several(&self) -> bool {
        self.files
            .as_ref()
            .is_some_and(|files| files.current().tenants.len() > 1)
    }

    /// Whether a tenant with another secret has access to what `own` uses. `grants` says that of a limited tenant's models.
    pub(crate) fn has_rival(&self, own: &TenantConfig, grants: impl Fn(&[String]) -> bool) -> bool {
        let Some(files) = &self.files else { return false };
        let roster = files.current();
        let own = roster.tenants.iter().find(|tenant| tenant.config.name == own.name);
        roster.tenants.iter().any(|other| {
            own.is_none_or(|own| own.secret != other.secret) && other.config.models.as_deref().is_none_or(&grants)
        })
    }

    /// The problems with which a router starts.
    pub(crate) fn tolerated_problems(&self) -> Vec<String> {
        let roster = self.files.as_ref().map(Reloaded::current);
        roster.map_or_else(Vec::new, |roster| roster.tolerated.clone())
    }

    /// The tenants in force.
    pub(crate) fn all(&self) -> Vec<Arc<TenantConfig>> {
        let roster = self.files.as_ref().map(Reloaded::current);
        let tenants = roster.iter().flat_map(|roster| &roster.tenants);
        tenants.map(|tenant| Arc::clone(&tenant.config)).collect()
    }

    /// The only models that a client may see; `None` for all. Fails as a request of that client would.
    pub(crate) fn visible_models(&self, headers: &http::HeaderMap) -> Result<Option<Vec<String>>, ApiError> {
        Ok(self.salt(headers, None)?.1.and_then(|tenant| tenant.models.clone()))
    }

    /// The salt of a request's block keys: the client's own if there are no tenants, else a salt that only this tenant
    /// can get. Also returns the tenant, whose salt replaces the salt in the request body.
    pub(crate) fn salt(
        &self,
        headers: &http::HeaderMap,
        client_salt: Option<&str>,
    ) -> Result<(String, Option<Arc<TenantConfig>>), ApiError> {
        let roster = self.files.as_ref().map(Reloaded::current);
        let Some(roster) = roster.filter(|roster| roster.is_required) else {
            return Ok((client_salt.unwrap_or_default().to_string(), None));
        };
        let sent = sent_keys(headers).map(|key| Secret::readings_of(key).map(hash));
        let sent = sent.as_flattened();
        let mut found = None;
        // Compares all, so that the duration doesn't reveal which tenant has a similar key.
        for tenant in &roster.tenants {
            let is_sent = |key: &KeyHash| sent.iter().fold(false, |found, sent| found | equals_secret(key, sent));
            if tenant.keys.iter().fold(false, |found, key| found | is_sent(key)) {
                found = Some(tenant);
            }
        }
        let Some(tenant) = found else {
            return Err(ApiError::new(
                http::StatusCode::UNAUTHORIZED,
                "authentication_error",
                "invalid_api_key",
                "the API key is missing or unknown; send the key of your tenant as `Authorization: Bearer` or `x-api-key`",
            ));
        };
        Ok((
            hex::encode(hmac(&tenant.secret, client_salt.unwrap_or_default().as_bytes())),
            Some(Arc::clone(&tenant.config)),
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::roster::KEYS_MAX;
    use super::*;
    use crate::headers::API_KEY;

    /// A valid key that ends with `text`.
    fn long(text: &str) -> String {
        format!("{text:0>32}")
    }

    /// A tenant with one API key.
    fn tenant(dir: &Path, name: &str) -> TenantConfig {
        let path = dir.join(name);
        std::fs::write(&path, long(&format!("key-of-{name}"))).unwrap();
        TenantConfig::new(name, path)
    }

    /// The salt and the tenant's name.
    fn salt(tenants: &Tenants, key: &str, salt: Option<&str>) -> Result<(String, String), ApiError> {
        let mut headers = http::HeaderMap::new();
        headers.insert("authorization", format!("Bearer {}", long(key)).parse().unwrap());
        let (salt, tenant) = tenants.salt(&headers, salt)?;
        Ok((salt, tenant.unwrap().name.clone()))
    }

    fn load(configured: &[TenantConfig]) -> Result<Tenants, String> {
        let config = Config {
            tenant: configured.to_vec(),
            ..Config::default()
        };
        Tenants::load(&config, &Credentials::default())
    }

    fn read_again(tenants: &Tenants) {
        tenants.files.as_ref().unwrap().read_again();
    }

    #[test]
    fn invalid_list_adds_no_tenant_but_removes_those_that_it_lacks() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tenants.toml");
        let [a, b, c] = ["a", "b", "c"].map(|name| {
            let key_file = tenant(dir.path(), name).api_key_file;
            format!(
                "[[tenant]]\r\nname = '{name}'\r\napi_key_file = '{}'\r\n",
                key_file.display()
            )
        });
        std::fs::write(&path, "").unwrap();
        let credentials = Credentials::default();
        let config = Config {
            tenant: vec![tenant(dir.path(), "a")],
            tenants_file: path.display().to_string(),
            ..Config::default()
        };
        let tenants = Tenants::load(&config, &credentials).unwrap();
        let known_with = |text: &str| {
            std::fs::write(&path, text).unwrap();
            read_again(&tenants);
            let is_known = |name: &char| salt(&tenants, &format!("key-of-{name}"), None).is_ok();
            (
                "abc".chars().filter(is_known).collect::<String>(),
                credentials.refused().len(),
            )
        };
        for (text, known, refused) in [
            (format!("{b}{c}wieght = 2"), "ab", 1),
            (format!("{c}{}", b.trim_end().trim_end_matches('\'')), "ab", 1),
            ("[[tenant".to_owned(), "ab", 1),
            (format!("{c}wieght = 2"), "a", 1),
            (format!("{c}[[tenant\n{}", b.replace("api", "# api")), "a", 1),
            (format!("{}[[", b.replace("file = ", "file = 'new' # was ")), "a", 1),
            (format!("{c}{a}"), "ac", 1),
            (format!("{c}weight = 2"), "ac", 0),
            (String::new(), "a", 0),
        ] {
            assert_eq!(known_with(&format!("\u{feff}{b}")), ("ab".into(), 0));
            assert_eq!(known_with(&text), (known.into(), refused), "{text}");
        }
    }

    #[test]
    fn keys_follow_their_file_while_the_secret_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let secret = tenant(dir.path(), "secret").api_key_file;
        let configured = [TenantConfig {
            secret_file: Some(secret.clone()),
            ..tenant(dir.path(), "a")
        }];
        let tenants = load(&configured).unwrap();
        let before = salt(&tenants, "key-of-a", None).unwrap();
        std::fs::remove_file(secret).unwrap();
        std::fs::write(dir.path().join("a"), long("new-key")).unwrap();
        read_again(&tenants);
        assert!(salt(&tenants, "key-of-a", None).is_err());
        assert_eq!(salt(&tenants, "new-key", None).unwrap(), before);
    }

    #[test]
    fn two_tenants_never_get_the_same_salt() {
        let dir = tempfile::tempdir().unwrap();
        let configured = ["a", "b"].map(|name| tenant(dir.path(), name));
        let tenants = load(&configured).unwrap();
        let salt = |key: &str, client_salt: Option<&str>| salt(&tenants, key, client_salt);
        let a = salt("key-of-a", Some("s")).unwrap();
        assert_eq!(a, salt("key-of-a", Some("s")).unwrap());
        assert_eq!(a.1, "a");
        assert_ne!(a, salt("key-of-b", Some("s")).unwrap());
        assert_ne!(a, salt("key-of-a", None).unwrap());
        assert_eq!(salt("key-of-c", None).unwrap_err().code, "invalid_api_key");
        let mut headers = http::HeaderMap::new();
        headers.insert("authorization", "bearer another".parse().unwrap());
        headers.insert(API_KEY, long("key-of-a").parse().unwrap());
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
        let tenants = load(&configured).unwrap();
        let write = |text: &str| {
            let lines = Vec::from_iter(text.lines().map(long));
            std::fs::write(dir.path().join("a"), lines.join("\n")).unwrap();
            read_again(&tenants);
        };
        let before = salt(&tenants, "key-of-a", None).unwrap();
        write("key-of-a\nnew-key");
        assert_eq!(salt(&tenants, "key-of-a", None).unwrap(), before);
        assert_eq!(salt(&tenants, "new-key", None).unwrap(), before);
        write("new-key");
        assert_eq!(salt(&tenants, "key-of-a", None).unwrap_err().code, "invalid_api_key");
        salt(&tenants, "new-key", None).unwrap();
        write(&format!("{}new-key", "key\n".repeat(KEYS_MAX)));
        salt(&tenants, "new-key", None).unwrap();
        write(&"key\n".repeat(KEYS_MAX + 1));
        assert!(salt(&tenants, "new-key", None).is_err() && salt(&tenants, "key", None).is_err());
    }

    #[test]
    fn key_in_two_files_stays_with_the_tenant_that_had_it() {
        let dir = tempfile::tempdir().unwrap();
        let configured = ["a", "b"].map(|name| tenant(dir.path(), name));
        let tenants = load(&configured).unwrap();
        std::fs::write(dir.path().join("b"), long("key-of-a")).unwrap();
        read_again(&tenants);
        assert_eq!(salt(&tenants, "key-of-a", None).unwrap().1, "a");
        assert!(salt(&tenants, "key-of-b", None).is_err());
        // The key is free once the first tenant has another key.
        std::fs::write(dir.path().join("a"), long("new-key")).unwrap();
        read_again(&tenants);
        assert_eq!(salt(&tenants, "key-of-a", None).unwrap().1, "b");
        assert!(load(&[configured[0].clone(), configured[0].clone()]).is_err());
    }

    #[test]
    fn only_the_listed_keys_admit_a_client() {
        let dir = tempfile::tempdir().unwrap();
        let configured = [tenant(dir.path(), "a")];
        let [old, first, second, other] = ["old", "first", "second", "other"].map(long);
        let text = format!("Research\n#{old}\n{first} # alice\nAPI_KEY=\"{second}\"\nAPI_KEY=\nHF_TOKEN={other}\n");
        std::fs::write(&configured[0].api_key_file, text).unwrap();
        let tenants = load(&configured).unwrap();
        for key in ["first", "second", &format!("API_KEY=\"{second}\"")] {
            salt(&tenants, key, None).unwrap();
        }
        for other in ["old", &format!("#{old}"), "other", &format!("HF_TOKEN={other}")] {
            assert!(salt(&tenants, other, None).is_err(), "{other}");
        }
    }

    #[test]
    fn revoked_tenant_lets_a_router_start_unlike_a_lost_mount() {
        let dir = tempfile::tempdir().unwrap();
        let mut configured = ["kept", "emptied", "commented", "deleted"].map(|name| tenant(dir.path(), name));
        std::fs::write(&configured[1].api_key_file, "").unwrap();
        std::fs::write(&configured[2].api_key_file, "#key-of-commented").unwrap();
        std::fs::remove_file(&configured[3].api_key_file).unwrap();
        configured[3].secret_file = Some(dir.path().join("deleted.secret"));
        let tenants = load(&configured).unwrap();
        assert_eq!(tenants.all().len(), 1);
        assert_eq!(tenants.tolerated_problems().len(), 3);
        assert!(load(&configured[1..]).unwrap().are_required());
        configured[3].api_key_file = dir.path().join("mount/key");
        assert!(load(&configured).is_err());
    }
}
