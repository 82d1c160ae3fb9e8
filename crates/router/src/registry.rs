//! Keeps the fleet, the routing core and the tokenizers in sync with the registry, and saves the registry to disk.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cairn_index::{Command, IndexState, LogIndex, Registry, Role, SourceSpec, Tier, WorkerId, codec};
use cairn_routing::{Routing, Setting, WorkerEvent, WorkerFacts};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use xxhash_rust::xxh3::xxh3_64;

use crate::config::{Config, QueueConfig};
use crate::fleet::cluster::Cluster;
use crate::fleet::engines::Health;
use crate::fleet::health_checks::CheckTimes;
use crate::fleet::pool::{Pool, Worker, variants_of};
use crate::fleet::routing_core::RoutingCore;
use crate::fleet::{Fleet, groups};
use crate::model_files::Sources;
use crate::model_files::hub::Hub;
use crate::pipeline::admit::shares::Shares;
use crate::pipeline::choose::policies::pool_policy;
use crate::pipeline::queue::settings;
use crate::tokenize::pools::Tokenizers;
use crate::upstream::Upstream;

/// Shortest pause between two rebuilds of the fleet, and what each worker and each of its adapters add. A large fleet always
/// has some change, and each rebuild holds the routing lock for a while.
const REBUILD_PAUSE: Duration = Duration::from_millis(20);
const REBUILD_PAUSE_PER_WORKER_US: usize = 50;
const REBUILD_PAUSE_PER_ADAPTER_US: usize = 2;
/// Requests wait up to a second for a rebuild.
const REBUILD_PAUSE_MAX: Duration = Duration::from_millis(400);
/// Shortest time between two writes of the registry file.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Longest time between two rebuilds. Bounds the delay until a missing tokenizer is searched again.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Name of the registry file in the data directory.
const FILE: &str = "engines.commands";
/// Largest accepted registry file; 10,000 workers take a few MB.
const FILE_BYTES_MAX: u64 = 256 << 20;

/// The parts that follow the registry.
pub(crate) struct Followers {
    pub config: Arc<Config>,
    pub cluster: Arc<Cluster>,
    pub routing: Arc<RoutingCore>,
    pub tokenizers: Arc<Tokenizers>,
    /// For the health checks of new engines.
    pub upstream: Upstream,
    pub shares: Arc<Shares>,
    pub given: Mutex<Given>,
}

/// What the routing core has of the settings that change.
#[derive(Default)]
pub(crate) struct Given {
    /// The gateways' queue, which is replaced with each change, and has the most classes.
    queue: Arc<QueueConfig>,
    /// The pools that have SLOs of their own there. A pool may lose its section, or the name that its section has.
    pools: BTreeSet<String>,
}

/// Applies changes of the registry for as long as the router runs. `last_registry` is that of the previous run.
pub(crate) async fn sync(parts: Arc<Followers>, last_registry: Registry) {
    let mut tasks = JoinSet::new();
    let hub = Arc::new(Hub::new(&parts.config, |name| std::env::var(name).ok()));
    let mut saved: Option<((u64, u64), Instant)> = None;
    loop {
        while tasks.try_join_next().is_some() {}
        let view = parts.cluster.view();
        // A restored index uses the same versions for other registries.
        let snapshots = view.snapshots();
        let current = view.registry();
        let version = (snapshots, current.version);
        // The previous run's registry is used until the first snapshot arrives.
        let registry = if view.applied() == 0 && current.workers.is_empty() {
            &last_registry
        } else {
            &current
        };
        rebuild(&parts, registry, &mut tasks);
        load_tokenizers(&parts, &hub, &mut tasks);
        verify_tokenizers(&parts, &mut tasks);
        find_experts(&parts, &hub, &mut tasks);
        parts.cluster.memory.save();
        if view.applied() > 0 && saved.is_none_or(|(saved, at)| saved != version && at.elapsed() >= SAVE_INTERVAL) {
            save(&parts, &current);
            saved = Some((version, Instant::now()));
        }
        let pause = rebuild_pause(&parts.cluster.fleet());
        let registry_changed = async {
            tokio::time::sleep(pause).await;
            let _ = tokio::time::timeout(IDLE_INTERVAL, parts.cluster.changed()).await;
        };
        // New tenants may need the new aliases, so those don't wait.
        tokio::select! {
            () = registry_changed => {}
            () = parts.cluster.live.changed() => {}
        }
    }
}

