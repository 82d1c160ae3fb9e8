//! Registration of sources: ownership, incarnations and validation.

mod check;

use check::check;

use crate::{
    DegradedReason, FeatureLevel, Holder, HolderId, Incarnation, IndexState, LeaseState, LogIndex, Pool,
    RegisterOutcome, Reply, Seq, Source, SourceId, SourceSpec, SyncState, Worker, WorkerId,
};

/// Maximum length of a name (source, agent, pool, host, model, adapter, policy) in bytes. URLs and model paths are much
/// shorter.
pub const NAME_BYTES_MAX: usize = 1024;
/// Maximum number of caches per source: three tiers, with a few stores each.
pub const HOLDERS_PER_SOURCE_MAX: usize = 8;
/// Maximum number of model names and aliases per pool.
pub const MODELS_MAX: usize = 256;
/// Maximum number of adapters per worker.
pub const ADAPTERS_MAX: usize = 4096;
/// Maximum number of sources per index. With more than 10,000 workers, an index is sharded.
pub const SOURCES_MAX: usize = 65_536;
/// Maximum number of pools per index.
pub const POOLS_MAX: usize = 4_096;
/// Maximum number of data-parallel ranks per engine.
pub const RANKS_MAX: u32 = 65_536;
/// Maximum engine block size and fetch unit in tokens: the complete context of a million tokens.
pub const UNIT_TOKENS_MAX: u32 = 1 << 20;

impl IndexState {
    /// Registers a source. Resumes the current incarnation if possible, else creates a new incarnation.
    pub(crate) fn register(&mut self, at: LogIndex, spec: &SourceSpec, resume: Option<Incarnation>) -> RegisterOutcome {
        if let Err(reason) = check(spec).and_then(|()| self.check_against_state(spec)) {
            return RegisterOutcome::Invalid { reason };
        }
        let present = self.source_named(&spec.name);
        let of_worker = self.worker_at(&spec.worker.engine_url, spec.worker.rank);
        for id in [present, of_worker.map(|(_, source)| source)].into_iter().flatten() {
            let other = &self.registry.sources[&id];
            if other.agent != spec.agent && other.lease == LeaseState::Live {
                return RegisterOutcome::HeldBy {
                    agent: other.agent.clone(),
                };
            }
        }
        let outcome = match present {
            Some(id) if self.can_resume(id, spec, resume) => self.resume(id, spec),
            Some(_) | None => self.begin(at, spec, present, of_worker),
        };
        if let RegisterOutcome::Registered { worker, .. } = outcome {
            self.registry.restore_drain(worker);
        }
        self.registry_changed();
        outcome
    }

    /// Removes a source with its worker, holders and blocks.
    pub(crate) fn remove_source(&mut self, source: SourceId, incarnation: Incarnation) -> Reply {
        match self.registry.sources.get(&source) {
            Some(found) if found.incarnation == incarnation => {
                let worker = found.worker;
                self.drop_source(source);
                self.drop_worker(worker);
                self.registry_changed();
                Reply::Done
            }
            Some(_) | None => Reply::Unknown,
        }
    }

    fn source_named(&self, name: &str) -> Option<SourceId> {
        self.registry
            .sources
            .iter()
            .find(|(_, s)| s.name == name)
            .map(|(&id, _)| id)
    }

    fn worker_at(&self, engine_url: &str, rank: u32) -> Option<(WorkerId, SourceId)> {
        let found = self
            .registry
            .workers
            .iter()
            .find(|(_, w)| w.spec.rank == rank && w.spec.engine_url == engine_url);
        found.map(|(&id, w)| (id, w.source))
    }

