//! The set of known engines.

use std::sync::{Arc, Weak};

use dashmap::DashMap;
use parking_lot::Mutex;

use crate::access::engine_keys::EngineKeys;
use crate::fleet::engines::Engine;
use crate::fleet::last_tenants::LastTenants;

/// All known engines by URL. An engine's state survives a rebuild of the fleet.
#[derive(Default)]
pub(crate) struct Engines {
    by_url: DashMap<String, Arc<Engine>>,
    /// Removed engines that are still in use.
    removed: Mutex<Vec<Weak<Engine>>>,
    keys: EngineKeys,
    last_tenants: Arc<LastTenants>,
}

impl Engines {
    /// No engine is known yet.
    pub(crate) fn new(keys: EngineKeys, last_tenants: Arc<LastTenants>) -> Self {
        Self {
            by_url: DashMap::new(),
            removed: Mutex::default(),
            keys,
            last_tenants,
        }
    }

    /// The engine at `url`, and whether this call added the engine. `None` if `url` isn't a base URL.
    pub(crate) fn get_or_add(&self, url: &str) -> Option<(Arc<Engine>, bool)> {
        let url = url.trim_end_matches('/');
        if let Some(found) = self.by_url.get(url) {
            return Some((Arc::clone(&found), false));
        }
        let mut added = Engine::new(url, self.keys.of(url))?;
        added.admin_key = self.keys.admin_of(url);
        added.last_tenants = Arc::clone(&self.last_tenants);
        let added = Arc::new(added);
        self.by_url.insert(url.to_string(), Arc::clone(&added));
        Some((added, true))
    }

    /// Removes the engines for which `keep` returns `false`, and so ends their check loops.
    pub(crate) fn retain(&self, keep: impl Fn(&str) -> bool) {
        let mut removed = self.removed.lock();
        removed.retain(|engine| engine.strong_count() > 0);
        self.by_url.retain(|url, engine| {
            let is_kept = keep(url);
            if !is_kept {
                engine.set_awaited();
                removed.push(Arc::downgrade(engine));
            }
            is_kept
        });
    }

    /// The removed engines that may still have requests.
    pub(super) fn leaving(&self) -> Vec<Arc<Engine>> {
        self.removed
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|engine| engine.is_awaited())
            .collect()
    }

    pub(crate) fn count(&self) -> usize {
        self.by_url.len()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Engine>> {
        self.by_url.iter().map(|engine| Arc::clone(&engine)).collect()
    }

    /// Whether this engine is still known.
    pub(crate) fn contains(&self, engine: &Arc<Engine>) -> bool {
        self.by_url
            .get(&engine.url)
            .is_some_and(|found| Arc::ptr_eq(&found, engine))
    }
}
