//! A pool: the workers that serve one model, and what they have in common.

mod caches;
mod describe_caches;
mod loaded_version;
mod revisions;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use cairn_blocks::{BlockSize, ChunkRule};
use cairn_facts::{ChatKind, ChatSettings, Dialect, Priorities, SaltedPaths, SplitKind, dialect};
use cairn_index::{EngineType, Role, WorkerId};

use crate::config::PoolConfig;
use crate::fleet::chat_rules::RuleSet;
use crate::fleet::salt_hashing::SaltHashing;
use crate::fleet::stores::Store;

pub(crate) use caches::{Doubt, Keeping, PerRun};
pub(crate) use loaded_version::{AdapterLoad, LoadedVersion};
pub(crate) use worker::{Group, Worker};

/// Name of the pool of engines whose model isn't known yet.
pub(crate) const UNKNOWN_POOL: &str = "";

/// Workers that serve one model.
#[derive(Clone, PartialEq)]
pub(crate) struct Pool {
    /// The pool's name, which is part of every block key.
    pub name: String,
    /// Model names that requests may use; the first is the engine's own.
    pub models: Vec<String>,
    /// Whether the pool's name is that of a model. Only a name that an operator has chosen stands for whatever the
    /// engines serve, and is replaced in requests.
    pub is_named_after_model: bool,
    /// Whether the `models` are different models instead of names of one, as at Ollama.
    pub has_several_models: bool,
    /// Canonical block size.
    pub block_size: BlockSize,
    /// Longest prompt plus output that any engine of the pool accepts, in tokens.
    pub max_model_len: Option<u32>,
    /// Directory or repository of the model, from the engines.
    pub model_root: Option<String>,
    /// Routing policy set for the whole cluster; empty if there is none.
    pub policy: String,
    /// The settings of the `[[pool]]` sections under any of the pool's names.
    pub settings: Arc<PoolConfig>,
    /// The pool's workers, sorted by id.
    pub workers: Vec<Worker>,
    /// The distinct types [whose protocols](EngineType::registered_as) the pool's engines use.
    pub engine_types: Vec<EngineType>,
    /// How the pool's prefill engines share requests; `None` if there are none.
    pub split: Option<SplitKind>,
    /// The chunk naming rules of the stores that the workers can read. Empty without stores.
    pub chunk_rules: Vec<ChunkRule>,
    /// Those stores.
    pub stores: Vec<Store>,
    /// The version of each adapter whose path the engines report, or that a router has loaded or unloaded.
    pub adapter_versions: BTreeMap<String, LoadedVersion>,
    pub directories: super::directories::Directories,
    /// Whether some engines can read cached blocks of others.
    pub shares_blocks: bool,
    /// Whether any engine truncates every prompt that is too long.
    pub truncates: bool,
    /// How the engines read `priority`; `None` if they all ignore it, or read it in different ways.
    pub priorities: Option<Priorities>,
    /// The distinct settings that the engines report. If some have SGLang's rules, only theirs count.
    pub chat_settings: Vec<ChatSettings>,
    /// How the engines render chats.
    pub chat_rules: RuleSet,
    /// Identifies the tokenizer: equal for all engines of a pool that tokenize prompts alike.
    pub variant: u64,
    /// The [salt of their own](caches::Caches::salt) that suits all workers: each has it, or has the same weights and needs none.
    pub salt: Option<u64>,
    /// Whether any worker also needs its run in the salt. No store then has chunks under the names that routers compute.
    pub has_run_salts: bool,
    /// Whether the KV events of all workers lack the salt.
    pub hides_salts: bool,
    /// The paths at which block keys have the salt.
    pub salted_paths: SaltedPaths,
    /// The paths at which the salt of all workers is [trusted](caches::Caches::trusted).
    pub trusted_paths: SaltedPaths,
    /// How all workers hash salts; `None` if they differ, or their KV events name the salt.
    pub salt_hashing: Option<SaltHashing>,
    /// If the engines tokenize or salt differently, a pool for each group of equal engines, the largest first. See [`variants_of`].
    pub variants: Vec<Arc<Pool>>,
}

/// The groups of a pool's engines that make the same tokens of prompts, each as a pool.
pub(crate) fn variants_of(pool: &Arc<Pool>) -> &[Arc<Pool>] {
    match &pool.variants[..] {
        [] => std::slice::from_ref(pool),
        several => several,
    }
}

