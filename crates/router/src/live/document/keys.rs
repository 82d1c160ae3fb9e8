//! The hashes of the tenants' keys, and the secrets for their salts.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use cairn_net::security::{Secret, SecretFile};
use serde::{Deserialize, Serialize};

use super::revoked::{Fingerprints, Revoked, fingerprint};
use super::stored::{FORMAT, decode, encode};
use crate::access::key_file;
use crate::access::tenants::{Tenant, derived_secret};
use crate::config::TenantConfig;
use crate::config::tenant::{KEYS_MAX, KeyHash, hash};

/// The format of a document with revoked keys. It needs [`cairn_index::FeatureLevel::KEYS`].
const WITH_REVOKED: u32 = 2;
/// A line is searched for an earlier key up to this length.
const JOINED_BYTES_MAX: usize = 256;

/// The keys of the present version.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Keys {
    format: u32,
    /// Whether this version or an earlier one has had a tenant. Routers then serve only tenants.
    pub had_tenants: bool,
    tenants: BTreeMap<String, TenantKeys>,
    #[serde(default, skip_serializing_if = "Revoked::is_empty")]
    revoked: Revoked,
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
            revoked: Revoked::default(),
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
            let mut keys = Vec::new();
            if let Some(path) = config.key_file().map(|file| directory.join(file)) {
                keys = keys_at(&path, before.hashes(&config.name)).map_err(|problem| wrong(&path, &problem))?;
            }
            let hashes = keys.iter().map(|key| hash(key.value())).chain(config.hashes());
            let mut hashes = Vec::from_iter(hashes.map(Hash));
            hashes.sort();
            hashes.dedup();
            if hashes.len() > KEYS_MAX {
                return Err(format!(
                    "tenant {}: has {} keys, but at most {KEYS_MAX} are allowed; remove those that no client sends",
                    config.name,
                    hashes.len()
                ));
            }
            if let Some(other) = hashes.iter().find_map(|key| owners.insert(key.0, &config.name)) {
                let name = &config.name;
                return Err(format!(
                    "tenant {name}: tenant {other} has the same key; give each tenant its own"
                ));
            }

            // HMAC replaces a key of over 64 bytes by its hash, so such a hash gives away the secret of that key.
            let is_exposed = |secret: &[u8]| config.hashes().any(|key| derived_secret(&key) == secret);
            let own = before.tenants.get(&config.name);
            let own = own.filter(|own| !own.is_given && !is_exposed(&own.secret));
            let secret = match (&config.secret_file, own, keys.first()) {
                (Some(file), ..) => {
                    let path = directory.join(file);
                    let secret = key_file::read(&path).and_then(|content| key_file::secret_in(&content));
                    secret.map_err(|problem| wrong(&path, &problem))?
                }
                (None, Some(own), _) => own.secret.clone(),
                (None, None, Some(first)) if !before.had_tenants && config.keys.is_none() => {
                    derived_secret(first.value())
                }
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

    /// Remembers the keys of the version `before`, and those that were valid `at_routers`, if no tenant has them any longer.
    pub fn remember_revoked(&mut self, before: &Self, at_routers: &[u64]) {
        let valid = HashSet::<u64>::from_iter(self.fingerprints());
        let earlier = before.fingerprints().chain(at_routers.iter().copied());
        self.revoked.add(earlier.filter(|key| !valid.contains(key)));
    }

    /// Drops what only [`cairn_index::FeatureLevel::KEYS`] stores. Returns whether there was any.
    pub fn forget_revoked(&mut self) -> bool {
        !std::mem::take(&mut self.revoked).is_empty()
    }

    /// A digest of the revoked keys; 0 if there are none. A router whose version has another one may admit a revoked key.
    #[must_use]
    pub fn revocations(&self) -> u64 {
        self.revoked.digest()
    }

    /// The keys that tenants have although they were revoked.
    #[must_use]
    pub fn revived(&self) -> Vec<(&str, KeyHash)> {
        let revoked = HashSet::<u64>::from_iter(self.revoked.iter());
        self.all()
            .filter(|(_, key)| revoked.contains(&fingerprint(key)))
            .collect()
    }

    /// Lets the keys of a tenant count as never revoked.
    pub fn readmit(&mut self, tenant: &str) {
        let keys = self.hashes(tenant).iter().map(|key| fingerprint(&key.0)).collect();
        self.revoked.remove(&keys);
    }

    /// Revokes the keys that routers report as revoked, and that a restore has brought back.
    pub fn revoke(&mut self, fingerprints: &[u64]) {
        self.revoked.add(fingerprints.iter().copied());
        let revoked = HashSet::<&u64>::from_iter(fingerprints);
        for own in self.tenants.values_mut() {
            own.hashes.retain(|key| !revoked.contains(&fingerprint(&key.0)));
        }
    }

    /// Up to `count` valid keys, and as many of those that were revoked last.
    pub(crate) fn some_fingerprints(&self, count: usize) -> Fingerprints {
        let mut revoked = Vec::from_iter(self.revoked.iter().rev().take(count));
        revoked.reverse();
        Fingerprints {
            revoked,
            valid: self.fingerprints().take(count).collect(),
        }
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

    /// The keys of a tenant that `other` doesn't give to it.
    #[must_use]
    pub fn beyond(&self, other: &Self, name: &str) -> Vec<KeyHash> {
        let theirs = other.hashes(name);
        let own = self.hashes(name).iter().filter(|key| !theirs.contains(key));
        own.map(|key| key.0).collect()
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
        decode(bytes, WITH_REVOKED).map(|keys| Self { format: FORMAT, ..keys })
    }

    /// The document as it is stored.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let format = if self.revoked.is_empty() { FORMAT } else { WITH_REVOKED };
        encode(&Self { format, ..self.clone() })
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

    fn all(&self) -> impl Iterator<Item = (&str, KeyHash)> {
        let tenants = self.tenants.iter();
        tenants.flat_map(|(name, own)| own.hashes.iter().map(|key| (name.as_str(), key.0)))
    }

    fn fingerprints(&self) -> impl Iterator<Item = u64> {
        self.all().map(|(_, key)| fingerprint(&key))
    }

    fn hashes(&self, name: &str) -> &[Hash] {
        self.tenants.get(name).map_or(&[], |own| &own.hashes)
    }

    /// The start of the next version's keys.
    fn without_tenants(&self, next: &[TenantConfig]) -> Self {
        Self {
            had_tenants: self.had_tenants || !next.is_empty(),
            revoked: self.revoked.clone(),
            ..Self::default()
        }
    }
}

fn random_secret() -> Vec<u8> {
    rand::random::<[u8; 32]>().to_vec()
}

/// An empty file revokes all keys. A missing file doesn't, because this may be the wrong workstation.
fn keys_at(path: &Path, before: &[Hash]) -> Result<Vec<Secret>, String> {
    let remedy = "To revoke the tenant's keys, empty the file or delete the [[tenant]]";
    let file = SecretFile::parse(&key_file::read(path).map_err(|problem| format!("{problem}. {remedy}"))?);
    match (file.warning(path), file.secrets.len()) {
        (Some(fault), 0) => return Err(format!("{}; {}", fault.problem, fault.remedy)),
        (warning, _) => warning.into_iter().for_each(cairn_telemetry::ConfigWarning::report),
    }

    // `>>` joins two keys if the file has no last line end.
    let lines = Vec::from_iter(file.secrets.iter().map(|key| Hash(hash(key.value()))));
    let gone = Vec::from_iter(before.iter().filter(|key| !lines.contains(key)));
    let is_joined = |key: &[u8]| {
        let mut starts = (1..key.len().min(JOINED_BYTES_MAX)).map(|end| Hash(hash(&key[..end])));
        !gone.is_empty() && !before.contains(&Hash(hash(key))) && starts.any(|start| gone.contains(&&start))
    };
    if file.secrets.iter().any(|key| is_joined(key.value())) {
        return Err("a line begins with a present key and goes on; give each key a line of its own".into());
    }
    Ok(file.secrets)
}
