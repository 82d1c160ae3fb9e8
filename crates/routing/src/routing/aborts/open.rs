//! The requests that each worker has neither ended nor aborted.

use std::collections::{BTreeMap, BTreeSet};

use cairn_index::WorkerId;

use crate::Micros;
use crate::load::ledger::ReservationId;

/// Identifies a request in flight, and sorts by the time of dispatch.
pub(crate) type Key = (Micros, ReservationId);

#[derive(Debug, Default)]
pub(super) struct Open(BTreeMap<WorkerId, BTreeSet<Key>>);

impl Open {
    pub(super) fn insert(&mut self, worker: WorkerId, key: Key) {
        self.0.entry(worker).or_default().insert(key);
    }

    /// Returns whether the request was open.
    pub(super) fn remove(&mut self, worker: WorkerId, key: Key) -> bool {
        let Some(keys) = self.0.get_mut(&worker) else {
            return false;
        };
        let was_open = keys.remove(&key);
        if keys.is_empty() {
            self.0.remove(&worker);
        }
        was_open
    }

    pub(super) fn count(&self, worker: WorkerId) -> usize {
        self.0.get(&worker).map_or(0, BTreeSet::len)
    }

    /// Whether a worker still has a request that was sent by a time.
    pub(super) fn has_sent_by(&self, worker: WorkerId, time: Micros) -> bool {
        let oldest = self.0.get(&worker).and_then(BTreeSet::first);
        oldest.is_some_and(|(sent, _)| *sent <= time)
    }
}
