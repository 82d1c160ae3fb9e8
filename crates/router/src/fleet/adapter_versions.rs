//! Keeps one version of each adapter in use: the latest that can serve a request.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use cairn_index::Role;
use cairn_proto::v1::KeptAdapter;

use super::adapter_history::{AdapterHistory, PathRecord};
use super::engines::{Engine, Loaded};
use super::pool::{AdapterLoad, Pool, Worker};

/// The workers that have an adapter from one path.
#[derive(Default)]
struct Holders {
    /// When a running engine last loaded it, in ms since the Unix epoch.
    loaded_ms: u64,
    /// When the first of these engines listed it.
    listed_ms: Option<u64>,
    has_prefill: bool,
    has_decode: bool,
}

impl Holders {
    fn add(&mut self, worker: &Worker, loaded: &Loaded) {
        self.loaded_ms = self.loaded_ms.max(loaded.since_ms);
        self.listed_ms = Some(
            self.listed_ms
                .map_or(loaded.listed_ms, |first| first.min(loaded.listed_ms)),
        );
        let role = worker.spec.role;
        self.has_prefill |= role != Role::Decode || worker.dialect().halves_serve_whole();
        self.has_decode |= role != Role::Prefill;
    }

    fn shown(&self) -> PathRecord {
        PathRecord {
            listed_ms: self.listed_ms.unwrap_or(0),
            loaded_ms: self.loaded_ms,
        }
    }
}

/// The path that gets an adapter's requests. A load into a running engine replaces all earlier paths, also if an engine then starts
/// with one of them. Among the others, the latest to appear wins, as in a rolling update or its rollback.
fn choose(paths: &BTreeMap<String, Holders>, remember: impl Fn(&str, PathRecord) -> PathRecord) -> Option<&String> {
    let records = Vec::from_iter(paths.iter().map(|(path, holders)| remember(path, holders.shown())));
    let last_load_ms = records.iter().map(|record| record.loaded_ms).max()?;
    // A router that has found two versions at its start takes the path that sorts last, as all such routers do.
    let ((path, _), _) = paths.iter().zip(records).max_by_key(|((_, holders), record)| {
        let can_serve = holders.has_prefill && holders.has_decode;
        let is_replaced = record.came_ms() < last_load_ms;
        (can_serve, !is_replaced, holders.shown().came_ms())
    })?;
    Some(path)
}

/// Finds the version of each adapter that gets requests, and keeps them from the workers with another one.
pub(super) fn settle(pool: &mut Pool, kept: &Kept) {
    kept.hide_outdated(pool);
    // For each adapter, the paths of the workers that stay, of those that drain, and of those that are down.
    let mut versions: BTreeMap<String, [BTreeMap<String, Holders>; 3]> = BTreeMap::new();
    for worker in &pool.workers {
        let Some(served) = worker.engine.served() else { continue };
        let group = if worker.engine.is_down() {
            2
        } else {
            usize::from(worker.draining)
        };
        let listed = served.adapters.iter();
        for (name, loaded) in listed.filter(|(name, _)| worker.adapter(name).is_some()) {
            if let Some(path) = &loaded.path {
                let paths = &mut versions.entry(name.clone()).or_default()[group];
                paths.entry(path.clone()).or_default().add(worker, loaded);
            }
        }
    }

    for (name, groups) in versions {
        // The path is a part of the salt, which must last until the adapter's last request.
        let paths = groups.into_iter().find(|paths| !paths.is_empty()).unwrap_or_default();
        let chosen = choose(&paths, |path, shown| kept.history.note(&pool.name, &name, path, shown));
        let version = pool.adapter_versions.entry(name).or_default();
        version.path = chosen.cloned().unwrap_or_default();
        version.has_others = paths.len() > 1;
        version.load = (kept.unknown_before_ms).map(|at_ms| AdapterLoad {
            at_ms,
            is_reload: false,
        });
    }
    for (name, call) in kept.calls.get(&pool.name).into_iter().flatten() {
        pool.adapter_versions.entry(name.clone()).or_default().load = Some(call.load);
    }

    for worker in &mut pool.workers {
        let Some(served) = worker.engine.served() else { continue };
        worker.adapters.retain(|name| {
            let own = served.adapters.get(name).and_then(|loaded| loaded.path.as_ref());
            let used = pool.adapter_versions.get(name).filter(|used| !used.path.is_empty());
            own.zip(used).is_none_or(|(own, used)| *own == used.path)
        });
    }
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

/// An operator's last call for an adapter.
struct Call {
    /// `None` if it has unloaded the adapter.
    path: Option<String>,
    load: AdapterLoad,
}

/// The operators' last calls, by pool and name.
#[derive(Default)]
pub(crate) struct Kept {
    calls: HashMap<String, HashMap<String, Call>>,
    /// No router knows the calls before this time, in ms since the Unix epoch. Any adapter may have been loaded again until then.
    pub(super) unknown_before_ms: Option<u64>,
    pub(super) history: Arc<AdapterHistory>,
}

impl Kept {
    pub(crate) fn of(adapters: &[KeptAdapter]) -> Self {
        let mut kept = Self::default();
        for adapter in adapters {
            let request: serde_json::Value = serde_json::from_str(&adapter.request).unwrap_or_default();
            let call = Call {
                path: request["lora_path"].as_str().map(str::to_owned),
                load: AdapterLoad {
                    at_ms: adapter.at_ms,
                    is_reload: adapter.is_reload,
                },
            };
            let of_pool = kept.calls.entry(adapter.pool.clone()).or_default();
            of_pool.insert(adapter.name.clone(), call);
        }
        kept
    }

    /// Whatever is unknown counts as the same.
    pub(crate) fn version(&self, pool: &str, name: &str, engine: &Engine) -> Version {
        let Some(served) = engine.served() else {
            return Version::Same;
        };
        let call = self.calls.get(pool).and_then(|of_pool| of_pool.get(name));
        let kept = call.and_then(|call| Some((call.path.as_ref()?, call.load.at_ms)));
        match served.adapters.get(name).zip(kept) {
            _ if !served.has(name) => Version::Missing,
            Some(_) if engine.missed_loads.lock().contains(name) => Version::Older,
            Some((own, (path, at_ms))) if own.path.as_ref().is_some_and(|own| own != path.trim_end_matches('/')) => {
                if own.since_ms > at_ms {
                    Version::Newer
                } else {
                    Version::Older
                }
            }
            Some(_) | None => Version::Same,
        }
    }

    /// Keeps the requests of each adapter from the workers that have an older version.
    fn hide_outdated(&self, pool: &mut Pool) {
        for worker in pool.workers.iter_mut().filter(|_| self.calls.contains_key(&pool.name)) {
            worker
                .adapters
                .retain(|name| self.version(&pool.name, name, &worker.engine) != Version::Older);
        }
    }
}
