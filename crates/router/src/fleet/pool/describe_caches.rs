//! Describes the caches of a pool's workers, from their registrations and from what their engines show.

use std::collections::{HashMap, HashSet};
use std::num::NonZeroU32;

use cairn_facts::{CacheFacts, EngineKind, SaltSupport, SaltedPaths, dialect};
use cairn_index::{Caching, EngineType, Revision, Role, WorkerId};
use cairn_routing::Reach;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::caches::{Caches, Doubt, Keeping, PerRun};
use super::worker::Worker;
use crate::fleet::directories::Directories;
use crate::fleet::engines::Health;
use crate::fleet::stores::Store;

/// The id of a store that only a setting names. All engines of a pool with that setting share it.
const DECLARED: u64 = 0;

/// A store that several workers can share.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum StoreId {
    Shown(u64),
    Registered(WorkerId),
    /// The store of all engines with the setting `unindexed_store`.
    Declared,
}

/// What the workers of one store write there.
#[derive(Default)]
struct Contents<'a> {
    /// Model, version and name.
    weights: HashSet<[&'a str; 3]>,
    /// Only the known ones.
    layouts: HashSet<u64>,
}

/// A pool, as far as its workers' caches depend on it.
struct Site<'a> {
    pool: &'a str,
    stores: &'a [Store],
    directories: &'a Directories,
    contents: HashMap<StoreId, Contents<'a>>,
    /// The revisions that have a store, each with the least of its layouts there.
    stored_revisions: HashMap<Option<NonZeroU32>, Option<u64>>,
    /// The revisions that have a directory on some host.
    filed_revisions: HashSet<Option<NonZeroU32>>,
}

/// Sets [`Worker::caches`] for the workers of `pool`.
pub(super) fn assign(pool: &str, workers: &mut [Worker], stores: &[Store], directories: &Directories) {
    let mut site = Site {
        pool,
        stores,
        directories,
        contents: HashMap::new(),
        stored_revisions: HashMap::new(),
        filed_revisions: HashSet::new(),
    };
    workers.iter().for_each(|worker| site.add(worker));

    let all = Vec::from_iter(workers.iter().map(|worker| site.describe(worker)));
    for (worker, caches) in workers.iter_mut().zip(all) {
        worker.caches = caches;
    }
}

impl<'a> Site<'a> {
    fn add(&mut self, worker: &'a Worker) {
        let layout = worker.spec.description.caching.layout;
        if self.has_files(worker) {
            self.filed_revisions.insert(worker.revision_id());
        }
        for store in stores_of(worker, self.stores) {
            let least = self.stored_revisions.entry(worker.revision_id()).or_insert(layout);
            *least = layout.min(*least);
            let contents = self.contents.entry(store).or_default();
            let weights = worker.revision_parts().map(|of| [&*of.model, &of.weights, &of.name]);
            contents.weights.extend(weights);
            contents.layouts.extend(layout);
        }
    }

    fn has_files(&self, worker: &Worker) -> bool {
        let description = &worker.spec.description;
        let is_registered = self.directories.of_worker(worker.id).next().is_some();
        description.caching.has_directory || description.salt.is_some() || is_registered
    }

