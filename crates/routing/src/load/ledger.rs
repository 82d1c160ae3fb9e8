//! The load ledger: load of each worker from this router's reservations, other routers' reports and engines' reports.
//!
//! The three sources are stored separately. This router's reservations are objects that are released exactly once
//! (INV-13). Other routers send absolute numbers, which replace the previous numbers. An engine's report adds only the
//! requests that no reservation explains.

mod concurrency;
mod groups;
mod hidden;
mod remote;
mod report;
mod responses;
mod sequences;
mod sums;
mod timing;

use cairn_index::WorkerId;
use slotmap::SlotMap;

pub use groups::GroupLoad;
pub(crate) use remote::Backlog;
pub use remote::{
    FRAME_INTERVAL, FRAME_TTL, FrameOutcome, MAX_FRAME_QUEUES, MAX_REMOTE_ROUTERS, MAX_WORKERS_PER_FRAME, PoolQueue,
    RemoteReservation, RouterFrame,
};
pub use report::{LoadReport, REPORT_TTL};
pub(crate) use sums::RequestLoad;
pub use sums::{Load, Reserved};
pub(crate) use timing::{PrefillPeriod, Progressed};

use super::adapter_slots::AdapterSlots;
use super::meter::{Meter, Reading};
use crate::Micros;
use crate::ids::Slot;
use crate::units::{Sequences, Work};
use groups::{GroupId, Groups};
use hidden::{Hidden, HiddenPrefills};
use remote::RemoteRouters;
use report::Reported;
use timing::Period;

/// Maximum number of reservations at once: far more than a process can proxy, so that a leak shows as rejected
/// reservations.
pub const MAX_RESERVATIONS: usize = 1 << 20;

slotmap::new_key_type! {
    /// Identifies a reservation. Ids aren't reused after a release.
    pub struct ReservationId;
}

/// Maximum number of requests on one worker that an engine or another router can report: far more than any engine has, so
/// that no report can overflow a sum.
const REQUESTS_MAX: u32 = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Prefill,
    Transfer,
    Decode,
}

#[derive(Clone, Copy, Debug)]
struct Reservation {
    slot: Slot,
    demand: RequestLoad,
    stage: Stage,
    since: Micros,
    /// The worker's meter at the request's last observed event, and whether the prefill came after that event.
    from: Reading,
    includes_prefill: bool,
    /// Whether the time since `from` includes a wait in the engine, for earlier prefills or for capacity.
    has_waited: bool,
    /// Work of the prefills ahead of this request.
    ahead_work: Work,
    /// The worker's `others_sent` when the request was sent.
    others_sent: u64,
    /// The estimate of an unobservable first token; `None` if the first token will be observed.
    hidden: Option<Hidden>,
    /// See [`Load::slow_uploads`].
    is_slow_upload: bool,
    /// Neighbours in the worker's linked list of waiting prefills.
    older: Option<ReservationId>,
    newer: Option<ReservationId>,
}

#[derive(Clone, Debug, Default)]
struct WorkerLoad {
    own: Reserved,
    /// Ends of the linked list of reservations that wait for their first token.
    oldest: Option<ReservationId>,
    newest: Option<ReservationId>,
    /// The start time and work of the oldest waiting prefill, cached because each decision reads both for every worker.
    head: Option<(Micros, Work)>,
    /// All prefill work that other routers have announced, and that sum when the oldest waiting prefill was sent.
    others_sent: u64,
    others_before_head: u64,
    /// Time that the oldest prefill has spent waiting for other routers' prefills, or for other ranks of the DP group.
    head_lag: Micros,
    /// Last time at which the worker finished one of this router's prefills.
    last_first_token: Option<Micros>,
    reported: Reported,
    /// Sequence slots; 0 if unknown.
    slots: u32,
    slow_uploads: u32,
    /// The guessed tokens that have begun to run since the latest report, and in the interval before it. A report is older than its arrival.
    unreported_tokens: [u64; 2],
    meter: Meter,
    /// The current period with prefills of this router; `None` if there is no measurable period.
    period: Option<Period>,
    /// Prefill work not yet announced to the other routers in a frame.
    untold_work: Work,
    /// The reservations with several sequences, each with the load of all sequences.
    several: Vec<(ReservationId, RequestLoad)>,
    hidden: hidden::OfWorker,
    responses: responses::Responses,
    group: Option<GroupId>,
    depth: crate::load::concurrency::PrefillConcurrency,
}

