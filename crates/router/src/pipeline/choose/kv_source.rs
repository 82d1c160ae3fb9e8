//! Blocks that an engine fetches from another engine's CPU memory to avoid recomputation.
//!
//! vLLM's offloading connector fetches blocks if there is a `p2p` tier and the request names the engine to read from.
//! That engine sends the cached part of the prompt, and the rest is computed. So an outdated choice only costs a
//! lookup.

use cairn_index::{Role, WorkerId, WorkerOverlap};
use cairn_routing::{Choice, Plan, Reuse, ReuseByWorker};
use serde_json::json;

use crate::body::Endpoint;
use crate::fleet::edits::Edit;
use crate::fleet::engines::Health;
use crate::fleet::pool::{Pool, Worker};

/// The workers that other workers of the pool can fetch a prompt's blocks from.
pub(crate) struct KvSource<'a> {
    pool: &'a Pool,
    endpoint: Endpoint,
    /// For each revision and transfer domain, the worker with the longest cached prefix, and the prefix length in tokens. Engines copy the
    /// blocks of each prompt to CPU memory at once, so blocks that the index lists for the GPU count.
    longest: Vec<(&'a Worker, u32)>,
}

impl<'a> KvSource<'a> {
    /// `None` if the pool's engines can't read from each other, or if none has blocks of the prompt.
    pub(crate) fn find(pool: &'a Pool, endpoint: Endpoint, overlaps: &[WorkerOverlap]) -> Option<Self> {
        let takes_params = match endpoint {
            Endpoint::Chat | Endpoint::Completions | Endpoint::Messages | Endpoint::Responses => true,
            Endpoint::Generate | Endpoint::Tokens | Endpoint::Embeddings | Endpoint::Other => false,
        };
        if !pool.shares_blocks || !takes_params {
            return None;
        }
        let cached = overlaps.iter().filter_map(|found| {
            let worker = worker_of(pool, found.worker)?;
            let tokens = found.overlap.gpu.saturating_add(found.overlap.cpu);
            // An engine waits up to 30 s for a peer that doesn't respond.
            let usable = tokens > 0 && worker.is_readable() && worker.engine.health() == Health::Healthy;
            usable.then_some((worker, tokens))
        });
        let mut longest: Vec<(&Worker, u32)> = Vec::new();
        for (worker, tokens) in cached {
            match longest.iter_mut().find(|(best, _)| {
                best.revision_id() == worker.revision_id() && best.transfer_domain == worker.transfer_domain
            }) {
                Some(best) if best.1 <= tokens => *best = (worker, tokens),
                Some(_) => {}
                None => longest.push((worker, tokens)),
            }
        }
        (!longest.is_empty()).then_some(Self {
            pool,
            endpoint,
            longest,
        })
    }

    /// The worker from which `reader` would fetch, and that worker's cached tokens.
    fn of(&self, reader: WorkerId) -> Option<(&'a Worker, u32)> {
        let reader = worker_of(self.pool, reader)?;
        if !reader.is_readable() || reader.spec.role == Role::Prefill {
            return None;
        }
        if !reader.engine.edits.grants(Edit::Transfer.at(self.endpoint)) {
            return None;
        }
        let equal = self.longest.iter().filter(|(source, _)| source.can_exchange_kv(reader));
        equal.max_by_key(|(_, tokens)| *tokens).copied()
    }

    /// The cached tokens of each worker, including tokens that the worker can fetch.
    pub(crate) fn reuse(&self, overlaps: &[WorkerOverlap]) -> Vec<(WorkerId, Reuse)> {
        let with_fetched = |found: &WorkerOverlap| {
            let mut reuse = overlaps.reuse(found.worker);
            if let Some((_, tokens)) = self.of(found.worker) {
                reuse.peer = tokens.saturating_sub(reuse.gpu.saturating_add(reuse.cpu));
                reuse.shared = reuse.shared.saturating_sub(reuse.peer);
            }
            (found.worker, reuse)
        };
        overlaps.iter().map(with_fetched).collect()
    }

    /// `kv_transfer_params` that name the engine to read from, if the choice includes a fetch.
    pub(crate) fn params(&self, choice: &Choice) -> Option<String> {
        if choice.predicted.peer == 0 || matches!(choice.plan, Plan::Split { .. }) {
            return None;
        }
        let (source, _) = self.of(choice.answering_worker())?;
        let (host, port) = source.spec.description.bootstrap.as_deref()?.rsplit_once(':')?;
        // Each rank has its own port.
        let port = port.parse::<u32>().ok()?.checked_add(source.spec.rank)?;
        let source = json!({
            "kv_request_id": format!("{:032x}", rand::random::<u128>()),
            "remote_host": host,
            "remote_port": port,
        });
        Some(json!({ "remote_kv_source": source }).to_string())
    }
}

fn worker_of(pool: &Pool, id: WorkerId) -> Option<&Worker> {
    let at = pool.workers.binary_search_by_key(&id, |worker| worker.id).ok()?;
    pool.workers.get(at)
}