impl Pool {
    /// Whether any worker that another router can use has a [salt of its own](caches::Caches::salt).
    pub(crate) fn has_own_salts(&self) -> bool {
        let mut caches = self.workers.iter().map(|worker| &worker.caches);
        caches.any(|caches| caches.salt.is_some() && !caches.is_absent)
    }

    /// Whether routers can compute the names of a prompt's chunks or files.
    pub(crate) fn has_named_chunks(&self) -> bool {
        !self.has_run_salts && (!self.chunk_rules.is_empty() || !self.directories.rules.is_empty())
    }

    /// A pool without workers.
    pub(crate) fn new(name: String) -> Self {
        Self {
            name,
            models: Vec::new(),
            is_named_after_model: false,
            has_several_models: false,
            block_size: BlockSize::DEFAULT,
            max_model_len: None,
            model_root: None,
            policy: String::new(),
            settings: Arc::default(),
            workers: Vec::new(),
            engine_types: Vec::new(),
            split: None,
            chunk_rules: Vec::new(),
            stores: Vec::new(),
            adapter_versions: BTreeMap::new(),
            directories: Default::default(),
            shares_blocks: false,
            truncates: false,
            priorities: None,
            chat_settings: Vec::new(),
            chat_rules: RuleSet::of([dialect(EngineType::FALLBACK).chat], &[]),
            variant: 0,
            salt: None,
            has_run_salts: false,
            hides_salts: false,
            salted_paths: SaltedPaths::ALL,
            trusted_paths: SaltedPaths::ALL,
            salt_hashing: None,
            variants: Vec::new(),
        }
    }

    /// Computes the fields that depend on all workers. Called once all are added.
    pub(crate) fn complete(&mut self) {
        self.workers.sort_unstable_by_key(|worker| worker.id);
        revisions::assign(&mut self.workers, !self.stores.is_empty());
        describe_caches::assign(&self.name, &mut self.workers, &self.stores, &self.directories);
        let mut groups: BTreeMap<Option<u64>, Vec<usize>> = BTreeMap::new();
        for (at, worker) in self.workers.iter().enumerate() {
            groups.entry(worker.engine.fingerprint()).or_default().push(at);
        }
        let unknown = groups.remove(&None).unwrap_or_default();
        let mut groups: Vec<_> = groups.into_iter().collect();
        groups.sort_by_key(|(_, workers)| std::cmp::Reverse(workers.len()));
        self.describe_workers(groups.first().and_then(|(fingerprint, _)| *fingerprint));
        match groups.first_mut() {
            // Engines with unknown tokenization are assumed to be like most others.
            Some((_, largest)) => largest.extend(unknown),
            None => groups.push((None, unknown)),
        }
        let mut groups = Vec::from_iter(groups.into_iter().flat_map(|(fingerprint, positions)| {
            by_key_rule(&self.workers, positions).map(move |positions| (fingerprint, positions))
        }));
        if groups.len() < 2 {
            return;
        }
        groups.sort_by_key(|(_, workers)| std::cmp::Reverse(workers.len()));
        let all = std::mem::take(&mut self.workers);
        let variant = |(fingerprint, mut positions): (Option<u64>, Vec<usize>)| {
            positions.sort_unstable();
            let mut variant = Self {
                workers: positions.into_iter().map(|at| all[at].clone()).collect(),
                ..self.clone()
            };
            variant.describe_workers(fingerprint);
            variant.split = self.split;
            Arc::new(variant)
        };
        self.variants = groups.into_iter().map(variant).collect();
        self.workers = all;
    }

    pub(super) fn set_settings(&mut self, settings: &Arc<PoolConfig>) {
        self.settings = Arc::clone(settings);
        for variant in &mut self.variants {
            Arc::make_mut(variant).set_settings(settings);
        }
    }

