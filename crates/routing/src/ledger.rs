//! The load ledger: load of each worker from this router's reservations, other routers' reports and engines' reports.
//!
//! The three sources are stored separately. This router's reservations are objects that are released exactly once
//! (INV-13). Other routers send absolute numbers, which replace their former ones. An engine's report adds only those
//! requests that no reservation explains.

mod remote;
mod report;

use cairn_index::WorkerId;

pub use remote::{
    FRAME_TTL, FrameOutcome, MAX_REMOTE_ROUTERS, MAX_WORKERS_PER_FRAME, RemoteReservation, RouterFrame,
    SpeculativePrefix,
};
pub use report::{LoadReport, REPORT_TTL};

use crate::Micros;
use crate::ids::Slot;
use remote::RemoteRouters;
use report::Reported;

/// Maximum number of reservations at once: far more than a process can proxy, so that a leak shows as rejected
/// reservations.
pub const MAX_RESERVATIONS: usize = 1 << 20;

/// Identifies a reservation. The generation detects ids of released reservations.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReservationId {
    index: u32,
    generation: u32,
}

/// The load that a request puts on a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Demand {
    /// Prompt tokens that the worker computes.
    pub new_tokens: u32,
    /// Their prefill work (see [`crate::cost::work`]).
    pub new_work: u64,
    /// Context tokens in the KV cache while the response is generated.
    pub context_tokens: u32,
}

/// Maximum number of requests on one worker that an engine or another router can report: far more than any engine has, so
/// that no report can overflow a sum.
const REQUESTS_MAX: u32 = 1 << 20;

/// Sums over reservations.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Reserved {
    /// Number of requests.
    pub requests: u32,
    /// Requests among them that wait for their first token.
    pub waiting: u32,
    /// Requests that wait for KV blocks from a prefill worker. They aren't among `waiting`.
    pub transferring: u32,
    /// Prompt tokens of waiting requests that the worker computes.
    pub prefill_tokens: u64,
    /// Prefill work of waiting requests.
    pub prefill_work: u64,
    /// Context tokens of running requests, and of those that wait for KV blocks.
    pub decode_tokens: u64,
}

/// The load of one worker, separated by source.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Load {
    /// Reservations of this router.
    pub own: Reserved,
    /// Reservations of all other routers.
    pub others: Reserved,
    /// Running requests in the engine's report that belong to no reservation.
    pub unexplained_running: u32,
    /// Waiting requests in the engine's report that belong to no reservation.
    pub unexplained_waiting: u32,
    /// KV cache usage reported by the engine, in 1/1024 of capacity.
    pub kv_usage: u32,
    /// Age of the engine's report; `None` if there is no current one.
    pub report_age: Option<Micros>,
    /// Time since this router's oldest waiting prefill reached the head of the worker's queue.
    pub head_age: Micros,
    /// Work of that prefill.
    pub head_work: u64,
}

impl Load {
    /// Requests on the worker, from all sources.
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        self.own.requests + self.others.requests + self.unexplained_running + self.unexplained_waiting
    }

    /// Requests on the worker that wait for their first token.
    #[must_use]
    pub fn waiting(&self) -> u32 {
        self.own.waiting + self.others.waiting + self.unexplained_waiting
    }
}

/// How often the ledger rejected, ignored or removed something.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LedgerCounters {
    /// Reservations rejected because of [`MAX_RESERVATIONS`].
    pub rejected: u64,
    /// Releases of reservations that were released before.
    pub released_twice: u64,
    /// Frames ignored because a newer one had been applied.
    pub frames_ignored: u64,
    /// Frames rejected because of [`MAX_REMOTE_ROUTERS`], or shortened to [`MAX_WORKERS_PER_FRAME`].
    pub frames_over_limit: u64,
    /// Routers removed because they stopped sending frames.
    pub routers_expired: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Prefill,
    Transfer,
    Decode,
}

