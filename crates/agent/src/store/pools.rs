//! The chunks in a store, by pool: finds the pool of each key, and runs a reporting task per pool.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairn_blocks::ChunkRule;
use cairn_index::{HolderSpec, Packed, PoolSpec, Reach, Role, SourceSpec, Tier, WorkerSpec};
use cairn_ingest::{ChunkId, ChunkPart, ChunkSource, EventProof};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::key::{self, StoreKey, Unused};
use super::reports::{PoolReports, SharedChunks};
use crate::config::{StoreConfig, StoreReach};
use crate::engine_context::EngineContext;
use crate::source::SourceContext;

/// Largest number of pools in one store.
const MAX_POOLS: usize = 64;
/// Largest number of layouts in one pool: combinations of data type and number of workers.
const MAX_LAYOUTS: usize = 256;
/// Number of unknown models that the status names.
const MAX_UNKNOWN_MODELS: usize = 8;

/// The chunks of one pool.
struct Pool {
    name: String,
    chunks: Arc<SharedChunks>,
    /// Hashes of the layouts, by number.
    layouts: Vec<u64>,
}

/// The listing that runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Listing {
    /// The keys aren't known.
    First,
    /// The keys should be known.
    Comparison,
}

pub(super) struct StorePools {
    config: StoreConfig,
    rule: ChunkRule,
    context: SourceContext,
    engine_context: EngineContext,
    /// The store's name in status and logs.
    name: String,
    /// The store's URL as known to other hosts.
    pub(super) advertised: String,
    /// Whether only engines of this host can read the store.
    is_local: bool,
    /// The agent has no engines, and a pool is named after the model.
    only_stores: bool,
    /// The pool of each model that a key has named; `None` if no engine of this agent serves the model.
    models: BTreeMap<String, Option<PoolSpec>>,
    /// By the name of the pool. Chunks with another hash function than configured are apart, as `POOL@HASH`.
    pools: BTreeMap<String, Pool>,
    /// Names of the pools that another agent reports.
    held: watch::Sender<BTreeSet<String>>,
    tasks: JoinSet<()>,
    stop: CancellationToken,
    listing: Option<Listing>,
    proof: EventProof,
    /// Keys in the current listing that no router can use.
    ignored: u64,
}

impl StorePools {
    /// No pools yet. The tasks of the pools run until `stop` is cancelled.
    pub(super) fn new(
        config: StoreConfig,
        rule: ChunkRule,
        contexts: (SourceContext, EngineContext),
        only_stores: bool,
        stop: CancellationToken,
    ) -> Self {
        let is_local = match config.reach {
            StoreReach::Auto => config.address().is_ok_and(|address| address.is_loopback()),
            StoreReach::Host => true,
            StoreReach::Pool => false,
        };
        Self {
            name: config.url.trim_end_matches('/').to_owned(),
            advertised: String::new(),
            is_local,
            only_stores,
            models: BTreeMap::new(),
            pools: BTreeMap::new(),
            held: watch::Sender::new(BTreeSet::new()),
            tasks: JoinSet::new(),
            stop,
            listing: None,
            proof: EventProof::Missing,
            ignored: 0,
            config,
            rule,
            context: contexts.0,
            engine_context: contexts.1,
        }
    }

    /// Waits until the tasks of all pools have ended.
    pub(super) async fn ended(&mut self) {
        while self.tasks.join_next().await.is_some() {}
    }

    /// Lets the tasks report what has changed.
    pub(super) fn notify(&self) {
        self.pools.values().for_each(|pool| pool.chunks.notify());
    }

    /// The next listing of the store's keys begins.
    pub(super) fn begin_listing(&mut self) {
        self.listing = Some(Listing::First);
        self.ignored = 0;
        self.models.retain(|_, pool| pool.is_some());
        for pool in self.pools.values() {
            pool.chunks.change(ChunkSource::begin_listing);
        }
    }

    /// A listing begins that should find no difference.
    pub(super) fn begin_comparison(&mut self) {
        self.listing = Some(Listing::Comparison);
        self.ignored = 0;
        for pool in self.pools.values() {
            pool.chunks.change(ChunkSource::begin_comparison);
        }
    }

    /// Sets the evidence that the store sends events.
    pub(super) fn set_proof(&mut self, proof: EventProof) {
        self.proof = proof;
        for pool in self.pools.values() {
            pool.chunks.change(|chunks| chunks.set_event_proof(proof));
        }
    }

