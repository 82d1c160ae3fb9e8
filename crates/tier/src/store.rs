//! All values of the tier: the memory, and which partition each user's values are in.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::config::Config;
use crate::memory::Memory;
use crate::partition::{Partition, UserId};

/// The values of all users.
pub struct Store {
    /// The memory of all values.
    pub memory: Arc<Memory>,
    partitions: Vec<Partition>,
    /// Index of each user's partition.
    by_user: Vec<usize>,
    started: Instant,
}

impl Store {
    /// An empty store. Users with a quota get a separate partition each, the others share one.
    pub fn new(config: &Config) -> Self {
        let memory = Memory::new(config.memory_mib << 20);
        let lease = Duration::from_millis(config.lease_ms);
        let quotas: Vec<u64> = config
            .users
            .iter()
            .filter_map(|user| user.memory_mib)
            .map(|mib| mib << 20)
            .collect();
        let shared = memory.stored_max() - quotas.iter().sum::<u64>();
        let capacities = std::iter::once(shared).chain(quotas);
        let partitions = capacities
            .map(|capacity| Partition::new(capacity, lease, rand::random()))
            .collect();
        let mut with_quota = 0;
        let by_user = config.users.iter().map(|user| {
            with_quota += usize::from(user.memory_mib.is_some());
            user.memory_mib.map_or(0, |_| with_quota)
        });
        let mut by_user: Vec<usize> = by_user.collect();
        if by_user.is_empty() {
            by_user.push(0);
        }
        Self {
            memory,
            partitions,
            by_user,
            started: Instant::now(),
        }
    }

    /// The partition with a user's values.
    pub fn of(&self, user: UserId) -> &Partition {
        &self.partitions[self.by_user[usize::from(user)]]
    }

    /// Whether a user has a quota, and thus a separate partition.
    pub fn has_quota(&self, user: UserId) -> bool {
        self.by_user[usize::from(user)] > 0
    }

    /// All partitions.
    pub fn partitions(&self) -> impl Iterator<Item = &Partition> {
        self.partitions.iter()
    }

    /// The time since the start.
    pub fn now(&self) -> Duration {
        self.started.elapsed()
    }
}