    /// Checks a registration against the pools and sources in the registry.
    fn check_against_state(&self, spec: &SourceSpec) -> Result<(), String> {
        if spec.worker.is_store() && self.registry.feature_level < FeatureLevel::STORES {
            return Err(format!(
                "stores need feature level {}, and the cluster has {}; upgrade all index nodes and routers, then retry",
                FeatureLevel::STORES.0,
                self.registry.feature_level.0
            ));
        }
        let Some(pool) = self.registry.pools.get(&spec.pool.name) else {
            if self.registry.pools.len() >= POOLS_MAX {
                return Err(format!(
                    "the index has reached its limit of {POOLS_MAX} pools; remove the sources of unused pools"
                ));
            }
            return self.check_source_count(spec);
        };
        // A store has no blocks, only chunks.
        let others = !spec.worker.is_store()
            && self.registry.engines().any(|(_, w)| {
                w.pool == spec.pool.name
                    && (w.spec.engine_url != spec.worker.engine_url || w.spec.rank != spec.worker.rank)
            });
        if others && pool.spec.block_size != spec.pool.block_size {
            return Err(format!(
                "pool {:?} has block size {}, but this source registers with {}; configure {} for this \
                 source, or use another pool",
                spec.pool.name,
                pool.spec.block_size.tokens(),
                spec.pool.block_size.tokens(),
                pool.spec.block_size.tokens(),
            ));
        }
        self.check_source_count(spec)
    }

    fn check_source_count(&self, spec: &SourceSpec) -> Result<(), String> {
        if self.registry.sources.len() >= SOURCES_MAX && self.source_named(&spec.name).is_none() {
            return Err(format!(
                "the index has reached its limit of {SOURCES_MAX} sources; remove those that no longer exist"
            ));
        }
        Ok(())
    }

    fn can_resume(&self, id: SourceId, spec: &SourceSpec, resume: Option<Incarnation>) -> bool {
        let source = &self.registry.sources[&id];
        let worker = &self.registry.workers[&source.worker];
        resume == Some(source.incarnation)
            && source.agent == spec.agent
            && worker.pool == spec.pool.name
            && (worker.is_store() || self.registry.pools[&worker.pool].spec.block_size == spec.pool.block_size)
            && worker.spec.engine_url == spec.worker.engine_url
            && worker.spec.rank == spec.worker.rank
            && worker.spec.chunk_rule() == spec.worker.chunk_rule()
            && source.holders.len() == spec.holders.len()
            && source
                .holders
                .iter()
                .zip(&spec.holders)
                .all(|(h, s)| self.registry.holders[h].spec == *s)
    }

    /// Resumes the current incarnation, whose mirror the agent still has. The blocks stay.
    fn resume(&mut self, id: SourceId, spec: &SourceSpec) -> RegisterOutcome {
        self.widen_pool(spec);
        let source = self.registry.sources.get_mut(&id).expect("the caller looked it up");
        source.lease = LeaseState::Live;
        let worker = self
            .registry
            .workers
            .get_mut(&source.worker)
            .expect("a source has a worker");
        worker.spec = spec.worker.clone();
        RegisterOutcome::Registered {
            source: id,
            incarnation: source.incarnation,
            worker: source.worker,
            holders: source.holders.clone(),
            seq: source.seq,
            resumed: true,
        }
    }

