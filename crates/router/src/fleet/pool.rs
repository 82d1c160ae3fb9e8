//! A pool and its workers.

use std::sync::Arc;

use cairn_blocks::{BlockSize, ChunkRule};
use cairn_index::{EngineType, Role, SyncState, WorkerId, WorkerSpec};

use crate::body::Endpoint;
use crate::fleet::engines::Engine;

/// Name of the pool of engines whose model isn't known yet.
pub(crate) const UNKNOWN_POOL: &str = "";

/// Workers that serve one model.
pub(crate) struct Pool {
    /// Its name, which is part of every block key.
    pub name: String,
    /// Model names that requests may use; the first is the engine's own.
    pub models: Vec<String>,
    /// Canonical block size.
    pub block_size: BlockSize,
    /// Longest prompt plus output in tokens.
    pub max_model_len: Option<u32>,
    /// Directory or repository of the model, from the engines.
    pub model_root: Option<String>,
    /// Routing policy set for the whole cluster; empty if there is none.
    pub policy: String,
    /// Its workers, sorted by id.
    pub workers: Vec<Worker>,
    /// Types of its engines, each once.
    pub engine_types: Vec<EngineType>,
    /// Type of its prefill engines; `None` if it has none.
    pub prefill_type: Option<EngineType>,
    /// How the stores that its workers can read name their chunks. Empty without stores.
    pub chunk_rules: Vec<ChunkRule>,
    /// Whether some of its engines can read cached blocks of others.
    pub shares_blocks: bool,
}

/// One rank of an engine.
#[derive(Clone)]
pub(crate) struct Worker {
    /// Its id.
    pub id: WorkerId,
    /// The engine process that it belongs to.
    pub engine: Arc<Engine>,
    /// Its registration, or the same data from the configuration.
    pub spec: Arc<WorkerSpec>,
    /// Whether it is being drained and takes no new requests.
    pub draining: bool,
    /// Whether the index knows its blocks exactly.
    pub sync_state: SyncState,
    /// Name of its event source; empty if there is none.
    pub source: String,
    /// Incarnation of its event source; 0 if there is none.
    pub incarnation: u64,
    /// Its adapters from the registration and from its engine, sorted.
    pub adapters: Vec<String>,
}

impl Worker {
    /// Display name: the engine's URL and the rank.
    pub(crate) fn name(&self) -> String {
        format!("{}#{}", self.engine.url, self.spec.rank)
    }

    /// Whether requests to an endpoint reach this rank. vLLM's `/v1/responses` ignores the rank's header, so any rank of the
    /// engine may serve them.
    pub(crate) fn is_addressed_at(&self, endpoint: Endpoint) -> bool {
        self.spec.ranks < 2 || self.spec.engine_type() != EngineType::Vllm || endpoint != Endpoint::Responses
    }

    /// Whether other engines can read its cached blocks.
    pub(crate) fn is_readable(&self) -> bool {
        match self.spec.engine_type() {
            // `bootstrap` is the address for that.
            EngineType::Vllm => self.spec.bootstrap.is_some(),
            // `bootstrap` is the address where prefill and decode meet.
            EngineType::Sglang => false,
        }
    }
}

impl Pool {
    /// Computes the fields that depend on all workers. Called once all are added.
    pub(crate) fn complete(&mut self) {
        self.workers.sort_unstable_by_key(|worker| worker.id);
        for served in self.workers.iter().filter_map(|worker| worker.engine.served()) {
            self.max_model_len = self.max_model_len.or(served.max_model_len);
            self.model_root = self.model_root.take().or_else(|| served.root.clone());
        }
        self.engine_types = self.workers.iter().map(|worker| worker.spec.engine_type()).collect();
        self.engine_types.sort_unstable();
        self.engine_types.dedup();
        let mut prefill = self.workers.iter().filter(|worker| worker.spec.role == Role::Prefill);
        self.prefill_type = prefill.next().map(|worker| worker.spec.engine_type());
        self.shares_blocks = self.workers.iter().filter(|worker| worker.is_readable()).count() > 1;
    }

    /// Whether the model of its engines is known.
    pub(crate) fn is_known(&self) -> bool {
        self.name != UNKNOWN_POOL
    }

    /// The loaded adapter with this name.
    pub(crate) fn adapter(&self, name: &str) -> Option<&str> {
        let mut adapters = self.workers.iter().flat_map(|worker| &worker.adapters);
        adapters.find(|adapter| *adapter == name).map(String::as_str)
    }

    /// Workers whose engines don't list a name of the model. Empty if none lists it: the engines may not be checked yet.
    pub(crate) fn without_name(&self, name: &str) -> Vec<WorkerId> {
        let lists = |worker: &Worker| worker.engine.served().map(|served| served.has(name));
        if !self.workers.iter().any(|worker| lists(worker) == Some(true)) {
            return Vec::new();
        }
        let without = self.workers.iter().filter(|worker| lists(worker) == Some(false));
        without.map(|worker| worker.id).collect()
    }
}
