//! Tenants: identifies a request's tenant by its API key, and derives the salt that separates the tenants' caches.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use cairn_net::security::Secret;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::rule::{Access, Clients};
use crate::config::TenantConfig;
use crate::config::tenant::{KeyHash, hash};
use crate::error::ApiError;
use crate::headers::sent_keys;
use crate::pages::keys;

/// A tenant with at least one valid key.
#[derive(Clone)]
pub(crate) struct Tenant {
    pub config: Arc<TenantConfig>,
    pub keys: Vec<KeyHash>,
    /// The key that salts are derived with.
    pub secret: Vec<u8>,
}

/// When a key was last used. It outlasts changes of the tenants.
struct KeyUse {
    /// Times in seconds since the Unix epoch.
    known_since_s: u64,
    /// 0: never.
    last_s: AtomicU64,
}

/// The tenants in force.
#[derive(Default)]
pub(crate) struct Tenants(ArcSwap<Table>);

/// No request reads all tenants.
#[derive(Default)]
struct Table {
    access: Access,
    tenants: Vec<Tenant>,
    /// Positions in `tenants`. A client can't choose a key's hash, so the time of a search tells it nothing.
    by_key: HashMap<KeyHash, (usize, Arc<KeyUse>)>,
    by_name: HashMap<String, usize>,
    /// For each value of `models`, up to two tenants with different secrets.
    by_models: Vec<Vec<usize>>,
}

impl Table {
    /// The valid key that a client has sent, with the position of its tenant.
    fn find(&self, headers: &http::HeaderMap) -> Option<(&KeyHash, usize, &KeyUse)> {
        let sent = sent_keys(headers).map(|key| Secret::readings_of(key).map(hash));
        let known = sent
            .as_flattened()
            .iter()
            .filter_map(|key| self.by_key.get_key_value(key));
        known
            .map(|(key, (at, used))| (key, *at, &**used))
            .max_by_key(|(_, at, _)| *at)
    }
}

impl Tenants {
    /// Replaces the tenants. No two may have the same key.
    pub(crate) fn set(&self, access: Access, tenants: Vec<Tenant>) {
        let (before, known_since_s) = (self.0.load(), now_s());
        let use_of = |key| match before.by_key.get(key) {
            Some((_, used)) => Arc::clone(used),
            None => Arc::new(KeyUse {
                known_since_s,
                last_s: AtomicU64::new(0),
            }),
        };
        let mut by_key = HashMap::new();
        let mut by_name = HashMap::new();
        let mut by_models = BTreeMap::<_, Vec<usize>>::new();
        for (at, tenant) in tenants.iter().enumerate() {
            by_key.extend(tenant.keys.iter().map(|key| (*key, (at, use_of(key)))));
            by_name.insert(tenant.config.name.clone(), at);
            let alike = by_models.entry(&tenant.config.models).or_default();
            if alike.len() < 2 && alike.iter().all(|other| tenants[*other].secret != tenant.secret) {
                alike.push(at);
            }
        }
        let by_models = by_models.into_values().collect();
        self.0.store(Arc::new(Table {
            access,
            tenants,
            by_key,
            by_name,
            by_models,
        }));
    }

    pub(crate) fn access(&self) -> Access {
        self.0.load().access
    }

    pub(crate) fn clients(&self) -> Clients {
        self.access().clients
    }

    /// Whether every client has to be a tenant. Removing the last tenant doesn't open the router to everybody.
    pub(crate) fn are_required(&self) -> bool {
        self.clients() != Clients::Any
    }

    /// Fails while the router waits for the cluster's configuration.
    pub(crate) fn check_known(&self) -> Result<(), ApiError> {
        match self.clients() {
            Clients::Any | Clients::Tenants => Ok(()),
            Clients::Unknown => Err(unknown()),
        }
    }

    /// The number of tenants in force.
    pub(crate) fn count(&self) -> usize {
        self.0.load().tenants.len()
    }

    /// Whether more than one tenant is in force.
    pub(crate) fn are_several(&self) -> bool {
        self.count() > 1
    }

    pub(crate) fn named(&self, name: &str) -> Option<Arc<TenantConfig>> {
        let table = self.0.load();
        table.by_name.get(name).map(|at| Arc::clone(&table.tenants[*at].config))
    }

    /// Whether a tenant with another secret has access to what `own` uses. `grants` says that of a limited tenant's models.
    pub(crate) fn has_rival(&self, own: &TenantConfig, grants: impl Fn(&[String]) -> bool) -> bool {
        let table = self.0.load();
        let own = table.by_name.get(&own.name).map(|at| &table.tenants[*at]);
        let mut others = table.by_models.iter().flatten().map(|at| &table.tenants[*at]);
        others.any(|other| {
            own.is_none_or(|own| own.secret != other.secret) && other.config.models.as_deref().is_none_or(&grants)
        })
    }

