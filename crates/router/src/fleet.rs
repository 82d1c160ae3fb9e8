//! The fleet: all pools and workers that requests can be sent to, from the replicated registry and the configured
//! engines.
//!
//! A fleet is immutable, so that requests need no lock. The fleet is rebuilt when the registry, an engine's health or
//! an engine's models change.

mod adapter_history;
pub(crate) mod adapter_versions;
pub(crate) mod alias_patterns;
pub(crate) mod chat_rules;
pub(crate) mod cluster;
pub(crate) mod common_pauses;
pub(crate) mod directories;
pub(crate) mod edit_tests;
pub(crate) mod edits;
pub(crate) mod engine_api;
pub(crate) mod engine_request;
pub(crate) mod engines;
pub(crate) mod examine;
pub(crate) mod groups;
pub(crate) mod health_checks;
pub(crate) mod hidden_aborts;
pub(crate) mod known_engines;
pub(crate) mod last_tenants;
pub(crate) mod listed;
pub(crate) mod load_sync;
pub(crate) mod loads;
pub(crate) mod memory;
pub(crate) mod name_searches;
pub(crate) mod names;
pub(crate) mod on_demand;
pub(crate) mod origin;
pub(crate) mod other_routers;
pub(crate) mod outcomes;
pub(crate) mod own_requests;
pub(crate) mod pause;
pub(crate) mod peer_links;
pub(crate) mod pool;
pub(crate) mod probe;
pub(crate) mod properties;
mod reread;
pub(crate) mod revision;
pub(crate) mod routers;
pub(crate) mod routing_core;
pub(crate) mod run;
pub(crate) mod salt_hashing;
pub(crate) mod salts;
pub(crate) mod sections;
pub(crate) mod store_check;
pub(crate) mod stores;
pub(crate) mod target;
pub(crate) mod transfers;
pub(crate) mod unsalted;
pub(crate) mod view;
pub(crate) mod watch;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use cairn_blocks::ClusterSeed;
use cairn_index::{ByWorker, DegradedReason, Lockstep, Registry, Source, SyncState, WorkerId};

use crate::config::PoolConfig;
use crate::fleet::engines::Engine;
use crate::fleet::known_engines::Engines;
use crate::fleet::pool::{Group, Pool, Worker};
use crate::fleet::revision::Revision;
use adapter_versions::Kept;
use listed::Listed;

/// All pools and workers.
pub(crate) struct Fleet {
    /// The cluster's seed of block keys.
    pub seed: ClusterSeed,
    /// Pools, sorted by name.
    pub pools: Vec<Arc<Pool>>,
    /// Names that engines have served or that are configured, each with its pool. A name may have no engine now.
    pub known: HashMap<String, String>,
    /// The fleet reflects everything that was known at this time.
    built: Option<std::time::Instant>,
    pub is_training: bool,
    /// The SLOs under `[queue]`.
    general_targets: cairn_routing::Targets,
    /// The [generation](crate::live::Sections::generation) of the settings that it was built with.
    pub generation: u64,
    /// The `known` names that are adapters.
    known_adapters: BTreeSet<String>,
    /// The aliases in force, each with the name that the alias stands for.
    pub aliases: BTreeMap<String, String>,
    /// What the `[[pool]]` sections refer to.
    pub sections: Vec<Section>,
    /// The settings of each pool that has a section, also without engines.
    pub settings: HashMap<String, Arc<PoolConfig>>,
    by_model: HashMap<String, ModelRef>,
    by_source: HashMap<String, WorkerId>,
    by_worker: ByWorker<(usize, usize)>,
    /// The ranks of each API server that has several, by the server's tag.
    by_server: HashMap<u64, Vec<WorkerId>>,
}

/// A `[[pool]]` section, matched with the fleet.
pub(crate) struct Section {
    pub name: String,
    pub pools: Vec<String>,
    /// Whether an engine has served the name, as far as this router remembers.
    pub was_served: bool,
    pub is_adapter: bool,
    /// The adapters that the section expects.
    pub adapters: BTreeSet<String>,
    /// The keys without effect: the section names an adapter, or another section of the pool has other values.
    pub ignored: BTreeSet<&'static str>,
}