fn rebuild_pause(fleet: &Fleet) -> Duration {
    let of_worker =
        |worker: &Worker| REBUILD_PAUSE_PER_WORKER_US + REBUILD_PAUSE_PER_ADAPTER_US * worker.adapters.len();
    let added_us: usize = fleet.workers().map(|(_, worker)| of_worker(worker)).sum();
    REBUILD_PAUSE_MAX.min(REBUILD_PAUSE + Duration::from_micros(added_us as u64))
}

/// Rebuilds the fleet, updates the routing core, and starts the health checks of new engines.
pub(crate) fn rebuild(parts: &Followers, registry: &Registry, tasks: &mut JoinSet<()>) {
    let (config, cluster) = (&parts.config, &parts.cluster);
    let previous = cluster.fleet();
    let (fleet, added) = cluster.build_fleet(registry, config);
    parts.tokenizers.follow(fleet.pools.iter().flat_map(variants_of));
    let with_tiers = pools_with_tiers(&cluster.view().index());
    // The facts and the previous fleet have a copy of each adapter's name, so both are made and freed outside of the lock.
    let facts = fleet.pools.iter().flat_map(|pool| {
        let has_tier = with_tiers.contains(&pool.name);
        let unpaired = pool.domains_without_decoders();
        (pool.workers.iter()).map(move |worker| facts(pool, worker, has_tier, &unpaired))
    });
    let mut facts: Vec<WorkerFacts> = facts.collect();
    // Both change under one lock, so that the fleet has every worker that the routing core has just chosen.
    let mut routing = parts.routing.lock();
    update_routing(parts, &mut routing, &previous, &fleet, &mut facts);
    cluster.set_fleet(fleet);
    drop(routing);
    for engine in added {
        tasks.spawn(cluster.check_engine(engine, parts.upstream.clone(), CheckTimes::of(config)));
    }
}

/// The pools that have blocks outside of the GPUs.
fn pools_with_tiers(index: &IndexState) -> BTreeSet<String> {
    let registry = index.registry();
    let holders = registry.holders.iter();
    let used =
        holders.filter(|(id, holder)| holder.spec.tier != Tier::Gpu && index.residency().holder_blocks(**id) > 0);
    let workers = used.filter_map(|(_, holder)| registry.workers.get(&registry.sources.get(&holder.source)?.worker));
    workers.map(|worker| worker.pool.clone()).collect()
}

/// `facts` has an element for each worker of `fleet`.
fn update_routing(
    parts: &Followers,
    routing: &mut Routing,
    previous: &Fleet,
    fleet: &Fleet,
    facts: &mut [WorkerFacts],
) {
    let now = parts.routing.now();
    // A restored or rebuilt index may give a worker's id to another engine.
    let is_same = |worker: &Worker| {
        previous
            .worker(worker.id)
            .is_none_or(|(_, before)| before.source == worker.source)
    };
    let removed: Vec<WorkerId> = routing
        .status(now)
        .workers()
        .map(|facts| facts.worker)
        .filter(|id| !fleet.worker(*id).is_some_and(|(_, worker)| is_same(worker)))
        .collect();
    for id in removed {
        routing.handle_worker(now, id, WorkerEvent::Removed);
    }
    for ((pool, worker), facts) in fleet.workers().zip(facts) {
        // Sleep clears an engine's cache, and a pause may. Without events, nothing would show that the cache has
        // survived.
        if worker.engine.is_asleep() && (worker.engine.pause.age().is_none() || !worker.source.is_empty()) {
            routing.handle_worker(now, worker.id, WorkerEvent::CacheLost);
        }
        if !worker
            .engine
            .has_ranks
            .fetch_or(worker.spec.ranks > 1, Ordering::AcqRel)
            && worker.spec.ranks > 1
        {
            worker.engine.check_now();
        }
        let exchanges_kv = pool.exchanges_kv() || worker.caches.is_stored();
        if !worker.engine.exchanges_kv.swap(exchanges_kv, Ordering::Relaxed) && exchanges_kv {
            worker.engine.check_now();
        }
        // A request or a load report may have changed these while the rebuild waited for the lock.
        facts.healthy = !worker.engine.is_down();
        facts.asleep = worker.engine.is_asleep();
        if routing.status(now).worker(worker.id) != Some(&*facts) {
            routing.handle_worker(now, worker.id, WorkerEvent::Facts(facts.clone()));
        }
        let Some((_, before)) = previous
            .worker(worker.id)
            .filter(|(_, before)| before.source == worker.source)
        else {
            continue;
        };
        if before.incarnation != worker.incarnation {
            routing.handle_worker(now, worker.id, WorkerEvent::CacheLost);
            worker.engine.restarted();
        } else if before.spec.adapters != worker.spec.adapters {
            worker.engine.check_now();
        }
    }
    configure_queue(parts, routing);
    configure_pools(parts, routing, fleet);
}