    fn describe(&self, worker: &Worker) -> Caches {
        let description = &worker.spec.description;
        let shown = Shown::of(worker);
        let (support, mut doubt) = obedience(worker, &shown, self.stores);

        // Where the blocks can go. A mere guess doesn't rename the blocks of a revision whose other engines have files without a salt.
        let has_store = stores_of(worker, self.stores).next().is_some();
        let has_files = self.has_files(worker);
        let is_named = has_named_weights(worker);
        let is_guessed = shown.may_have_store && !(is_named && self.filed_revisions.contains(&worker.revision_id()));
        let is_known_outside = has_store || has_files || is_guessed;
        let is_off = shown.is_off && !has_store && description.salt.is_none() && doubt != Some(Doubt::Connector);
        let keeping = if is_off {
            Keeping::Nothing
        } else if is_known_outside || shown.lacks_settings {
            Keeping::Outside
        } else {
            Keeping::InProcess
        };

        // What decides their bytes.
        let per_run = match keeping {
            _ if !gains_by_salt(worker, doubt, self.stores) => None,
            Keeping::Outside if shown.lacks_settings => Some(PerRun::Unread),
            Keeping::Outside if !is_named => Some(PerRun::Unnamed),
            Keeping::Outside | Keeping::InProcess | Keeping::Nothing => None,
        };
        // An engine without a store gets the salt of its partners, so that its keys hold in whole and in split requests.
        let of_revision = self.stored_revisions.get(&worker.revision_id());
        let is_wanted = (of_revision.is_some() || is_guessed) && gains_by_salt(worker, doubt, self.stores);
        // An agent finds out whether the names of files need a salt, but only for the weights that it has seen.
        let renames_files =
            description.salt.is_some() || description.caching.layout.is_some() || has_other_weights(worker);
        let layout = match of_revision {
            Some(layout) if !has_store && !has_files => *layout,
            Some(_) | None => description.caching.layout,
        };
        let has_salt = is_wanted || per_run.is_some() || (has_files && renames_files);

        let is_mixed = |contents: &Contents<'_>| contents.weights.len() > 1 || contents.layouts.len() > 1;
        let is_shared = |store| self.contents.get(&store).is_some_and(is_mixed);
        let mut meets_other_weights = description.salt.is_some() || stores_of(worker, self.stores).any(is_shared);
        if is_known_outside && worker.source.is_empty() && worker.engine.awaits_weights() {
            // The salt would be the same for all versions of the weights. This replaces any other doubt, because a retry can succeed.
            doubt = Some(Doubt::Unread);
            meets_other_weights = true;
        }
        Caches {
            salt: has_salt.then(|| stored_revision(worker).salt(self.pool, layout)),
            per_run,
            keeping,
            known_store: (has_store || has_files).then(|| xxh3_64(self.pool.as_bytes())),
            meets_other_weights,
            unindexed_store: self.unindexed_store(worker, per_run.is_some()),
            support,
            doubt,
            is_absent: shown.is_absent && !has_store && !has_files,
        }
    }

    /// A store that an engine only may have doesn't count, because that guess would hide real faults. With a salt for each run,
    /// an engine has the store to itself.
    fn unindexed_store(&self, worker: &Worker, is_per_run: bool) -> Option<u64> {
        let (description, host) = (&worker.spec.description, &worker.spec.host);
        let store = if description.has_unindexed_store {
            DECLARED
        } else if self.stores.iter().any(|store| store.is_read_on(host)) {
            return None;
        } else {
            let shown = description.caching.store;
            shown.filter(|store| !CacheFacts::has_events(*store, host))?
        };
        let reader = if is_per_run { worker.engine.tag } else { 0 };
        Some(xxh3_64_with_seed(self.pool.as_bytes(), store ^ reader))
    }
}

/// A worker's registration together with the router's own reading of the engine, which may be the later one.
struct Shown {
    is_off: bool,
    ignores_salt: bool,
    may_have_store: bool,
    /// Whether the server hasn't named its family yet.
    lacks_type: bool,
    /// Whether an engine of a known family has no agent, and hasn't reported the settings of its present run.
    lacks_settings: bool,
    may_answer_later: bool,
    /// Whether an engine without an agent has never answered, and isn't merely busy.
    is_absent: bool,
}

impl Shown {
    fn of(worker: &Worker) -> Self {
        let (registered, engine) = (worker.spec.description.caching, &worker.engine);
        let settings = engine.settings();
        let cache = settings.as_ref().map(|settings| &settings.cache);
        let read = cache.map_or_else(Caching::default, |cache| cache.caching("", false));

        let has_agent = !worker.source.is_empty();
        // The engine may have restarted with another cache.
        let is_outdated = !has_agent && (settings.is_none() || engine.why_settings_lack().is_some());
        let may_answer_later = engine.health() != Health::Healthy || engine.awaits_settings();
        let has_name = engine.revision_name.get().is_some();
        let is_half = worker.spec.role != Role::Both;
        let may_have_connector = cache.is_none_or(|cache| cache.may_hide_store(is_half));
        let has_answered = engine.has_passed() || engine.served().is_some() || settings.is_some();
        Self {
            is_off: (registered.is_off || read.is_off) && !is_outdated,
            ignores_salt: registered.ignores_salt || read.ignores_salt,
            may_have_store: registered.may_have_store || (!has_agent && has_name && may_have_connector),
            lacks_type: !has_agent && engine.served().is_none(),
            lacks_settings: is_outdated && may_answer_later && worker.named_type().is_some(),
            may_answer_later,
            is_absent: !has_agent && !has_answered && engine.reach() != Reach::Answers,
        }
    }
}

