//! The responses that have no TPOT SLO, and the pauses of jobs for them.

use super::super::{FRAME_TTL, Ledger, ReservationId};
use crate::ids::Slot;
use crate::load::concurrency::PIPELINE_DEPTH_MIN;
use crate::load::stall::DecodeStall;
use crate::load::stall_debt::{ChargedPrompt, Pause, PrefillProgress, StallDebt};
use crate::model::speeds::time_us;
use crate::{Micros, Speeds};

#[derive(Clone, Debug, Default)]
pub(super) struct WithoutSlo {
    /// This router's responses on the worker with their classes: the highest class first, and within a class the oldest.
    all: Vec<(i32, ReservationId)>,
    /// `None` before the first prompt of a job. A DP group uses this field and the next ones of its first rank.
    debt: Option<StallDebt>,
    /// The pause at the last review, and the class below which it binds jobs.
    paused: Option<(Pause, i32)>,
    /// The time of the last review, and the prefill work that other routers had sent by then.
    reviewed: Option<(Micros, u64)>,
}

impl WithoutSlo {
    pub(super) fn remove(&mut self, id: ReservationId) {
        self.all.retain(|(_, other)| *other != id);
    }

    pub(super) fn highest_class(&self) -> Option<i32> {
        self.all.first().map(|(class, _)| *class)
    }
}

impl Ledger {
    /// Notes that a new reservation is for a response without a TPOT SLO.
    pub(crate) fn follow_without_slo(&mut self, id: ReservationId, class: i32) {
        let all = &mut self.without_slo_mut(self.entries[id].slot).all;
        let at = all.partition_point(|(other, _)| *other >= class);
        all.insert(at, (class, id));
    }

    /// Notes the stall by a prompt, and charges a job for it. Call before the prompt is reserved.
    pub(crate) fn add_stall(&mut self, now: Micros, slot: Slot, speeds: &Speeds, prompt: &ChargedPrompt) {
        if prompt.is_job {
            let progress = self.prefill_progress(now, slot, speeds);
            let highest = self.highest_without_slo(slot);
            let debt = &mut self.without_slo_mut(self.ranks(&slot)[0]).debt;
            debt.get_or_insert_default().add(&progress, prompt, highest);
        }

        let waiting_tokens = self.load(now, slot).prefill_tokens().0 + prompt.size.tokens.0;
        self.worker_mut(slot).meter.stalls.set_waiting(now, waiting_tokens);
        if prompt.is_hidden {
            self.assume_stall(now, slot, speeds, prompt.size.work.0);
        }
    }

    /// Counts the estimated time of prefills as a stall, unless the worker computes several at once. The ledger can end hidden prefills far
    /// too early: while it probes the worker's depth, and if routers send them at the same moment.
    fn assume_stall(&mut self, now: Micros, slot: Slot, speeds: &Speeds, work: u64) {
        let is_pipeline = self.depth(slot) >= PIPELINE_DEPTH_MIN && !self.has_first_probe(slot);
        if work > 0 && !is_pipeline && self.group(slot).is_none() {
            let stall = Micros(time_us(work, speeds.prefill_ns_per_token));
            self.worker_mut(slot).meter.stalls.assume(now, stall);
        }
    }

    /// Finds whether jobs have to pause on a worker, or on its group.
    pub(crate) fn review_stall_debt(&mut self, now: Micros, slot: Slot, speeds: &Speeds) {
        let lead = self.ranks(&slot)[0];

        // Frames don't say which prefills are hidden.
        let others_sent = self.worker_mut(lead).others_sent;
        if let Some((at, before)) = self.without_slo_mut(lead).reviewed.replace((now, others_sent))
            && now.since(at) <= FRAME_TTL
        {
            self.assume_stall(now, lead, speeds, others_sent.wrapping_sub(before));
        }

        let debt = self.without_slo_mut(lead).debt;
        self.without_slo_mut(lead).paused = debt.and_then(|debt| {
            let highest = self.highest_without_slo(lead)?;
            Some((debt.pause(&self.prefill_progress(now, lead, speeds)), highest))
        });
    }

    /// The pause of a job's class on a worker, by the last review.
    pub(crate) fn pause(&self, slot: Slot, class: i32) -> Pause {
        match self.without_slo(self.ranks(&slot)[0]).and_then(|own| own.paused) {
            Some((pause, highest)) if class < highest => pause,
            Some(_) | None => Pause::default(),
        }
    }

    /// The highest class among the responses without a TPOT SLO that a prefill on this worker stalls, of all routers.
    fn highest_without_slo(&self, slot: Slot) -> Option<i32> {
        let of_rank = |rank: &Slot| {
            let reported = self.remote_routers.slack(Some(*rank)).filter(|slack| !slack.has_slo());
            let own = self.without_slo(*rank).and_then(WithoutSlo::highest_class);
            reported.map(|slack| slack.class).max().max(own)
        };
        self.ranks(&slot).iter().filter_map(of_rank).max()
    }

    fn prefill_progress<'a>(&self, now: Micros, slot: Slot, speeds: &'a Speeds) -> PrefillProgress<'a> {
        let load = self.load(now, slot);
        PrefillProgress {
            reading: self.reading(now, slot),
            waiting_tokens: match load.group.exists() {
                true => load.group.backlog_tokens.into(),
                false => load.prefill_tokens().0.saturating_sub(load.others_done.0),
            },
            speeds,
            stall: DecodeStall::at(speeds, &load),
        }
    }

    fn without_slo(&self, slot: Slot) -> Option<&WithoutSlo> {
        Some(&self.workers.get(slot.at())?.responses.without_slo)
    }

    fn without_slo_mut(&mut self, slot: Slot) -> &mut WithoutSlo {
        &mut self.worker_mut(slot).responses.without_slo
    }
}