/// The pools and the adapter that a served name refers to.
struct ModelRef {
    /// Position of the pool in [`Fleet::pools`].
    pool: usize,
    /// The adapter, if the name refers to an adapter.
    adapter: Option<String>,
    /// Further pools whose engines serve the name.
    others: Vec<Arc<Pool>>,
    /// Workers of these pools whose engines don't serve the name, while others do.
    unsuitable: Vec<WorkerId>,
}

impl Default for Fleet {
    fn default() -> Self {
        Self {
            seed: ClusterSeed(0),
            pools: Vec::new(),
            known: HashMap::new(),
            built: None,
            is_training: false,
            general_targets: Default::default(),
            generation: 0,
            known_adapters: BTreeSet::new(),
            aliases: BTreeMap::new(),
            sections: Vec::new(),
            settings: HashMap::new(),
            by_model: HashMap::new(),
            by_source: HashMap::new(),
            by_worker: ByWorker::default(),
            by_server: HashMap::new(),
        }
    }
}

impl Fleet {
    /// The worker that an event source reports on.
    pub(crate) fn by_source(&self, source: &str) -> Option<WorkerId> {
        self.by_source.get(source).copied()
    }

    /// A worker and its pool by the worker's id.
    pub(crate) fn worker(&self, id: WorkerId) -> Option<(&Arc<Pool>, &Worker)> {
        let &(pool, worker) = self.by_worker.get(&id)?;
        let pool = &self.pools[pool];
        Some((pool, &pool.workers[worker]))
    }

    /// The ranks of a group.
    pub(crate) fn ranks_of(&self, group: &Group) -> impl Iterator<Item = &Worker> {
        group.workers.iter().filter_map(|id| Some(self.worker(*id)?.1))
    }

    /// The other ranks behind a worker's API server.
    pub(crate) fn siblings_of(&self, worker: &Worker) -> impl Iterator<Item = WorkerId> {
        let ranks = self.by_server.get(&worker.engine.tag).into_iter().flatten();
        ranks.copied().filter(|id| *id != worker.id)
    }

    pub(crate) fn pool(&self, name: &str) -> Option<&Arc<Pool>> {
        let at = self.pools.binary_search_by(|pool| pool.name.as_str().cmp(name));
        self.pools.get(at.ok()?)
    }

    /// Whether an engine's model isn't known yet.
    pub(crate) fn has_unknown(&self) -> bool {
        self.pools.iter().any(|pool| !pool.is_known())
    }

    /// The pool for requests without a model name, if there is exactly one pool.
    pub(crate) fn only_pool(&self) -> Option<&Arc<Pool>> {
        match self.pools.as_slice() {
            [pool] => Some(pool),
            // A trainer's requests name no model, also while an engine starts.
            [unknown, pool] if self.is_training && !unknown.is_known() => Some(pool),
            _ => None,
        }
    }

    /// All workers with their pools.
    pub(crate) fn workers(&self) -> impl Iterator<Item = (&Arc<Pool>, &Worker)> {
        self.pools
            .iter()
            .flat_map(|pool| pool.workers.iter().map(move |worker| (pool, worker)))
    }