    /// The ranks that fail with a worker, if another engine can do the work.
    pub(crate) fn replaceable_siblings<'a>(&self, worker: &'a Worker) -> &'a [WorkerId] {
        let replaces = |other: &Worker| {
            let is_alike = other.spec.role == worker.spec.role && other.adapters == worker.adapters;
            other.engine_id() != worker.engine_id() && is_alike && other.engine.serves() && !other.draining
        };
        let group = worker.group().filter(|_| self.workers.iter().any(replaces));
        group.map_or(&[], |group| &group.workers)
    }

    /// The pool's lockstep groups.
    pub(crate) fn groups(&self) -> impl Iterator<Item = &Arc<Group>> {
        let workers = self.workers.iter();
        workers.filter_map(|worker| worker.group().filter(|group| group.workers[0] == worker.id))
    }

    /// Whether KV blocks move between the pool's engines.
    pub(crate) fn exchanges_kv(&self) -> bool {
        self.split.is_some() || self.shares_blocks
    }

    /// The transfer domains that have a worker with one of the `roles`, but none with one of the `partners`. Workers that are
    /// down or draining don't count. Empty if the whole pool lacks such partners.
    pub(crate) fn domains_without(&self, roles: &[Role], partners: &[Role]) -> BTreeSet<&str> {
        let domains_of = |roles: &[Role]| -> BTreeSet<Option<&str>> {
            let counts =
                |worker: &&Worker| roles.contains(&worker.spec.role) && !worker.draining && !worker.engine.is_down();
            let workers = self.workers.iter().filter(counts);
            workers.map(|worker| worker.transfer_domain.as_deref()).collect()
        };
        let served = domains_of(partners);
        if served.is_empty() || served.contains(&None) {
            return BTreeSet::new();
        }
        domains_of(roles).difference(&served).copied().flatten().collect()
    }

    /// The transfer domains whose prefill engines have no engine to generate their responses.
    pub(crate) fn domains_without_decoders(&self) -> BTreeSet<&str> {
        self.domains_without(&[Role::Prefill], &[Role::Decode, Role::Both])
    }

    /// The age of the latest pause among the pool's engines.
    pub(crate) fn paused_for(&self) -> Option<std::time::Duration> {
        let present = self
            .workers
            .iter()
            .filter(|worker| !worker.draining && !worker.engine.is_down());
        present.filter_map(|worker| worker.engine.pause.age()).min()
    }

    /// Whether a worker belongs to the pool.
    pub(crate) fn has(&self, worker: WorkerId) -> bool {
        self.workers.binary_search_by_key(&worker, |own| own.id).is_ok()
    }

    /// Describes the pool from the engines' current reports, which replace the index's data from earlier runs.
    fn describe_workers(&mut self, fingerprint: Option<u64>) {
        let mut hasher = DefaultHasher::new();
        (&self.name, fingerprint).hash(&mut hasher);
        self.variant = hasher.finish();
        self.salt = common_salt(&self.workers);
        let caches = || self.workers.iter().map(|worker| &worker.caches);
        self.has_run_salts = caches().any(|caches| caches.per_run.is_some());
        let supports = || {
            caches()
                .filter(|caches| caches.keeping != Keeping::Nothing)
                .map(|caches| caches.support)
        };
        self.hides_salts = supports().all(|support| support.is_hidden_in_events) && supports().next().is_some();
        let salted = supports().map(|support| support.paths).reduce(SaltedPaths::union);
        self.salted_paths = salted.unwrap_or(SaltedPaths::ALL);
        let trusted = caches().map(caches::Caches::trusted);
        self.trusted_paths = trusted.fold(SaltedPaths::ALL, SaltedPaths::intersection);
        let mut hashings = self.workers.iter().map(|worker| SaltHashing::of(&worker.spec));
        let first = hashings.next().flatten();
        self.salt_hashing = first.filter(|_| hashings.all(|other| other == first));
        let served: Vec<_> = self
            .workers
            .iter()
            .filter_map(|worker| worker.engine.served())
            .collect();
        if !served.is_empty() && served.len() == self.workers.len() {
            self.models
                .retain(|name| served.iter().any(|served| served.models.contains(name)));
        }
        for name in served.iter().flat_map(|served| &served.models) {
            if !self.models.contains(name) {
                self.models.push(name.clone());
            }
        }
        self.has_several_models = self.workers.iter().any(|worker| match worker.engine.served() {
            Some(served) => served.has_several_models,
            None => worker.dialect().names.may_be_several && self.models.len() > 1,
        });
        self.model_root = served
            .iter()
            .find_map(|served| served.root.clone())
            .or(self.model_root.take());
        let limits: Option<Vec<u32>> = self
            .workers
            .iter()
            .map(|worker| worker.engine.max_model_len())
            .collect();
        self.max_model_len = limits.and_then(|limits| limits.into_iter().max());
        self.engine_types = self.workers.iter().map(Worker::protocols).collect();
        self.engine_types.sort_unstable();
        self.engine_types.dedup();
        let all = self.workers.iter().map(Worker::priorities);
        let mut in_use = all.filter(|priorities| !priorities.are_ignored);
        let first = in_use.next();
        self.priorities = first.filter(|first| in_use.all(|other| other == *first));
        self.truncates = false;
        self.chat_settings.clear();
        let has_sglang_rules = self.dialects().any(|dialect| dialect.chat == ChatKind::Sglang);
        for worker in &self.workers {
            let Some(settings) = worker.engine.settings() else {
                continue;
            };
            self.truncates |= settings.truncates;
            let counts = !has_sglang_rules || worker.dialect().chat == ChatKind::Sglang;
            if counts && !self.chat_settings.contains(&settings.chat) {
                self.chat_settings.push(settings.chat);
            }
        }
        if !self.engine_types.is_empty() {
            self.chat_rules = RuleSet::of(self.dialects().map(|dialect| dialect.chat), &self.chat_settings);
        }
        let mut prefill = self.workers.iter().filter(|worker| worker.spec.role == Role::Prefill);
        self.split = prefill.next().and_then(|worker| worker.dialect().split);
        self.shares_blocks = self.workers.iter().filter(|worker| worker.may_have_peers()).count() > 1;
    }

    /// What each type of the pool's engines can do.
    pub(crate) fn dialects(&self) -> impl Iterator<Item = &'static Dialect> {
        self.engine_types.iter().copied().map(dialect)
    }

    /// Whether the pool has engines, and all of them have a capability.
    pub(crate) fn all_can(&self, has: impl Fn(&Dialect) -> bool) -> bool {
        !self.engine_types.is_empty() && self.dialects().all(has)
    }

    /// Whether the model of the pool's engines is known.
    pub(crate) fn is_known(&self) -> bool {
        self.name != UNKNOWN_POOL
    }

    /// Whether the pool's name isn't, and wasn't, one of its models.
    pub(crate) fn has_chosen_name(&self) -> bool {
        !self.is_named_after_model && !self.models.contains(&self.name)
    }

    /// The loaded adapter with this name.
    pub(crate) fn adapter(&self, name: &str) -> Option<&str> {
        self.workers.iter().find_map(|worker| worker.adapter(name))
    }

    /// Workers whose engines don't list a name of the model. SGLang would answer under any name.
    pub(crate) fn without_name(&self, name: &str) -> Vec<WorkerId> {
        let lists = |worker: &Worker| worker.engine.served().map(|served| served.has(name));
        let without = self.workers.iter().filter(|worker| lists(worker) == Some(false));
        without.map(|worker| worker.id).collect()
    }
}