impl WorkerLoad {
    /// Whether this router's oldest prefill waits for an earlier prefill of another router. In a DP group, the group's lag covers that.
    fn is_behind(&self, others: &Reserved) -> bool {
        self.group.is_none() && others.prefill_work > Work(self.others_sent.wrapping_sub(self.others_before_head))
    }

    /// Time since this router's oldest prefill has no earlier one of this router.
    fn head_time(&self, now: Micros) -> Micros {
        let sent = self.head.map_or(now, |(sent, _)| sent);
        now.since(self.last_first_token.map_or(sent, |last| last.max(sent)))
    }

    fn limit(&self, now: Micros) -> Option<u32> {
        let reported = self.reported.fresh(now).and_then(|report| report.limit);
        let slots = reported.into_iter().chain((self.slots > 0).then_some(self.slots)).min();
        slots.map(|slots| slots.saturating_add(self.slow_uploads))
    }
}

/// The load of all workers.
#[derive(Debug, Default)]
pub struct Ledger {
    workers: Vec<WorkerLoad>,
    entries: SlotMap<ReservationId, Reservation>,
    remote_routers: RemoteRouters,
    groups: Groups,
    /// Releases of reservations that were released before.
    pub(crate) released_twice: u64,
    hidden: HiddenPrefills,
    /// Number of reservations with a TPOT SLO.
    followed: usize,
}

impl Ledger {
    /// Number of reservations that haven't been released.
    #[must_use]
    pub fn live(&self) -> usize {
        self.entries.len()
    }

    fn worker_mut(&mut self, slot: Slot) -> &mut WorkerLoad {
        if self.workers.len() <= slot.at() {
            self.workers.resize_with(slot.at() + 1, WorkerLoad::default);
        }
        &mut self.workers[slot.at()]
    }

    /// Clears a slot for a new worker. The slot must not have any reservations.
    pub(crate) fn reset(&mut self, slot: Slot) {
        let worker = self.worker_mut(slot);
        debug_assert_eq!(
            worker.own.requests, 0,
            "a slot is reused only after all its reservations were released"
        );
        *worker = WorkerLoad::default();
    }

    /// Forgets a worker's last report and prefill concurrency, but keeps the reservations.
    pub(crate) fn forget_engine(&mut self, now: Micros, slot: Slot) {
        let worker = self.worker_mut(slot);
        (worker.reported, worker.depth, worker.period) = Default::default();
        worker.reported.on_in_flight(now, worker.own.requests);
    }

    /// This router's requests in flight on a worker.
    pub(crate) fn own_requests(&self, slot: Slot) -> u32 {
        self.workers.get(slot.at()).map_or(0, |w| w.own.requests)
    }

    /// Adds a reservation that begins with a prefill. Returns `None` if there are [`MAX_RESERVATIONS`] already.
    pub(crate) fn reserve(&mut self, now: Micros, slot: Slot, demand: RequestLoad) -> Option<ReservationId> {
        let id = self.add(now, slot, demand, Stage::Prefill)?;
        self.extend_period(now, slot, &demand);
        let worker = self.worker_mut(slot);
        worker.untold_work = Work(worker.untold_work.0.saturating_add(demand.new_work.0));
        worker.own.waiting += demand.count();
        worker.own.extra_sequences += demand.count() - 1;
        worker.own.prefill_tokens += demand.new_tokens.into();
        worker.own.prefill_work += demand.new_work;
        worker.own.media_prefills += u32::from(demand.has_media);
        let older = worker.newest.replace(id);
        worker.oldest.get_or_insert(id);
        if worker.head.is_none() {
            worker.head = Some((now, demand.new_work));
            worker.others_before_head = worker.others_sent;
        }
        if let Some(older) = older {
            self.entries[older].newer = Some(id);
        }
        self.entries[id].older = older;
        self.settle(now, slot);
        Some(id)
    }

