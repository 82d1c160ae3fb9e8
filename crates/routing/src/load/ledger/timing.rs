//! Measures prefill and response times for the model.
//!
//! An engine batches several prompts into a step, so the time of a single prefill isn't observable. Prefills are
//! therefore measured in periods: from a worker's first prefill until no prefill is left, or until a first token some
//! seconds later.

use super::{Ledger, Load, LoadReport, RequestLoad, ReservationId, Stage};
use crate::ids::Slot;
use crate::load::meter::{Reading, Span};
use crate::{Micros, Work};

/// A period ends at a first token after this time, although further prompts wait. The time is long compared with a
/// step.
const PERIOD_MAX: Micros = Micros::from_ms(2_000);

#[derive(Clone, Copy, Debug)]
pub(super) struct Period {
    from: Reading,
    prompts: u32,
    /// Whether a prompt may have been half done at the start.
    began_busy: bool,
}

/// The prefills of one period.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct PrefillPeriod {
    pub(crate) span: Span,
    /// Number of this router's prompts.
    pub(crate) prompts: u32,
    /// Whether a prompt may have been half done at the period's start or end.
    pub(crate) has_open_ends: bool,
}

/// A worker's work since the last observed event of a request.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Progressed {
    pub(crate) span: Span,
    pub(crate) demand: RequestLoad,
    /// Work of the prefills that were before the request's; `None` if the span begins at its first token.
    pub(crate) ahead_work: Option<Work>,
    /// Whether the span includes a wait in the engine, which the work explains only if the request waited for earlier prefills.
    pub(crate) has_waited: bool,
    /// Age and work of a later prefill that is being computed.
    pub(crate) head: (Micros, Work),
}

/// Whether a worker or its group has prefills of this router, and prefills from any source.
fn has_prefills(load: &Load) -> (bool, bool) {
    (
        load.own.waiting + load.group.own_waiting > 0,
        load.waiting() > 0 || load.group.waiting > 0,
    )
}

impl Ledger {
    pub(crate) fn reading(&self, now: Micros, slot: Slot) -> Reading {
        let worker = self.workers.get(slot.at());
        let own = worker.map_or_else(Reading::default, |worker| worker.meter.read(now));
        self.group(slot)
            .map_or(own, |group| own.in_group(group.meter.read(now)))
    }

    /// The reading with the `done_work` of the prefill that is under way. A group's meter has that already.
    pub(super) fn reading_with_head(&self, now: Micros, slot: Slot, done_work: Work) -> Reading {
        self.reading(now, slot)
            .after(self.group(slot).map_or(done_work.0, |_| 0))
    }

    /// Recent prefill work of a worker per microsecond. In a DP group, the busiest rank at each moment counts.
    pub(crate) fn work_rate(&self, now: Micros, slot: Slot) -> f64 {
        let own = || self.workers.get(slot.at()).map(|worker| &worker.meter);
        let meter = self.group(slot).map(|group| &group.meter).or_else(own);
        meter.map_or(0.0, |meter| meter.work_rate(now))
    }

    /// The time since a response began or ended on a worker, also one that bypasses the routers.
    pub(crate) fn without_turnover(&self, now: Micros, slot: Slot) -> Micros {
        now.since(self.workers.get(slot.at()).map_or(now, |w| w.meter.batch_changed))
    }

    /// The period of a worker, or of its group.
    pub(super) fn period(&mut self, slot: Slot) -> &mut Option<Period> {
        let worker = &mut self.workers[slot.at()];
        match worker.group {
            Some(id) => &mut self.groups.all[id].period,
            None => &mut worker.period,
        }
    }

    /// The periods of a group begin and end on any of its ranks.
    fn period_reading(&self, now: Micros, slot: Slot) -> Reading {
        let group = self.group(slot).map(|group| group.meter.read(now));
        group.unwrap_or_else(|| self.reading(now, slot))
    }

    pub(super) fn update_meter(&mut self, now: Micros, slot: Slot) {
        let others = self.others(slot);
        let worker = self.worker_mut(slot);
        let running = f64::from(worker.own.running() + others.running());
        let context = (worker.own.context_tokens + others.context_tokens) as f64;
        worker.meter.set_load(now, running, context, others.prefill_work.0);
        let waiting_tokens = worker.own.prefill_tokens + others.prefill_tokens;
        worker.meter.stalls.set_waiting(now, waiting_tokens.0);
    }

