//! The directories of KV files that a pool's engines use.

use std::collections::{BTreeMap, BTreeSet};

use cairn_blocks::FileRule;
use cairn_index::{Reach, Registry, WorkerId};

/// The directories of one pool.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Directories {
    /// The distinct rules by which the workers name files, sorted.
    pub rules: Vec<FileRule>,
    /// The stores of each worker that has some.
    stores: BTreeMap<WorkerId, Vec<(WorkerId, FileRule)>>,
    /// The stores that all hosts have.
    shared: BTreeSet<WorkerId>,
}

impl Directories {
    pub(crate) fn of(registry: &Registry, pool: &str) -> Self {
        // `None` stands for all hosts.
        let mut by_host: BTreeMap<Option<&str>, Vec<_>> = BTreeMap::new();
        let mut all = Self::default();
        for (store, directory) in registry.directories() {
            let host = match reach(registry, store, pool) {
                Some(Reach::Host(host)) => Some(host.as_str()),
                Some(Reach::Pool) => None,
                Some(Reach::Worker) | None => continue,
            };
            all.shared.extend(host.is_none().then_some(store));
            by_host.entry(host).or_default().push((store, directory));
        }
        if by_host.is_empty() {
            return all;
        }
        for (id, worker) in registry.engines().filter(|(_, worker)| worker.pool == pool) {
            let hosts = [Some(worker.spec.host.as_str()), None];
            for (store, directory) in hosts.iter().filter_map(|host| by_host.get(host)).flatten() {
                if directory.is_of(worker.spec.description.revision.as_deref().unwrap_or_default()) {
                    all.stores.entry(id).or_default().push((*store, directory.rule));
                }
            }
        }
        all.rules = all.stores.values().flatten().map(|(_, rule)| *rule).collect();
        all.rules.sort_unstable();
        all.rules.dedup();
        all
    }

    /// Whether engines on other hosts than its agent's write to a store.
    pub(crate) fn is_shared(&self, store: WorkerId) -> bool {
        self.shared.contains(&store)
    }

    /// The stores that a worker writes to, with their rules.
    pub(crate) fn of_worker(&self, worker: WorkerId) -> impl Iterator<Item = (WorkerId, FileRule)> {
        self.stores.get(&worker).into_iter().flatten().copied()
    }
}

/// The reach of a store, if it belongs to the pool.
pub(super) fn reach<'a>(registry: &'a Registry, store: WorkerId, pool: &str) -> Option<&'a Reach> {
    let worker = registry.workers.get(&store).filter(|worker| worker.pool == pool)?;
    let holder = registry.sources.get(&worker.source)?.holders.first()?;
    Some(&registry.holders.get(holder)?.spec.reach)
}