    /// All keys have been listed.
    pub(super) fn end_listing(&mut self) {
        let is_first = self.listing.take() == Some(Listing::First);
        let mut keys = 0;
        for pool in self.pools.values() {
            pool.chunks.change(ChunkSource::end_listing);
            keys += pool.chunks.stats().keys;
        }
        let unknown: Vec<String> = self
            .models
            .iter()
            .filter(|(_, pool)| pool.is_none())
            .map(|(model, _)| model.clone())
            .take(MAX_UNKNOWN_MODELS)
            .collect();
        if is_first {
            tracing::info!(store = %self.name, keys, ignored = self.ignored, "listed the keys of a store");
        }
        let is_news = self
            .context
            .board
            .store(&self.name, |status| status.unknown_models != unknown);
        if is_news && !unknown.is_empty() {
            tracing::warn!(
                store = %self.name, models = unknown.join(", "),
                "no engine of this agent serves the model of some chunks; follow the store with an agent of these engines, or set pool"
            );
        }
        self.context.board.store(&self.name, |status| {
            status.ignored_keys = self.ignored;
            status.unknown_models = unknown;
        });
    }

    /// Whether more keys are known than the store has. `sizes` are the key counts of the nodes, where known.
    pub(super) fn has_more_than(&self, sizes: &[Option<u64>]) -> bool {
        let known: u64 = self.pools.values().map(|pool| pool.chunks.stats().keys).sum();
        let sizes: Option<Vec<u64>> = sizes.iter().copied().collect();
        sizes.is_some_and(|sizes| sizes.iter().sum::<u64>() < known)
    }

    /// Whether the pool of a model is known now, and wasn't when a key named the model.
    pub(super) fn knows_more_models(&self) -> bool {
        let mut unknown = self.models.iter().filter(|(_, pool)| pool.is_none());
        unknown.any(|(model, _)| self.pool_spec(model).is_some())
    }

    /// Whether other agents report all pools.
    pub(super) fn is_held(&self) -> bool {
        !self.pools.is_empty() && self.held.borrow().len() == self.pools.len()
    }

    /// Waits until this agent reports a pool. Other agents do so now.
    pub(super) async fn stand_by(&mut self) {
        tracing::info!(store = %self.name, "another agent reports this store; waiting until its lease expires");
        for pool in self.pools.values() {
            // Chunks that aren't followed would be outdated when this agent takes over.
            pool.chunks.change(|chunks| {
                if chunks.registration().is_none() {
                    *chunks = ChunkSource::new(&pool.name);
                }
            });
        }
        let pools = self.pools.len();
        // The sender lives as long as `self`, so this can't fail.
        let _ = self.held.subscribe().wait_for(|held| held.len() < pools).await;
    }

    /// The connection to the store is lost. With `is_gone`, engines can't read the store either.
    pub(super) fn lost(&self, is_gone: bool) {
        for pool in self.pools.values() {
            pool.chunks.change(|chunks| {
                chunks.begin_listing();
                if is_gone {
                    chunks.forget_all();
                }
            });
            pool.chunks.notify();
        }
    }

    /// Applies what a listing or an event says about a key.
    pub(super) fn apply(&mut self, key: &[u8], change: fn(&mut ChunkSource, &ChunkId, ChunkPart)) {
        let key = match key::parse(key) {
            Ok(key) => key,
            Err(Unused::Foreign | Unused::OtherLayers) => return,
            Err(Unused::Tagged) => {
                self.ignored += 1;
                return;
            }
        };
        let Some(pool) = self.pool_of(&key) else {
            self.ignored += 1;
            return;
        };
        let layout = pool.layouts.iter().position(|known| *known == key.layout).or_else(|| {
            let is_new = pool.layouts.len() < MAX_LAYOUTS;
            is_new.then(|| {
                pool.layouts.push(key.layout);
                pool.layouts.len() - 1
            })
        });
        let Some(layout) = layout.and_then(|layout| u16::try_from(layout).ok()) else {
            return;
        };
        let chunk = ChunkId {
            hash: key.hash,
            salt: key.salt.map(Arc::from),
        };
        let part = ChunkPart {
            layout,
            position: key.position,
            count: key.count,
        };
        pool.chunks.change(|chunks| change(chunks, &chunk, part));
    }