    /// Marks the meter if a report shows unseen work or waits for capacity. Reports and reservations are never quite of
    /// the same moment.
    pub(super) fn note_report(&mut self, now: Micros, slot: Slot, report: &LoadReport) {
        self.update_meter(now, slot);
        self.settle(now, slot);
        let load = self.load(now, slot);
        let worker = &mut self.workers[slot.at()];
        if worker.reported.shows_turnover(report) {
            worker.meter.batch_changed = now;
        }
        let known = load.own.requests + load.others.requests;
        let unexplained = load.unexplained_running + load.unexplained_waiting;
        let is_full = report.lacks_memory() || (1..=report.running.saturating_add(1)).contains(&worker.slots);
        let is_held_up = report.waiting > 0 && is_full;
        worker
            .meter
            .note(!load.group.exists() && 4 * unexplained > known, is_held_up);
        if let Some(group) = self.group_mut(slot) {
            group.meter.note(group.has_unseen_work, is_held_up);
        }
    }

    /// Call before a prefill is added.
    pub(super) fn extend_period(&mut self, now: Micros, slot: Slot, demand: &RequestLoad) {
        let load = self.load(now, slot);
        if let (false, began_busy) = has_prefills(&load) {
            *self.period(slot) = Some(Period {
                from: self.period_reading(now, slot),
                prompts: 0,
                began_busy,
            });
        }
        let worker = &mut self.workers[slot.at()];
        let is_held_up = demand.is_opaque || (1..load.in_flight()).contains(&worker.slots);
        worker.meter.note(false, is_held_up);
        self.period(slot).take_if(|_| is_held_up);
    }

    /// Call after a first token that was seen.
    pub(super) fn end_period(&mut self, now: Micros, slot: Slot) -> Option<PrefillPeriod> {
        let mut period = (*self.period(slot))?;
        let (has_own, has_any) = has_prefills(&self.load(now, slot));
        period.prompts += 1;
        if has_own && now.since(period.from.at) < PERIOD_MAX {
            *self.period(slot) = Some(period);
            return None;
        }
        let reading = self.period_reading(now, slot);
        *self.period(slot) = has_own.then_some(Period {
            from: reading,
            prompts: 0,
            began_busy: true,
        });
        let span = reading.since(&period.from);
        (!span.was_held_up).then_some(PrefillPeriod {
            span,
            prompts: period.prompts,
            has_open_ends: period.began_busy || has_any,
        })
    }

    /// Restarts the timing of a request that is known to be decoding from now on.
    pub(super) fn restart_timing(&mut self, now: Micros, id: ReservationId) {
        let slot = self.entries[id].slot;
        let from = self.reading(now, slot);
        let reservation = &mut self.entries[id];
        (reservation.from, reservation.includes_prefill) = (from, false);
    }

    /// The work that explains a request's time so far; `None` if the request may have waited for capacity.
    pub(crate) fn progressed(&self, now: Micros, id: ReservationId) -> Option<Progressed> {
        let found = self.find(id).filter(|found| found.stage != Stage::Transfer)?;
        let mut span = self.reading(now, found.slot).since(&found.from);
        let is_prefill = found.includes_prefill && found.stage == Stage::Prefill;
        if is_prefill && (span.was_held_up || !self.has_room(now, found.slot)) {
            return None;
        }
        if found.stage == Stage::Prefill {
            span.prefill_tokens += (u64::from(found.demand.new_tokens) + found.ahead_work.0) as f64;
            span.prefill_pairs += found.demand.new_pairs as f64;
        }
        let load = self.load(now, found.slot);
        Some(Progressed {
            head: match found.stage {
                // The router doesn't know how far a group's step has come, nor which prompts share it.
                _ if load.group.waiting > 0 => (span.took, Work(load.group.step_work.into())),
                Stage::Decode => (load.head_age, load.head_work),
                Stage::Prefill | Stage::Transfer => (Micros(0), Work(0)),
            },
            span,
            demand: found.demand,
            has_waited: found.includes_prefill && found.has_waited,
            ahead_work: found.includes_prefill.then_some(found.ahead_work),
        })
    }
}
