//! Ids of routers and worker slots.

use serde::{Deserialize, Serialize};

/// Name of a router process, unique within the cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RouterName(pub String);

/// Position of a worker in this router's tables. It is reused after the worker was removed and its reservations
/// released.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Slot(pub(crate) u32);

impl Slot {
    pub(crate) fn at(self) -> usize {
        self.0 as usize
    }
}
