//! The fleet: all pools and workers that requests can be sent to, from the replicated registry and the configured
//! engines.
//!
//! A fleet is immutable, so that requests need no lock. The fleet is rebuilt when the registry, an engine's health or
//! an engine's models change.

pub(crate) mod adapter_versions;
pub(crate) mod cluster;
pub(crate) mod common_pauses;
pub(crate) mod edit_tests;
pub(crate) mod edits;
pub(crate) mod engine_api;
pub(crate) mod engine_request;
pub(crate) mod engines;
pub(crate) mod examine;
pub(crate) mod groups;
pub(crate) mod health_checks;
pub(crate) mod listed;
pub(crate) mod load_sync;
pub(crate) mod loads;
pub(crate) mod memory;
pub(crate) mod on_demand;
pub(crate) mod origin;
pub(crate) mod other_routers;
pub(crate) mod own_requests;
pub(crate) mod pause;
pub(crate) mod pool;
pub(crate) mod probe;
pub(crate) mod properties;
pub(crate) mod revision;
pub(crate) mod routers;
pub(crate) mod routing_core;
pub(crate) mod store_check;
pub(crate) mod target;
pub(crate) mod transfers;
pub(crate) mod view;
pub(crate) mod watch;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use cairn_blocks::ClusterSeed;
use cairn_index::{ByWorker, DegradedReason, Lockstep, Registry, Source, SyncState, WorkerId};

use crate::fleet::engines::{Engine, Engines};
use crate::fleet::pool::{Group, Pool, Worker};
use crate::fleet::revision::Revision;
use crate::fleet::target::Target;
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
    /// The names that only the configuration defines.
    pub aliases: BTreeSet<String>,
    by_model: HashMap<String, ModelRef>,
    by_source: HashMap<String, WorkerId>,
    by_worker: ByWorker<(usize, usize)>,
    /// The ranks of each API server that has several, by the server's tag.
    by_server: HashMap<u64, Vec<WorkerId>>,
}

/// The pools and the adapter that a model name refers to.
#[derive(Clone)]
pub(crate) struct ModelRef {
    /// Position of the pool in [`Fleet::pools`].
    pub pool: usize,
    /// The adapter, if the name refers to an adapter.
    pub adapter: Option<String>,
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
            aliases: BTreeSet::new(),
            by_model: HashMap::new(),
            by_source: HashMap::new(),
            by_worker: ByWorker::default(),
            by_server: HashMap::new(),
        }
    }
}

