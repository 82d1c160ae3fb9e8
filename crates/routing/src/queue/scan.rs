//! Finds the next request to dispatch: the first in order that a worker admits.
//!
//! The technique is [backfilling](https://slurm.schedmd.com/sched_config.html#backfill). Each request that the scan
//! passes over reserves one worker, and later requests may go wherever no reservation is delayed.
//!
//! A dispatch only takes capacity away. So a scan resumes after a dispatch, and stays valid for a time proportional to
//! the checks done. This rule bounds the queue's CPU share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairn_index::WorkerId;

use super::reservations::QueueReservations;

use super::entry::{Entry, Hold};
use super::fit::{AdmissionRequest, Contention, Fit, Obstacle, Precedence, fit};
use super::free_workers::FreeWorkers;
use super::line::{Closed, Cursor, LaneId};
use super::pool::Queue;
use super::view::{View, WorkerView};
use crate::{Exit, Micros, QueueId};

/// The work of a scan is counted in admission checks of one request at one worker. Reading a worker or a request takes
/// as long as four checks.
const CHECKS_PER_READ: u64 = 4;
/// A scan stays valid for 2 ms per 512 checks, which is about 200 times as long as the checks take. A shorter scan
/// restarts at each dispatch.
const VALID_FOR: Micros = Micros::from_ms(2);
const CHECKS_PER_VALIDITY: u64 = 512;
/// Longest validity of a scan. Workers have enough prompts to stay busy for longer.
const VALID_MAX: Micros = Micros::from_ms(200);

/// A waiting request that is to be examined.
#[derive(Clone, Debug, Default)]
pub struct Waiting {
    /// The request's id in the queue.
    pub id: QueueId,
    /// The reason for a dispatch; `None` if the request may have to be rejected.
    pub(super) exit: Option<Exit>,
    /// Whether a more urgent request has displaced this request from a full queue.
    pub(super) is_displaced: bool,
    pub(crate) ahead: Arc<QueueReservations>,
    /// The worker that the scan has found to admit the request.
    pub(crate) offered: Option<WorkerId>,
}

impl Waiting {
    pub(super) fn new(id: QueueId, exit: Option<Exit>) -> Self {
        Self {
            id,
            exit,
            ..Self::default()
        }
    }
}

/// One pass through a queue, in the order of dispatch.
#[derive(Debug, Default)]
pub(super) struct Scan {
    began: Micros,
    checks: u64,
    free_workers: BTreeMap<(LaneId, Precedence), FreeWorkers>,
    pub(super) ahead: Arc<QueueReservations>,
    cursor: Cursor,
    /// The overdue requests that the scan has passed over.
    overdue: BTreeSet<QueueId>,
    /// The highest class in which a request is held for the working set.
    held: Option<i32>,
    has_gone_on: bool,
    offered: Option<WorkerId>,
    /// Whether the scan has found that all further requests have to wait.
    pub(super) is_complete: bool,
}

struct ScanInput<'a> {
    queue: &'a Queue,
    view: View<'a>,
    contention: Contention<'a>,
}

impl Scan {
    pub(super) fn new(now: Micros) -> Self {
        Self {
            began: now,
            ..Self::default()
        }
    }

    /// Whether the scan's findings still count.
    pub(super) fn is_valid(&self, now: Micros) -> bool {
        now.since(self.began) < Micros(self.checks / CHECKS_PER_VALIDITY * VALID_FOR.0).min(VALID_MAX)
    }

    /// Refreshes a worker after a dispatch.
    pub(super) fn on_sent(&mut self, view: View<'_>, contention: &Contention<'_>, worker: WorkerId) {
        for workers in self.free_workers.values_mut() {
            workers.refresh(view, contention, worker);
        }
    }

    /// Whether every waiting request that ranks before this class has had the chance to take a worker.
    pub(super) fn has_offered(&self, worker: WorkerId, class: i32) -> bool {
        let was_free = |workers: &FreeWorkers| workers.position(worker).is_some();
        let mut free_workers = self
            .free_workers
            .iter()
            .filter(|((_, precedence), _)| precedence.class >= class);
        self.is_complete && free_workers.all(|(_, lane)| was_free(lane) && !lane.is_exhausted())
    }

