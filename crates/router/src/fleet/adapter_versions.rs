//! Keeps one version of each adapter in use. The later load wins, and requests are rejected while no version does.

use std::collections::{BTreeMap, HashMap};

use cairn_checks::thresholds::ADAPTER_UPDATE_MS;
use cairn_proto::v1::KeptAdapter;

use super::engines::Engine;
use super::pool::{LoadedVersion, Pool};
use crate::error::ApiError;

/// Finds the version of each adapter that was loaded last, and keeps requests from the workers with another one.
pub(super) fn settle(pool: &mut Pool) {
    let mut loads: BTreeMap<String, BTreeMap<String, u64>> = BTreeMap::new();
    for worker in &pool.workers {
        let Some(served) = worker.engine.served() else { continue };
        if worker.draining || worker.engine.is_down() {
            continue;
        }
        for (name, loaded) in served
            .adapters
            .iter()
            .filter(|(name, _)| worker.adapter(name).is_some())
        {
            if let Some(path) = &loaded.path {
                let last_ms = loads.entry(name.clone()).or_default().entry(path.clone()).or_default();
                *last_ms = loaded.since_ms.max(*last_ms);
            }
        }
    }

    for (name, paths) in loads {
        let Some((path, &loaded_ms)) = paths.iter().max_by_key(|(_, at_ms)| **at_ms) else {
            continue;
        };
        let is_tied = paths.values().filter(|at_ms| **at_ms == loaded_ms).count() > 1;
        let conflict_ms = if is_tied { 0 } else { loaded_ms + ADAPTER_UPDATE_MS };
        let version = LoadedVersion {
            path: path.clone(),
            conflict_ms: (paths.len() > 1).then_some(conflict_ms),
        };
        pool.adapter_versions.insert(name, version);
    }

    for worker in &mut pool.workers {
        let Some(served) = worker.engine.served() else { continue };
        worker.adapters.retain(|name| {
            let own = served.adapters.get(name).and_then(|loaded| loaded.path.as_ref());
            let both = own.zip(pool.adapter_versions.get(name));
            both.is_none_or(|(own, used)| *own == used.path)
        });
    }
}

/// Fails if a request for `adapter` could get different versions from the engines of `pools`. Only this router follows an update
/// in progress, so `is_routed_here` is false for a request that another router gets.
pub(crate) fn check<'a>(
    pools: impl Iterator<Item = &'a Pool>,
    adapter: &str,
    is_routed_here: bool,
) -> Result<(), ApiError> {
    let mut first = None;
    for version in pools.filter_map(|pool| pool.adapter_versions.get(adapter)) {
        let is_conflict = |from_ms| !is_routed_here || from_ms < crate::runtime::now_ms();
        if version.conflict_ms.is_some_and(is_conflict) || *first.get_or_insert(&version.path) != &version.path {
            let message = "engines have loaded this adapter from different paths, so they could answer with different weights; \
                           have the operator unload it through a router, and load the right version there";
            return Err(ApiError::unavailable("adapter_conflict", message));
        }
    }
    Ok(())
}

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
