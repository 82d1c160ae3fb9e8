//! The fleet: all pools and workers that requests can be sent to, from the replicated registry and the configured
//! engines.
//!
//! A fleet is immutable, so that requests read it without a lock. It is rebuilt when the registry, an engine's health
//! or an engine's models change.

pub(crate) mod cluster;
pub(crate) mod engines;
pub(crate) mod health_checks;
pub(crate) mod load_sync;
pub(crate) mod pool;
pub(crate) mod registry;
pub(crate) mod store_check;
pub(crate) mod target;
pub(crate) mod view;

use std::collections::HashMap;
use std::sync::Arc;

use cairn_blocks::{BlockSize, ClusterSeed};
use cairn_index::{ByWorker, DegradedReason, Registry, Role, Source, SyncState, WorkerId, WorkerSpec};

use crate::config::{Config, EngineConfig};
use crate::fleet::engines::{Engine, Engines};
use crate::fleet::pool::{Pool, UNKNOWN_POOL, Worker};
use crate::fleet::target::Target;

/// First worker id of configured engines that aren't in the registry. The registry's own ids count up from 0.
const STATIC_IDS_FROM: u32 = 1 << 31;
/// Number of ids reserved for the ranks of each configured engine.
const STATIC_IDS_PER_ENGINE: u32 = 1_024;

/// All pools and workers.
pub(crate) struct Fleet {
    /// The cluster's seed of block keys.
    pub seed: ClusterSeed,
    /// Pools, sorted by name.
    pub pools: Vec<Arc<Pool>>,
    by_model: HashMap<String, ModelRef>,
    by_source: HashMap<String, WorkerId>,
    by_worker: ByWorker<(usize, usize)>,
}

/// What a model name refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ModelRef {
    /// Position of the pool in [`Fleet::pools`].
    pub pool: usize,
    /// The adapter, if the name is that of one.
    pub adapter: Option<String>,
    /// Workers of the pool whose engines don't serve the name, while others do.
    unsuitable: Vec<WorkerId>,
}

impl Default for Fleet {
    fn default() -> Self {
        Self {
            seed: ClusterSeed(0),
            pools: Vec::new(),
            by_model: HashMap::new(),
            by_source: HashMap::new(),
            by_worker: ByWorker::default(),
        }
    }
}

impl Fleet {
    /// What a model name refers to. `base:adapter` is SGLang's name of an adapter.
    pub(crate) fn model(&self, name: &str) -> Option<Target<'_>> {
        if let Some(found) = self.by_model.get(name) {
            let pool = &self.pools[found.pool];
            return Some(Target {
                pool,
                adapter: found.adapter.as_deref(),
                unsuitable: &found.unsuitable,
                is_pool_name: found.adapter.is_none() && !pool.models.iter().any(|model| model == name),
            });
        }
        // Names of models may contain colons themselves.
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

    /// Whether an engine's model isn't known yet.
    pub(crate) fn has_unknown(&self) -> bool {
        self.pools.iter().any(|pool| !pool.is_known())
    }