#[derive(Clone, Copy, Debug)]
struct Reservation {
    slot: Slot,
    demand: Demand,
    stage: Stage,
    since: Micros,
    /// Neighbours in the worker's linked list of waiting prefills.
    older: Option<u32>,
    newer: Option<u32>,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    generation: u32,
    /// `None` if the entry is free.
    live: Option<Reservation>,
}

#[derive(Clone, Debug, Default)]
struct WorkerLoad {
    own: Reserved,
    /// Ends of the linked list of reservations that wait for their first token.
    oldest: Option<u32>,
    newest: Option<u32>,
    /// Last time at which the worker finished one of this router's prefills.
    last_first_token: Option<Micros>,
    reported: Reported,
}

/// The load of all workers.
#[derive(Debug, Default)]
pub struct Ledger {
    workers: Vec<WorkerLoad>,
    entries: Vec<Entry>,
    free: Vec<u32>,
    live: usize,
    remote_routers: RemoteRouters,
    counters: LedgerCounters,
}

/// Measurements at the first token of a reservation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FirstToken {
    /// The worker's slot.
    pub(crate) slot: Slot,
    /// Time since the reservation or the worker's previous first token, whichever is later: the duration of this
    /// prefill.
    pub service: Micros,
    /// Time since the reservation.
    pub ttft: Micros,
    /// The reserved load.
    pub demand: Demand,
    /// Whether no other requests were waiting on the worker, so that `service` measures its speed.
    pub alone: bool,
}

/// Measurements at the release of a reservation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ended {
    pub(crate) slot: Slot,
    /// Time since the first token; `None` if there was none.
    pub decode: Option<Micros>,
}

impl Ledger {
    /// How often the ledger rejected, ignored or removed something.
    #[must_use]
    pub fn counters(&self) -> LedgerCounters {
        self.counters
    }

    /// Number of reservations that haven't been released.
    #[must_use]
    pub fn live(&self) -> usize {
        self.live
    }

    fn worker_mut(&mut self, slot: Slot) -> &mut WorkerLoad {
        if self.workers.len() <= slot.at() {
            self.workers.resize_with(slot.at() + 1, WorkerLoad::default);
        }
        &mut self.workers[slot.at()]
    }

    /// Clears a slot for a new worker. It must not have any reservations.
    pub(crate) fn reset(&mut self, slot: Slot) {
        let worker = self.worker_mut(slot);
        debug_assert_eq!(
            worker.own.requests, 0,
            "a slot is reused only after all its reservations were released"
        );
        *worker = WorkerLoad::default();
    }

    /// This router's requests in flight on a worker.
    pub(crate) fn own_requests(&self, slot: Slot) -> u32 {
        self.workers.get(slot.at()).map_or(0, |w| w.own.requests)
    }

    /// Adds a reservation that begins with a prefill. Returns `None` if there are [`MAX_RESERVATIONS`] already.
    pub(crate) fn reserve(&mut self, now: Micros, slot: Slot, demand: Demand) -> Option<ReservationId> {
        let id = self.add(now, slot, demand, Stage::Prefill)?;
        let worker = self.worker_mut(slot);
        worker.own.waiting += 1;
        worker.own.prefill_tokens += u64::from(demand.new_tokens);
        worker.own.prefill_work += demand.new_work;
        let older = worker.newest.replace(id.index);
        worker.oldest.get_or_insert(id.index);
        if let Some(older) = older {
            self.live_mut(older).newer = Some(id.index);
        }
        self.live_mut(id.index).older = older;
        Some(id)
    }

    /// Adds a reservation on a decode worker that gets its KV blocks from a prefill worker. They will take memory there, but
    /// the request delays no prefill.
    pub(crate) fn reserve_transfer(&mut self, now: Micros, slot: Slot, context_tokens: u32) -> Option<ReservationId> {
        let demand = Demand {
            context_tokens,
            ..Demand::default()
        };
        let id = self.add(now, slot, demand, Stage::Transfer)?;
        let own = &mut self.worker_mut(slot).own;
        own.transferring += 1;
        own.decode_tokens += u64::from(context_tokens);
        Some(id)
    }

