//! The caches that each worker can read. Derived from the registry.

use std::collections::BTreeMap;

use crate::engine_type::Loading;
use crate::{Directory, HolderId, LeaseState, Reach, Registry, ReuseRule, Tier, WorkerId};

/// A holder that a worker can read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReachableHolder {
    pub(crate) holder: HolderId,
    /// For a store, the tokens per chunk.
    pub(crate) fetch_unit: u32,
}

/// A directory whose files a worker loads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReachableDirectory {
    pub(crate) store: ReachableHolder,
    /// See [`crate::WorkerSpec::lists_ends`].
    pub(crate) lists_ends: bool,
}

/// A cache that several engines use. Each engine reports only its own writes, so the cache's content is the union of
/// these holders.
#[derive(Clone, Debug)]
pub(crate) struct CommonCache {
    pub(crate) holders: Vec<HolderId>,
    pub(crate) fetch_unit: u32,
}

/// The caches of one tier that a worker can read.
#[derive(Clone, Debug, Default)]
pub(crate) struct TierReach {
    /// Caches of the worker alone.
    pub(crate) own: Vec<ReachableHolder>,
    /// Caches of the worker alone, of which the index has only the blocks at which a hit can end.
    pub(crate) sparse: Vec<ReachableHolder>,
    /// Indexes in [`PoolReach::common`].
    pub(crate) common: Vec<usize>,
    /// Stores that hold chunks.
    pub(crate) stores: Vec<ReachableHolder>,
}

/// The caches outside of GPUs that a worker can read.
#[derive(Clone, Debug, Default)]
pub(crate) struct OuterTiers {
    pub(crate) cpu: TierReach,
    pub(crate) shared: TierReach,
}

impl OuterTiers {
    fn of(&mut self, tier: Tier) -> &mut TierReach {
        match tier {
            Tier::Gpu | Tier::Cpu => &mut self.cpu,
            Tier::Shared => &mut self.shared,
        }
    }
}

/// The caches that one worker can read.
#[derive(Clone, Debug)]
pub(crate) struct WorkerReach {
    pub(crate) worker: WorkerId,
    pub(crate) loading: Loading,
    pub(crate) rule: ReuseRule,
    pub(crate) gpu: Option<ReachableHolder>,
    pub(crate) outer: OuterTiers,
    /// The directories whose files the worker loads. They belong to the shared tier.
    pub(crate) directories: Vec<ReachableDirectory>,
    /// Whether `outer` or `directories` has any cache. A query is several times as fast without.
    pub(crate) reads_other_tiers: bool,
}

/// The workers of a pool, without stores.
#[derive(Clone, Debug, Default)]
pub(crate) struct PoolReach {
    pub(crate) workers: Vec<WorkerReach>,
    pub(crate) common: Vec<CommonCache>,
    pub(crate) has_stores: bool,
    /// Whether the hits of some worker can end only at some blocks.
    pub(crate) has_sparse: bool,
}

/// What the workers of each pool can read.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReachTables {
    pools: BTreeMap<String, PoolReach>,
}

/// Caches that all workers of a pool or of one host can read.
#[derive(Default)]
struct Group {
    /// By tier and fetch unit.
    common: BTreeMap<(Tier, u32), Vec<HolderId>>,
    stores: Vec<(Tier, ReachableHolder)>,
    directories: Vec<(Directory, ReachableDirectory)>,
}

