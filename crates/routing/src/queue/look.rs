//! Finds the request that has its turn: the first one in order that fits a worker. Each that is passed over reserves one worker.

use std::collections::{BTreeMap, BTreeSet};

use super::entry::{Entry, Hold};
use super::fit::{Ahead, Ask, Contest, Fit, Obstacle, Part, fit};
use super::line::{Closed, LaneId};
use super::pool::Queue;
use super::view::{View, Worker};
use crate::{Exit, QueueId};

/// A look passes over one request of a lane for each worker, and so many more. That bounds its time, as `bf_max_job_test` does in Slurm.
const BACKFILL_DEPTH: usize = 32;

/// A waiting request that is to be examined.
#[derive(Clone, Debug, Default)]
pub struct Waiting {
    /// Its place in the queue.
    pub id: QueueId,
    /// The exit that is open to it; `None` if it may have to be refused.
    pub(super) exit: Option<Exit>,
    /// Whether a more urgent request has taken its place in a full queue.
    pub(super) is_displaced: bool,
    pub(crate) ahead: Ahead,
    /// The workers that it fits, and that another tenant or class could take instead. Sorted.
    pub(crate) contested: Vec<cairn_index::WorkerId>,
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

/// The room that a lane has.
struct Room<'a> {
    is_served: bool,
    /// The workers that could compute a short prompt now.
    free: Vec<Worker<'a>>,
    /// Most new tokens of a conversation that begins.
    tokens: u64,
    /// The number of requests that have fitted none of these workers, and the last one that has tried them all.
    misfits: usize,
    misfit: Option<Ask>,
}

/// One look at a queue.
pub(super) struct Look<'a> {
    queue: &'a Queue,
    view: View<'a>,
    contest: Contest<'a>,
    rooms: BTreeMap<LaneId, Room<'a>>,
    pub(super) ahead: Ahead,
    /// The highest class in which a request is held for the working set.
    held: Option<i32>,
}

impl<'a> Look<'a> {
    pub(super) fn new(queue: &'a Queue, view: View<'a>) -> Self {
        Self {
            queue,
            view,
            contest: queue.contest(view),
            rooms: BTreeMap::new(),
            ahead: Ahead::default(),
            held: None,
        }
    }

    pub(super) fn next(&mut self) -> Option<Waiting> {
        let (line, mut closed) = (self.queue.line(), Closed::new());
        let overdue: BTreeSet<QueueId> = self.queue.overdue(self.view.now).collect();
        let mut oldest = overdue.iter().filter_map(|id| line.get(*id));
        let first = oldest.find(|entry| self.has_turn(entry, Exit::Overdue, &mut closed));
        let exit = first.map_or(Exit::Turn, |_| Exit::Overdue);
        let has_turn = |entry: &Entry, closed: &mut Closed| {
            !overdue.contains(&entry.id) && self.has_turn(entry, Exit::Turn, closed)
        };
        let entry = first.or_else(|| line.find(&mut closed, has_turn))?;
        let mut ahead = std::mem::take(&mut self.ahead);
        for waiting in ahead.0.values_mut() {
            waiting.retain(|(ask, _)| ask.class >= entry.claim.class);
        }
        let (ask, has_rivals) = (self.queue.ask(self.view.now, entry, exit, u64::MAX), line.has_rivals());
        let free = self.rooms[&entry.lane].free.iter().take_while(|_| has_rivals);
        let fitting = free.filter(|worker| fit(&ask, worker, &self.contest, &ahead) == Fit::Now);
        Some(Waiting {
            contested: fitting.map(|worker| worker.id).collect(),
            ahead,
            ..Waiting::new(entry.id, Some(exit))
        })
    }