    fn add(&mut self, now: Micros, slot: Slot, demand: Demand, stage: Stage) -> Option<ReservationId> {
        let index = match self.free.pop() {
            Some(index) => index,
            None if self.entries.len() < MAX_RESERVATIONS => {
                self.entries.push(Entry {
                    generation: 0,
                    live: None,
                });
                (self.entries.len() - 1) as u32
            }
            None => {
                self.counters.rejected += 1;
                return None;
            }
        };
        let worker = self.worker_mut(slot);
        worker.own.requests += 1;
        let now_in_flight = worker.own.requests;
        worker.reported.on_in_flight(now, now_in_flight);
        let entry = &mut self.entries[index as usize];
        entry.live = Some(Reservation {
            slot,
            demand,
            stage,
            since: now,
            older: None,
            newer: None,
        });
        self.live += 1;
        Some(ReservationId {
            index,
            generation: entry.generation,
        })
    }

    fn live_mut(&mut self, index: u32) -> &mut Reservation {
        self.entries[index as usize]
            .live
            .as_mut()
            .expect("a listed reservation is live")
    }

    fn find(&self, id: ReservationId) -> Option<Reservation> {
        self.entries
            .get(id.index as usize)
            .filter(|e| e.generation == id.generation)
            .and_then(|e| e.live)
    }

    /// The worker of a reservation that hasn't been released.
    pub(crate) fn slot_of(&self, id: ReservationId) -> Option<Slot> {
        self.find(id).map(|r| r.slot)
    }

    /// Ends the prefill: the request's tokens count as context instead of queued work.
    ///
    /// Returns `None` if the reservation was released or had its first token before.
    pub fn first_token(&mut self, now: Micros, id: ReservationId) -> Option<FirstToken> {
        let found = self.find(id).filter(|r| r.stage == Stage::Prefill)?;
        let alone =
            self.others(found.slot).waiting == 0 && self.worker_mut(found.slot).reported.unexplained_waiting(now) == 0;
        let worker = &mut self.workers[found.slot.at()];
        let busy_since = worker
            .last_first_token
            .map_or(found.since, |last| last.max(found.since));
        worker.last_first_token = Some(now);
        self.start_decode(now, id.index, found);
        Some(FirstToken {
            slot: found.slot,
            service: now.since(busy_since),
            ttft: now.since(found.since),
            demand: found.demand,
            alone,
        })
    }

    /// Ends the wait for KV blocks: the decode worker generates the response.
    pub fn transfer_done(&mut self, now: Micros, id: ReservationId) {
        let Some(found) = self.find(id).filter(|r| r.stage == Stage::Transfer) else {
            return;
        };
        self.workers[found.slot.at()].own.transferring -= 1;
        let reservation = self.live_mut(id.index);
        reservation.stage = Stage::Decode;
        reservation.since = now;
    }

    /// Like [`Ledger::first_token`], but without measurements, because the first token was not observed.
    pub fn assume_first_token(&mut self, now: Micros, id: ReservationId) {
        let Some(found) = self.find(id).filter(|r| r.stage == Stage::Prefill) else {
            return;
        };
        self.start_decode(now, id.index, found);
    }

    fn start_decode(&mut self, now: Micros, index: u32, found: Reservation) {
        self.unlink(index, found);
        let own = &mut self.workers[found.slot.at()].own;
        own.waiting -= 1;
        own.prefill_tokens -= u64::from(found.demand.new_tokens);
        own.prefill_work -= found.demand.new_work;
        own.decode_tokens += u64::from(found.demand.context_tokens);
        let entry = self.live_mut(index);
        entry.stage = Stage::Decode;
        entry.since = now;
    }