    /// Adds a reservation on a decode worker that gets KV blocks from a prefill worker. The blocks will take memory
    /// there, but the request delays no prefill.
    pub(crate) fn reserve_transfer(
        &mut self,
        now: Micros,
        slot: Slot,
        context_tokens: u32,
        memory_tokens: u32,
        sequences: Sequences,
    ) -> Option<ReservationId> {
        let demand = RequestLoad {
            memory_tokens,
            guessed_tokens: context_tokens.saturating_sub(memory_tokens),
            context_tokens,
            sequences,
            ..RequestLoad::default()
        };
        let id = self.add(now, slot, demand, Stage::Transfer)?;
        let own = &mut self.worker_mut(slot).own;
        own.transferring += demand.count();
        own.decode_tokens += u64::from(memory_tokens);
        self.settle(now, slot);
        Some(id)
    }

    fn add(&mut self, now: Micros, slot: Slot, demand: RequestLoad, stage: Stage) -> Option<ReservationId> {
        if self.entries.len() >= MAX_RESERVATIONS {
            return None;
        }
        let others_work = self.others(slot).prefill_work;
        self.settle(now, slot);
        let from = self.reading_with_head(now, slot, demand.done_work);
        let worker = self.worker_mut(slot);
        let ahead_work = (worker.own.prefill_work + others_work).less(demand.done_work);
        worker.own.requests += demand.count();
        worker.own.coming_tokens += u64::from(demand.context_tokens);
        let now_in_flight = worker.own.requests;
        worker.reported.on_in_flight(now, now_in_flight);
        let others_sent = worker.others_sent;
        let id = self.entries.insert(Reservation {
            others_sent,
            slot,
            demand,
            stage,
            since: now,
            from,
            includes_prefill: true,
            has_waited: false,
            ahead_work,
            hidden: None,
            is_slow_upload: false,
            older: None,
            newer: None,
        });
        let several = &mut self.workers[slot.at()].several;
        several.extend((demand.count() > 1).then_some((id, demand)));
        Some(id)
    }

    fn find(&self, id: ReservationId) -> Option<Reservation> {
        self.entries.get(id).copied()
    }

    /// The worker of a reservation that hasn't been released.
    pub(crate) fn slot_of(&self, id: ReservationId) -> Option<Slot> {
        self.find(id).map(|r| r.slot)
    }

    /// Whether a reservation still waits for its prefill.
    pub(crate) fn is_waiting(&self, id: ReservationId) -> bool {
        self.find(id).is_some_and(|r| r.stage == Stage::Prefill)
    }

    /// Ends the prefill: the request's tokens count as context instead of queued work. Returns the prefill period that
    /// ends here, if the period is measurable.
    pub(crate) fn first_token(&mut self, now: Micros, id: ReservationId) -> Option<PrefillPeriod> {
        let found = self.find(id).filter(|r| r.stage == Stage::Prefill)?;
        self.start_decode(now, id);
        self.restart_timing(now, id);
        self.end_period(now, found.slot)
    }

    /// Ends the wait for KV blocks: the decode worker generates the response.
    pub(crate) fn transfer_done(&mut self, now: Micros, id: ReservationId) {
        let Some(found) = self.find(id).filter(|r| r.stage == Stage::Transfer) else {
            return;
        };
        self.leave_stage(&found);
        self.enter_decode(now, id);
        self.restart_timing(now, id);
    }

    /// Like [`Ledger::first_token`], but without measurements, because the first token was not observed.
    pub(crate) fn assume_first_token(&mut self, now: Micros, id: ReservationId) {
        if let Some(found) = self.find(id).filter(|r| r.stage == Stage::Prefill) {
            self.start_decode(now, id);
            *self.period(found.slot) = None;
        }
    }

    fn start_decode(&mut self, now: Micros, id: ReservationId) {
        let found = self.entries[id];
        self.leave_stage(&found);
        self.update_meter(now, found.slot);
        let worker = &mut self.workers[found.slot.at()];
        let demand = found.demand;
        worker.last_first_token = worker.last_first_token.max(Some(now));
        worker
            .meter
            .add_prefills(demand.new_tokens.into(), demand.new_pairs, demand.new_work.0);
        self.note_computed(now, &found);
        self.enter_decode(now, id);
    }

