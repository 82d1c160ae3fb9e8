//! The ranks of one engine: runs and registers a source for each rank, and passes on the engine's metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_blocks::BlockSize;
use cairn_facts::{CpuReaders, EngineMetrics, RankMetrics, dialect};
use cairn_index::{Caching, Description, HolderSpec, PeerTier, PoolSpec, Reach, Role, SourceSpec, Tier, WorkerSpec};
use cairn_ingest::{CacheTraits, Hidden, Served};
use cairn_proto::limits;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::advertise;
use crate::config::EngineConfig;
use crate::config::peer_address::PeerAddress;
use crate::directory::Verdict;
use crate::discovery::EngineFacts;
use crate::engine_context::EngineContext;
use crate::identity::source_name;
use crate::source::{self, EngineView, SourceContext, SourcePlan};

/// Tiers that every source registers. The holder of a tier that an engine lacks stays empty.
const TIERS: [Tier; 3] = [Tier::Gpu, Tier::Cpu, Tier::Shared];

/// The running sources of one engine, by rank.
pub(super) struct Ranks {
    config: EngineConfig,
    context: SourceContext,
    engine_context: EngineContext,
    running: BTreeMap<u32, Rank>,
}

/// A running source.
struct Rank {
    plan: SourcePlan,
    view: watch::Sender<EngineView>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Ranks {
    pub(super) fn new(config: EngineConfig, context: SourceContext, engine_context: EngineContext) -> Self {
        Self {
            config,
            context,
            engine_context,
            running: BTreeMap::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.running.len()
    }

    /// Name of the pool; empty before the first discovery.
    pub(super) fn pool(&self) -> String {
        let first = self.running.values().next();
        first.map(|rank| rank.plan.pool.clone()).unwrap_or_default()
    }

    /// Names of the sources.
    pub(super) fn sources(&self) -> impl Iterator<Item = &str> {
        self.running.values().map(|rank| rank.plan.name.as_str())
    }

    /// Starts, updates and stops sources to match the engine's facts. `advertised` is the engine's URL for routers. `verdict` is
    /// `None` without a directory.
    pub(super) async fn adopt(&mut self, facts: &EngineFacts, advertised: &str, verdict: Option<&Verdict>) {
        let Ok(block_size) = BlockSize::new(self.config.block_size) else {
            return;
        };
        let pool = facts.pool(&self.config).to_owned();
        let start = facts.start_time.map(f64::to_bits);
        for (&rank, events) in &facts.events {
            // The rank's number in requests.
            let number = rank - facts.first_rank();
            let plan = SourcePlan {
                name: source_name(advertised, number),
                local_name: source_name(self.config.url.trim_end_matches('/'), number),
                rank,
                pool: pool.clone(),
                block_size,
                tiers: TIERS.to_vec(),
                capacity_blocks: facts.settings.cache.blocks,
                multimodal: self.config.multimodal,
                hashes_salts: dialect(facts.engine_type).salt.in_hashes.map(|_| facts.engine_type),
                events: events.clone(),
            };
            let spec = Arc::new(self.spec(facts, &plan, advertised, number, verdict));
            let mut traits = CacheTraits {
                block_tokens: facts.block_size,
                counts_blocks: facts.settings.cache.counts_blocks,
                hidden: match (facts.settings.cache.has_states, facts.settings.cache.has_windows) {
                    (true, _) => Hidden::States,
                    (false, true) => Hidden::Windows,
                    (false, false) => Hidden::Nothing,
                },
                shares_tier: spec.holders.iter().any(|holder| holder.reach != Reach::Worker),
                chunk_tokens: chunk_tokens(facts).unwrap_or(0),
            };
            self.context.models.learn(&spec.pool);
            match self.running.get(&rank) {
                Some(present) if present.plan == plan && !present.task.is_finished() => {
                    present.view.send_if_modified(|view| {
                        // Older versions of SGLang show states only while the cache holds some.
                        if view.start == start {
                            traits.hidden = traits.hidden.max(view.traits.hidden);
                        }
                        let changed = view.spec != spec || view.start != start || view.traits != traits;
                        (view.spec, view.start, view.traits) = (spec, start, traits);
                        changed
                    });
                }
                _ => {
                    if let Some(old) = self.running.remove(&rank) {
                        // The name changes when an engine begins or ceases to listen outside loopback.
                        match old.plan.name == plan.name {
                            true => {
                                stop(old).await;
                            }
                            false => self.remove(old).await,
                        }
                    }
                    self.start(rank, plan, spec, start, traits);
                }
            }
        }
        let numbers = self.running.keys().copied();
        let gone: Vec<u32> = numbers.filter(|rank| !facts.events.contains_key(rank)).collect();
        for number in gone {
            if let Some(rank) = self.running.remove(&number) {
                self.remove(rank).await;
            }
        }
    }

    fn start(&mut self, rank: u32, plan: SourcePlan, spec: Arc<SourceSpec>, start: Option<u64>, traits: CacheTraits) {
        let (view, receiver) = watch::channel(EngineView {
            spec,
            start,
            asleep: false,
            traits,
            served: Served::default(),
        });
        let stop = CancellationToken::new();
        let events = plan.events.as_ref().map(|events| events.endpoint.to_string());
        let bound = plan.events.as_ref().filter(|events| events.bind);
        let topic = bound.map(|events| events.topic.clone());
        self.context.board.source(&plan.name, |status| {
            status.state = "unregistered";
            status.events = events;
            status.topic = topic;
        });
        let task = tokio::spawn(source::run(plan.clone(), receiver, self.context.clone(), stop.clone()));
        self.running.insert(rank, Rank { plan, view, stop, task });
    }

    /// The registration of one rank.
    fn spec(
        &self,
        facts: &EngineFacts,
        plan: &SourcePlan,
        advertised: &str,
        number: u32,
        verdict: Option<&Verdict>,
    ) -> SourceSpec {
        let mut models = facts.models.clone();
        models.truncate(limits::MODELS_MAX);
        let mut adapters = facts.adapters.clone();
        adapters.truncate(limits::ADAPTERS_MAX);
        let bootstrap = || facts.settings.bootstrap(&advertise::host(advertised)?, facts.role);
        // Routers keep the blocks of unnamed weights from all other engines.
        let shares_blocks = facts.revision.identifies_weights();
        let description = Description {
            has_rust_front: facts.settings.is_sglang_rust,
            bootstrap: self.config.bootstrap.clone().or_else(bootstrap),
            peer_tier: self.peer_tier(facts, advertised, number),
            revision: Some(facts.revision.to_string()),
            transfer_domain: Some(self.config.transfer_domain.clone()).filter(|name| !name.is_empty()),
            salt: verdict.and_then(Verdict::salt),
            caching: self.caching(facts, verdict.is_some()),
            has_unindexed_store: self.config.unindexed_store,
            lockstep: facts.lockstep(&self.config, advertised, number),
            stages: self.config.stages.unwrap_or(facts.settings.stages).max(1),
            followers: self.engine_context.followers.lock().to_vec(),
            pod: self.engine_context.pod,
            ..Description::new(facts.engine_type)
        };
        SourceSpec {
            name: plan.name.clone(),
            agent: self.engine_context.agent.clone(),
            pool: PoolSpec {
                name: plan.pool.clone(),
                models,
                block_size: plan.block_size,
                max_model_len: facts.max_model_len,
                model_root: facts.model_root.clone(),
            },
            worker: WorkerSpec {
                engine_url: advertised.to_owned(),
                rank: number,
                ranks: facts.ranks(),
                host: self.engine_context.host.clone(),
                role: facts.role,
                description: description.pack(),
                engine_block_size: facts.block_size,
                capacity_blocks: facts.settings.cache.blocks,
                max_num_seqs: self.config.max_num_seqs.unwrap_or(facts.settings.slots),
                max_batched_tokens: facts.settings.max_batched_tokens,
                adapters,
            },
            holders: plan
                .tiers
                .iter()
                .map(|tier| HolderSpec {
                    tier: *tier,
                    fetch_unit: facts.block_size,
                    reach: match tier {
                        Tier::Cpu if shares_blocks && facts.settings.cache.cpu_readers == CpuReaders::Host => {
                            Reach::Host(self.engine_context.host.clone())
                        }
                        Tier::Shared if shares_blocks && facts.settings.cache.connectors.announces_writes => {
                            Reach::Pool
                        }
                        Tier::Gpu | Tier::Cpu | Tier::Shared => Reach::Worker,
                    },
                })
                .collect(),
        }
    }

    /// Where the engine keeps blocks. A directory of this agent counts as no store, because its folders keep revisions apart.
    fn caching(&self, facts: &EngineFacts, has_directory: bool) -> Caching {
        let cache = &facts.settings.cache;
        let mut caching = cache.caching(&self.engine_context.host, self.config.unindexed_store);
        caching.has_directory = has_directory && cache.has_directory != Some(false) && !caching.is_off;
        if has_directory && cache.has_directory == Some(true) {
            caching.store = None;
        }
        // A revision has a name if weights can change under one path, which is when an unseen store gives wrong answers.
        let is_named = !facts.revision.name.is_empty();
        let moves_kv =
            facts.role != Role::Both || self.config.peer_address.is_some() || self.config.bootstrap.is_some();
        let may_hide_store = is_named && !has_directory && cache.may_hide_store(moves_kv);
        caching.may_have_store = may_hide_store || self.engine_context.follows_stores;
        caching
    }

    /// The peer tier of one rank. Nothing is registered for an engine that takes no part in peer fetch.
    fn peer_tier(&self, facts: &EngineFacts, advertised: &str, number: u32) -> PeerTier {
        let config = &self.config;
        let has_address = config.peer_address.is_some() || config.bootstrap.is_some();
        if !has_address || dialect(facts.engine_type).peer_fetch.is_none() {
            return PeerTier::default();
        }
        let address = |text| {
            let hosts = &config.rank_hosts;
            let listed = hosts.get(number as usize * hosts.len() / facts.ranks() as usize);
            let own_host = listed.cloned().or_else(|| advertise::host(advertised))?;
            PeerAddress::parse(text)
                .ok()?
                .of_rank(&own_host, facts.first_rank() + number)
        };
        PeerTier {
            address: config.peer_address.as_deref().and_then(address),
            exists: facts.settings.cache.offloading.map(|cache| cache.has_peer_tier),
            chunk_tokens: chunk_tokens(facts),
        }
    }

    /// Passes the engine's metrics to the sources. Returns each rank's metrics by source name.
    pub(super) fn update(&self, facts: &EngineFacts, metrics: &EngineMetrics) -> Vec<(String, RankMetrics)> {
        // A count of the prompts of all ranks says nothing about a single rank.
        let is_only_rank = self.running.len() == 1 && facts.settings.ranks_of_engine.is_none();
        let is_counted = dialect(facts.engine_type).ranks.count_own_prompts || is_only_rank;
        let start = metrics.start_time.map(f64::to_bits);
        let of_rank = |(number, rank): (&u32, &Rank)| {
            let metrics = metrics.ranks.get(number).cloned().unwrap_or_default();
            let mut served = Served::default();
            // Without prefix caching, as on many decode engines, computed prompts cause no events.
            if is_counted && facts.settings.cache.prefix_caching != Some(false) {
                served = Served {
                    computed_tokens: metrics.prefix_queries.saturating_sub(metrics.prefix_hits),
                    prompts: metrics.prompts,
                    in_progress: metrics.running,
                    block_tokens: facts.block_size,
                };
            }
            rank.view.send_if_modified(|view| {
                let changed = view.asleep != metrics.asleep || view.served != served || view.start != start;
                (view.asleep, view.served, view.start) = (metrics.asleep, served, start);
                changed
            });
            (rank.plan.name.clone(), metrics)
        };
        self.running.iter().map(of_rank).collect()
    }

    /// Stops the source of a rank that the engine no longer has, and removes the source from the index.
    async fn remove(&self, rank: Rank) {
        let name = rank.plan.name.clone();
        let sources = self.context.board.sources();
        let registered = sources
            .get(&name)
            .and_then(|status| status.source.zip(status.incarnation));
        stop(rank).await;
        let Some((source, incarnation)) = registered else {
            return;
        };
        let (source, incarnation) = (cairn_index::SourceId(source), cairn_index::Incarnation(incarnation));
        if let Err(error) = self.context.uplink.remove(source, incarnation).await {
            tracing::warn!(
                source = %name, %error,
                "could not remove the source of a removed rank; the index removes it when its lease expires"
            );
        }
    }

    /// Stops all sources and returns their names.
    pub(super) async fn stop_all(&mut self) -> Vec<String> {
        let mut names = Vec::with_capacity(self.running.len());
        for (_, rank) in std::mem::take(&mut self.running) {
            names.push(rank.plan.name.clone());
            stop(rank).await;
        }
        names
    }
}

/// The tokens in a chunk of the CPU cache, if the engine reports that size.
fn chunk_tokens(facts: &EngineFacts) -> Option<u32> {
    let blocks = facts.settings.cache.offloading?.chunk_blocks;
    blocks.checked_mul(facts.block_size).filter(|tokens| *tokens > 0)
}

async fn stop(rank: Rank) {
    rank.stop.cancel();
    if let Err(error) = rank.task.await {
        tracing::error!(source = %rank.plan.name, %error, "source task panicked");
    }
}
