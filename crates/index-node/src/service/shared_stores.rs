//! How many blocks the directories and shared stores hold for each worker.

use std::collections::BTreeMap;

use cairn_index::{Directory, IndexState, Reach, Tier, Worker};

/// The stores by pool and host; `None` stands for all hosts.
pub(super) struct SharedStores<'a>(BTreeMap<(&'a str, Option<&'a str>), Vec<Store>>);

struct Store {
    directory: Option<Directory>,
    /// In the pool's block size.
    blocks: u64,
}

impl<'a> SharedStores<'a> {
    pub(super) fn of(state: &'a IndexState) -> Self {
        let registry = state.registry();
        let describe = |store: &'a Worker| {
            let id = registry.sources.get(&store.source)?.holders.first()?;
            let holder = &registry.holders.get(id)?.spec;
            let directory = store.spec.directory();
            let host = match &holder.reach {
                _ if directory.is_none() && holder.tier != Tier::Shared => return None,
                Reach::Host(host) => Some(host.as_str()),
                Reach::Pool => None,
                Reach::Worker => return None,
            };
            let chunks = state.residency().holder_blocks(*id);
            let block_tokens = registry.pools.get(&store.pool)?.spec.block_size.tokens();
            let blocks = chunks.saturating_mul(holder.fetch_unit.into()) / u64::from(block_tokens);
            Some(((store.pool.as_str(), host), Store { directory, blocks }))
        };
        let mut all = BTreeMap::<_, Vec<Store>>::new();
        let stores = registry.workers.values().filter(|worker| worker.is_store());
        for (place, store) in stores.filter_map(describe) {
            all.entry(place).or_default().push(store);
        }
        Self(all)
    }

    /// The blocks in all stores that a worker uses.
    pub(super) fn blocks_of(&self, worker: &'a Worker) -> u64 {
        let revision = worker.spec.description.revision.as_deref().unwrap_or_default();
        let places = [Some(worker.spec.host.as_str()), None].map(|host| (worker.pool.as_str(), host));
        let stores = places.iter().filter_map(|place| self.0.get(place)).flatten();
        let used = stores.filter(|store| store.directory.is_none_or(|directory| directory.is_of(revision)));
        used.map(|store| store.blocks).sum()
    }
}
