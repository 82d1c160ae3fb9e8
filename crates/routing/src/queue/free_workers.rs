//! The workers that have capacity for the requests of one lane and precedence, during one scan.

use cairn_index::WorkerId;

use super::entry::Entry;
use super::fit::{AdmissionRequest, Contention, Fit, Part, Precedence, fit};
use super::pool::Queue;
use super::reservations::QueueReservations;
use super::view::{View, WorkerView};
use crate::choice::shortlist::SMALL_POOL;
use crate::seeded_random;

/// A scan gives up on a lane after one blocked request for each free worker, plus this number. Slurm's
/// `bf_max_job_test` bounds backfilling in the same way.
const BACKFILL_DEPTH: usize = 32;
/// A scan reads at most this number of a lane's requests for each worker of the pool. The count includes requests that
/// wait for one particular worker. Thousands do so if all decode workers are full.
const READS_PER_WORKER: u64 = 16;

#[derive(Debug)]
pub(super) struct FreeWorkers {
    /// Whether any worker can serve such requests.
    pub(super) is_served: bool,
    /// The workers that could compute a short prompt now, sorted by id.
    pub(super) free: Vec<WorkerView>,
    /// The most new tokens that the working set admits for a new conversation.
    pub(super) tokens: u64,
    /// The number of requests that none of the free workers has admitted.
    pub(super) blocked: usize,
    /// The number of requests that the scan may still read.
    pub(super) reads_left: u64,
    /// Where the next request's checks begin.
    checked: usize,
    adapter: String,
    precedence: Precedence,
}

impl FreeWorkers {
    pub(super) fn of(
        queue: &Queue,
        view: View<'_>,
        contention: &Contention<'_>,
        entry: &Entry,
        precedence: Precedence,
    ) -> Self {
        let needs = queue.line().needs(entry.lane);
        let mut free = view.workers(&queue.pool, precedence.class, needs);
        let is_served = free.iter().any(|worker| worker.unsuitable.is_none());
        let tokens = queue.room_to_begin(view, entry, &free);
        let can_decode = free
            .iter()
            .any(|w| w.parts.1 && admits_any(w, Part::Response, precedence, contention));
        free.retain(|worker| can_decode && worker.parts.0 && admits_any(worker, Part::Any, precedence, contention));
        Self {
            is_served,
            tokens,
            free,
            blocked: 0,
            checked: seeded_random::mix(view.now.0) as u16 as usize,
            reads_left: READS_PER_WORKER * contention.workers + BACKFILL_DEPTH as u64,
            adapter: needs.adapter.clone(),
            precedence,
        }
    }

    /// Reads a worker again after a dispatch to that worker.
    pub(super) fn refresh(&mut self, view: View<'_>, contention: &Contention<'_>, id: WorkerId) {
        let Some(at) = self.position(id) else { return };
        match self
            .read(view, id)
            .filter(|w| admits_any(w, Part::Any, self.precedence, contention))
        {
            Some(worker) => self.free[at] = worker,
            None => drop(self.free.remove(at)),
        }
    }

    /// The free workers to check for the next request: all, or in a large pool the next [`SMALL_POOL`] in turn.
    pub(super) fn next_to_check(&mut self) -> impl Iterator<Item = &WorkerView> {
        let mut from = 0;
        if self.free.len() > SMALL_POOL {
            self.checked += SMALL_POOL;
            from = self.checked % self.free.len();
        }
        let (before, after) = self.free.split_at(from);
        after.iter().chain(before).take(SMALL_POOL)
    }

    /// The present state of any worker, free or not.
    pub(super) fn read(&self, view: View<'_>, id: WorkerId) -> Option<WorkerView> {
        view.worker(id, self.precedence.class, &self.adapter)
    }

    pub(super) fn position(&self, id: WorkerId) -> Option<usize> {
        self.free.binary_search_by_key(&id, |worker| worker.id).ok()
    }

    /// Whether no further request of the lane is worth a check.
    pub(super) fn is_exhausted(&self) -> bool {
        self.free.is_empty() || self.blocked >= self.free.len() + BACKFILL_DEPTH || self.reads_left == 0
    }
}

/// Whether a worker admits the smallest request.
fn admits_any(worker: &WorkerView, part: Part, precedence: Precedence, contention: &Contention<'_>) -> bool {
    fit(
        &AdmissionRequest::least(part, precedence),
        worker,
        contention,
        QueueReservations::NONE,
    ) == Fit::Now
}