    /// Releases a reservation. Returns `None` and counts it if it was released before.
    pub fn release(&mut self, now: Micros, id: ReservationId) -> Option<Ended> {
        let Some(found) = self.find(id) else {
            self.counters.released_twice += 1;
            return None;
        };
        if found.stage == Stage::Prefill {
            self.unlink(id.index, found);
        }
        let worker = &mut self.workers[found.slot.at()];
        let own = &mut worker.own;
        own.requests -= 1;
        match found.stage {
            Stage::Prefill => {
                own.waiting -= 1;
                own.prefill_tokens -= u64::from(found.demand.new_tokens);
                own.prefill_work -= found.demand.new_work;
            }
            Stage::Transfer => {
                own.transferring -= 1;
                own.decode_tokens -= u64::from(found.demand.context_tokens);
            }
            Stage::Decode => own.decode_tokens -= u64::from(found.demand.context_tokens),
        }
        let in_flight = own.requests;
        worker.reported.on_in_flight(now, in_flight);
        let entry = &mut self.entries[id.index as usize];
        entry.live = None;
        entry.generation = entry.generation.wrapping_add(1);
        self.free.push(id.index);
        self.live -= 1;
        Some(Ended {
            slot: found.slot,
            decode: (found.stage == Stage::Decode).then(|| now.since(found.since)),
        })
    }

    /// Removes a reservation from its worker's list of waiting prefills.
    fn unlink(&mut self, index: u32, found: Reservation) {
        match found.older {
            Some(older) => self.live_mut(older).newer = found.newer,
            None => self.workers[found.slot.at()].oldest = found.newer,
        }
        match found.newer {
            Some(newer) => self.live_mut(newer).older = found.older,
            None => self.workers[found.slot.at()].newest = found.older,
        }
        let entry = self.live_mut(index);
        entry.older = None;
        entry.newer = None;
    }

    /// Applies an engine's load report.
    pub(crate) fn on_report(&mut self, now: Micros, slot: Slot, report: &LoadReport) {
        let others = self.others(slot).requests;
        self.worker_mut(slot).reported.update(now, report, others);
    }

    /// Applies another router's frame.
    pub(crate) fn on_frame(
        &mut self,
        now: Micros,
        frame: &RouterFrame,
        slot_of: impl Fn(WorkerId) -> Option<Slot>,
    ) -> FrameOutcome {
        self.remote_routers.apply(now, frame, slot_of, &mut self.counters)
    }

    /// Removes routers that stopped sending frames.
    pub(crate) fn expire(&mut self, now: Micros) {
        self.remote_routers.expire(now, &mut self.counters);
    }

    fn others(&self, slot: Slot) -> Reserved {
        self.remote_routers.sum(slot)
    }

    /// The load of one worker.
    pub(crate) fn load(&self, now: Micros, slot: Slot) -> Load {
        let others = self.others(slot);
        let Some(worker) = self.workers.get(slot.at()) else {
            return Load {
                others,
                ..Load::default()
            };
        };
        let head = worker.oldest.and_then(|index| self.entries[index as usize].live);
        let (head_age, head_work) = head.map_or((Micros(0), 0), |r| {
            let since = worker.last_first_token.map_or(r.since, |last| last.max(r.since));
            (now.since(since), r.demand.new_work)
        });
        let fresh = worker.reported.fresh(now);
        Load {
            own: worker.own,
            others,
            unexplained_running: fresh.map_or(0, |r| r.running),
            unexplained_waiting: fresh.map_or(0, |r| r.waiting),
            kv_usage: fresh.map_or(0, |r| r.kv_usage),
            report_age: fresh.map(|r| now.since(r.read_at)),
            head_age,
            head_work,
        }
    }

    /// Sums of this router's reservations, for each worker that has any.
    pub(crate) fn own(&self) -> impl Iterator<Item = (Slot, Reserved)> + '_ {
        let busy = self.workers.iter().enumerate().filter(|(_, w)| w.own.requests > 0);
        busy.map(|(at, w)| (Slot(at as u32), w.own))
    }
}

#[cfg(test)]
mod tests;
