//! The stores of LMCache's chunks that the index has for a pool.

use cairn_index::{Reach, Registry, WorkerId};

use super::directories::reach;

/// A store that an agent follows, or that LMCache's server reports.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Store {
    pub id: WorkerId,
    /// The host whose engines can read the store; `None` for all.
    host: Option<String>,
    /// Whether LMCache in an engine's process writes to it.
    pub ignores_salt: bool,
}

impl Store {
    /// The stores of a pool, without its directories.
    pub(super) fn all_of(registry: &Registry, pool: &str) -> Vec<Self> {
        let workers = registry.workers.iter();
        let stores = workers.filter(|(_, worker)| worker.is_store() && worker.spec.directory().is_none());
        let found = stores.filter_map(|(id, worker)| {
            let host = match reach(registry, *id, pool)? {
                Reach::Host(host) => Some(host.clone()),
                Reach::Pool => None,
                Reach::Worker => return None,
            };
            Some(Self {
                id: *id,
                host,
                ignores_salt: worker.spec.description.caching.ignores_salt,
            })
        });
        found.collect()
    }

    pub(crate) fn is_read_on(&self, host: &str) -> bool {
        self.host.as_ref().is_none_or(|own| own == host)
    }
}
