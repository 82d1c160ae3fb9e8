//! The registry: pools, workers, sources and holders.

use std::collections::{BTreeMap, BTreeSet};

use cairn_blocks::{BlockSize, ChunkRule, ClusterSeed, InvalidChunkRule};

use crate::{
    Configurations, Description, Drains, EngineType, FeatureLevel, History, HolderId, Incarnation, LogIndex, Packed,
    Seq, SourceId, SyncState, WorkerId,
};

/// The part of a request that a worker can serve.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum Role {
    /// Prefill only. A decode worker then pulls the KV blocks.
    Prefill,
    /// Decode only, for prompts that a prefill worker computed.
    Decode,
    /// Prefill and decode.
    #[default]
    Both,
    /// None: a store that keeps KV chunks outside of the engines. From [`FeatureLevel::STORES`] on.
    Store,
}

/// Storage tier of a cache.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Tier {
    /// GPU memory of one worker.
    Gpu,
    /// CPU memory of a host.
    Cpu,
    /// Storage that several hosts can read.
    Shared,
}

/// The workers that can read a holder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reach {
    /// Only the worker of the source.
    Worker,
    /// All workers of the pool on the host with this name.
    Host(String),
    /// All workers of the pool.
    Pool,
}

/// Workers that serve the same model with the same weights, tokenizer and canonical block size.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PoolSpec {
    /// Unique name, which is part of every block key.
    pub name: String,
    /// Model names and aliases for requests. The first is the engine's own name for the model.
    pub models: Vec<String>,
    /// Canonical block size.
    pub block_size: BlockSize,
    /// Maximum length of prompt and output together in tokens, if known.
    pub max_model_len: Option<u32>,
    /// The model's directory as reported by the engine (`root` in `/v1/models`), if known.
    pub model_root: Option<String>,
}

/// Description of a worker, as registered by the agent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WorkerSpec {
    /// Base URL of the engine's HTTP API, without a trailing slash.
    pub engine_url: String,
    /// Data-parallel rank in the engine.
    pub rank: u32,
    /// Number of data-parallel ranks of the engine.
    pub ranks: u32,
    /// Name of the host, which determines access to holders with [`Reach::Host`].
    pub host: String,
    /// The part of a request that the worker can serve.
    pub role: Role,
    /// The family of the engine and all further facts, or the kind of store.
    pub description: Packed,
    /// The engine's own block size in tokens.
    pub engine_block_size: u32,
    /// Capacity of the GPU cache in blocks of `engine_block_size`. 0: unknown.
    pub capacity_blocks: u64,
    /// Maximum number of sequences that the engine runs concurrently. 0: unknown.
    pub max_num_seqs: u32,
    /// Maximum number of prompt tokens per engine step. 0: unknown.
    pub max_batched_tokens: u32,
    /// Names of the loaded adapters.
    pub adapters: Vec<String>,
}

impl WorkerSpec {
    /// The type of the worker's engine.
    #[must_use]
    pub fn engine_type(&self) -> EngineType {
        self.description.engine
    }

    /// Whether this is a store, which serves no requests.
    #[must_use]
    pub fn is_store(&self) -> bool {
        self.role == Role::Store
    }

    /// How a store names its chunks; `None` for engines.
    ///
    /// # Errors
    /// [`InvalidChunkRule`] if the store's type has no valid rule.
    pub fn chunk_rule(&self) -> Result<Option<ChunkRule>, InvalidChunkRule> {
        if !self.is_store() {
            return Ok(None);
        }
        self.description.chunk_rule().map(Some)
    }

    /// Changes the description of an engine's worker, and writes its strings anew for the worker's role. That drops unknown
    /// parameters, so index nodes never call this.
    pub fn describe(&mut self, change: impl FnOnce(&mut Description)) {
        let mut description = Description::clone(&self.description);
        change(&mut description);
        self.description = description.pack();
    }
}

/// Description of a holder: one cache of a source.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HolderSpec {
    /// Storage tier.
    pub tier: Tier,
    /// Smallest unit that can be read from the cache, in tokens. The unit need not be a multiple of the block size.
    pub fetch_unit: u32,
    /// The workers that can read the cache.
    pub reach: Reach,
}

