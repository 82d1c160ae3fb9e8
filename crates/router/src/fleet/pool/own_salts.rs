//! Finds where each worker of a pool obeys `cache_salt`, and which workers need a salt of their own.

use std::collections::{HashMap, HashSet};

use cairn_facts::{SaltedPaths, dialect};
use cairn_index::{Caching, EngineType, WorkerId};
use xxhash_rust::xxh3::xxh3_64;

use super::salting::{Doubt, Salting};
use super::worker::Worker;
use crate::fleet::directories::Directories;
use crate::fleet::engines::Health;
use crate::fleet::stores::Store;

/// A store that several workers can share.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum StoreId {
    Shown(u64),
    Registered(WorkerId),
    /// The store of all engines with the setting `unindexed_store`.
    Declared,
}

/// Sets the salting of the workers of `pool`.
pub(super) fn assign(pool: &str, workers: &mut [Worker], stores: &[Store], directories: &Directories) {
    let mut weights_by_store: HashMap<StoreId, HashSet<Vec<&str>>> = HashMap::new();
    // A gateway sends one body to a prefill and a decode engine, so all workers of a revision get the salt if one needs it.
    let mut stored_revisions = HashSet::new();
    // An unseen store is only a guess. It doesn't rename the files of a revision that has a directory on other hosts.
    let mut may_have_store = HashMap::new();
    for worker in &*workers {
        if stores_of(worker, stores).next().is_some() {
            stored_revisions.insert(worker.revision_id());
        }
        if !worker.source.is_empty() {
            let of_all = may_have_store.entry(worker.revision_id()).or_insert(true);
            *of_all &= worker.spec.description.caching.may_have_store;
        }
        let Some(revision) = &worker.revision else { continue };
        for store in stores_of(worker, stores) {
            let weights = cairn_index::Revision::weights_in(&revision.text);
            weights_by_store.entry(store).or_default().insert(weights);
        }
    }

    let guessed = may_have_store.into_iter().filter(|(_, of_all)| *of_all);
    stored_revisions.extend(guessed.map(|(revision, _)| revision));

    let is_shared = |store| weights_by_store.get(&store).is_some_and(|weights| weights.len() > 1);
    let all = Vec::from_iter(workers.iter().map(|worker| {
        let mut salting = of_engine(worker, stores);
        salting.meets_other_weights |= stores_of(worker, stores).any(is_shared);
        let is_wanted =
            stored_revisions.contains(&worker.revision_id()) && gains_by_salt(worker, salting.doubt, stores);
        // An agent chooses the salt for a directory, but only for the weights that it has seen.
        let has_files = salting.own.is_some() || directories.of_worker(worker.id).next().is_some();
        if (salting.own.is_none() && is_wanted) || (has_files && has_other_weights(worker)) {
            let revision = worker.revision.as_ref().map_or("", |revision| &revision.text);
            // Stored blocks keep their names only while this formula stays. Agents have the same one for directories.
            salting.own = Some(xxh3_64(format!("{pool}\0{revision}").as_bytes()));
        }
        salting.has_store = has_files || salting.own.is_some() || stores_of(worker, stores).next().is_some();
        if salting.has_store && worker.source.is_empty() && worker.engine.awaits_weights() {
            // The salt would be the same for all versions of the weights. This replaces any other doubt, because a retry can succeed.
            salting.doubt = Some(Doubt::Unread);
            salting.meets_other_weights = true;
        }
        salting
    }));
    for (worker, salting) in workers.iter_mut().zip(all) {
        worker.salting = salting;
    }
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

/// A worker's salting, as far as it doesn't depend on the other workers.
fn of_engine(worker: &Worker, stores: &[Store]) -> Salting {
    let description = &worker.spec.description;
    // An engine may be registered as the fallback although it names a family: by its `kind`, or by an agent that doesn't know the family.
    let engine_type = match worker.named_type() {
        Some(named) if worker.protocols() == EngineType::FALLBACK => named,
        Some(_) | None => description.engine,
    };
    let settings = worker.engine.settings();
    let version = settings.as_ref().and_then(|settings| settings.version.as_deref());
    let version = version.or_else(|| registered_version(worker));
    let model_obeys_salt = settings.as_ref().is_some_and(|settings| settings.model_obeys_salt);

    let is_known = dialect(engine_type).salt.are_known();
    let paths = if is_known {
        SaltedPaths::of(engine_type, version, model_obeys_salt)
    } else {
        // Nothing is known of such a server's keys.
        SaltedPaths::ALL
    };

    // An agent of 0.10.0 registers nothing about the caches.
    let shown = settings
        .as_ref()
        .map_or_else(Caching::default, |settings| settings.cache.caching(""));
    let is_unsalted = |store: &Store| store.ignores_salt && store.is_read_on(&worker.spec.host);
    let lacks_type = worker.source.is_empty() && worker.engine.served().is_none();
    let lacks_release = settings.is_none() && (version.is_none() || dialect(engine_type).salt.depend_on_model());
    // The engine may have restarted with another cache.
    let is_outdated = worker.source.is_empty() && worker.engine.why_settings_lack().is_some();
    let may_answer_later = worker.engine.health() != Health::Healthy || worker.engine.awaits_settings();
    let doubt = if description.caching.ignores_salt || shown.ignores_salt || stores.iter().any(is_unsalted) {
        Some(Doubt::Connector)
    } else if is_known && (lacks_type || lacks_release || is_outdated) && may_answer_later {
        Some(Doubt::Unread)
    } else if !is_known || lacks_type {
        Some(Doubt::UnknownServer)
    } else {
        None
    };

    // An engine may load blocks from a store also without a prefix cache.
    let loads_blocks = description.salt.is_some() || stores_of(worker, stores).next().is_some();
    let is_off = (description.caching.is_off || shown.is_off) && !is_outdated;
    Salting {
        paths,
        doubt,
        reuses_no_blocks: is_off && !loads_blocks && doubt != Some(Doubt::Connector),
        has_store: loads_blocks,
        own: description.salt,
        meets_other_weights: description.salt.is_some(),
    }
}

/// The engine's version in its revision.
fn registered_version(worker: &Worker) -> Option<&str> {
    let engine = worker.revision.as_ref()?.text.split(", ").next()?;
    engine
        .strip_prefix(worker.spec.engine_type().as_str())?
        .strip_prefix(' ')
}