    fn enter_decode(&mut self, now: Micros, id: ReservationId) {
        let reservation = &mut self.entries[id];
        (reservation.stage, reservation.since) = (Stage::Decode, now);
        let slot = reservation.slot;
        let demand = reservation.demand;
        let worker = &mut self.workers[slot.at()];
        if worker.reported.fresh(now).is_some() {
            worker.unreported_tokens[0] += u64::from(demand.guessed_tokens);
        }
        let own = &mut worker.own;
        own.decode_tokens += u64::from(demand.memory_tokens);
        own.context_tokens += u64::from(demand.context_tokens);
        self.update_meter(now, slot);
        self.settle(now, slot);
        let reading = self.reading(now, slot);
        self.workers[slot.at()].responses.on_tokens(id, || (reading, 1.0));
    }

    /// Takes a reservation out of the sums of its stage.
    fn leave_stage(&mut self, found: &Reservation) {
        let worker = &mut self.workers[found.slot.at()];
        worker.own.leave(found.stage, &found.demand);
        if found.stage == Stage::Prefill {
            worker.hidden.waiting -= u32::from(found.hidden.is_some());
            self.unlink(found);
        }
    }

    /// Releases a reservation. A second release is counted, and returns `false`.
    pub(crate) fn release(&mut self, now: Micros, id: ReservationId) -> bool {
        let Some(found) = self.find(id) else {
            self.released_twice += 1;
            return false;
        };
        self.settle(now, found.slot);
        self.leave_stage(&found);
        let worker = &mut self.workers[found.slot.at()];
        worker.own.requests -= found.demand.count();
        worker.hidden.open -= u32::from(found.hidden.is_some());
        worker.slow_uploads -= u32::from(found.is_slow_upload);
        worker.several.retain(|(other, _)| *other != id);
        if found.stage == Stage::Decode {
            self.pass_on_sequences(&found);
        }
        let worker = &mut self.workers[found.slot.at()];
        worker.reported.on_in_flight(now, worker.own.requests);
        if found.stage == Stage::Prefill {
            worker.depth.on_abandoned(worker.meter.read(now));
            *self.period(found.slot) = None;
        }
        self.entries.remove(id);
        self.unfollow(found.slot, id);
        self.update_meter(now, found.slot);
        self.settle_without_progress(now, found.slot);
        self.advance_worker(now, found.slot);
        true
    }

    /// Removes a reservation from its worker's list of waiting prefills.
    fn unlink(&mut self, found: &Reservation) {
        match found.older {
            Some(older) => self.entries[older].newer = found.newer,
            None => {
                let worker = &mut self.workers[found.slot.at()];
                let next = found.newer.map(|id| &self.entries[id]);
                (worker.oldest, worker.head) = (found.newer, next.map(|r| (r.since, r.demand.new_work)));
                worker.head_lag = Micros(0);
                worker.others_before_head = next.map_or(0, |r| r.others_sent);
            }
        }
        match found.newer {
            Some(newer) => self.entries[newer].older = found.older,
            None => self.workers[found.slot.at()].newest = found.older,
        }
    }

    /// Sets a worker's sequence slots; 0 if unknown.
    pub(crate) fn set_slots(&mut self, slot: Slot, slots: u32) {
        self.worker_mut(slot).slots = slots;
    }

    /// Sets whether a reservation is among its worker's [`Load::slow_uploads`].
    pub(crate) fn set_slow_upload(&mut self, id: ReservationId, is_slow: bool) {
        let Some(found) = self.entries.get_mut(id) else { return };
        let was_slow = std::mem::replace(&mut found.is_slow_upload, is_slow);
        let slot = found.slot;
        let worker = &mut self.workers[slot.at()];
        worker.slow_uploads = worker.slow_uploads - u32::from(was_slow) + u32::from(is_slow);
        if is_slow {
            // No prefill can stall a response that hasn't begun.
            self.unfollow(slot, id);
        }
    }