/// Equal for workers whose block keys have the same salt in each request that is routed by cache.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct KeyRule {
    salt: Option<u64>,
    paths: SaltedPaths,
    is_hidden_in_events: bool,
    hashing: Option<SaltHashing>,
}

/// Groups the workers at `positions`. Any paths suit a worker that reuses no blocks, such as a decode engine of SGLang. It joins
/// the largest group of its peers, because each further group tokenizes every request once more.
fn by_key_rule(workers: &[Worker], mut positions: Vec<usize>) -> impl Iterator<Item = Vec<usize>> + use<> {
    positions.sort_by_cached_key(|at| workers[*at].caches.keeping == Keeping::Nothing);
    let mut groups: BTreeMap<KeyRule, Vec<usize>> = BTreeMap::new();
    for at in positions {
        let mut rule = key_rule(&workers[at]);
        if workers[at].caches.keeping == Keeping::Nothing {
            let peers = groups
                .iter()
                .filter(|(other, _)| (other.salt, other.hashing) == (rule.salt, rule.hashing));
            rule = peers
                .max_by_key(|(_, group)| group.len())
                .map_or(rule, |(other, _)| *other);
        }
        groups.entry(rule).or_default().push(at);
    }
    groups.into_values()
}

fn key_rule(worker: &Worker) -> KeyRule {
    // Only one family has each of the other paths that are routed by cache.
    const OF_ALL_FAMILIES: SaltedPaths = SaltedPaths::listed(&[
        "/v1/chat/completions",
        "/v1/completions",
        "/v1/responses",
        "/v1/messages",
    ]);
    KeyRule {
        salt: worker.caches.salt,
        paths: worker.caches.support.paths.intersection(OF_ALL_FAMILIES),
        is_hidden_in_events: worker.caches.support.is_hidden_in_events,
        hashing: SaltHashing::of(&worker.spec),
    }
}

/// See [`Pool::salt`].
fn common_salt(workers: &[Worker]) -> Option<u64> {
    let salt_of = |worker: &Worker| worker.caches.salt;
    let (first, salt) = workers.iter().find_map(|worker| Some((worker, salt_of(worker)?)))?;
    let suits = |worker: &Worker| salt_of(worker).map_or(worker.revision == first.revision, |own| own == salt);
    workers.iter().all(suits).then_some(salt)
}
