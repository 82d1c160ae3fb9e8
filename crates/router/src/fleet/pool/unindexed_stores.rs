//! Finds the workers that load blocks from a store that the index doesn't list, such as Mooncake Store.

use cairn_facts::CacheFacts;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::worker::Worker;
use crate::fleet::directories::Directories;
use crate::fleet::stores::Store;

/// The id of a store that only a setting names. All engines of a pool with that setting share it.
const DECLARED: u64 = 0;

/// Sets the stores of the workers of `pool`. A store that an engine only may have doesn't count, because that guess would hide real faults.
pub(super) fn assign(pool: &str, workers: &mut [Worker], stores: &[Store], directories: &Directories) {
    for worker in workers {
        let store = if worker.spec.description.has_unindexed_store {
            Some(DECLARED)
        } else if stores.iter().any(|store| store.is_read_on(&worker.spec.host)) {
            None
        } else {
            shown_store(worker, directories).filter(|store| !CacheFacts::has_events(*store, &worker.spec.host))
        };
        worker.unindexed_store = store.map(|store| xxh3_64_with_seed(pool.as_bytes(), store));
    }
}

/// The store that the engine shows, unless that is its agent's directory.
fn shown_store(worker: &Worker, directories: &Directories) -> Option<u64> {
    // An agent of 0.10.0 registers nothing about the caches, so the router's own reading counts too.
    worker.spec.description.caching.store.or_else(|| {
        let cache = &worker.engine.settings()?.cache;
        if cache.has_directory == Some(true) && directories.of_worker(worker.id).next().is_some() {
            return None;
        }
        cache.caching(&worker.spec.host).store
    })
}
