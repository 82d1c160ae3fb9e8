//! Hidden prefills: requests that aren't streamed, so that the router can't observe the first token.
//!
//! Such a request counts as a waiting prefill until the first token is due and the engine has capacity. An engine has
//! no capacity while all slots are taken, or while it reports waiting requests and runs no more requests than the
//! ledger counts as running.
//!
//! A first token is due after the earlier prefills. With a prefill concurrency above 1, the token is due sooner if the
//! engine's report shows that the prefill has begun.

use super::{Ledger, LoadReport, ReservationId};
use crate::cache::overlay::OverlayId;
use crate::ids::Slot;
use crate::{Micros, Work};

/// Interval for rechecking a worker without capacity, whose report may have expired.
const RECHECK: Micros = Micros::from_ms(250);
/// Number of a worker's oldest prefills that are searched for a hidden prefill.
const SEARCHED: usize = 16;
/// Each worker beyond this number adds a time to the pause between two passes.
const UNPAUSED_WORKERS: usize = 64;
const PAUSE_US_PER_WORKER: u64 = 5;

/// The estimated timing of a hidden prefill.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hidden {
    due: Micros,
    /// The duration of the prefill, and the end time if the worker computes prompts one by one.
    takes: Micros,
    due_in_turn: Micros,
    /// The request's speculative prefix, which is cached from the first token on.
    prefix: Option<OverlayId>,
}

