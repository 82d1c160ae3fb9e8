//! Measures times for the model: those of prefills, and those of responses.
//!
//! An engine computes several prompts in one step, so the time of one can't be told from that of the next. Prefills are therefore
//! measured in periods: from when a worker gets one until it has none, or until a first token some seconds later.

use super::{Demand, Ledger, LoadReport, ReservationId, Stage};
use crate::Micros;
use crate::ids::Slot;
use crate::load::meter::{Reading, Span};

/// A period ends at a first token after this time, although further prompts wait. It is long next to a step.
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
pub(crate) struct Prefills {
    pub(crate) span: Span,
    /// Number of this router's prompts.
    pub(crate) prompts: u32,
    /// Whether a prompt may have been half done at its start or its end.
    pub(crate) has_open_ends: bool,
}

/// What a worker has done since the last known moment of a request.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Progressed {
    pub(crate) span: Span,
    pub(crate) demand: Demand,
    /// Work of the prefills that were before the request's; `None` if the span begins at its first token.
    pub(crate) ahead_work: Option<u64>,
    /// Age and work of a later prefill that is being computed.
    pub(crate) head: (Micros, u64),
}

impl Ledger {
    pub(crate) fn reading(&self, now: Micros, slot: Slot) -> Reading {
        let worker = self.workers.get(slot.at());
        worker.map_or_else(Reading::default, |worker| worker.meter.read(now))
    }

    /// Recent prefill work of a worker for each microsecond.
    pub(crate) fn work_rate(&self, now: Micros, slot: Slot) -> f64 {
        let worker = self.workers.get(slot.at());
        worker.map_or(0.0, |worker| worker.meter.work_rate(now))
    }

    pub(super) fn update_meter(&mut self, now: Micros, slot: Slot) {
        let others = self.others(slot);
        let worker = self.worker_mut(slot);
        let running = f64::from(worker.own.running() + others.running());
        let context = (worker.own.context_tokens + others.context_tokens) as f64;
        worker.meter.set_load(now, running, context, others.prefill_work);
    }

    /// Notes what a report says against the meter. Reports and reservations are never quite of the same moment.
    pub(super) fn note_report(&mut self, now: Micros, slot: Slot, report: &LoadReport) {
        self.update_meter(now, slot);
        let (load, worker) = (self.load(now, slot), &mut self.workers[slot.at()]);
        let (known, assumed) = (
            load.own.requests + load.others.requests,
            load.own.running() + load.others.running(),
        );
        let unexplained = load.unexplained_running + load.unexplained_waiting;
        let is_full = report.lacks_memory() || (1..=report.running.saturating_add(1)).contains(&worker.slots);
        let runs_fewer = assumed > report.running.saturating_add(1 + report.running / 8);
        worker.meter.note(
            4 * unexplained > known || worker.reported.is_crowded,
            report.waiting > 0 && is_full,
            report.waiting > 0 && runs_fewer,
        );
    }

    /// Call before a prefill is added.
    pub(super) fn extend_period(&mut self, now: Micros, slot: Slot, demand: &Demand) {
        let (load, worker) = (self.load(now, slot), &mut self.workers[slot.at()]);
        if load.own.waiting == 0 {
            worker.period = Some(Period {
                from: worker.meter.read(now),
                prompts: 0,
                began_busy: load.waiting() > 0,
            });
        }
        let lacks_slot = (1..load.in_flight()).contains(&worker.slots);
        worker.period.take_if(|_| demand.is_opaque || lacks_slot);
        worker.meter.note(false, lacks_slot || demand.is_opaque, false);
    }

    /// Call after a first token that was seen.
    pub(super) fn end_period(&mut self, now: Micros, slot: Slot) -> Option<Prefills> {
        let (load, worker) = (self.load(now, slot), &mut self.workers[slot.at()]);
        let (reading, mut period) = (worker.meter.read(now), worker.period?);
        period.prompts += 1;
        if load.own.waiting > 0 && now.since(period.from.at) < PERIOD_MAX {
            worker.period = Some(period);
            return None;
        }
        worker.period = (load.own.waiting > 0).then_some(Period {
            from: reading,
            prompts: 0,
            began_busy: true,
        });
        let span = reading.since(&period.from);
        (!span.was_held_up).then_some(Prefills {
            span,
            prompts: period.prompts,
            has_open_ends: period.began_busy || load.waiting() > 0,
        })
    }

    /// The request is known to generate from now on.
    pub(super) fn restart_timing(&mut self, now: Micros, id: ReservationId) {
        let slot = self.entries[id].slot;
        let from = self.reading(now, slot);
        let reservation = &mut self.entries[id];
        (reservation.from, reservation.includes_prefill) = (from, false);
    }

    /// What explains the time of a request up to now; `None` if it may have waited for room.
    pub(crate) fn progressed(&self, now: Micros, id: ReservationId) -> Option<Progressed> {
        let found = self.find(id).filter(|found| found.stage != Stage::Transfer)?;
        let mut span = self.reading(now, found.slot).since(&found.from);
        let may_have_waited = match found.stage {
            Stage::Prefill => span.was_held_up || !self.has_room(now, found.slot),
            Stage::Transfer | Stage::Decode => span.ran_fewer,
        };
        if found.includes_prefill && may_have_waited {
            return None;
        }
        if found.stage == Stage::Prefill {
            span.prefill_tokens += (u64::from(found.demand.new_tokens) + found.ahead_work) as f64;
            span.prefill_pairs += found.demand.new_pairs as f64;
        }
        let load = Some(self.load(now, found.slot)).filter(|_| found.stage == Stage::Decode);
        Some(Progressed {
            head: load.map_or((Micros(0), 0), |load| (load.head_age, load.head_work)),
            span,
            demand: found.demand,
            ahead_work: found.includes_prefill.then_some(found.ahead_work),
        })
    }
}