    /// Creates a new incarnation, after removing everything that belongs to the previous incarnation.
    fn begin(
        &mut self,
        at: LogIndex,
        spec: &SourceSpec,
        present: Option<SourceId>,
        of_worker: Option<(WorkerId, SourceId)>,
    ) -> RegisterOutcome {
        let old_worker = present.map(|id| self.registry.sources[&id].worker);
        // Replaces both the source with this name and the source that owned this worker.
        for id in [present, of_worker.map(|(_, source)| source)].into_iter().flatten() {
            self.drop_source(id);
        }
        let worker = match of_worker.map(|(id, _)| id).or(old_worker) {
            Some(id) => id,
            None => {
                let id = WorkerId(self.next_worker);
                self.next_worker += 1;
                id
            }
        };
        let mut draining = false;
        for id in [old_worker, Some(worker)].into_iter().flatten() {
            draining |= self.drop_worker(id).is_some_and(|old| id == worker && old.draining);
        }
        self.widen_pool(spec);
        let source = present.unwrap_or_else(|| {
            let id = SourceId(self.next_source);
            self.next_source += 1;
            id
        });
        let holders: Vec<HolderId> = spec
            .holders
            .iter()
            .map(|spec| {
                let id = self.free_holder();
                self.registry.holders.insert(
                    id,
                    Holder {
                        spec: spec.clone(),
                        source,
                    },
                );
                self.residency.add_holder(id);
                id
            })
            .collect();
        let new_worker = Worker {
            spec: spec.worker.clone(),
            pool: spec.pool.name.clone(),
            source,
            draining,
        };
        self.registry.workers.insert(worker, new_worker);
        let incarnation = Incarnation(at.0);
        self.registry.sources.insert(
            source,
            Source {
                name: spec.name.clone(),
                agent: spec.agent.clone(),
                incarnation,
                seq: Seq(0),
                worker,
                holders: holders.clone(),
                sync_state: SyncState::Degraded(DegradedReason::Replaying),
                lease: LeaseState::Live,
            },
        );
        RegisterOutcome::Registered {
            source,
            incarnation,
            worker,
            holders,
            seq: Seq(0),
            resumed: false,
        }
    }

    fn drop_source(&mut self, id: SourceId) {
        let Some(source) = self.registry.sources.remove(&id) else {
            return;
        };
        for holder in source.holders {
            self.registry.holders.remove(&holder);
            self.residency.remove_holder(holder);
        }
    }

    /// The smallest unused holder id, which keeps the ids dense.
    fn free_holder(&self) -> HolderId {
        let mut id = 0;
        for used in self.registry.holders.keys() {
            if used.0 != id {
                break;
            }
            id += 1;
        }
        HolderId(id)
    }

    /// Removes a worker. Also removes the worker's pool, if the pool has no other worker and no policy set by an
    /// operator.
    fn drop_worker(&mut self, id: WorkerId) -> Option<Worker> {
        let worker = self.registry.workers.remove(&id)?;
        let pool = self.registry.pools.get(&worker.pool)?;
        if pool.policy.is_empty() && !self.registry.workers.values().any(|other| other.pool == worker.pool) {
            self.registry.pools.remove(&worker.pool);
        }
        Some(worker)
    }

    /// Creates the pool of a registration, or adds what the engine reports to the pool's description.
    fn widen_pool(&mut self, of: &SourceSpec) {
        let spec = &of.pool;
        let has_engines = self.registry.engines().any(|(_, worker)| worker.pool == spec.name);
        let Some(pool) = self.registry.pools.get_mut(&spec.name) else {
            self.registry.pools.insert(
                spec.name.clone(),
                Pool {
                    spec: spec.clone(),
                    policy: String::new(),
                },
            );
            return;
        };
        if of.worker.is_store() {
            return;
        }
        let has_stores = self
            .registry
            .workers
            .values()
            .any(|worker| worker.is_store() && worker.pool == spec.name);
        if has_stores && !has_engines {
            // Only the engines know the model's names.
            pool.spec = spec.clone();
            return;
        }
        // The block size can only differ here if no other engine uses the pool.
        pool.spec.block_size = spec.block_size;
        for model in &spec.models {
            if !pool.spec.models.contains(model) && pool.spec.models.len() < MODELS_MAX {
                pool.spec.models.push(model.clone());
            }
        }
        if spec.max_model_len.is_some() {
            // Engines of one pool can have different limits. The shortest is safe for all.
            let shortest = pool.spec.max_model_len.into_iter().chain(spec.max_model_len).min();
            pool.spec.max_model_len = shortest;
        }
        if pool.spec.model_root.is_none() {
            pool.spec.model_root.clone_from(&spec.model_root);
        }
    }
}