    /// The pool of a key's model. Starts the task of a new pool.
    fn pool_of(&mut self, key: &StoreKey<'_>) -> Option<&mut Pool> {
        if !self.models.contains_key(key.model) {
            // Each model needs a pool, so this limit is only reached by models without one.
            if self.models.len() >= MAX_POOLS * 2 {
                return None;
            }
            let pool = self.pool_spec(key.model);
            self.models.insert(key.model.to_owned(), pool);
        }
        let pool = self.models.get(key.model)?.as_ref()?;
        let (name, hash) = match key.other_hash(self.rule.hash) {
            Some((hash, name)) => (format!("{}@{name}", pool.name), hash),
            None => (pool.name.clone(), self.rule.hash),
        };
        if !self.pools.contains_key(&name) && self.pools.len() < MAX_POOLS {
            let rule = ChunkRule { hash, ..self.rule };
            let description = match key.is_from_engine() {
                true => Packed::of_unsalted_chunks(rule),
                false => Packed::of_chunks(rule),
            };
            self.start(&name, pool.clone(), description);
        }
        self.pools.get_mut(&name)
    }

    fn pool_spec(&self, model: &str) -> Option<PoolSpec> {
        let known = self.context.models.find(model);
        let name = match (self.config.pool.as_str(), &known) {
            ("", Some(_)) => return known,
            ("", None) if self.only_stores => model,
            ("", None) => return None,
            (name, _) => name,
        };
        Some(PoolSpec {
            name: name.to_owned(),
            // Engines of the pool replace this and the block size.
            models: vec![model.to_owned()],
            block_size: StoreConfig::BLOCK_SIZE,
            max_model_len: None,
            model_root: None,
        })
    }

    /// Starts the task that reports a pool.
    fn start(&mut self, name: &str, pool: PoolSpec, description: Packed) {
        let chunks = Arc::new(SharedChunks::new(&pool.name));
        chunks.change(|chunks| {
            chunks.begin_listing();
            chunks.set_event_proof(self.proof);
            if self.listing != Some(Listing::First) {
                // The last listing has found no key of this pool.
                chunks.end_listing();
            }
            if self.listing == Some(Listing::Comparison) {
                chunks.begin_comparison();
            }
        });
        let spec = self.spec(name, pool.clone(), description);
        let reports = PoolReports::new(
            &self.name,
            name,
            spec,
            chunks.clone(),
            self.context.clone(),
            self.held.clone(),
        );
        self.tasks.spawn(reports.run(self.stop.clone()));
        let layouts = Vec::new();
        self.pools.insert(
            name.to_owned(),
            Pool {
                name: pool.name,
                chunks,
                layouts,
            },
        );
    }

    /// The registration of a pool's chunks. Each pool has a separate URL, because a worker belongs to one pool.
    fn spec(&self, name: &str, pool: PoolSpec, description: Packed) -> SourceSpec {
        let host = &self.engine_context.host;
        let base = registered_url(&self.advertised, self.is_local, &self.config, host);
        let url = format!("{base}#{name}");
        let (tier, reach) = if self.is_local {
            (Tier::Cpu, Reach::Host(host.clone()))
        } else {
            (Tier::Shared, Reach::Pool)
        };
        SourceSpec {
            name: url.clone(),
            agent: self.engine_context.agent.clone(),
            pool,
            worker: WorkerSpec {
                engine_url: url,
                rank: 0,
                ranks: 1,
                host: host.clone(),
                role: Role::Store,
                description,
                engine_block_size: self.rule.tokens,
                capacity_blocks: 0,
                max_num_seqs: 0,
                max_batched_tokens: 0,
                adapters: Vec::new(),
            },
            holders: vec![HolderSpec {
                tier,
                fetch_unit: self.rule.tokens,
                reach,
            }],
        }
    }
}

/// The URL under which a store is registered. A name can mean another store on each host, like a Kubernetes Service
/// with node-local traffic. So the URL of a store for one host names that host, unless the URL has the host's own
/// address.
fn registered_url(advertised: &str, is_local: bool, config: &StoreConfig, host: &str) -> String {
    let is_own_address = config.address().is_ok_and(|address| address.is_loopback());
    if is_local && !is_own_address {
        format!("{advertised}?host={host}")
    } else {
        advertised.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_of_several_hosts_at_one_name_have_their_own_urls() {
        let registered = |url: &str, is_local| registered_url(url, is_local, &StoreConfig::at(url), "node-1");
        let service = "redis://cairn-tier.serving.svc:6380";
        assert_eq!(registered(service, true), format!("{service}?host=node-1"));
        assert_eq!(registered(service, false), service);
        assert_eq!(registered("redis://127.0.0.1:6380", true), "redis://127.0.0.1:6380");
    }
}