    /// Builds a fleet from the registry, the listed engines and what the engines serve. Adds new engines to `engines`,
    /// and also returns the new engines.
    pub(crate) fn build(
        registry: &Registry,
        listed: &[Listed],
        kept: &Kept,
        engines: &Engines,
        has_experts: impl Fn(&str) -> Option<bool>,
    ) -> (Self, Vec<Arc<Engine>>) {
        let mut pools = registered_pools(registry);
        let (mut added, now_ms) = (Vec::new(), crate::runtime::now_ms());
        let mut engine_of = |url: &str| {
            let (engine, is_new) = engines.get_or_add(url)?;
            if is_new {
                engine.set_added_ms(now_ms);
                added.push(Arc::clone(&engine));
            }
            Some(engine)
        };
        for (id, worker) in registry.engines() {
            let Some(engine) = engine_of(&worker.spec.engine_url) else {
                continue;
            };
            let Some(pool) = present_pool(&mut pools, &worker.pool, &engine) else {
                continue;
            };
            engine.set_registered_type(Some(worker.spec.engine_type()));
            let source = registry.sources.get(&worker.source);
            let description = &worker.spec.description;
            pool.workers.push(Worker {
                id,
                adapters: adapters_of(&worker.spec.adapters, &engine),
                revision: description
                    .revision
                    .as_deref()
                    .map(|text| Revision::present(text, &engine)),
                transfer_domain: description.transfer_domain.as_deref().map(Arc::from),
                // Without a registered group, the router's own reading counts.
                lockstep: Some(description.lockstep.clone())
                    .filter(|registered| *registered != Lockstep::default())
                    .unwrap_or_else(|| engine.lockstep(worker.spec.rank, worker.spec.ranks)),
                group: None,
                caches: Default::default(),
                spec: Arc::new(engine.with_present_role(worker.spec.clone())),
                engine,
                draining: worker.draining,
                sync_state: source.map_or(
                    SyncState::Degraded(DegradedReason::NoEvents),
                    Source::effective_sync_state,
                ),
                source: source.map(|s| s.name.clone()).unwrap_or_default(),
                incarnation: source.map_or(0, |s| s.incarnation.0),
            });
        }
        let registered = pools.iter().flat_map(|pool| &pool.workers);
        let mut urls: HashSet<String> = registered.map(|worker| worker.engine.url.clone()).collect();
        let mut positions = listed::Positions::of(&pools);
        for listed in listed {
            let Some(engine) = engine_of(&listed.config.url) else {
                continue;
            };
            if urls.insert(engine.url.clone()) {
                engine.set_registered_type(None);
                listed.add_to(&mut pools, &mut positions, &engine);
            }
        }
        // A store alone serves no model.
        let has_stores = |pool: &Pool| !pool.chunk_rules.is_empty() || !pool.directories.rules.is_empty();
        pools.retain(|pool| !has_stores(pool) || !pool.workers.is_empty() || !pool.policy.is_empty());
        for pool in &mut pools {
            adapter_versions::settle(pool, kept);
            groups::form(pool, has_experts(&pool.name));
            pool.complete();
        }
        pools.sort_by(|a, b| a.name.cmp(&b.name));
        let mut fleet = Self {
            seed: registry.seed.unwrap_or(ClusterSeed(0)),
            pools: pools.into_iter().map(Arc::new).collect(),
            ..Self::default()
        };
        fleet.index_models();
        fleet.index_workers();
        (fleet, added)
    }

    /// Takes the pools of the `previous` fleet that haven't changed. Each waiting request keeps the pool of its arrival, and
    /// a pool of 2,000 workers takes more than a megabyte.
    fn share_unchanged_pools(&mut self, previous: &Self) {
        let others = self.by_model.values_mut().flat_map(|model| &mut model.others);
        let mut unchanged = HashMap::new();
        for pool in &self.pools {
            if let Some(same) = previous.pool(&pool.name).filter(|before| *before == pool) {
                unchanged.insert(&same.name, same);
            }
        }
        for pool in self.pools.iter_mut().chain(others) {
            if let Some(&same) = unchanged.get(&pool.name) {
                *pool = Arc::clone(same);
            }
        }
    }

    fn index_workers(&mut self) {
        for (at, pool) in self.pools.iter().enumerate() {
            for (position, worker) in pool.workers.iter().enumerate() {
                self.by_worker.insert(worker.id, (at, position));
                if worker.spec.ranks > 1 {
                    self.by_server.entry(worker.engine.tag).or_default().push(worker.id);
                }
                if !worker.source.is_empty() {
                    self.by_source.insert(worker.source.clone(), worker.id);
                }
            }
        }
    }
}

/// Sorted by name.
fn registered_pools(registry: &Registry) -> Vec<Pool> {
    let rules = registry.chunk_rules();
    let pool = |(name, pool): (&String, &cairn_index::Pool)| Pool {
        models: pool.spec.models.clone(),
        is_named_after_model: pool.spec.models.contains(name),
        block_size: pool.spec.block_size,
        model_root: pool.spec.model_root.clone(),
        policy: pool.policy.clone(),
        chunk_rules: rules.get(name.as_str()).into_iter().flatten().copied().collect(),
        stores: stores::Store::all_of(registry, name),
        directories: directories::Directories::of(registry, name),
        ..Pool::new(name.clone())
    };
    registry.pools.iter().map(pool).collect()
}