/// Gives the routing core the queue's limits and classes, if they have changed.
fn configure_queue(parts: &Followers, routing: &mut Routing) {
    let (sections, mut given) = (parts.cluster.live.sections(), parts.given.lock());
    if Arc::ptr_eq(&given.queue, &sections.gateway_queue) {
        return;
    }
    given.queue = Arc::clone(&sections.gateway_queue);
    let queue = &sections.queue;
    parts.shares.set_queue_places(queue.max_requests);
    let limits = queue.enabled.then(|| settings::limits(&parts.config, queue));
    for setting in [
        Setting::Queue(limits),
        Setting::Classes(settings::classes(&given.queue)),
    ] {
        let set = routing.configure(setting);
        debug_assert!(set.is_ok(), "only a policy can be invalid");
    }
}

/// Gives the routing core each pool's SLOs and policy.
fn configure_pools(parts: &Followers, routing: &mut Routing, fleet: &Fleet) {
    let mut given = parts.given.lock();
    given.pools.extend(fleet.settings.keys().cloned());
    for pool in &given.pools {
        let set = routing.configure(Setting::PoolTargets(pool, fleet.targets_of(pool)));
        debug_assert!(set.is_ok(), "only a policy can be invalid");
    }
    for pool in &fleet.pools {
        let set = pool_policy(&parts.config, pool).and_then(|policy| {
            routing
                .configure(Setting::PoolPolicy(&pool.name, Some(policy)))
                .map_err(|e| e.to_string())
        });
        if let Err(reason) = set {
            tracing::warn!(
                pool = pool.name,
                reason,
                "the pool's new policy is invalid; keeping the previous one"
            );
        }
    }
}

/// `unpaired` has the pool's transfer domains without decode engines. Their prefill engines serve whole requests, if they can.
fn facts(pool: &Arc<Pool>, worker: &Worker, has_tier: bool, unpaired: &BTreeSet<&str>) -> WorkerFacts {
    let spec = &worker.spec;
    let domain = worker.transfer_domain.as_deref();
    let is_unpaired = spec.role == Role::Prefill && domain.is_some_and(|name| unpaired.contains(name));
    let serves_whole = worker.dialect().halves_serve_whole();
    let tokenizer = variants_of(pool).iter().find(|variant| variant.has(worker.id));
    WorkerFacts {
        engine: worker.engine_id(),
        lockstep: worker.group().is_some(),
        role: if is_unpaired && serves_whole {
            Role::Both
        } else {
            spec.role
        },
        decode_serves_whole: serves_whole,
        transfer_domain: domain.map_or(0, |name| (xxh3_64(name.as_bytes()) as u32).max(1)),
        healthy: !worker.engine.is_down(),
        fails_checks: worker.engine.health() == Health::Unhealthy,
        variant: WorkerFacts::variant_of(tokenizer.map_or(0, |own| own.variant), worker.revision_id()),
        asleep: worker.engine.is_asleep(),
        draining: worker.draining,
        sync_state: worker.sync_state,
        adapters: worker.adapters.clone(),
        max_num_seqs: spec.max_num_seqs,
        step_tokens: spec.max_batched_tokens,
        stages: spec.description.stages,
        reserves_output: worker.dialect().ranks.reserve_output,
        capacity_tokens: spec.capacity_blocks.saturating_mul(u64::from(spec.engine_block_size)),
        max_model_len: worker.engine.max_model_len().unwrap_or(0),
        has_tier,
        unindexed_store: worker.caches.unindexed_store,
        max_in_flight: 0,
        engine_block_tokens: spec.engine_block_size,
        ..WorkerFacts::new(worker.id, &pool.name)
    }
}

/// Where the files of a pool's model are searched.
fn sources_of(config: &Config, pool: &Pool) -> Sources {
    let own = Some(&pool.settings.tokenizer).filter(|directory| !directory.is_empty());
    let configured = own.unwrap_or(&config.tokenizer).to_owned();
    (configured, pool.model_root.clone(), pool.models.clone())
}

/// Starts reading the configurations of the models that decide whether ranks are in lockstep.
fn find_experts(parts: &Followers, hub: &Arc<Hub>, tasks: &mut JoinSet<()>) {
    let fleet = parts.cluster.fleet();
    for pool in fleet
        .pools
        .iter()
        .filter(|pool| pool.is_known() && groups::depend_on_model(pool))
    {
        let sources = sources_of(&parts.config, pool);
        if parts.cluster.experts.search_is_due(&pool.name, &sources) {
            let (cluster, hub, pool) = (parts.cluster.clone(), Arc::clone(hub), Arc::clone(pool));
            tasks.spawn(async move {
                if cluster.experts.search(&pool.name, &sources, &hub).await {
                    cluster.rebuild();
                }
            });
        }
    }
}