impl Hidden {
    /// Whether the prefill counts as finished only because a report showed its start.
    pub(super) fn is_early(&self, now: Micros) -> bool {
        (self.due..self.due_in_turn).contains(&now)
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OfWorker {
    pub(super) waiting: u32,
    /// Open requests without a stream, also those whose first token is assumed.
    pub(super) open: u32,
    is_listed: bool,
    lacks_room: bool,
    /// When the worker last regained capacity.
    room_since: Micros,
}

#[derive(Debug, Default)]
pub(super) struct HiddenPrefills {
    /// Workers that may have hidden prefills.
    workers: Vec<Slot>,
    /// The earliest time at which a hidden prefill needs an update.
    next_due: Micros,
    computed: Vec<OverlayId>,
}

impl Ledger {
    /// Marks a new reservation as hidden. The first token comes at `due` if the engine has capacity. `takes` is the
    /// duration of the prefill alone.
    pub(crate) fn hide(&mut self, id: ReservationId, due: Micros, takes: Micros, prefix: Option<OverlayId>) {
        let reservation = &mut self.entries[id];
        reservation.hidden = Some(Hidden {
            due,
            takes,
            due_in_turn: due,
            prefix,
        });
        let slot = reservation.slot;
        let worker = &mut self.workers[slot.at()];
        worker.hidden.waiting += 1;
        worker.hidden.open += 1;
        if !std::mem::replace(&mut worker.hidden.is_listed, true) {
            self.hidden.workers.push(slot);
        }
        self.hidden.next_due = self.hidden.next_due.min(due);
    }

    /// Records that a request waits in the engine for a time that the ledger may not explain.
    pub(crate) fn note_wait(&mut self, id: ReservationId) {
        self.entries[id].has_waited = true;
    }

    /// Ends the hidden prefills that are due. Call before the load is read or changed. Returns the prefixes that exist
    /// now.
    pub(crate) fn advance(&mut self, now: Micros) -> impl Iterator<Item = OverlayId> {
        if now >= self.hidden.next_due {
            self.hidden.next_due = Micros(u64::MAX);
            let mut workers = std::mem::take(&mut self.hidden.workers);
            workers.retain(|slot| {
                self.advance_worker(now, *slot);
                let hidden = &mut self.workers[slot.at()].hidden;
                hidden.is_listed = hidden.waiting > 0;
                hidden.is_listed
            });
            // A pass reads all these workers. In a large pool, some prefill is due at almost any moment.
            let pause = Micros(workers.len().saturating_sub(UNPAUSED_WORKERS) as u64 * PAUSE_US_PER_WORKER);
            self.hidden.next_due = self.hidden.next_due.max(now.plus(pause));
            self.hidden.workers = workers;
        }
        self.hidden.computed.drain(..)
    }

    /// Moves up the first tokens of a deep worker's prompts that a report shows to have begun. The newest prompts count
    /// as waiting.
    pub(super) fn note_begun(&mut self, now: Micros, slot: Slot, report: &LoadReport) {
        let worker = &self.workers[slot.at()];
        let read_at = now.since(report.age);
        if worker.depth.get() == 1 || worker.hidden.waiting == 0 {
            return;
        }
        // Requests come and go while a report is under way.
        let requests = worker.own.requests + self.others(slot).requests;
        let waiting = report
            .waiting
            .max((requests - requests / 8).saturating_sub(report.running));
        let mut begun = worker.own.waiting.saturating_sub(waiting);
        let mut next = worker.oldest;
        while begun > 0 {
            let Some(found) = next
                .map(|id| &mut self.entries[id])
                .filter(|found| found.since < read_at)
            else {
                return;
            };
            if let Some(hidden) = &mut found.hidden {
                hidden.due = hidden.due.min(read_at.plus(hidden.takes));
                self.hidden.next_due = self.hidden.next_due.min(hidden.due);
            }
            (begun, next) = (begun.saturating_sub(found.demand.count()), found.newer);
        }
    }

    /// The most prefill work that a worker may still have. An expected hit can be evicted while its request waits, so whole prompts
    /// count. The end of a hidden prefill is only an estimate, so the running requests count too while any request has no stream.
    pub(crate) fn possible_work(&self, now: Micros, slot: Slot) -> Work {
        let load = self.load(now, slot);
        let mut tokens = load.own.coming_tokens + load.others.coming_tokens;
        if self.workers.get(slot.at()).is_some_and(|worker| worker.hidden.open > 0) {
            tokens += load.own.context_tokens + load.others.context_tokens;
        }
        load.prefill_work().max(Work(tokens))
    }

    /// Whether a worker can run one more request.
    pub(crate) fn has_room(&self, now: Micros, slot: Slot) -> bool {
        let load = self.load(now, slot);
        load.limit.is_none_or(|limit| load.running() < limit)
    }

    pub(super) fn advance_worker(&mut self, now: Micros, slot: Slot) {
        while let Some((id, hidden)) = self.oldest_hidden(slot) {
            if hidden.due > now {
                self.hidden.next_due = self.hidden.next_due.min(hidden.due);
                break;
            }
            let has_room = self.has_room(now, slot);
            let worker = &mut self.workers[slot.at()];
            if std::mem::replace(&mut worker.hidden.lacks_room, !has_room) {
                worker.hidden.room_since = now;
            }
            if !has_room {
                self.hidden.next_due = self.hidden.next_due.min(now.plus(RECHECK));
                return;
            }
            let at = hidden.due.max(worker.hidden.room_since);
            let has_slots = worker.slots > 0;
            *self.period(slot) = None;
            if at > hidden.due && has_slots {
                // Exclude the wait, which says nothing about the engine's speed.
                let from = self.reading(at, slot);
                let reservation = &mut self.entries[id];
                (reservation.from, reservation.ahead_work) = (from, Work(0));
            } else if at > hidden.due {
                // An engine's report is too old to say when the wait has ended.
                self.note_wait(id);
            }
            self.start_decode(at, id);
            self.hidden.computed.extend(hidden.prefix);
        }
        self.workers[slot.at()].hidden.lacks_room = false;
    }

    fn oldest_hidden(&self, slot: Slot) -> Option<(ReservationId, Hidden)> {
        let worker = self.workers.get(slot.at()).filter(|worker| worker.hidden.waiting > 0)?;
        let mut waiting = std::iter::successors(worker.oldest, |id| self.entries[*id].newer).take(SEARCHED);
        waiting.find_map(|id| Some((id, self.entries[id].hidden?)))
    }
}
