//! Finds the request that has its turn: the first one in order that fits a worker. Each that is passed over reserves one worker.
//!
//! To send a request only takes room away. So a look goes on where it has stopped, and a long one serves many turns. The next look
//! begins after a time that is proportional to the work of this one. That bounds the share of a CPU that waiting requests take.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairn_index::WorkerId;

use super::ahead::Ahead;
use super::allowance::UNLIMITED;
use super::entry::{Entry, Hold};
use super::fit::{Ask, Contest, Fit, Obstacle, Rank, fit};
use super::line::{Closed, Cursor, LaneId};
use super::pool::Queue;
use super::room::Room;
use super::view::{View, Worker};
use crate::{Exit, Micros, QueueId};

/// The work of a look is counted in tries of one request at one worker. To read a worker or a request takes as long as so many.
const READ: u64 = 4;
/// A look lasts for this time for each so many tries, which take about a 200th of it. Shorter looks begin again at each turn.
const LASTS: Micros = Micros::from_ms(2);
const TRIES: u64 = 512;
/// Workers stay busy for longer than this with the prompts that they have.
const LASTS_MAX: Micros = Micros::from_ms(200);

/// A waiting request that is to be examined.
#[derive(Clone, Debug, Default)]
pub struct Waiting {
    /// Its place in the queue.
    pub id: QueueId,
    /// The exit that is open to it; `None` if it may have to be refused.
    pub(super) exit: Option<Exit>,
    /// Whether a more urgent request has taken its place in a full queue.
    pub(super) is_displaced: bool,
    pub(crate) ahead: Arc<Ahead>,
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

/// One look at a queue.
#[derive(Debug, Default)]
pub(super) struct Look {
    began: Micros,
    tries: u64,
    rooms: BTreeMap<(LaneId, Rank), Room>,
    pub(super) ahead: Arc<Ahead>,
    cursor: Cursor,
    /// The overdue requests that it has passed over.
    overdue: BTreeSet<QueueId>,
    /// The highest class in which a request is held for the working set.
    held: Option<i32>,
    has_gone_on: bool,
    /// Whether it has found that all further requests have to wait.
    pub(super) is_complete: bool,
}

/// What a look reads.
struct Scene<'a> {
    queue: &'a Queue,
    view: View<'a>,
    contest: Contest<'a>,
}

impl Look {
    pub(super) fn new(now: Micros) -> Self {
        Self {
            began: now,
            ..Self::default()
        }
    }

    /// Whether its findings still count.
    pub(super) fn lasts(&self, now: Micros) -> bool {
        now.since(self.began) < Micros(self.tries / TRIES * LASTS.0).min(LASTS_MAX)
    }

    /// A worker has got a request.
    pub(super) fn on_sent(&mut self, view: View<'_>, contest: &Contest<'_>, worker: WorkerId) {
        for room in self.rooms.values_mut() {
            room.refresh(view, contest, worker);
        }
    }

    /// Whether every waiting request that ranks before this class has had the chance to take a worker.
    pub(super) fn has_offered(&self, worker: WorkerId, class: i32) -> bool {
        let was_free = |room: &Room| room.position(worker).is_some();
        let mut rooms = self.rooms.iter().filter(|((_, rank), _)| rank.class >= class);
        self.is_complete && rooms.all(|(_, room)| was_free(room) && !room.is_exhausted())
    }

    /// Whether it has found a worker free for a rank.
    pub(super) fn has_free(&self, rank: Rank, worker: WorkerId) -> bool {
        (self.rooms.iter()).any(|((_, own), room)| *own == rank && room.position(worker).is_some())
    }

    /// The next request that has its turn.
    pub(super) fn next(&mut self, queue: &Queue, view: View<'_>) -> Option<Waiting> {
        if self.is_complete {
            return None;
        }
        let (line, contest, mut cursor) = (queue.line(), queue.contest(view), std::mem::take(&mut self.cursor));
        let scene = Scene { queue, view, contest };
        let overdue: BTreeSet<QueueId> = queue.overdue(view.now, &scene.contest).collect();
        let first = overdue.iter().filter_map(|id| line.get(*id)).find(|entry| {
            let goes =
                !self.overdue.contains(&entry.id) && self.has_turn(&scene, entry, Exit::Overdue, &mut cursor.closed);
            self.overdue.extend((!goes).then_some(entry.id));
            goes
        });
        let has_turn = |entry: &Entry, closed: &mut Closed| {
            !self.overdue.contains(&entry.id) && self.has_turn(&scene, entry, Exit::Turn, closed)
        };
        let exit = first.map_or(Exit::Turn, |_| Exit::Overdue);
        let entry = first.or_else(|| line.find(&mut cursor, has_turn));
        let turn = entry.map(|entry| Waiting {
            ahead: if self.goes_first(exit) {
                Arc::default()
            } else {
                self.ahead.clone()
            },
            ..Waiting::new(entry.id, Some(exit))
        });
        (self.cursor, self.has_gone_on, self.is_complete) = (cursor, true, turn.is_none());
        turn
    }

    /// Whether a request ranks before all that have reserved a worker: it has become overdue during the look.
    fn goes_first(&self, exit: Exit) -> bool {
        exit == Exit::Overdue && self.has_gone_on
    }

