//! Health of DP groups: a rank hangs if another rank of the group fails.
//!
//! With fault tolerance or elastic scaling, a group outlives a rank. So the other ranks stay in use while showing
//! progress.

use std::collections::BTreeMap;

use cairn_index::WorkerId;

use crate::fleet::{Fleet, WorkerState};
use crate::ids::Slot;
use crate::{BreakerState, Micros};

impl Fleet {
    /// Records for each rank of a DP group whether any rank of the group has failed.
    pub(crate) fn note_siblings(&mut self, now: Micros) {
        let mut groups: BTreeMap<u64, Vec<Slot>> = BTreeMap::new();
        for (slot, state) in self.workers() {
            if state.facts.lockstep || state.progress.knows_group_failure() {
                groups.entry(state.facts.engine).or_default().push(slot);
            }
        }
        for slots in groups.values() {
            let is_dead = |state: &WorkerState| !state.facts.healthy || state.suspicion.is_dead;
            let is_stalled = |state: &WorkerState| !state.facts.asleep && state.is_stalled(now);
            let has_failed = self.states(slots).any(|state| is_dead(state) || is_stalled(state));
            for slot in slots {
                match self.get_mut(*slot) {
                    Some(state) if is_dead(state) => state.progress.forget_group_failure(),
                    Some(state) => state.progress.on_group_state(now, has_failed && state.facts.lockstep),
                    None => {}
                }
            }
        }
    }

    /// Whether most reachable workers in `slots` fail health checks. The checks are then more likely wrong than the
    /// engines. Envoy calls this the panic threshold. A DP group has a single vote, by majority of the ranks.
    pub(crate) fn doubts_checks(&self, slots: &[Slot]) -> bool {
        let reached = self
            .states(slots)
            .filter(|state| state.facts.healthy && !state.facts.draining);
        if !reached.clone().any(|state| state.facts.fails_checks) {
            return false;
        }
        let votes = by_unit(reached, |state| if state.facts.fails_checks { 1 } else { -1 });
        votes.values().map(|votes| votes.signum()).sum::<i64>() > 0
    }

    /// Whether `worker` may be ejected for a high failure rate. Half of the pool stays, counted in workers or in
    /// groups: a worker that serves some requests is better than none.
    pub(crate) fn may_eject(&self, now: Micros, worker: WorkerId) -> bool {
        let Some(own) = self.by_id(worker) else { return false };
        let slots = self.pool(&own.facts.pool);
        let is_open = |state: &WorkerState| state.circuit_breaker.state(now) == BreakerState::Open;
        let is_half = |ejected: usize, all: usize| 2 * ejected <= all;
        is_half(
            self.states(slots).filter(|state| is_open(state)).count() + 1,
            slots.len(),
        ) || (own.facts.lockstep && {
            let units = by_unit(self.states(slots), |state| {
                i64::from(is_open(state) || state.facts.worker == worker)
            });
            is_half(units.values().filter(|ejected| **ejected > 0).count(), units.len())
        })
    }
}

/// The sum of `count` for each group, and for each worker outside of groups.
fn by_unit<'a>(
    states: impl Iterator<Item = &'a WorkerState>,
    count: impl Fn(&WorkerState) -> i64,
) -> BTreeMap<(u64, Option<WorkerId>), i64> {
    let mut sums = BTreeMap::new();
    for state in states {
        let alone = (!state.facts.lockstep).then_some(state.facts.worker);
        *sums.entry((state.facts.engine, alone)).or_default() += count(state);
    }
    sums
}
