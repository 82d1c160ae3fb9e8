//! This router's state of the cluster: the view of the index, the health of the engines, and the fleet built from both.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use cairn_index::Registry;
use tokio::sync::Notify;

use crate::access::engine_keys::EngineKeys;
use crate::config::Config;
use crate::fleet::Fleet;
use crate::fleet::adapter_versions::Kept;
use crate::fleet::engines::{Engine, Health};
use crate::fleet::health_checks::{self, CheckTimes};
use crate::fleet::known_engines::Engines;
use crate::fleet::listed::List;
use crate::fleet::memory::Memory;
use crate::fleet::name_searches::{NameSearches, holders_of, pause_after_miss};
use crate::fleet::other_routers::OtherRouters;
use crate::fleet::peer_links::PeerLinks;
use crate::fleet::routers::Routers;
use crate::fleet::store_check::StoreCheck;
use crate::fleet::view::View;
use crate::live::Live;
use crate::model_files::experts::Experts;
use crate::runtime::fresh::Fresh;
use crate::upstream::Upstream;

/// Shortest time between two readings that requests cause, and what each engine adds in a large fleet.
const READ_INTERVAL: Duration = Duration::from_millis(250);
const READ_INTERVAL_PER_ENGINE: Duration = Duration::from_millis(2);

/// Longest wait for such a reading, or for the next fleet.
const WAIT_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The view, the engines and the fleet.
pub(crate) struct Cluster {
    view: Arc<View>,
    engines: Arc<Engines>,
    fleet: ArcSwap<Fleet>,
    store_check: StoreCheck,
    pub memory: Memory,
    pub live: Arc<Live>,
    pub listed: List,
    pub experts: Experts,
    pub routers: Routers,
    pub other_routers: OtherRouters,
    pub name_searches: NameSearches,
    pub peer_links: Arc<PeerLinks>,
    reading: Fresh<()>,
    /// Whether the router has been able to use an engine, or has known that there is none.
    pub has_started: std::sync::OnceLock<()>,
    /// Notified when the fleet has to be rebuilt.
    changed: Arc<Notify>,
}

impl Cluster {
    /// An empty view and fleet.
    pub(crate) fn new(live: Arc<Live>, keys: EngineKeys) -> Self {
        let config = &live.host;
        let changed = Arc::new(Notify::new());
        let memory = Memory::new(Arc::clone(&changed), config, crate::runtime::now_ms());
        Self {
            view: Arc::new(View::new(!config.index.is_empty(), Arc::clone(&changed))),
            engines: Arc::new(Engines::new(keys, Arc::clone(&memory.last_tenants))),
            fleet: ArcSwap::from_pointee(Fleet::default()),
            store_check: StoreCheck::default(),
            memory,
            listed: List::of(config),
            experts: Experts::default(),
            routers: Routers::default(),
            other_routers: OtherRouters::new(config),
            name_searches: NameSearches::default(),
            peer_links: Arc::default(),
            reading: Fresh::default(),
            has_started: std::sync::OnceLock::new(),
            changed,
            live,
        }
    }

    /// The view of the index.
    pub(crate) fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// The check of the stores' chunk rules.
    pub(crate) fn store_check(&self) -> &StoreCheck {
        &self.store_check
    }

    /// The current fleet.
    pub(crate) fn fleet(&self) -> Arc<Fleet> {
        self.fleet.load_full()
    }

    /// Builds a new fleet, and forgets engines that have left. Returns the fleet and the added engines. Requests use
    /// the fleet after [`Cluster::set_fleet`].
    pub(crate) fn build_fleet(&self, registry: &Registry, config: &Config) -> (Fleet, Vec<Arc<Engine>>) {
        let began = Instant::now();
        // The time is read before the calls, which arrive before it.
        let unknown_before_ms = self.memory.unknown_before_ms();
        let mut kept = Kept::of(&self.memory.adapters());
        kept.unknown_before_ms = unknown_before_ms;
        kept.history = Arc::clone(&self.memory.adapter_history);
        let has_experts = |pool: &str| self.experts.of(pool);
        let (mut fleet, added) = Fleet::build(registry, &self.listed.all(), &kept, &self.engines, has_experts);
        kept.history.trim();
        self.experts.retain(|pool| fleet.pool(pool).is_some());
        (fleet.built, fleet.is_training) = (Some(began), config.training.enabled);
        fleet.remember(&self.memory);
        // Without an index or a trainer, no further engine can join. So the other names have left the configuration.
        let is_closed = config.index.is_empty() && !config.training.enabled;
        let knows_all_models = || fleet.workers().all(|(_, worker)| worker.engine.served().is_some());
        if is_closed && knows_all_models() && self.memory.forget_inherited() {
            fleet.remember(&self.memory);
        }
        let sections = self.live.sections();
        fleet.generation = sections.generation;
        fleet.general_targets = sections.queue.targets();
        fleet.configure(&sections.pools, &sections.aliases);
        fleet.share_unchanged_pools(&self.fleet());
        let urls: HashSet<&str> = fleet.workers().map(|(_, worker)| &*worker.engine.url).collect();
        self.engines.retain(|url| urls.contains(url));
        (fleet, added)
    }

