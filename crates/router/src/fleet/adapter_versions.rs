//! Compares the adapters of engines with the adapters that operators have loaded through a router. The later load wins.

use std::collections::HashMap;

use cairn_proto::v1::KeptAdapter;

use super::engines::Engine;
use super::pool::Pool;

/// An engine's version of a kept adapter.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Version {
    Missing,
    Older,
    Same,
    /// Somebody has replaced the adapter directly on the engine.
    Newer,
}

/// The path and the time of each kept adapter, by pool and name.
#[derive(Default)]
pub(crate) struct Kept(HashMap<String, HashMap<String, (String, u64)>>);

impl Kept {
    pub(crate) fn of(adapters: &[KeptAdapter]) -> Self {
        let mut kept = Self::default();
        for adapter in adapters {
            let request: serde_json::Value = serde_json::from_str(&adapter.request).unwrap_or_default();
            if let Some(path) = request["lora_path"].as_str() {
                let of_pool = kept.0.entry(adapter.pool.clone()).or_default();
                of_pool.insert(adapter.name.clone(), (path.to_owned(), adapter.at_ms));
            }
        }
        kept
    }

    /// Whatever is unknown counts as the same.
    pub(crate) fn version(&self, pool: &str, name: &str, engine: &Engine) -> Version {
        let Some(served) = engine.served() else {
            return Version::Same;
        };
        let kept = self.0.get(pool).and_then(|of_pool| of_pool.get(name));
        match served.adapters.get(name).zip(kept) {
            _ if !served.has(name) => Version::Missing,
            Some((own, (path, at_ms))) if own.path.as_ref().is_some_and(|own| own != path.trim_end_matches('/')) => {
                if own.since_ms > *at_ms {
                    Version::Newer
                } else {
                    Version::Older
                }
            }
            Some(_) | None => Version::Same,
        }
    }

    /// Keeps the requests of each adapter from the workers that have an older version.
    pub(super) fn hide_outdated(&self, pool: &mut Pool) {
        for worker in pool.workers.iter_mut().filter(|_| self.0.contains_key(&pool.name)) {
            worker
                .adapters
                .retain(|name| self.version(&pool.name, name, &worker.engine) != Version::Older);
        }
    }
}
