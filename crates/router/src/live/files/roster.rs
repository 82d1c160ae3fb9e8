//! Decides which keys are valid, from what the tenants' files contain. Has no I/O.
//!
//! A key is valid only while listed in the tenant's file. A fault can therefore withhold a key, but never keep a
//! revoked key valid.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use cairn_net::security::{FileContent, Secret, SecretFile};
use cairn_telemetry::ConfigWarning;

use crate::access::tenants::{Tenant, derived_secret};
use crate::config::TenantConfig;
use crate::config::tenant::{KEYS_MAX, KeyHash, hash};

/// A tenant's section, and the content of the files named there.
#[derive(Clone, PartialEq)]
pub(super) struct Section {
    pub config: TenantConfig,
    /// Empty if the file was deleted.
    pub keys: Result<SecretFile, String>,
    /// `None` if the first key gives the secret. An error names its file.
    pub secret: Option<FileContent>,
    /// No mistake in such a section keeps a router from starting.
    pub is_of_fleet_file: bool,
}

/// The tenants in force.
#[derive(Default)]
pub(crate) struct Roster {
    pub tenants: Vec<Tenant>,
    /// The files that are refused, each with the reason.
    pub problems: Vec<String>,
    /// Further problems, with which a router starts.
    pub tolerated: Vec<String>,
    /// The warnings about the tenants' files.
    pub warnings: Vec<ConfigWarning>,
}

impl Section {
    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().flat_map(|file| &file.secrets).map(Secret::value)
    }

    fn hashes(&self) -> impl Iterator<Item = KeyHash> {
        self.keys().map(hash).chain(self.config.hashes())
    }

    fn problem_of_keys(&self, problem: &str) -> String {
        let place = self.config.key_file().unwrap_or("keys".as_ref());
        format!("tenant {}: {}: {problem}", self.config.name, place.display())
    }
}

impl Roster {
    /// Builds the next roster from `sections`.
    pub(super) fn next(&self, sections: &[Section]) -> Self {
        let mut next = Self::default();
        let mut names = HashSet::new();
        let (sections, repeated): (Vec<&Section>, Vec<&Section>) =
            sections.iter().partition(|section| names.insert(&section.config.name));
        for section in repeated {
            let problem = "another tenant has the same name; use another one";
            next.problems_of(section).push(section.problem_of_keys(problem));
        }
        let mut listings = HashMap::<KeyHash, usize>::new();
        for key in sections
            .iter()
            .flat_map(|section| section.hashes().collect::<HashSet<_>>())
        {
            *listings.entry(key).or_default() += 1;
        }
        let before: HashMap<&str, &Tenant> = self.tenants.iter().map(|old| (&*old.config.name, old)).collect();
        for section in sections {
            let before = before.get(&*section.config.name).copied();
            let tenant = next.admit(section, before, |key| listings[key] > 1);
            next.tenants.extend(tenant);
        }
        next
    }

    fn problems_of(&mut self, section: &Section) -> &mut Vec<String> {
        if section.is_of_fleet_file {
            &mut self.tolerated
        } else {
            &mut self.problems
        }
    }

    /// The tenant of a section; `None` without a valid key. Records the problems of the tenant's files.
    fn admit(
        &mut self,
        section: &Section,
        before: Option<&Tenant>,
        is_shared: impl Fn(&KeyHash) -> bool,
    ) -> Option<Tenant> {
        let config = &section.config;
        let mut keys: Vec<KeyHash> = section.hashes().collect();
        let listed = keys.len();
        if listed == 0 && section.keys.is_ok() {
            let problem = "is missing or has no key, so the tenant gets status 401; write a key into it, or delete the [[tenant]]";
            // An empty `keys` is no slip.
            if config.key_file().is_some() {
                self.tolerated.push(section.problem_of_keys(problem));
            }
            return None;
        }
        let had = |key: &KeyHash| before.is_some_and(|before| before.keys.contains(key));
        keys.retain(|key| had(key) || (listed <= KEYS_MAX && !is_shared(key)));
        let problem = match &section.keys {
            Err(problem) => Some(problem.clone()),
            Ok(_) if listed > KEYS_MAX => Some(format!(
                "has {listed} keys, but at most {KEYS_MAX} are allowed; remove those that no client sends"
            )),
            Ok(_) => (keys.len() < listed).then(|| "another tenant has the same key; give each tenant its own".into()),
        };
        let problems = self.problems_of(section);
        problems.extend(problem.map(|problem| section.problem_of_keys(&problem)));
        let secret = match &section.secret {
            None => derived_secret(section.keys().find(|key| keys.contains(&hash(key)))?),
            Some(Ok(secret)) => secret.clone(),
            Some(Err(problem)) => {
                problems.push(format!("tenant {}: {problem}", config.name));
                // A secret grants no access, so keeping the previous secret does no harm.
                before?.secret.clone()
            }
        };
        (!keys.is_empty()).then(|| Tenant {
            config: Arc::new(config.clone()),
            keys,
            secret,
        })
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn random_section(random: &mut SmallRng) -> Section {
        let count = [1, 1, 2, KEYS_MAX + 1][random.random_range(0..4)];
        let keys = Vec::from_iter((0..count).map(|_| format!("{:032}", random.random_range(10..22))));
        let keys = SecretFile::parse(keys.join("\n").as_bytes());
        let secret = random.random_bool(0.1).then(|| Err("is empty".to_owned()));
        Section {
            config: TenantConfig {
                secret_file: secret.as_ref().map(|_| "secret".into()),
                ..TenantConfig::new(&random.random_range(0..5).to_string(), "key".into())
            },
            keys: if random.random_bool(0.9) {
                Ok(keys)
            } else {
                Err("is empty".into())
            },
            secret,
            is_of_fleet_file: false,
        }
    }

    #[test]
    fn valid_key_is_listed_and_has_one_tenant_despite_any_fault() {
        let mut random = SmallRng::seed_from_u64(1);
        let mut roster = Roster::default();
        for _ in 0..5_000 {
            let sections: Vec<Section> = (0..random.random_range(0..5))
                .map(|_| random_section(&mut random))
                .collect();
            roster = roster.next(&sections);
            let mut owners = HashMap::new();
            for tenant in &roster.tenants {
                let section = sections
                    .iter()
                    .find(|section| section.config.name == tenant.config.name);
                for key in &tenant.keys {
                    assert!(section.unwrap().keys().any(|listed| hash(listed) == *key));
                    assert_eq!(*owners.entry(*key).or_insert(&tenant.config.name), &tenant.config.name);
                }
            }
            for section in &sections {
                let is_valid = |key| owners.get(&hash(key)) == Some(&&section.config.name);
                let name = format!("tenant {}:", section.config.name);
                assert!(
                    section.keys().all(is_valid) || roster.problems.iter().any(|problem| problem.starts_with(&name))
                );
            }
        }
    }
}