    /// Applies an engine's load report.
    pub(crate) fn on_report(&mut self, now: Micros, slot: Slot, report: &LoadReport) {
        let unreported = &mut self.worker_mut(slot).unreported_tokens;
        *unreported = [0, unreported[0]];
        self.count_sequences(now, slot, report);
        let others = self.others(slot).requests;
        self.worker_mut(slot).reported.update(now, report, others);
        self.note_report(now, slot, report);
        self.note_begun(now, slot, report);
        self.worker_mut(slot).depth.on_report(report.waiting);
        self.advance_worker(now, slot);
    }

    /// Applies another router's frame.
    pub(crate) fn on_frame(
        &mut self,
        now: Micros,
        frame: &RouterFrame,
        slot_of: impl Fn(WorkerId) -> Option<Slot>,
    ) -> FrameOutcome {
        self.settle_all(now);
        for slot in self.remote_routers.prefilling(&frame.router) {
            if let Some(worker) = self.workers.get_mut(slot.at())
                && worker.head.is_some()
                && worker.is_behind(&self.remote_routers.sum(slot))
            {
                worker.head_lag = worker.head_time(now);
            }
        }
        let outcome = self.remote_routers.apply(now, frame, &slot_of);
        self.settle_all(now);
        if outcome != FrameOutcome::Applied {
            return outcome;
        }
        for entry in frame.workers.iter().take(MAX_WORKERS_PER_FRAME) {
            let Some(slot) = slot_of(entry.worker) else { continue };
            let Work(work) = entry.bounded_sent_work();
            let worker = self.worker_mut(slot);
            worker.meter.add_prefills(work, 0, work);
            worker.others_sent = worker.others_sent.wrapping_add(work);
            self.update_meter(now, slot);
            self.advance_worker(now, slot);
        }
        outcome
    }

    /// The load of a worker. Inlined, because a decision calls this several times per worker and mostly needs few
    /// fields.
    #[inline(always)]
    pub(crate) fn load(&self, now: Micros, slot: Slot) -> Load {
        let others = self.others(slot);
        let others_done = self.remote_routers.done(slot);
        let Some(worker) = self.workers.get(slot.at()) else {
            return Load {
                others,
                others_done,
                own_idle: now,
                ..Load::default()
            };
        };
        let head_age = match worker.is_behind(&others) {
            true => Micros(0),
            false => worker.head_time(now).since(worker.head_lag),
        };
        let head_work = worker.head.map_or(Work(0), |(_, work)| work);
        let fresh = worker.reported.fresh(now);
        Load {
            own: worker.own,
            others,
            others_done,
            unexplained_running: fresh.map_or(0, |r| r.running),
            unexplained_waiting: fresh.map_or(0, |r| r.waiting),
            kv_usage: fresh.map_or(0, |r| r.kv_usage),
            report_age: fresh.map(|r| now.since(r.read_at)),
            head_age,
            head_work,
            own_idle: now.since(worker.last_first_token.unwrap_or_default()),
            limit: worker.limit(now),
            slow_uploads: worker.slow_uploads,
            unreported_tokens: match fresh {
                Some(_) if worker.own.requests > 0 => worker.unreported_tokens.iter().sum(),
                Some(_) | None => 0,
            },
            group: worker
                .group
                .map_or_else(GroupLoad::default, |id| self.groups.all[id].load),
        }
    }

    /// The load that a new request meets on a worker. The engine skips requests that wait for an adapter slot.
    #[inline(always)]
    pub(crate) fn active_load(&self, now: Micros, slot: Slot, adapters: &AdapterSlots) -> Load {
        let mut load = self.load(now, slot);
        for ids in adapters.stalled_reservations() {
            for found in ids.iter().filter_map(|id| self.entries.get(*id)) {
                load.own.leave(found.stage, &found.demand);
                load.own.requests -= found.demand.count();
            }
        }
        load
    }

    /// The workers with reservations of this router, and the prefill work that each has been sent since the last call.
    pub(crate) fn take_own(&mut self) -> Vec<(Slot, Work)> {
        let workers = (0..).map(Slot).zip(&mut self.workers);
        let busy = workers.filter(|(_, w)| w.own.requests > 0 || w.untold_work > Work(0));
        busy.map(|(slot, w)| (slot, std::mem::take(&mut w.untold_work)))
            .collect()
    }
}

#[cfg(test)]
mod tests;
