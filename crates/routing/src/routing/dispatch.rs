//! Finds the waiting request that has its turn: the first one in order for which a suitable worker has room.
//!
//! Suitability and room are read from the fleet at each look, so the queue follows every change at once. A request that is passed
//! over keeps the workers that it waits for from those behind it, so none starves.

use std::collections::{BTreeMap, BTreeSet};

use cairn_index::WorkerId;

use super::Routing;
use super::room::Part;
use crate::ids::Slot;
use crate::queue::line::{Entry, LaneId, Line, Needs};
use crate::{Micros, QueueId};

/// Longest time between two looks at the queue: room also comes with time, as engines get on with their prefills.
pub const DISPATCH_INTERVAL: Micros = Micros::from_ms(20);

/// A request is overdue when it has waited for this long, or is late for its target.
pub(super) const PATIENCE: Micros = Micros::from_ms(30_000);

/// A waiting request that has its turn.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Waiting {
    /// Its place in the queue.
    pub id: QueueId,
    /// Work that waits for certain workers and has its turn before it, sorted by worker.
    pub(super) ahead: Vec<(WorkerId, u64)>,
    /// Whether it goes before its turn, because it is overdue.
    pub(super) is_overdue: bool,
}

/// The room that a lane has.
struct Free {
    /// The workers that could compute a prompt now.
    workers: Vec<(WorkerId, Slot)>,
    /// Most new tokens of a request.
    tokens: u64,
}

/// One look at a line.
struct Look<'a> {
    routing: &'a Routing,
    now: Micros,
    pool: &'a str,
    line: &'a Line,
    /// For each lane that was reached; `None` if no worker can serve it.
    free: BTreeMap<LaneId, Option<Free>>,
    ahead: Vec<(WorkerId, u64)>,
    awaited: BTreeSet<WorkerId>,
}

impl Routing {
    /// The waiting request to examine next; `None` if all have to wait further.
    pub fn next_waiting(&mut self, now: Micros) -> Option<Waiting> {
        self.catch_up(now);
        self.ledger.expire(now);
        for (pool, line) in self.lines.iter_mut().filter(|(_, line)| !line.entries.is_empty()) {
            self.fleet
                .update_gate(now, pool, || line.backlog.plus(self.peers.backlog(now, pool)));
            if let Some(id) = line.due(now) {
                return Some(Waiting {
                    id,
                    ahead: Vec::new(),
                    is_overdue: false,
                });
            }
        }
        let mut lines = self.lines.iter().filter(|(_, line)| !line.entries.is_empty());
        lines.find_map(|(pool, line)| {
            let look = Look {
                routing: self,
                now,
                pool,
                line,
                free: BTreeMap::new(),
                ahead: Vec::new(),
                awaited: BTreeSet::new(),
            };
            look.next()
        })
    }

    fn free_for(&self, now: Micros, pool: &str, needs: &Needs) -> Option<Free> {
        let slots = self.suitable(now, pool, needs);
        let parts = |slot: &Slot| self.parts_of(*slot, needs.may_split);
        let tokens = match needs.begins {
            true => self.room_to_begin(now, pool, &slots, Micros(0)),
            false => u64::MAX,
        };
        let is_open =
            tokens > 0 && (slots.iter()).any(|slot| parts(slot).1 && self.has_room(now, *slot, Part::Response));
        let free = slots
            .iter()
            .filter(|slot| is_open && parts(slot).0 && self.has_room(now, **slot, Part::Any));
        let workers = free.filter_map(|slot| Some((self.fleet.get(*slot)?.facts.worker, *slot)));
        (!slots.is_empty()).then(|| Free {
            workers: workers.collect(),
            tokens,
        })
    }

    /// Tokens of the largest conversation that may begin on the workers in `slots`. Routers go first whose new conversations
    /// have waited longer than those here, and than `waited`.
    pub(super) fn room_to_begin(&self, now: Micros, pool: &str, slots: &[Slot], waited: Micros) -> u64 {
        let Some(gate) = self.fleet.gate(pool).filter(|gate| gate.is_limited()) else {
            return u64::MAX;
        };
        let waited = self
            .lines
            .get(pool)
            .map_or(waited, |line| line.longest_wait(now, true).max(waited));
        let workers = slots.iter().filter_map(|slot| Some(&self.fleet.get(*slot)?.facts));
        gate.room(now, self.peers.ahead(now, pool, waited), workers)
    }
}

impl Look<'_> {
    fn next(mut self) -> Option<Waiting> {
        let (line, now, mut closed) = (self.line, self.now, BTreeSet::new());
        let oldest = line.lanes.values().filter_map(|lane| lane.waiting.first().copied());
        let is_overdue = |id: &QueueId| {
            let entry = &line.entries[id];
            line.overdue_debt_us == 0 && (entry.is_late() || now.since(entry.arrived) >= PATIENCE)
        };
        let overdue: BTreeSet<QueueId> = oldest.filter(is_overdue).collect();
        let first = overdue
            .iter()
            .copied()
            .find(|id| self.has_turn(&line.entries[id], &mut closed));
        let id = first.or_else(|| {
            line.find(&mut closed, |id, entry, closed| {
                !overdue.contains(&id) && self.has_turn(entry, closed)
            })
        })?;
        self.ahead.sort_unstable();
        Some(Waiting {
            id,
            ahead: self.ahead,
            is_overdue: first.is_some(),
        })
    }

    /// Whether a request may have a worker now. Closes its lane if none behind it can.
    fn has_turn(&mut self, entry: &Entry, closed: &mut BTreeSet<LaneId>) -> bool {
        let (routing, now) = (self.routing, self.now);
        let lane = &self.line.lanes[&entry.lane];
        let free = self.free.entry(entry.lane);
        // Its decision names the error.
        let Some(free) = free.or_insert_with(|| routing.free_for(now, self.pool, &lane.needs)) else {
            return true;
        };
        while (free.workers.last()).is_some_and(|(worker, _)| self.awaited.contains(worker)) {
            free.workers.pop();
        }
        if free.workers.is_empty() || u64::from(entry.size.new_tokens) > free.tokens {
            closed.insert(entry.lane);
            return false;
        }
        let pinned = entry.pin.filter(|(_, until)| now < *until);
        let pinned = pinned.and_then(|(worker, _)| Some((worker, routing.fleet.slot(worker)?)));
        let wanted = pinned.as_ref().map_or(&free.workers[..], std::slice::from_ref);
        let part = Part::prompt_of(now, entry, self.line);
        let takes =
            |&(worker, slot): &(WorkerId, Slot)| !self.awaited.contains(&worker) && routing.has_room(now, slot, part);
        if now >= entry.next_turn && wanted.iter().any(takes) {
            return true;
        }
        for (worker, _) in wanted {
            if self.awaited.insert(*worker) || pinned.is_some() {
                self.ahead.push((*worker, entry.size.work));
            }
        }
        false
    }
}
