//! Distinguishes a pause from a fault. Trainers pause all engines for new weights, and not every engine reports that (ADR 27).

use cairn_index::WorkerId;

use crate::fleet::{Fleet, WorkerState};
use crate::{Micros, RequestFacts};

impl Fleet {
    /// Records which workers are paused: workers that report a pause, and a whole pool in which a worker stalls and no
    /// other makes progress.
    pub(crate) fn note_pauses(&mut self, now: Micros) {
        let mut paused = Vec::new();
        for slots in self.pools() {
            let usable = self.states(slots).filter(|state| state.is_usable());
            let stalled = usable.clone().filter(|state| state.is_stalled(now));
            let latest = stalled.min_by_key(|state| state.progress.silence(now));
            let gets_on =
                |state: &WorkerState| latest.is_none_or(|other| state.progress.outlasts(now, &other.progress));
            let stands_still = usable.clone().count() > 1 && !usable.clone().any(gets_on);
            let found = self.states(slots).filter(|state| stands_still || state.facts.asleep);
            paused.extend(found.map(|state| state.facts.worker));
        }
        for worker in paused {
            if let Some(state) = self.by_id_mut(worker) {
                state.progress.on_pause(now, state.facts.asleep);
            }
        }
    }

    /// The workers to exclude when a request moves `from` a stalled worker: all that may be in the same pause.
    pub(crate) fn no_better_than(&self, now: Micros, request: &RequestFacts<'_>, from: WorkerId) -> Vec<WorkerId> {
        let mut excluded = [request.excluded, &[from]].concat();
        if let Some(silent) = self
            .by_id(from)
            .filter(|state| state.facts.healthy && state.is_stalled(now))
        {
            let peers = self.states(self.pool(&silent.facts.pool));
            let doubtful = peers
                .filter(|peer| !peer.progress.outlasts(now, &silent.progress) || peer.progress.has_just_resumed(now));
            excluded.extend(doubtful.map(|peer| peer.facts.worker));
        }
        excluded
    }
}