/// Starts loading the tokenizers of pools that have none yet.
fn load_tokenizers(parts: &Followers, hub: &Arc<Hub>, tasks: &mut JoinSet<()>) {
    let config = &parts.config;
    let fleet = parts.cluster.fleet();
    for pool in fleet.pools.iter().filter(|pool| pool.is_known()).flat_map(variants_of) {
        let tokenizer = parts.tokenizers.of(pool);
        let sources = sources_of(config, pool);
        if !tokenizer.load_is_due(&sources) {
            continue;
        }
        let (pool_config, cluster) = ((*pool.settings).clone(), parts.cluster.clone());
        let loading = tokenizer.load(sources, pool_config, Arc::clone(hub));
        tasks.spawn(async move {
            loading.await;
            // The tokenizer is compared with the engines next.
            cluster.rebuild();
        });
    }
}

/// Starts comparing tokenizers with the engines, once for each tokenizer and set of chat rules.
fn verify_tokenizers(parts: &Arc<Followers>, tasks: &mut JoinSet<()>) {
    let fleet = parts.cluster.fleet();
    for whole in fleet.pools.iter().filter(|pool| pool.is_known()) {
        // Variants with different rules may share a tokenizer, and so its results.
        let rules = whole.chat_rules;
        for pool in variants_of(whole) {
            let tokenizer = parts.tokenizers.of(pool);
            if tokenizer.get().is_none() || !tokenizer.verification_is_due(&pool.engine_types, rules) {
                continue;
            }
            let (parts, pool) = (Arc::clone(parts), Arc::clone(pool));
            tasks.spawn(async move {
                if parts.tokenizers.verify(&pool, rules).await {
                    parts.cluster.rebuild();
                }
            });
        }
    }
}

fn path_in(data_dir: &str) -> Option<PathBuf> {
    (!data_dir.is_empty()).then(|| Path::new(data_dir).join(FILE))
}

/// Writes the registry to disk, so that the router can start when no index node is reachable. The file contains the
/// commands that create the registry.
fn save(parts: &Followers, registry: &Registry) {
    let Some(path) = path_in(&parts.config.data_dir) else {
        return;
    };
    let mut bytes = Vec::new();
    for command in commands(registry) {
        let encoded = codec::encode_command(&command);
        let length = u32::try_from(encoded.len()).unwrap_or(u32::MAX);
        bytes.extend_from_slice(&length.to_le_bytes());
        bytes.extend_from_slice(&encoded);
    }
    if let Err(error) = cairn_net::own_file::replace(&path, &[&bytes]) {
        tracing::warn!(%error, path = %path.display(), "can't save the known engines");
    }
}

/// The commands that create a registry with the same pools and engines. The workers get new ids. Stores are left out:
/// without the index, nobody knows what the stores hold.
fn commands(registry: &Registry) -> Vec<Command> {
    let mut all = Vec::new();
    if let Some(seed) = registry.seed {
        all.push(Command::InitCluster {
            cluster: registry.cluster.clone(),
            seed,
        });
    }
    for source in registry.sources.values() {
        let Some(worker) = registry
            .workers
            .get(&source.worker)
            .filter(|worker| !worker.draining && !worker.is_store())
        else {
            continue;
        };
        let Some(pool) = registry.pools.get(&worker.pool) else {
            continue;
        };
        let holders = source
            .holders
            .iter()
            .filter_map(|id| registry.holders.get(id))
            .map(|holder| holder.spec.clone());
        let spec = SourceSpec {
            name: source.name.clone(),
            agent: source.agent.clone(),
            pool: pool.spec.clone(),
            worker: worker.spec.clone(),
            holders: holders.collect(),
        };
        all.push(Command::RegisterSource { spec, resume: None });
    }
    for (name, pool) in registry.pools.iter().filter(|(_, pool)| !pool.policy.is_empty()) {
        all.push(Command::SetPolicy {
            pool: name.clone(),
            policy: pool.policy.clone(),
        });
    }
    all
}