    /// The tenants in force.
    pub(crate) fn all(&self) -> Vec<Arc<TenantConfig>> {
        let table = self.0.load();
        table.tenants.iter().map(|tenant| Arc::clone(&tenant.config)).collect()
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
        let table = self.0.load();
        match table.access.clients {
            Clients::Any => return Ok((client_salt.unwrap_or_default().to_string(), None)),
            Clients::Unknown => return Err(unknown()),
            Clients::Tenants => {}
        }

        let Some((_, at, used)) = table.find(headers) else {
            return Err(ApiError::new(
                http::StatusCode::UNAUTHORIZED,
                "authentication_error",
                "invalid_api_key",
                "the API key is missing or unknown; send the key of your tenant as `Authorization: Bearer` or `x-api-key`",
            ));
        };
        // Threads share the key, so it is written only once a second.
        let now_s = now_s();
        if used.last_s.load(Ordering::Relaxed) != now_s {
            used.last_s.store(now_s, Ordering::Relaxed);
        }
        let tenant = &table.tenants[at];
        Ok((
            hex::encode(hmac(&tenant.secret, client_salt.unwrap_or_default().as_bytes())),
            Some(Arc::clone(&tenant.config)),
        ))
    }

    /// The tenant whose key a client has sent, and that key. Admits nobody.
    pub(crate) fn identify(&self, headers: &http::HeaderMap) -> Option<(Arc<TenantConfig>, KeyHash)> {
        let table = self.0.load();
        if table.tenants.is_empty() {
            return None;
        }
        let (key, at, _) = table.find(headers)?;
        Some((Arc::clone(&table.tenants[at].config), *key))
    }

    /// When each key was last used, and since when this router knows that.
    pub(crate) fn key_uses(&self) -> Vec<keys::KeyUse> {
        let table = self.0.load();
        let describe = |(key, (at, used)): (&KeyHash, &(usize, Arc<KeyUse>))| {
            let tenant = &table.tenants[*at].config;
            keys::KeyUse {
                tenant: tenant.name.clone(),
                key: tenant.key_name(key),
                last_used_s: Some(used.last_s.load(Ordering::Relaxed)).filter(|at| *at > 0),
                known_since_s: used.known_since_s,
            }
        };
        table.by_key.iter().map(describe).collect()
    }
}

fn now_s() -> u64 {
    crate::runtime::now_ms() / 1_000
}

fn unknown() -> ApiError {
    let message = "this router follows the cluster's configuration, and has none yet; retry. If this lasts, an operator must run \
                   `cairn apply`, or `cairn doctor`";
    ApiError::unavailable("no_configuration", message)
}

/// The secret of a tenant without a `secret_file`, from its first key.
pub(crate) fn derived_secret(key: &[u8]) -> Vec<u8> {
    hmac(key, b"cairn tenant secret")
}

/// The secret of a tenant with named keys, from the secret of all tenants.
pub(crate) fn secret_by_name(of_all: &[u8], tenant: &str) -> Vec<u8> {
    hmac(of_all, format!("cairn tenant {tenant}").as_bytes())
}

fn hmac(secret: &[u8], text: &[u8]) -> Vec<u8> {
    let mut mac = <Hmac<Sha256> as KeyInit>::new_from_slice(secret).expect("HMAC accepts keys of any length");
    mac.update(text);
    mac.finalize().into_bytes().to_vec()
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn rivals_are_those_of_a_search_among_all_tenants() {
        let mut random = SmallRng::seed_from_u64(1);
        for _ in 0..500 {
            let all = Vec::from_iter((0..random.random_range(1..9)).map(|number: u8| {
                Tenant {
                    config: Arc::new(TenantConfig {
                        models: random
                            .random_bool(0.9)
                            .then(|| vec![random.random_range(0..3).to_string()]),
                        ..TenantConfig::new(&number.to_string(), "key".into())
                    }),
                    keys: vec![hash(&[number])],
                    secret: vec![random.random_range(0..3)],
                }
            }));
            let tenants = Tenants::default();
            tenants.set(Access::default(), all.clone());
            let grants = |models: &[String]| models[0] == "0";
            for own in &all {
                let is_rival =
                    |other: &Tenant| other.secret != own.secret && other.config.models.as_deref().is_none_or(grants);
                assert_eq!(tenants.has_rival(&own.config, grants), all.iter().any(is_rival));
            }
        }
    }
}