    /// The pool for requests without a model name, if there is exactly one pool.
    pub(crate) fn only_pool(&self) -> Option<&Arc<Pool>> {
        match self.pools.as_slice() {
            [pool] => Some(pool),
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

    /// Builds a fleet from the registry, the configured engines and what the engines serve. Adds new engines to
    /// `engines`, and returns them too.
    pub(crate) fn build(registry: &Registry, config: &Config, engines: &Engines) -> (Self, Vec<Arc<Engine>>) {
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
                engine,
                spec: Arc::new(worker.spec.clone()),
                draining: worker.draining,
                sync_state: source.map_or(
                    SyncState::Degraded(DegradedReason::NoEvents),
                    Source::effective_sync_state,
                ),
                source: source.map(|s| s.name.clone()).unwrap_or_default(),
                incarnation: source.map_or(0, |s| s.incarnation.0),
            });
        }
        for (position, configured) in (0u32..).zip(&config.engine) {
            let Some(engine) = engine_of(&configured.url) else {
                continue;
            };
            if pools
                .iter()
                .any(|pool| pool.workers.iter().any(|w| w.engine.url == engine.url))
            {
                continue;
            }
            add_static(
                &mut pools,
                configured,
                &engine,
                STATIC_IDS_FROM + position * STATIC_IDS_PER_ENGINE,
            );
        }
        // A store alone serves no model.
        pools.retain(|pool| pool.chunk_rules.is_empty() || !pool.workers.is_empty() || !pool.policy.is_empty());
        for pool in &mut pools {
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

    fn index_workers(&mut self) {
        for (at, pool) in self.pools.iter().enumerate() {
            for (position, worker) in pool.workers.iter().enumerate() {
                self.by_worker.insert(worker.id, (at, position));
                if !worker.source.is_empty() {
                    self.by_source.insert(worker.source.clone(), worker.id);
                }
            }
        }
    }

    /// If a name is used twice, models take precedence over adapters and earlier pools over later ones.
    fn index_models(&mut self) {
        for (position, pool) in self.pools.iter().enumerate() {
            let own = std::iter::once(&pool.name).filter(|name| name.as_str() != UNKNOWN_POOL);
            for name in pool.models.iter().chain(own) {
                self.by_model.entry(name.clone()).or_insert_with(|| ModelRef {
                    pool: position,
                    adapter: None,
                    unsuitable: pool.without_name(name),
                });
            }
        }
        for (position, pool) in self.pools.iter().enumerate() {
            for adapter in pool.workers.iter().flat_map(|worker| &worker.adapters) {
                let to = ModelRef {
                    pool: position,
                    adapter: Some(adapter.clone()),
                    unsuitable: Vec::new(),
                };
                self.by_model.entry(adapter.clone()).or_insert(to);
            }
        }
    }
}

fn registered_pools(registry: &Registry) -> Vec<Pool> {
    let rules = registry.chunk_rules();
    let pool = |(name, pool): (&String, &cairn_index::Pool)| Pool {
        name: name.clone(),
        models: pool.spec.models.clone(),
        block_size: pool.spec.block_size,
        max_model_len: pool.spec.max_model_len,
        model_root: pool.spec.model_root.clone(),
        policy: pool.policy.clone(),
        workers: Vec::new(),
        engine_types: Vec::new(),
        prefill_type: None,
        chunk_rules: rules.get(name.as_str()).into_iter().flatten().copied().collect(),
        shares_blocks: false,
    };
    registry.pools.iter().map(pool).collect()
}

/// Adds the ranks of a configured engine to the pool of its model. The first rank gets the id `first_id`.
fn add_static(pools: &mut Vec<Pool>, configured: &EngineConfig, engine: &Arc<Engine>, first_id: u32) {
    let served = engine.served().unwrap_or_default();
    let name = match (configured.pool.as_str(), served.models.first()) {
        ("", Some(model)) => model.clone(),
        ("", None) => UNKNOWN_POOL.to_string(),
        (pool, _) => pool.to_string(),
    };
    let at = pools
        .iter()
        .position(|pool| pool.name == name || (configured.pool.is_empty() && pool.models.contains(&name)));
    let at = at.unwrap_or_else(|| {
        pools.push(Pool {
            name,
            models: Vec::new(),
            block_size: BlockSize::DEFAULT,
            max_model_len: None,
            model_root: None,
            policy: String::new(),
            workers: Vec::new(),
            engine_types: Vec::new(),
            prefill_type: None,
            chunk_rules: Vec::new(),
            shares_blocks: false,
        });
        pools.len() - 1
    });
    let pool = &mut pools[at];
    pool.max_model_len = pool.max_model_len.or(served.max_model_len);
    pool.model_root = pool.model_root.take().or_else(|| served.root.clone());
    for model in &served.models {
        if !pool.models.contains(model) {
            pool.models.push(model.clone());
        }
    }
    for rank in 0..configured.ranks {
        pool.workers.push(Worker {
            id: WorkerId(first_id + rank),
            engine: Arc::clone(engine),
            spec: Arc::new(static_spec(configured, engine, rank)),
            draining: false,
            sync_state: SyncState::Degraded(DegradedReason::NoEvents),
            source: String::new(),
            incarnation: 0,
            adapters: adapters_of(&[], engine),
        });
    }
}

fn static_spec(configured: &EngineConfig, engine: &Engine, rank: u32) -> WorkerSpec {
    WorkerSpec {
        engine_url: engine.url.clone(),
        rank,
        ranks: configured.ranks,
        host: String::new(),
        role: configured.parsed_role().unwrap_or(Role::Both),
        engine_kind: engine.engine_type().as_str().into(),
        engine_block_size: BlockSize::DEFAULT.tokens(),
        capacity_blocks: 0,
        max_num_seqs: 0,
        max_batched_tokens: 0,
        adapters: Vec::new(),
        bootstrap: None,
    }
}

/// The adapters from the registration and from the engine.
fn adapters_of(registered: &[String], engine: &Engine) -> Vec<String> {
    let mut all = registered.to_vec();
    if let Some(served) = engine.served() {
        all.extend(served.adapters.iter().cloned());
    }
    all.sort_unstable();
    all.dedup();
    all
}
