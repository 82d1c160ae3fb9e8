//! Finds out whether any workers of a pool give equal blocks different hashes.
//!
//! One equal hash proves that two workers hash alike. Different hashes prove less, because equal text may follow
//! different prefixes. So differences count only between workers that no chain of equal hashes connects.

use std::collections::{HashMap, VecDeque};

/// Beginnings and differences that are remembered, and the differences that are needed.
const BEGINNINGS_MAX: usize = 20_000;
const DIFFERENCES_MAX: usize = 1_000;
const DIFFERENCES_MIN: usize = 3;

#[derive(Default)]
pub(crate) struct Seeds {
    /// The process and its hash for the first key of each chain. Later blocks may be equal text behind different beginnings.
    beginnings: HashMap<u64, (usize, u64)>,
    /// The present process of each worker.
    processes: HashMap<u32, usize>,
    /// The group of each process. Processes of one group hash alike.
    groups: Vec<usize>,
    differences: VecDeque<(usize, usize)>,
}

impl Seeds {
    /// A worker has begun a chain with this content and its own hash.
    pub(crate) fn compare(&mut self, worker: u32, hash: u64, key: u64) {
        let process = *self.processes.entry(worker).or_insert_with(|| {
            self.groups.push(self.groups.len());
            self.groups.len() - 1
        });
        if self.beginnings.len() >= BEGINNINGS_MAX {
            self.beginnings.clear();
        }
        let Some((other, other_hash)) = self.beginnings.insert(key, (process, hash)) else {
            return;
        };
        let (own, theirs) = (self.groups[process], self.groups[other]);
        if own != theirs && hash == other_hash {
            self.groups
                .iter_mut()
                .filter(|group| **group == own)
                .for_each(|group| *group = theirs);
        } else if own != theirs {
            self.differences.truncate(DIFFERENCES_MAX);
            self.differences.push_front((process, other));
        }
    }

    /// A worker has restarted, and may have another seed.
    pub(crate) fn restart(&mut self, worker: u32) {
        if self.groups.len() < BEGINNINGS_MAX {
            self.processes.remove(&worker);
        }
    }

    pub(crate) fn differ(&self) -> bool {
        let between_groups = self
            .differences
            .iter()
            .filter(|(one, other)| self.groups[*one] != self.groups[*other]);
        between_groups.count() >= DIFFERENCES_MIN
    }
}
