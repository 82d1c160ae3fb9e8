//! Ids of routers, worker slots and requests.

use serde::{Deserialize, Serialize};

/// Name of a router process, unique within the cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RouterName(pub String);

/// Position of a worker in this router's tables. A slot is reused after the worker was removed and its reservations
/// released.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Slot(pub(crate) u32);

impl Slot {
    pub(crate) fn at(self) -> usize {
        self.0 as usize
    }
}

/// A hash that is equal for a request and its repetitions. 0 marks an unknown request, which is never quarantined.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Fingerprint(pub u64);
