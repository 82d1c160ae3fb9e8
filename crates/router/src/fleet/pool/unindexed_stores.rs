//! Finds the workers that load blocks from a store that the index doesn't list, such as Mooncake Store.

use super::worker::Worker;
use crate::fleet::directories::Directories;
use crate::fleet::stores::Store;

/// Marks those workers. A store that an engine only may have doesn't count, because that guess would hide real faults.
pub(super) fn assign(workers: &mut [Worker], stores: &[Store], directories: &Directories) {
    for worker in workers {
        let is_indexed = stores.iter().any(|store| store.is_read_on(&worker.spec.host));
        worker.has_unindexed_store =
            worker.spec.description.has_unindexed_store || (!is_indexed && shows_store(worker, directories));
    }
}

/// Whether the engine shows another store than its agent's directory.
fn shows_store(worker: &Worker, directories: &Directories) -> bool {
    if worker.spec.description.caching.store.is_some() {
        return true;
    }
    // An agent of 0.10.0 registers nothing about the caches, so the router's own reading counts too.
    let Some(settings) = worker.engine.settings() else {
        return false;
    };
    let is_directory = settings.cache.has_directory == Some(true) && directories.of_worker(worker.id).next().is_some();
    !is_directory && settings.cache.caching("").store.is_some()
}
