//! The workers that have room for the requests of one lane and rank, during one look.

use cairn_index::WorkerId;

use super::ahead::Ahead;
use super::entry::Entry;
use super::fit::{Ask, Contest, Fit, Part, Rank, fit};
use super::pool::Queue;
use super::view::{View, Worker};
use crate::Micros;
use crate::model::pause::Pause;
use crate::model::stakes::Stakes;

/// A look passes over one request of a lane for each worker, and so many more. That bounds its time, as `bf_max_job_test` does in Slurm.
const BACKFILL_DEPTH: usize = 32;
/// Requests that wait for one worker are no misfits. A look reads so many of them for each worker. More wait only if the free workers
/// are of no use to anybody, for example if all decode workers are full.
const READS_PER_WORKER: u64 = 16;

#[derive(Debug)]
pub(super) struct Room {
    /// Whether any worker can serve such requests.
    pub(super) is_served: bool,
    /// The workers that could compute a short prompt now, sorted by id.
    pub(super) free: Vec<Worker>,
    /// Most new tokens of a conversation that begins.
    pub(super) tokens: u64,
    /// What is at stake on each of those workers at least, and their shortest pause.
    least: Option<(Stakes, Pause)>,
    /// The number of requests that have fitted none of them, and the last one that has tried them all.
    misfits: usize,
    misfit: Option<Ask>,
    /// The number of requests that the look may still read.
    pub(super) reads_left: u64,
    adapter: String,
    rank: Rank,
}

impl Room {
    pub(super) fn of(queue: &Queue, view: View<'_>, contest: &Contest<'_>, entry: &Entry, rank: Rank) -> Self {
        let needs = queue.line().needs(entry.lane);
        let mut free = view.workers(&queue.pool, rank.class, needs);
        let is_served = free.iter().any(|worker| worker.unsuitable.is_none());
        let tokens = queue.room_to_begin(view, entry, &free);
        let answers = free
            .iter()
            .any(|w| w.parts.1 && takes(w, Part::Response, rank, contest));
        free.retain(|worker| answers && worker.parts.0 && takes(worker, Part::Any, rank, contest));
        let each = free.iter().map(|w| (w.stakes, w.pause()));
        Self {
            is_served,
            tokens,
            least: each.reduce(|least, other| (least.0.least(&other.0), least.1.least(&other.1))),
            free,
            misfits: 0,
            misfit: None,
            reads_left: READS_PER_WORKER * contest.workers + BACKFILL_DEPTH as u64,
            adapter: needs.adapter.clone(),
            rank,
        }
    }

    /// Reads a worker again that has got a request.
    pub(super) fn refresh(&mut self, view: View<'_>, contest: &Contest<'_>, id: WorkerId) {
        let Some(at) = self.position(id) else { return };
        match self.read(view, id).filter(|w| takes(w, Part::Any, self.rank, contest)) {
            Some(worker) => self.free[at] = worker,
            None => drop(self.free.remove(at)),
        }
    }

    /// Any worker as it is now.
    pub(super) fn read(&self, view: View<'_>, id: WorkerId) -> Option<Worker> {
        view.worker(id, self.rank.class, &self.adapter)
    }

    pub(super) fn position(&self, id: WorkerId) -> Option<usize> {
        self.free.binary_search_by_key(&id, |worker| worker.id).ok()
    }

    /// Whether no further request of the lane is worth a try.
    pub(super) fn is_exhausted(&self) -> bool {
        self.free.is_empty() || self.misfits >= self.free.len() + BACKFILL_DEPTH || self.reads_left == 0
    }

    /// Whether a request fits none of the free workers, as far as that shows without trying each.
    pub(super) fn rules_out(&self, ask: &Ask) -> bool {
        self.misfit.is_some_and(|misfit| is_harder(ask, &misfit))
            || self
                .least
                .is_none_or(|(stakes, pause)| ask.overdraws_slack(&stakes, &pause))
    }

    /// Counts a request that fits none of the free workers. Returns the number of such requests before it.
    pub(super) fn count_misfit(&mut self, ask: &Ask) -> usize {
        if !self.rules_out(ask) {
            self.misfit = Some(*ask);
        }
        self.misfits += 1;
        self.misfits - 1
    }
}

/// Whether a worker has room for the smallest request.
fn takes(worker: &Worker, part: Part, rank: Rank, contest: &Contest<'_>) -> bool {
    fit(&Ask::least(part, rank), worker, contest, Ahead::NONE) == Fit::Now
}

/// Whether a request fits nowhere if the `other` one of its rank doesn't.
fn is_harder(ask: &Ask, other: &Ask) -> bool {
    let (own, theirs) = (ask.size, other.size);
    ask.part == other.part
        && ask.allowance <= other.allowance
        && (ask.overtakes || !other.overtakes)
        && own.start_tokens >= theirs.start_tokens
        && own.memory_tokens >= theirs.memory_tokens
        && own.bearable_pause.unwrap_or(Micros::NEVER) <= theirs.bearable_pause.unwrap_or(Micros::NEVER)
        && own.prefill_us >= theirs.prefill_us
}