impl Fleet {
    /// Resolves a model name. `base:adapter` is SGLang's name of an adapter.
    pub(crate) fn model(&self, name: &str) -> Option<Target<'_>> {
        if let Some(found) = self.by_model.get(name) {
            let pool = &self.pools[found.pool];
            return Some(Target {
                pool,
                others: &found.others,
                adapter: found.adapter.as_deref(),
                unsuitable: &found.unsuitable,
                is_pool_name: found.adapter.is_none() && !pool.models.iter().any(|model| model == name),
            });
        }
        // Model names may also contain colons.
        name.match_indices(':').rev().find_map(|(at, _)| {
            let base = self.by_model.get(&name[..at]).filter(|base| base.adapter.is_none())?;
            let pool = &self.pools[base.pool];
            Some(Target {
                adapter: Some(pool.adapter(&name[at + 1..])?),
                ..Target::base(pool)
            })
        })
    }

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
        self.pools.iter().find(|pool| pool.name == name)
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

    /// All model names that requests may use, sorted.
    pub(crate) fn names(&self) -> Vec<(&str, &ModelRef)> {
        let mut names: Vec<_> = self.by_model.iter().map(|(name, to)| (name.as_str(), to)).collect();
        names.sort_unstable_by_key(|(name, _)| *name);
        names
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
        let mut added = Vec::new();
        let mut engine_of = |url: &str| {
            let (engine, is_new) = engines.get_or_add(url)?;
            if is_new {
                added.push(Arc::clone(&engine));
            }
            Some(engine)
        };
        for (id, worker) in registry.engines() {
            let Some(engine) = engine_of(&worker.spec.engine_url) else {
                continue;
            };
            let Some(pool) = pools.iter_mut().find(|pool| pool.name == worker.pool) else {
                continue;
            };
            engine.set_type(worker.spec.engine_type());
            let source = registry.sources.get(&worker.source);
            pool.workers.push(Worker {
                id,
                adapters: adapters_of(&worker.spec.adapters, &engine),
                revision: worker.spec.revision().map(|text| Revision::present(text, &engine)),
                // Agents of earlier releases don't report lockstep.
                lockstep: Some(worker.spec.lockstep())
                    .filter(|registered| *registered != Lockstep::default())
                    .unwrap_or_else(|| engine.lockstep(worker.spec.rank, worker.spec.ranks)),
                group: None,
                spec: Arc::new(engine.with_present_role(worker.spec.without_revision())),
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
        for listed in listed {
            let Some(engine) = engine_of(&listed.config.url) else {
                continue;
            };
            if pools
                .iter()
                .any(|pool| pool.workers.iter().any(|w| w.engine.url == engine.url))
            {
                continue;
            }
            listed.add_to(&mut pools, &engine);
        }
        // A store alone serves no model.
        pools.retain(|pool| pool.chunk_rules.is_empty() || !pool.workers.is_empty() || !pool.policy.is_empty());
        for pool in &mut pools {
            kept.hide_outdated(pool);
            pool.name_revisions();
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

    /// Lets `alias` stand for `name`. A name that engines serve keeps its meaning.
    fn add_alias(&mut self, alias: &str, name: &str) {
        if self.by_model.contains_key(alias) {
            return;
        }
        self.aliases.insert(alias.to_owned());
        self.known.insert(alias.to_owned(), name.to_owned());
        if let Some(to) = self.by_model.get(name).cloned() {
            self.by_model.insert(alias.to_owned(), to);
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

    /// Maps each model name to all pools whose engines list the name. Model names take precedence over pool names, and
    /// pool names over adapter names.
    fn index_models(&mut self) {
        let mut pools: Vec<(usize, &Arc<Pool>)> = self.pools.iter().enumerate().collect();
        pools.sort_by_key(|(_, pool)| pool.workers.is_empty());
        let first = |pool, adapter, unsuitable| ModelRef {
            pool,
            adapter,
            others: Vec::new(),
            unsuitable,
        };
        for &(position, pool) in &pools {
            for name in &pool.models {
                match self.by_model.get_mut(name) {
                    Some(_) if pool.workers.is_empty() => {}
                    Some(known) => {
                        known.others.push(Arc::clone(pool));
                        known.unsuitable.extend(pool.without_name(name));
                    }
                    None => drop(
                        self.by_model
                            .insert(name.clone(), first(position, None, pool.without_name(name))),
                    ),
                }
            }
        }
        for &(position, pool) in pools.iter().filter(|(_, pool)| pool.is_known()) {
            let own = self.by_model.entry(pool.name.clone());
            own.or_insert_with(|| first(position, None, Vec::new()));
        }
        for &(position, pool) in &pools {
            let adapters: BTreeSet<&String> = pool.workers.iter().flat_map(|worker| &worker.adapters).collect();
            for adapter in adapters {
                let to = self.by_model.entry(adapter.clone());
                let to = to.or_insert_with(|| first(position, Some(adapter.clone()), Vec::new()));
                // An adapter of another model is another adapter.
                let has_same_base = self.pools[to.pool].models.iter().any(|name| pool.models.contains(name));
                if to.pool != position && to.adapter.is_some() && has_same_base {
                    to.others.push(Arc::clone(pool));
                }
            }
        }
    }
}

fn registered_pools(registry: &Registry) -> Vec<Pool> {
    let rules = registry.chunk_rules();
    let pool = |(name, pool): (&String, &cairn_index::Pool)| Pool {
        models: pool.spec.models.clone(),
        block_size: pool.spec.block_size,
        model_root: pool.spec.model_root.clone(),
        policy: pool.policy.clone(),
        chunk_rules: rules.get(name.as_str()).into_iter().flatten().copied().collect(),
        ..Pool::new(name.clone())
    };
    registry.pools.iter().map(pool).collect()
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