    /// The engines that have left the fleet, and may still have requests.
    pub(crate) fn leaving_engines(&self) -> Vec<Arc<Engine>> {
        self.engines.leaving()
    }

    /// Replaces the fleet. The peers' sessions end with an engine's run, and with a silence.
    pub(crate) fn set_fleet(&self, fleet: Fleet) {
        for (_, before) in self.fleet().workers().filter(|(_, worker)| worker.may_have_peers()) {
            let goes_on = fleet.worker(before.id).is_some_and(|(_, worker)| {
                (&worker.engine, worker.incarnation) == (&before.engine, before.incarnation)
                    && worker.engine.health() != Health::Unhealthy
            });
            if !goes_on {
                self.peer_links.forget(before.id);
            }
        }
        self.fleet.store(Arc::new(fleet));
    }

    /// Has the fleet rebuilt.
    pub(crate) fn rebuild(&self) {
        self.changed.notify_one();
    }

    /// Has the fleet rebuilt, and waits for that.
    pub(crate) async fn rebuilt(&self) {
        let asked = Some(Instant::now());
        self.rebuild();
        wait_until(|| self.fleet.load().built >= asked).await;
    }

    /// Whether settings have changed since a `fleet` was built. If so, waits for a fleet that has them.
    pub(crate) async fn has_outdated(&self, fleet: &Fleet) -> bool {
        let generation = self.live.sections().generation;
        wait_until(|| self.fleet.load().generation >= generation).await;
        fleet.generation < generation
    }

    /// Checks all engines, and waits until the fleet has the current state. Any number of callers cause a bounded load.
    pub(crate) async fn read_again(&self) {
        let interval = READ_INTERVAL.max(READ_INTERVAL_PER_ENGINE * self.engines.count() as u32);
        let reading = async {
            read(&self.engines.all()).await;
            self.rebuilt().await;
        };
        self.reading.get(interval, reading).await;
    }

    /// Like [`Cluster::read_again`], for a client whose model or adapter seems to be missing. Clients can send any name,
    /// so a large fleet limits these readings further.
    pub(crate) async fn look_for(&self, name: &str) {
        let pause = pause_after_miss(&self.fleet());
        let holders = || holders_of(&self.fleet(), name);
        self.name_searches.run(name, pause, holders, self.read_again()).await;
    }

    /// Waits until the fleet has to be rebuilt.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// The health checks of one engine, a future that ends once the engine is forgotten.
    pub(crate) fn check_engine(
        &self,
        engine: Arc<Engine>,
        upstream: Upstream,
        times: CheckTimes,
    ) -> impl Future<Output = ()> + Send + use<> {
        let (engines, changed) = (Arc::clone(&self.engines), Arc::clone(&self.changed));
        health_checks::check_loop(engines, engine, upstream, times, changed)
    }
}

/// Checks some engines, and waits until they have the results. The fleet follows later. All callers together cause one
/// check of an engine in [`READ_INTERVAL`].
pub(crate) async fn read(engines: &[Arc<Engine>]) {
    let asked = Some(Instant::now());
    let is_read = |engine: &Arc<Engine>| *engine.read.lock() >= asked || engine.is_late();
    wait_until(|| {
        for engine in engines {
            let mut requested = engine.read_requested.lock();
            if *requested < asked && requested.is_none_or(|at| at.elapsed() >= READ_INTERVAL) {
                *requested = Some(Instant::now());
                engine.check_now();
            }
        }
        engines.iter().all(is_read)
    })
    .await;
}

async fn wait_until(is_done: impl Fn() -> bool) {
    let began = Instant::now();
    while !is_done() && began.elapsed() < WAIT_MAX {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