/// A registration request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SourceSpec {
    /// Unique name, such as `http://10.0.0.5:8000#0`.
    pub name: String,
    /// Id of the agent that owns the source. The id stays the same when the agent restarts.
    pub agent: String,
    /// The pool of the worker. The registration creates the pool, or adds model names.
    pub pool: PoolSpec,
    /// The worker that the source belongs to.
    pub worker: WorkerSpec,
    /// The caches of the source, starting with the GPU cache.
    pub holders: Vec<HolderSpec>,
}

/// A pool in the registry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pool {
    /// Description of the pool.
    pub spec: PoolSpec,
    /// Default routing policy, which a request can override. Empty: Cairn's default policy.
    pub policy: String,
}

/// A worker in the registry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Worker {
    /// Description of the worker.
    pub spec: WorkerSpec,
    /// Name of the worker's pool.
    pub pool: String,
    /// The source that reports the worker's blocks.
    pub source: SourceId,
    /// Whether the worker drains. A draining worker gets no new requests.
    pub draining: bool,
}

impl Worker {
    /// Whether this is a store, which serves no requests.
    #[must_use]
    pub fn is_store(&self) -> bool {
        self.spec.is_store()
    }
}

/// State of the lease that an agent has on a source.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseState {
    /// The agent sends heartbeats.
    Live,
    /// The lease expired with the log entry of this index.
    Lapsed(LogIndex),
}

/// A source in the registry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Source {
    /// Unique name.
    pub name: String,
    /// Id of the agent that owns the source.
    pub agent: String,
    /// The current incarnation.
    pub incarnation: Incarnation,
    /// The last applied batch.
    pub seq: Seq,
    /// The source's worker.
    pub worker: WorkerId,
    /// The source's holders, in the order of the registration.
    pub holders: Vec<HolderId>,
    /// The sync state that the agent reported last.
    pub sync_state: SyncState,
    /// State of the agent's lease.
    pub lease: LeaseState,
}

/// A holder in the registry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Holder {
    /// Description of the holder.
    pub spec: HolderSpec,
    /// The source that reports the holder's blocks.
    pub source: SourceId,
}

/// The complete registry: everything in the index except the blocks.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Registry {
    /// Seed of the cluster's block keys, set once by [`crate::Command::InitCluster`].
    pub seed: Option<ClusterSeed>,
    /// Name of the cluster, set together with the seed.
    pub cluster: String,
    /// Pools by name.
    pub pools: BTreeMap<String, Pool>,
    /// Workers by id.
    pub workers: BTreeMap<WorkerId, Worker>,
    /// Sources by id.
    pub sources: BTreeMap<SourceId, Source>,
    /// Holders by id.
    pub holders: BTreeMap<HolderId, Holder>,
    /// The feature level that the cluster has switched on.
    pub feature_level: FeatureLevel,
    /// The drains that operators have started.
    pub drains: Drains,
    /// The changes that operators have made.
    pub history: History,
    /// What has happened to the fleet by itself. An event doesn't count as a change of [`Self::version`].
    pub events: crate::Events,
    /// The tenants, pools and queue for routers that follow the cluster.
    pub configurations: Configurations,
    /// Incremented with every change, so that readers know when to rebuild derived tables.
    pub version: u64,
}

impl Registry {
    /// The workers that serve requests, which stores don't.
    pub fn engines(&self) -> impl Iterator<Item = (WorkerId, &Worker)> {
        let engines = self.workers.iter().filter(|(_, worker)| !worker.is_store());
        engines.map(|(&id, worker)| (id, worker))
    }

    /// The chunk naming rules of LMCache's stores, for each pool that has stores.
    #[must_use]
    pub fn chunk_rules(&self) -> BTreeMap<&str, BTreeSet<ChunkRule>> {
        let mut rules: BTreeMap<&str, BTreeSet<ChunkRule>> = BTreeMap::new();
        for store in self.workers.values().filter(|worker| worker.is_store()) {
            let of_pool = rules.entry(&store.pool).or_default();
            if store.spec.directory().is_none() {
                of_pool.extend(store.spec.chunk_rule().ok().flatten());
            }
        }
        rules
    }
}
