//! Digests of a router's settings, by which `cairn doctor` finds routers that differ.
//!
//! They leave out what belongs to a host, such as paths, and the order of sections. They also leave out default values, so that
//! routers of two releases agree.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::access::rule::Clients;
use crate::access::tenants::Tenant;
use crate::config::tenant::hash;
use crate::config::{Config, PoolConfig, QueueConfig, TenantConfig};
use crate::pages::configuration::Digests;

impl Digests {
    pub(super) fn of(
        (clients, tenants): (Clients, &[Tenant]),
        config: &Config,
        aliases: &BTreeMap<String, String>,
    ) -> Self {
        let usual_pool = json!(PoolConfig::default());
        let of_pool = |pool: &PoolConfig| {
            let section = PoolConfig {
                aliases: Vec::new(),
                tokenizer: String::new(),
                pass_through_url: String::new(),
                chat_template: pool.template_text.as_deref().unwrap_or_default().to_owned(),
                ..pool.clone()
            };
            let section = without(json!(section), &usual_pool);
            // A name alone sets nothing.
            section
                .as_object()
                .is_some_and(|keys| keys.len() > 1)
                .then(|| section.to_string())
        };

        let queue = without(json!(config.queue), &json!(QueueConfig::default()));
        Self {
            tenants: of_tenants(clients, tenants),
            pools: digest(
                config
                    .pool
                    .iter()
                    .filter_map(of_pool)
                    .chain([json!(aliases).to_string()]),
            ),
            queue: digest([queue.to_string()].into_iter()),
        }
    }
}

/// A revocation waits for this, so it builds no JSON.
fn of_tenants(clients: Clients, tenants: &[Tenant]) -> String {
    let mut sorted = Vec::from_iter(tenants);
    sorted.sort_unstable_by_key(|tenant| &tenant.config.name);
    let mut all = Sha256::new_with_prefix([clients as u8]);
    for tenant in sorted {
        // The pattern fails to compile if a new key is missing. Add such a key only where it isn't the default.
        let TenantConfig {
            name,
            api_key_file: _,
            keys: _,
            secret_file: _,
            weight,
            class,
            highest_class,
            models,
        } = &*tenant.config;
        let models = models.as_ref().map(BTreeSet::from_iter);
        let keys = BTreeSet::from_iter(&tenant.keys);
        let sizes = (keys.len(), tenant.secret.len());
        all.update(format!("{:?}", (name, weight, class, highest_class, models, sizes)));
        keys.into_iter().for_each(|key| all.update(key));
        all.update(&tenant.secret);
    }
    hex::encode(&all.finalize()[..8])
}

/// The members of `section` that differ from the `usual` ones, in the order of their names.
fn without(mut section: Value, usual: &Value) -> Value {
    if let Some(members) = section.as_object_mut() {
        members.retain(|key, value| usual[key] != *value);
    }
    section.sort_all_objects();
    section
}

fn digest(parts: impl Iterator<Item = String>) -> String {
    let mut parts = Vec::from_iter(parts);
    parts.sort();
    hex::encode(&hash(parts.join("\n").as_bytes())[..8])
}