    /// Whether a request may have a worker now. Closes its lane if none behind it can.
    fn has_turn(&mut self, entry: &Entry, exit: Exit, closed: &mut Closed) -> bool {
        let (queue, view, contest, class) = (self.queue, self.view, &self.contest, entry.claim.class);
        let room = self.rooms.entry(entry.lane);
        let room = room.or_insert_with(|| Room::of(queue, view, contest, entry));
        let is_due = view.now >= entry.next_turn;
        if !room.is_served {
            // Its decision names the error.
            return is_due;
        }
        let mut ask = queue.ask(view.now, entry, exit, room.tokens);
        ask.is_held &= entry.hold == Hold::Possible || (exit == Exit::Turn && self.held >= Some(class));
        if ask.is_held || room.free.is_empty() || room.misfits >= room.free.len() + BACKFILL_DEPTH {
            closed.insert(entry.lane, class);
        }
        if ask.is_held {
            self.held = self.held.max(Some(class));
            return false;
        }
        let fit_of = |worker: &Worker<'_>| fit(&ask, worker, contest, &self.ahead);
        let own = view.worker(entry.worker);
        let awaited = if view.now < entry.pinned_until && own.is_some() {
            let equals = queue.equals.get(&entry.id).map_or(&[][..], Vec::as_slice);
            let mut free = room.free.iter().take_while(|_| !equals.is_empty());
            (free.find(|w| equals.binary_search(&w.id).is_ok() && fit_of(w) == Fit::Now)).or(own.as_ref())
        } else {
            let may_fit = !room.misfit.is_some_and(|misfit| is_harder(&ask, &misfit));
            let fitting = may_fit.then(|| room.free.iter().find(|worker| fit_of(worker) == Fit::Now));
            fitting.flatten().or_else(|| {
                (room.misfits, room.misfit) = (room.misfits + 1, may_fit.then_some(ask).or(room.misfit));
                // It will fit a free worker sooner than a busy one.
                let is_free = room.free.binary_search_by_key(&entry.worker, |w| w.id).is_ok();
                let others = room.free.iter().skip(room.misfits - 1);
                let mut workers = own.iter().filter(|_| is_free).chain(others).chain(&own);
                workers.find(|worker| self.ahead.against(worker.id, class).next().is_none())
            })
        };
        let Some(worker) = awaited else { return false };
        let obstacle = match fit_of(worker) {
            Fit::Now if is_due && !room.free.is_empty() => return true,
            Fit::Now | Fit::Never(_) => Obstacle::Prefills,
            Fit::Later(obstacle) => obstacle,
        };
        self.ahead.0.entry(worker.id).or_default().push((ask, obstacle));
        false
    }
}

/// Whether a request fits nowhere if the `other` one doesn't.
fn is_harder(ask: &Ask, other: &Ask) -> bool {
    let (own, theirs) = (ask.size, other.size);
    let has_more_tokens = own.new_tokens >= theirs.new_tokens && own.memory_tokens >= theirs.memory_tokens;
    let may_do_less = other
        .allowance
        .is_none_or(|theirs| ask.allowance.is_some_and(|own| own <= theirs));
    may_do_less
        && ask.part == other.part
        && ask.class <= other.class
        && has_more_tokens
        && own.prefill_us >= theirs.prefill_us
}

impl<'a> Room<'a> {
    fn of(queue: &Queue, view: View<'a>, contest: &Contest<'_>, entry: &Entry) -> Self {
        let mut free = view.workers(&queue.pool, queue.line().needs(entry.lane));
        let fit_of = |part, worker: &Worker<'_>| fit(&Ask { part, ..Ask::default() }, worker, contest, Ahead::NONE);
        let is_served = free.iter().any(|worker| worker.unsuitable.is_none());
        let tokens = queue.room_to_begin(view, entry, &free);
        let answers = free.iter().any(|w| w.parts.1 && fit_of(Part::Response, w) == Fit::Now);
        free.retain(|worker| answers && worker.parts.0 && fit_of(Part::Any, worker) == Fit::Now);
        Self {
            is_served,
            free,
            tokens,
            misfits: 0,
            misfit: None,
        }
    }
}