/// The pool of an engine that is registered in `registered`. An engine that has restarted with another model joins that
/// model's pool at once. The registration follows seconds later, or never if the index is down. `pools` stay sorted.
fn present_pool<'a>(pools: &'a mut Vec<Pool>, registered: &str, engine: &Engine) -> Option<&'a mut Pool> {
    let own = pools.binary_search_by(|pool| pool.name.as_str().cmp(registered)).ok()?;
    let is_other = |model: &String| pools[own].is_named_after_model && !pools[own].models.contains(model);
    let Some(model) = engine.model().filter(is_other) else {
        return pools.get_mut(own);
    };
    // The router's reading may be the outdated one.
    engine.check_now();
    let at = pools
        .binary_search_by(|pool| pool.name.cmp(&model))
        .unwrap_or_else(|at| {
            let pool = Pool {
                is_named_after_model: true,
                block_size: pools[own].block_size,
                ..Pool::new(model)
            };
            pools.insert(at, pool);
            at
        });
    pools.get_mut(at)
}

/// The adapters that the engine lists. The registration may come from an earlier run, and so counts only without that
/// list.
fn adapters_of(registered: &[String], engine: &Engine) -> Vec<String> {
    let mut all = engine.served().map_or_else(
        || registered.to_vec(),
        |served| served.adapters.keys().cloned().collect(),
    );
    all.sort_unstable();
    all.dedup();
    all
}

#[cfg(test)]
mod tests {
    use cairn_index::{EngineType, Tier};
    use cairn_testkit::sources;

    use super::*;
    use crate::config::{Config, EngineConfig};
    use crate::fleet::engines::Served;

    const URL: &str = "http://127.0.0.1:1";

    /// A fleet with a registered engine of each type, and a listed engine at the first one's address.
    fn build(engines: &Engines, registered: &[EngineType]) -> Fleet {
        let mut index = sources::new_index(ClusterSeed(1));
        for (port, engine_type) in (1..).zip(registered) {
            let mut spec = sources::engine(&format!("http://127.0.0.1:{port}"), "m", 16, &[Tier::Gpu]);
            spec.worker.describe(|description| description.engine = *engine_type);
            sources::register(&mut index, spec, None);
        }
        let mut config = Config::default();
        config
            .engine
            .push(toml::from_str::<EngineConfig>(&format!("url = {URL:?}")).unwrap());
        let listed = listed::List::of(&config).all();
        Fleet::build(index.registry(), &listed, &Kept::default(), engines, |_| None).0
    }

    #[test]
    fn registered_type_counts_more_than_the_named_one() {
        let engines = Engines::default();
        let (engine, _) = engines.get_or_add(URL).unwrap();
        for (registered, expected) in [(&[EngineType::Vllm][..], EngineType::Vllm), (&[], EngineType::Sglang)] {
            build(&engines, registered);
            engine.set_named_type(EngineType::Sglang);
            assert_eq!(engine.engine_type(), expected);
            let fleet = build(&engines, registered);
            assert_eq!(fleet.pools[0].workers[0].spec.engine_type(), expected);
        }
    }

    #[test]
    fn generic_servers_have_the_protocols_of_vllm() {
        let engines = Engines::default();
        let mixed = build(&engines, &[EngineType::Generic, EngineType::Sglang, EngineType::Vllm]);
        assert_eq!(mixed.pools[0].engine_types, [EngineType::Vllm, EngineType::Sglang]);

        // A listed server that names no family.
        let engines = Engines::default();
        engines.get_or_add(URL).unwrap().0.set_served(Served::default());
        let fleet = build(&engines, &[]);
        let pool = &fleet.pools[0];
        assert_eq!(pool.workers[0].spec.engine_type(), EngineType::Generic);
        assert_eq!(pool.engine_types, [EngineType::Vllm]);
        assert_eq!(pool.trusted_paths, cairn_facts::SaltedPaths::NONE);
    }
}
