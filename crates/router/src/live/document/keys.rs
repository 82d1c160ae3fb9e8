//! The hashes of the tenants' keys, and the secrets for their salts.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;

use cairn_net::security::{Secret, SecretFile};
use serde::{Deserialize, Serialize};

use super::stored::{FORMAT, decode, encode};
use crate::access::key_file;
use crate::access::tenants::{KEYS_MAX, KeyHash, Tenant, derived_secret, hash};
use crate::config::TenantConfig;

/// The keys of the present version.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Keys {
    format: u32,
    /// Whether this version or an earlier one has had a tenant. Routers then serve only tenants.
    pub had_tenants: bool,
    tenants: BTreeMap<String, TenantKeys>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TenantKeys {
    /// SHA-256 of each key, in ascending order.
    hashes: Vec<Hash>,
    #[serde(with = "hex")]
    secret: Vec<u8>,
    /// Whether the secret is from a `secret_file`, which other tenants may share.
    is_given: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Hash(#[serde(with = "hex")] KeyHash);

impl Default for Keys {
    fn default() -> Self {
        Self {
            format: FORMAT,
            had_tenants: false,
            tenants: BTreeMap::new(),
        }
    }
}

impl Keys {
    /// Reads the files of the `tenants`, with relative paths from `directory`. Reports a warning for lines that are no keys.
    ///
    /// A tenant keeps its secret from `before`. The first tenants of a cluster get the secrets that routers derive from files,
    /// so that their caches stay. Later ones get random secrets, so that no tenant inherits the caches of a deleted one.
    ///
    /// # Errors
    /// The first file that can't be used, and what to do.
    pub fn read(tenants: &[TenantConfig], directory: &Path, before: &Self) -> Result<Self, String> {
        let mut next = before.without_tenants(tenants);
        let mut owners = HashMap::new();
        for config in tenants {
            let wrong = |path: &Path, problem: &str| format!("tenant {}: {}: {problem}", config.name, path.display());
            let path = directory.join(&config.api_key_file);
            let keys = keys_at(&path).map_err(|problem| wrong(&path, &problem))?;
            let mut hashes = Vec::from_iter(keys.iter().map(|key| Hash(hash(key.value()))));
            hashes.sort();
            hashes.dedup();
            if let Some(other) = hashes.iter().find_map(|key| owners.insert(key.0, &config.name)) {
                return Err(wrong(
                    &path,
                    &format!("tenant {other} has the same key; give each tenant its own"),
                ));
            }

            let own = before.tenants.get(&config.name).filter(|own| !own.is_given);
            let secret = match (&config.secret_file, own, keys.first()) {
                (Some(file), ..) => {
                    let path = directory.join(file);
                    let secret = key_file::read(&path).and_then(|content| key_file::secret_in(&content));
                    secret.map_err(|problem| wrong(&path, &problem))?
                }
                (None, Some(own), _) => own.secret.clone(),
                (None, None, Some(first)) if !before.had_tenants => derived_secret(first.value()),
                (None, None, _) => random_secret(),
            };
            let is_given = config.secret_file.is_some();
            next.tenants.insert(
                config.name.clone(),
                TenantKeys {
                    hashes,
                    secret,
                    is_given,
                },
            );
        }
        Ok(next)
    }

    /// The keys for a rollback from the `present` tenants to the `restored` ones. They are the present keys, so a tenant that was
    /// deleted has none. A tenant stops sharing a secret that its restored section doesn't name.
    #[must_use]
    pub fn kept_for(&self, present: &[TenantConfig], restored: &[TenantConfig]) -> Self {
        let files = HashMap::<_, _>::from_iter(present.iter().map(|tenant| (&tenant.name, &tenant.secret_file)));
        let mut next = self.without_tenants(restored);
        for tenant in restored {
            let Some(mut own) = self.tenants.get(&tenant.name).cloned() else {
                continue;
            };
            if own.is_given && files.get(&tenant.name) != Some(&&tenant.secret_file) {
                (own.secret, own.is_given) = (random_secret(), false);
            }
            next.tenants.insert(tenant.name.clone(), own);
        }
        next
    }

    /// Gives a new secret to each tenant that has none of its keys from a restored `backup`. Its name may have been given to
    /// another tenant since.
    pub fn distrust(&mut self, backup: &Self) {
        for (name, own) in self.tenants.iter_mut().filter(|(_, own)| !own.is_given) {
            if !backup.hashes(name).iter().any(|key| own.hashes.contains(key)) {
                own.secret = random_secret();
            }
        }
    }

    /// How many keys a tenant has.
    #[must_use]
    pub fn count(&self, name: &str) -> usize {
        self.hashes(name).len()
    }

    /// How many keys of a tenant `other` lacks.
    #[must_use]
    pub fn count_beyond(&self, other: &Self, name: &str) -> usize {
        let theirs = other.hashes(name);
        self.hashes(name).iter().filter(|key| !theirs.contains(key)).count()
    }

    /// Whether a tenant is in both, with different secrets.
    #[must_use]
    pub fn secret_differs(&self, other: &Self, name: &str) -> bool {
        let both = self.tenants.get(name).zip(other.tenants.get(name));
        both.is_some_and(|(own, theirs)| own.secret != theirs.secret)
    }

    /// Reads a stored document.
    ///
    /// # Errors
    /// It is damaged, or from a later release.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        decode(bytes)
    }

    /// The document as it is stored.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Removes each key that `later` doesn't give to the same tenant.
    pub(crate) fn revoke_by(&mut self, later: &Self) {
        for (name, own) in &mut self.tenants {
            own.hashes.retain(|key| later.hashes(name).contains(key));
        }
    }

    /// Those of the `sections` that have a key.
    pub(crate) fn tenants_of(&self, sections: &[TenantConfig]) -> Vec<Tenant> {
        let with_keys = |config: &TenantConfig| {
            let own = self.tenants.get(&config.name).filter(|own| !own.hashes.is_empty())?;
            Some(Tenant {
                config: Arc::new(config.clone()),
                keys: own.hashes.iter().map(|key| key.0).collect(),
                secret: own.secret.clone(),
            })
        };
        sections.iter().filter_map(with_keys).collect()
    }

    fn hashes(&self, name: &str) -> &[Hash] {
        self.tenants.get(name).map_or(&[], |own| &own.hashes)
    }

    /// The start of the next version's keys.
    fn without_tenants(&self, next: &[TenantConfig]) -> Self {
        Self {
            had_tenants: self.had_tenants || !next.is_empty(),
            ..Self::default()
        }
    }
}

fn random_secret() -> Vec<u8> {
    rand::random::<[u8; 32]>().to_vec()
}

/// An empty file revokes all keys. A missing file doesn't, because this may be the wrong workstation.
fn keys_at(path: &Path) -> Result<Vec<Secret>, String> {
    let remedy = "To revoke the tenant's keys, empty the file or delete the [[tenant]]";
    let file = SecretFile::parse(&key_file::read(path).map_err(|problem| format!("{problem}. {remedy}"))?);
    match (file.warning(path), file.secrets.len()) {
        (Some(fault), 0) => return Err(format!("{}; {}", fault.problem, fault.remedy)),
        (_, count) if count > KEYS_MAX => {
            return Err(format!(
                "has {count} keys, but at most {KEYS_MAX} are allowed; remove those that no client sends"
            ));
        }
        (warning, _) => warning.into_iter().for_each(cairn_telemetry::ConfigWarning::report),
    }
    Ok(file.secrets)
}