    /// Whether a request may have a worker now. Closes its lane if none behind it can.
    fn has_turn(&mut self, scene: &Scene<'_>, entry: &Entry, exit: Exit, closed: &mut Closed) -> bool {
        let (queue, view, class) = (scene.queue, scene.view, entry.claim.class);
        let (goes_first, rank) = (self.goes_first(exit), Queue::rank(view.now, entry, exit));
        let room = self.rooms.entry((entry.lane, rank)).or_insert_with(|| {
            self.tries += READ * scene.contest.workers;
            Room::of(queue, view, &scene.contest, entry, rank)
        });
        self.tries += READ;
        let is_due = view.now >= entry.next_turn;
        if !room.is_served {
            // Its decision names the error.
            return is_due;
        }
        let mut ask = queue.ask(view.now, entry, exit, room.tokens);
        ask.is_held &= entry.hold == Hold::Possible || (exit == Exit::Turn && self.held >= Some(class));
        if ask.is_held || room.is_exhausted() {
            closed.insert(entry.lane, class);
        }
        if ask.is_held {
            self.held = self.held.max(Some(class));
            return false;
        }
        if room.is_exhausted() && exit == Exit::Turn {
            // The look leaves out the rest of the lane. Those that rank after it in other lanes must not pass it.
            if let Some(lane) = queue.line().lane_after_hold(entry.lane) {
                closed.entry(lane).or_insert(class);
            }
            for worker in &room.free {
                Arc::make_mut(&mut self.ahead).close_below(worker.id, class);
            }
        }
        if ask.overtakes {
            // The request avoids the workers with a first trial. A lower class must not pass it there.
            for worker in room.free.iter().filter(|worker| worker.has_first_trial) {
                Arc::make_mut(&mut self.ahead).close_below(worker.id, class);
            }
        }
        let ahead = if goes_first { Ahead::NONE } else { &self.ahead };
        let Some((worker, fit)) = scene.awaited(entry, &ask, room, ahead, &mut self.tries) else {
            return false;
        };
        let obstacle = match fit {
            Fit::Now if is_due && !room.free.is_empty() => return true,
            Fit::Now | Fit::Never(_) => Obstacle::Prefills,
            Fit::Later(obstacle) => obstacle,
        };
        let ahead = Arc::make_mut(&mut self.ahead);
        ahead.reserve(worker, &ask, obstacle);
        if obstacle == Obstacle::OtherRanks
            && let Some(group) = room.read(view, worker).and_then(|worker| worker.group)
        {
            ahead.close_group_below(group, class);
        }
        false
    }
}

impl Scene<'_> {
    /// A worker that a request fits, or else the one that it reserves; `None` if all are reserved already.
    fn awaited(
        &self,
        entry: &Entry,
        ask: &Ask,
        room: &mut Room,
        ahead: &Ahead,
        tries: &mut u64,
    ) -> Option<(WorkerId, Fit)> {
        room.reads_left = room.reads_left.saturating_sub(1);
        let (hint, own) = (entry.hint, room.read(self.view, entry.hint.worker));
        let fit_of = |ask: &Ask, worker: &Worker| (worker.id, fit(ask, worker, &self.contest, ahead));
        let at_own = |own: &Worker| {
            fit_of(
                &Ask {
                    part: hint.part(ask.part),
                    ..*ask
                },
                own,
            )
        };
        let reservers = |worker| ahead.work_for(worker, ask.rank.class).0;
        let mut fits = |worker: &Worker| {
            *tries += 1;
            Some(fit_of(ask, worker)).filter(|(_, fit)| *fit == Fit::Now)
        };
        let free = if room.rules_out(ask) { &[][..] } else { &room.free };
        if let Some(own) = &own {
            let (equals, awaited) = (self.queue.equals.get(&entry.id), at_own(own));
            // In a large pool, some worker always has slack. It is rarely worth the loss of a cache, and this wait ends by itself.
            let keeps_cache = self.contest.is_large()
                && equals.is_some()
                && ask.allowance != UNLIMITED
                && matches!(awaited.1, Fit::Later(Obstacle::Responses | Obstacle::Reserved));
            if keeps_cache || hint.holds(self.view.now, reservers(own.id), self.contest.workers) {
                let mut free_equals = among(free, equals.map_or(&[], Vec::as_slice));
                return Some(free_equals.find_map(&mut fits).unwrap_or(awaited));
            }
        }
        if let Some(fitting) = free.iter().find_map(fits) {
            return Some(fitting);
        }
        // It will fit a free worker sooner than a busy one.
        let earlier = room.count_misfit(ask);
        let preferred = own.iter().filter(|own| room.position(own.id).is_some());
        let mut workers = preferred.chain(room.free.iter().skip(earlier)).chain(&own);
        let reserved = workers.find(|worker| reservers(worker.id) == 0)?;
        Some(if reserved.id == hint.worker {
            at_own(reserved)
        } else {
            fit_of(ask, reserved)
        })
    }
}

/// The `workers` with one of these `ids`. Both are sorted, and the time depends on the shorter one.
fn among<'a>(workers: &'a [Worker], ids: &'a [WorkerId]) -> impl Iterator<Item = &'a Worker> {
    (0..workers.len().min(ids.len())).filter_map(|at| match workers.len() <= ids.len() {
        true => Some(&workers[at]).filter(|worker| ids.binary_search(&worker.id).is_ok()),
        false => workers.get(workers.binary_search_by_key(&ids[at], |worker| worker.id).ok()?),
    })
}