/// Where a worker obeys the salt, and why that may not count.
fn obedience(worker: &Worker, shown: &Shown, stores: &[Store]) -> (SaltSupport, Option<Doubt>) {
    let description = &worker.spec.description;
    // An engine may be registered as the fallback although it names a family: by its `kind`, or by an agent that doesn't know the family.
    let family = match worker.named_type() {
        Some(named) if worker.protocols() == EngineType::FALLBACK => named,
        Some(_) | None => description.engine,
    };
    let settings = worker.engine.settings();
    let read = settings.as_deref();
    let registered_version = || worker.revision_parts()?.version_of(worker.spec.engine_type());
    let version = read
        .and_then(|read| read.version.as_deref())
        .or_else(registered_version);

    let rules = &dialect(family).salt;
    let support = if rules.are_known() {
        SaltSupport::of(EngineKind {
            family,
            version,
            has_rust_front: description.has_rust_front || read.is_some_and(|read| read.is_sglang_rust),
            model_obeys_salt: read.is_some_and(|read| read.model_obeys_salt),
        })
    } else {
        // Nothing is known of such a server's keys.
        SaltSupport {
            paths: SaltedPaths::ALL,
            ..SaltSupport::default()
        }
    };

    let is_unsalted = |store: &Store| store.ignores_salt && store.is_read_on(&worker.spec.host);
    let lacks_release = read.is_none() && (version.is_none() || rules.depend_on_model());
    let is_unread = if rules.are_known() {
        (shown.lacks_type || lacks_release || shown.lacks_settings) && shown.may_answer_later
    } else {
        // The first check shows whether the server keeps KV at all.
        read.is_none() && worker.engine.health() == Health::Unknown
    };
    let doubt = if shown.ignores_salt || stores.iter().any(is_unsalted) {
        Some(Doubt::Connector)
    } else if is_unread {
        Some(Doubt::Unread)
    } else if !rules.are_known() || shown.lacks_type {
        Some(Doubt::UnknownServer)
    } else {
        None
    };
    (support, doubt)
}

/// An engine without an agent may have taken the revision of others. Their name says nothing about its own weights.
fn has_named_weights(worker: &Worker) -> bool {
    let Some(revision) = worker.revision_parts() else {
        return false;
    };
    if worker.source.is_empty() && worker.engine.revision_name.get().is_none() {
        let unnamed = Revision {
            name: String::new(),
            ..revision.clone()
        };
        return unnamed.identifies_weights();
    }
    revision.identifies_weights()
}

/// The revision in a worker's salt. Routers pair engines without agents by their weights alone, but a store needs the rest too.
fn stored_revision(worker: &Worker) -> Revision {
    let mut revision = worker.revision_parts().cloned().unwrap_or_default();
    let lacks_engine = worker.source.is_empty() && revision.engine.is_empty();
    if let Some(settings) = worker.engine.settings().filter(|_| lacks_engine) {
        revision.engine = Revision::chosen([Some(worker.spec.engine_type().as_str()), settings.version.as_deref()]);
        revision.kv.clone_from(&settings.cache.layout);
    }
    revision
}

/// Whether the engine has loaded other weights than its agent has registered.
fn has_other_weights(worker: &Worker) -> bool {
    let registered = worker.spec.description.revision.as_deref();
    (registered.zip(worker.revision.as_ref())).is_some_and(|(registered, present)| registered != &*present.text)
}

/// A cache that ignores the salt has its blocks under unsalted keys. With a salt, routers wouldn't find them.
fn gains_by_salt(worker: &Worker, doubt: Option<Doubt>, stores: &[Store]) -> bool {
    let caching = worker.spec.description.caching;
    let obeys = |store: &Store| !store.ignores_salt && store.is_read_on(&worker.spec.host);
    match doubt {
        None | Some(Doubt::Unread) => true,
        Some(Doubt::UnknownServer) => false,
        Some(Doubt::Connector) => (caching.store.is_some() && !caching.ignores_salt) || stores.iter().any(obeys),
    }
}

fn stores_of<'a>(worker: &'a Worker, stores: &'a [Store]) -> impl Iterator<Item = StoreId> + 'a {
    let registered = stores.iter().filter(|store| store.is_read_on(&worker.spec.host));
    let description = &worker.spec.description;
    let shown = description.caching.store.map(StoreId::Shown);
    let declared = description.has_unindexed_store.then_some(StoreId::Declared);
    let registered = registered.map(|store| StoreId::Registered(store.id));
    registered.chain(shown).chain(declared)
}