impl ReachTables {
    /// Derives the tables from the registry.
    pub(crate) fn new(registry: &Registry) -> Self {
        let mut pools: BTreeMap<String, PoolReach> = registry
            .pools
            .keys()
            .map(|name| (name.clone(), PoolReach::default()))
            .collect();
        let mut groups: BTreeMap<(&str, Option<&str>), OuterTiers> = BTreeMap::new();
        let mut directories = BTreeMap::new();
        for ((pool, host), group) in read_groups(registry) {
            let Some(reach) = pools.get_mut(pool) else { continue };
            reach.has_stores |= !group.directories.is_empty();
            directories.insert((pool, host), group.directories);
            let tiers = groups.entry((pool, host)).or_default();
            for ((tier, fetch_unit), holders) in group.common {
                tiers.of(tier).common.push(reach.common.len());
                reach.common.push(CommonCache { holders, fetch_unit });
            }
            for (tier, store) in group.stores {
                tiers.of(tier).stores.push(store);
                reach.has_stores = true;
            }
        }
        for (id, worker) in registry.engines() {
            let Some(pool) = pools.get_mut(&worker.pool) else {
                continue;
            };
            let mut reach = WorkerReach {
                worker: id,
                loading: worker.spec.engine_type().loading(),
                rule: worker.spec.description.reuse,
                gpu: None,
                outer: OuterTiers::default(),
                directories: Vec::new(),
                reads_other_tiers: false,
            };
            for host in [Some(worker.spec.host.as_str()), None] {
                if let Some(tiers) = groups.get(&(worker.pool.as_str(), host)) {
                    reach.outer.cpu.extend(&tiers.cpu);
                    reach.outer.shared.extend(&tiers.shared);
                }
                let within_reach = directories.get(&(worker.pool.as_str(), host)).into_iter().flatten();
                let read = within_reach.filter(|(directory, _)| directory.is_read_by(&worker.spec));
                reach.directories.extend(read.map(|(_, store)| *store));
            }
            let own = registry.sources.get(&worker.source).map_or(&[][..], |s| &s.holders);
            for holder in own {
                let Some(found) = registry.holders.get(holder).filter(|h| h.spec.reach == Reach::Worker) else {
                    continue;
                };
                let reachable = ReachableHolder {
                    holder: *holder,
                    fetch_unit: found.spec.fetch_unit,
                };
                match found.spec.tier {
                    Tier::Gpu if reach.rule.unit > 0 => {
                        let fetch_unit = reach.rule.unit;
                        reach.gpu = Some(ReachableHolder {
                            fetch_unit,
                            ..reachable
                        });
                    }
                    Tier::Gpu => reach.gpu = Some(reachable),
                    // An engine may announce the files that it writes, but never learns of their deletion.
                    Tier::Shared if !reach.directories.is_empty() => {}
                    Tier::Cpu | Tier::Shared if reach.rule.sparse_tiers => {
                        reach.outer.of(found.spec.tier).sparse.push(reachable)
                    }
                    Tier::Cpu | Tier::Shared => reach.outer.of(found.spec.tier).own.push(reachable),
                }
            }
            let has_caches =
                |tier: &TierReach| tier.own.len() + tier.sparse.len() + tier.common.len() + tier.stores.len() > 0;
            reach.reads_other_tiers =
                has_caches(&reach.outer.cpu) || has_caches(&reach.outer.shared) || !reach.directories.is_empty();
            pool.has_sparse |= reach.rule.sparse;
            pool.workers.push(reach);
        }
        Self { pools }
    }

    pub(crate) fn pool(&self, name: &str) -> Option<&PoolReach> {
        self.pools.get(name)
    }
}

impl TierReach {
    fn extend(&mut self, other: &Self) {
        self.common.extend_from_slice(&other.common);
        self.stores.extend_from_slice(&other.stores);
    }
}

/// The caches with more than one reader, by pool and host. Caches without a host are for the whole pool.
fn read_groups(registry: &Registry) -> BTreeMap<(&str, Option<&str>), Group> {
    let mut groups: BTreeMap<(&str, Option<&str>), Group> = BTreeMap::new();
    for (&id, holder) in &registry.holders {
        let Some(source) = registry.sources.get(&holder.source) else {
            continue;
        };
        let Some(worker) = registry.workers.get(&source.worker) else {
            continue;
        };
        let host = match &holder.spec.reach {
            Reach::Worker => continue,
            Reach::Host(host) => Some(host.as_str()),
            Reach::Pool => None,
        };
        let (tier, fetch_unit) = (holder.spec.tier, holder.spec.fetch_unit);
        let group = groups.entry((worker.pool.as_str(), host)).or_default();
        if !worker.is_store() {
            group.common.entry((tier, fetch_unit)).or_default().push(id);
        } else if source.lease == LeaseState::Live {
            // Without an agent, a store's evictions go unreported.
            let store = ReachableHolder { holder: id, fetch_unit };
            match worker.spec.directory() {
                Some(directory) => {
                    let lists_ends = worker.spec.lists_ends();
                    group
                        .directories
                        .push((directory, ReachableDirectory { store, lists_ends }));
                }
                None => group.stores.push((tier, store)),
            }
        }
    }
    groups
}