/// The registry that the previous run saved; empty if there is none.
///
/// # Errors
/// The directory can't be created, or the file can't be read, is too large, or is another program's.
pub(crate) fn load(data_dir: &str) -> Result<Registry, String> {
    let Some(path) = path_in(data_dir) else {
        return Ok(Registry::default());
    };
    std::fs::create_dir_all(data_dir)
        .map_err(|e| format!("can't create {data_dir}: {e}; write a directory that the router may create"))?;
    let size = match std::fs::metadata(&path) {
        Ok(meta) => meta.len(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Registry::default()),
        Err(error) => return Err(format!("can't read {}: {error}", path.display())),
    };
    if size > FILE_BYTES_MAX {
        return Err(format!(
            "{} has {size} bytes, more than {FILE_BYTES_MAX}; remove the file",
            path.display()
        ));
    }
    let bytes = std::fs::read(&path).map_err(|e| format!("can't read {}: {e}", path.display()))?;
    let mut state = IndexState::new();
    let replayed = replay(&bytes, &mut state);
    // A crash of the host can leave zeros.
    if state.applied().0 == 0 && bytes.iter().any(|byte| *byte != 0) {
        return Err(format!(
            "{} isn't a file of known engines, and the router would replace it; move it away",
            path.display()
        ));
    }
    if let Err(problem) = replayed {
        tracing::warn!(problem, path = %path.display(), "the file of known engines is damaged; using its valid part");
    }
    Ok(state.registry().clone())
}

/// Applies the commands of a registry file to `state`, up to the first damaged command.
pub(crate) fn replay(mut bytes: &[u8], state: &mut IndexState) -> Result<(), String> {
    let mut at = 0;
    while let Some((length, rest)) = bytes.split_first_chunk::<4>() {
        let length = u32::from_le_bytes(*length) as usize;
        let Some((command, rest)) = rest.split_at_checked(length) else {
            return Err("the last command is incomplete".into());
        };
        let command = codec::decode_command(command).map_err(|e| e.to_string())?;
        at += 1;
        state.apply(LogIndex(at), &command);
        bytes = rest;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cairn_blocks::{BlockSize, ClusterSeed};
    use cairn_index::{HolderSpec, PoolSpec, Reach, Role, WorkerSpec};

    use super::*;

    #[test]
    fn saved_registry_has_the_same_engines() {
        let spec = |n: u32| SourceSpec {
            name: format!("http://127.0.0.1:{n}#0"),
            agent: "a".into(),
            pool: PoolSpec {
                name: "m".into(),
                models: vec!["m".into()],
                block_size: BlockSize::DEFAULT,
                max_model_len: Some(4096),
                model_root: None,
            },
            worker: WorkerSpec {
                engine_url: format!("http://127.0.0.1:{n}"),
                rank: 0,
                ranks: 1,
                host: "h".into(),
                role: Role::Both,
                description: cairn_index::Packed::default(),
                engine_block_size: 16,
                capacity_blocks: 100,
                max_num_seqs: 8,
                max_batched_tokens: 2048,
                adapters: vec![],
            },
            holders: vec![HolderSpec {
                tier: Tier::Gpu,
                fetch_unit: 16,
                reach: Reach::Worker,
            }],
        };
        let mut state = IndexState::new();
        state.apply(
            LogIndex(1),
            &Command::InitCluster {
                cluster: "c".into(),
                seed: ClusterSeed(7),
            },
        );
        for n in 1..4 {
            state.apply(
                LogIndex(u64::from(n) + 1),
                &Command::RegisterSource {
                    spec: spec(n),
                    resume: None,
                },
            );
        }
        let mut restored = IndexState::new();
        let mut bytes = Vec::new();
        for command in commands(state.registry()) {
            let encoded = codec::encode_command(&command);
            bytes.extend_from_slice(&u32::try_from(encoded.len()).unwrap().to_le_bytes());
            bytes.extend_from_slice(&encoded);
        }
        replay(&bytes, &mut restored).unwrap();
        let urls = |state: &IndexState| {
            state
                .registry()
                .workers
                .values()
                .map(|w| w.spec.engine_url.clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(urls(&restored), urls(&state));
        assert_eq!(restored.registry().seed, Some(ClusterSeed(7)));
        assert!(replay(&bytes[..bytes.len() - 1], &mut IndexState::new()).is_err());
    }

    #[test]
    fn file_of_another_program_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let load_with = |content: &[u8]| {
            std::fs::write(dir.path().join(FILE), content).unwrap();
            load(dir.path().to_str().unwrap())
        };
        assert!(load_with(b"vllm serve m").is_err_and(|problem| problem.contains("move it away")));
        assert!(load_with(b"").is_ok());
        assert!(load_with(&[0; 4096]).is_ok());
    }
}
