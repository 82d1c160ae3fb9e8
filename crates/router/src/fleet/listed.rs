//! The engines that a router knows without the index: configured engines, and engines that a trainer has registered.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use cairn_blocks::BlockSize;
use cairn_index::{DegradedReason, Description, Role, SyncState, WorkerId, WorkerSpec};
use parking_lot::Mutex;

use super::engines::Engine;
use super::pool::{Pool, UNKNOWN_POOL, Worker};
use crate::config::{Config, EngineConfig};

/// The first worker id of listed engines. The registry's own ids count up from 0.
const IDS_FROM: u32 = 1 << 31;

/// Number of ids for the ranks of each engine.
const IDS_PER_ENGINE: u32 = 1_024;

/// Registration is rejected once the list has this number of engines.
pub(crate) const ENGINES_MAX: usize = 8_192;

/// A configured or registered engine.
#[derive(Clone)]
pub(crate) struct Listed {
    /// The engine's number, which is never reused while the router runs.
    pub number: u32,
    pub config: EngineConfig,
    /// Host and port of a prefill engine's bootstrap server.
    bootstrap: Option<String>,
    /// Whether ranks and sizes are read from the engine's own settings. A training job has no agent for that.
    describes_itself: bool,
    /// The pool of a self-describing engine. The pool stays fixed, although SGLang renames the model after loading
    /// weights from another path.
    pool: Arc<OnceLock<String>>,
}

/// The position of the first pool with each name, and with each model.
#[derive(Default)]
pub(super) struct Positions {
    by_name: HashMap<String, usize>,
    by_model: HashMap<String, usize>,
}

impl Positions {
    pub(super) fn of(pools: &[Pool]) -> Self {
        let mut positions = Self::default();
        pools.iter().enumerate().for_each(|(at, pool)| positions.note(at, pool));
        positions
    }

    fn note(&mut self, at: usize, pool: &Pool) {
        self.by_name.entry(pool.name.clone()).or_insert(at);
        for model in &pool.models {
            let first = self.by_model.entry(model.clone()).or_insert(at);
            *first = at.min(*first);
        }
    }
}

/// All listed engines, and the next engine number.
pub(crate) struct List(Mutex<(Vec<Listed>, u32)>);

impl List {
    pub(super) fn of(config: &Config) -> Self {
        let listed = |(number, engine): (u32, &EngineConfig)| Listed {
            number,
            config: engine.clone(),
            bootstrap: Some(engine.bootstrap.clone()).filter(|address| !address.is_empty()),
            describes_itself: config.training.enabled,
            pool: Arc::default(),
        };
        Self(Mutex::new((
            (0..).zip(&config.engine).map(listed).collect(),
            config.engine.len() as u32,
        )))
    }

    pub(crate) fn all(&self) -> Vec<Listed> {
        self.0.lock().0.clone()
    }

    /// Adds an engine, or changes the role of a known engine. Returns `false` if there are too many.
    pub(crate) fn register(&self, config: EngineConfig, bootstrap: Option<String>) -> bool {
        let (all, next) = &mut *self.0.lock();
        if let Some(known) = all.iter_mut().find(|known| known.is_at(&config.url)) {
            (known.config.role, known.bootstrap) = (config.role, bootstrap);
        } else if all.len() < ENGINES_MAX && *next < IDS_FROM / IDS_PER_ENGINE {
            all.push(Listed {
                number: *next,
                config,
                bootstrap,
                describes_itself: true,
                pool: Arc::default(),
            });
            *next += 1;
        } else {
            return false;
        }
        true
    }

    /// Returns whether the engine was listed.
    pub(crate) fn remove(&self, url: &str) -> bool {
        self.0.lock().0.extract_if(.., |known| known.is_at(url)).count() > 0
    }
}

impl Listed {
    fn is_at(&self, url: &str) -> bool {
        self.config.url.trim_end_matches('/') == url
    }

    /// Adds the engine's ranks to the model's pool.
    pub(super) fn add_to(&self, pools: &mut Vec<Pool>, positions: &mut Positions, engine: &Arc<Engine>) {
        let (configured, served) = (&self.config, engine.served().unwrap_or_default());
        if !configured.revision.is_empty() {
            engine.revision_name.get_or_init(|| configured.revision.clone());
        }
        let name = match (
            self.pool.get().unwrap_or(&configured.pool).as_str(),
            served.models.first(),
        ) {
            ("", Some(model)) => model.clone(),
            ("", None) => UNKNOWN_POOL.to_string(),
            (pool, _) => pool.to_string(),
        };
        let by_model = configured
            .pool
            .is_empty()
            .then(|| positions.by_model.get(&name))
            .flatten();
        let at = positions.by_name.get(&name).into_iter().chain(by_model).min().copied();
        let at = at.unwrap_or_else(|| {
            pools.push(Pool::new(name));
            pools.len() - 1
        });
        let pool = &mut pools[at];
        if self.describes_itself && pool.is_known() {
            self.pool.get_or_init(|| pool.name.clone());
        }
        for model in &served.models {
            if !pool.models.contains(model) {
                pool.models.push(model.clone());
            }
        }
        positions.note(at, pool);
        let first = engine.with_present_role(self.spec(engine));
        pool.workers.extend((0..first.ranks).map(|rank| {
            Worker {
                id: WorkerId(IDS_FROM + self.number * IDS_PER_ENGINE + rank),
                engine: Arc::clone(engine),
                spec: Arc::new(WorkerSpec { rank, ..first.clone() }),
                revision: None,
                transfer_domain: Some(configured.transfer_domain.as_str())
                    .filter(|name| !name.is_empty())
                    .map(Arc::from),
                lockstep: configured.lockstep.apply(engine.lockstep(rank, first.ranks)),
                group: None,
                caches: Default::default(),
                draining: false,
                sync_state: SyncState::Degraded(DegradedReason::NoEvents),
                source: String::new(),
                incarnation: 0,
                adapters: served.adapters.keys().cloned().collect(),
            }
        }));
    }

    fn spec(&self, engine: &Engine) -> WorkerSpec {
        let settings = engine.settings().filter(|_| self.describes_itself).unwrap_or_default();
        let role = self.config.parsed_role().unwrap_or(Role::Both);
        let stages = self.config.stages.or_else(|| Some(engine.settings()?.stages));
        let engine_type = match engine.served() {
            Some(served) => cairn_facts::recognize([served.owner]),
            None => engine.engine_type(),
        };
        let description = Description {
            bootstrap: self.bootstrap.clone(),
            stages: stages.unwrap_or(0).max(1),
            caching: (engine.settings().unwrap_or_default().cache).caching(engine.origin.hostname(), false),
            ..Description::new(engine_type)
        };
        WorkerSpec {
            engine_url: engine.url.clone(),
            rank: 0,
            ranks: self.config.ranks.max(settings.ranks.len() as u32).min(IDS_PER_ENGINE),
            host: String::new(),
            role,
            description: description.pack(),
            engine_block_size: BlockSize::DEFAULT.tokens(),
            capacity_blocks: settings.cache.capacity_tokens() / u64::from(BlockSize::DEFAULT.tokens()),
            max_num_seqs: settings.slots,
            max_batched_tokens: settings.max_batched_tokens,
            adapters: Vec::new(),
        }
    }
}
