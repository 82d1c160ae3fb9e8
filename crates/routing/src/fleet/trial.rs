//! A pool's state in a switchback trial, which lets `kv` behave as without a trial (ADR 37).

use super::{Fleet, Pool};
use crate::RequestFacts;
use crate::ids::Slot;

/// The slice in which a pool's latest request has arrived. The default is for a pool without a trial.
#[derive(Debug, Default)]
pub(super) struct TrialSlice {
    /// The spare workers, sorted. Spare workers don't count as capacity, or the pool's utilization would seem too low.
    spare: Vec<Slot>,
    /// The pool's costs aren't learned under a rival policy, because the costs depend on the routing. On DP groups, the
    /// cost of experts doubles without a queue. `kv` would begin each slice with that cost, and lose a point of SLO
    /// attainment.
    pub(super) is_rival: bool,
}

impl Pool {
    /// The pool's workers without the spare workers.
    pub(super) fn used_slots(&self) -> impl Iterator<Item = Slot> + Clone {
        let is_used = |slot: &Slot| self.trial.spare.binary_search(slot).is_err();
        self.slots.iter().copied().filter(is_used)
    }
}

impl Fleet {
    /// Call when a request arrives.
    pub(crate) fn follow_trial(&mut self, request: &RequestFacts<'_>) {
        let is_in_pool = |slot: &Slot| self.get(*slot).is_some_and(|state| state.facts.pool == request.pool);
        let slots = request.spare.iter().filter_map(|worker| self.slot(*worker));
        let mut spare: Vec<Slot> = slots.filter(is_in_pool).collect();
        spare.sort_unstable();
        if let Some(pool) = self.pools.get_mut(request.pool) {
            pool.trial = TrialSlice {
                spare,
                is_rival: request.is_rival,
            };
        }
    }

    /// The number of a pool's workers without the spare workers.
    pub(crate) fn used_workers(&self, pool: &str) -> usize {
        let used = |pool: &Pool| pool.slots.len().saturating_sub(pool.trial.spare.len());
        self.pools.get(pool).map_or(0, used)
    }
}

#[cfg(test)]
mod tests {
    use cairn_index::WorkerId;

    use super::*;
    use crate::load::ledger::Ledger;
    use crate::{Micros, WorkerFacts};

    #[test]
    fn only_spare_workers_are_no_capacity() {
        let mut fleet = Fleet::default();
        let mut ledger = Ledger::default();
        for (id, pool) in (0..).zip(["pool", "pool", "pool", "pool", "other"]) {
            fleet.set(Micros(0), WorkerFacts::new(WorkerId(id), pool), &mut ledger);
        }
        let mut used_after = |excluded: &[WorkerId], spare: &[WorkerId]| {
            fleet.follow_trial(&RequestFacts {
                pool: "pool",
                excluded,
                spare,
                ..RequestFacts::default()
            });
            (fleet.used_workers("pool"), fleet.pools["pool"].used_slots().count())
        };
        let some = [3, 1, 4, 9].map(WorkerId);
        assert_eq!(used_after(&some, &[]), (4, 4));
        assert_eq!(used_after(&some, &some), (2, 2));
        assert_eq!(used_after(&[], &[]), (4, 4));
    }
}