    /// Whether the scan has found a worker free for requests with this precedence.
    pub(super) fn has_free(&self, precedence: Precedence, worker: WorkerId) -> bool {
        (self.free_workers.iter()).any(|((_, own), workers)| *own == precedence && workers.position(worker).is_some())
    }

    /// The next request that a worker admits.
    pub(super) fn next(&mut self, queue: &Queue, view: View<'_>) -> Option<Waiting> {
        if self.is_complete {
            return None;
        }
        let line = queue.line();
        let contention = queue.contention(view);
        let mut cursor = std::mem::take(&mut self.cursor);
        let input = ScanInput {
            queue,
            view,
            contention,
        };
        let overdue: BTreeSet<QueueId> = queue.overdue(view.now, &input.contention).collect();
        let first = overdue.iter().filter_map(|id| line.get(*id)).find(|entry| {
            let goes =
                !self.overdue.contains(&entry.id) && self.is_admitted(&input, entry, Exit::Overdue, &mut cursor.closed);
            self.overdue.extend((!goes).then_some(entry.id));
            goes
        });
        let is_admitted = |entry: &Entry, closed: &mut Closed| {
            !self.overdue.contains(&entry.id) && self.is_admitted(&input, entry, Exit::Turn, closed)
        };
        let exit = first.map_or(Exit::Turn, |_| Exit::Overdue);
        let entry = first.or_else(|| line.find(&mut cursor, is_admitted));
        let turn = entry.map(|entry| Waiting {
            ahead: if self.goes_first(exit) {
                Arc::default()
            } else {
                self.ahead.clone()
            },
            offered: self.offered.take(),
            ..Waiting::new(entry.id, Some(exit))
        });
        (self.cursor, self.has_gone_on, self.is_complete) = (cursor, true, turn.is_none());
        turn
    }

    /// Whether a request became overdue during the scan, and so ranks before all reservations.
    fn goes_first(&self, exit: Exit) -> bool {
        exit == Exit::Overdue && self.has_gone_on
    }

    /// Whether a worker admits the request now. Closes the lane if no later request of the lane can be admitted.
    fn is_admitted(&mut self, input: &ScanInput<'_>, entry: &Entry, exit: Exit, closed: &mut Closed) -> bool {
        let queue = input.queue;
        let view = input.view;
        let class = entry.claim.class;
        let goes_first = self.goes_first(exit);
        let precedence = Queue::precedence(view.now, entry, exit);
        let workers = self.free_workers.entry((entry.lane, precedence)).or_insert_with(|| {
            self.checks += CHECKS_PER_READ * input.contention.workers;
            FreeWorkers::of(queue, view, &input.contention, entry, precedence)
        });
        self.checks += CHECKS_PER_READ;
        let is_due = view.now >= entry.next_turn;
        if !workers.is_served {
            // No worker can serve the request. A decision will produce the error.
            return is_due;
        }
        let mut admission = queue.admission(view.now, entry, exit, workers.tokens);
        let passes_held = entry.claim.may_pass_held && !queue.line().has_rivals();
        let is_behind_held = exit == Exit::Turn && self.held >= Some(class) && !passes_held;
        admission.is_held &= entry.hold == Hold::Possible || is_behind_held;
        if admission.is_held || workers.is_exhausted() {
            closed.insert(entry.lane, class);
        }
        if admission.is_held {
            self.held = self.held.max(Some(class));
            return false;
        }
        if workers.is_exhausted() && exit == Exit::Turn {
            // The scan leaves out the rest of the lane. Lower-ranking requests in other lanes must not overtake the
            // skipped requests.
            if let Some(lane) = queue.line().lane_after_hold(entry.lane) {
                closed.entry(lane).or_insert(class);
            }
            for worker in &workers.free {
                Arc::make_mut(&mut self.ahead).close_below(worker.id, class);
            }
        }
        if admission.overtakes {
            // The request avoids the prefills of a first probe. A lower class must not overtake there.
            let is_avoided = |worker: &&WorkerView| worker.has_first_probe && worker.load.waiting() > 0;
            for worker in workers.free.iter().filter(is_avoided) {
                Arc::make_mut(&mut self.ahead).close_below(worker.id, class);
            }
        }
        let ahead = if goes_first {
            QueueReservations::NONE
        } else {
            &self.ahead
        };
        let Some((worker, fit)) = input.awaited(entry, &admission, workers, ahead, &mut self.checks) else {
            return false;
        };
        let obstacle = match fit {
            Fit::Now if is_due && !workers.free.is_empty() => {
                self.offered = Some(worker);
                return true;
            }
            Fit::Now | Fit::Never(_) => Obstacle::Prefills,
            Fit::Later(obstacle) => obstacle,
        };
        let ahead = Arc::make_mut(&mut self.ahead);
        ahead.reserve(worker, &admission, obstacle);
        if obstacle == Obstacle::OtherRanks
            && let Some(group) = workers.read(view, worker).and_then(|worker| worker.group)
        {
            ahead.close_group_below(group, class);
        }
        false
    }
}

impl ScanInput<'_> {
    /// A worker that admits the request, or else the worker to reserve; `None` if all are reserved already.
    fn awaited(
        &self,
        entry: &Entry,
        admission: &AdmissionRequest,
        workers: &mut FreeWorkers,
        ahead: &QueueReservations,
        checks: &mut u64,
    ) -> Option<(WorkerId, Fit)> {
        workers.reads_left = workers.reads_left.saturating_sub(1);
        let hint = entry.hint;
        let own = workers.read(self.view, entry.hint.worker);
        let fit_of = |admission: &AdmissionRequest, worker: &WorkerView| {
            (worker.id, fit(admission, worker, &self.contention, ahead))
        };
        let at_own = |own: &WorkerView| {
            fit_of(
                &AdmissionRequest {
                    part: hint.part,
                    ..*admission
                },
                own,
            )
        };
        let reservers = |worker| ahead.waiting_for(worker, admission.precedence.class).0;
        let mut fits = |worker: &WorkerView| {
            *checks += 1;
            Some(fit_of(admission, worker)).filter(|(_, fit)| *fit == Fit::Now)
        };
        if let Some(own) = &own
            && hint.holds(self.view.now, reservers(own.id), self.contention.is_large())
        {
            let equals = self.queue.equals.get(&entry.id).map_or(&[][..], Vec::as_slice);
            return Some(
                among(&workers.free, equals)
                    .find_map(&mut fits)
                    .unwrap_or_else(|| at_own(own)),
            );
        }
        if let Some(fitting) = workers.next_to_check().find_map(fits) {
            return Some(fitting);
        }
        // A free worker will admit the request sooner than a busy worker.
        let earlier = workers.blocked;
        workers.blocked += 1;
        let preferred = own.iter().filter(|own| workers.position(own.id).is_some());
        let mut choices = preferred.chain(workers.free.iter().skip(earlier)).chain(&own);
        let reserved = choices.find(|worker| reservers(worker.id) == 0)?;
        Some(if reserved.id == hint.worker {
            at_own(reserved)
        } else {
            fit_of(admission, reserved)
        })
    }
}

/// The `workers` whose id is in `ids`. Both slices are sorted, and the run time depends on the shorter slice.
fn among<'a>(workers: &'a [WorkerView], ids: &'a [WorkerId]) -> impl Iterator<Item = &'a WorkerView> {
    (0..workers.len().min(ids.len())).filter_map(|at| match workers.len() <= ids.len() {
        true => Some(&workers[at]).filter(|worker| ids.binary_search(&worker.id).is_ok()),
        false => workers.get(workers.binary_search_by_key(&ids[at], |worker| worker.id).ok()?),
    })
}
