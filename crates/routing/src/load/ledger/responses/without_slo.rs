//! The responses that have no TPOT SLO, and the lower classes that have to pause their prefills for them.

use smallvec::SmallVec;

use super::super::{FRAME_TTL, Ledger, ReservationId};
use crate::ids::Slot;
use crate::load::concurrency::PIPELINE_DEPTH_MIN;
use crate::load::stall::DecodeStall;
use crate::load::stall_debt::{ChargedPrompt, Pause, Paused, PrefillProgress, StallDebt};
use crate::model::speeds::time_us;
use crate::{Micros, Slack, Speeds};

#[derive(Clone, Debug, Default)]
pub(super) struct WithoutSlo {
    /// This router's responses on the worker with their classes: the highest class first, and within a class the oldest.
    all: Vec<(i32, ReservationId)>,
    /// Whether frames report the highest class of those responses.
    is_reported: bool,
    /// One for each class; the configuration bounds their number. A DP group uses this field and the next ones of its first rank.
    debts: SmallVec<StallDebt, 1>,
    /// The classes that have to pause.
    paused: SmallVec<(i32, Pause), 1>,
    /// The time of the last review, and the prefill work that other routers had sent by then.
    reviewed: Option<(Micros, u64)>,
}

impl WithoutSlo {
    pub(super) fn remove(&mut self, id: ReservationId) {
        if let Some(at) = self.all.iter().position(|(_, other)| *other == id) {
            self.all.remove(at);
        }
    }

    /// The entry for a frame.
    pub(super) fn report(&self) -> Option<Slack> {
        if !self.is_reported {
            return None;
        }
        self.highest_class().map(Slack::without_slo)
    }

    fn highest_class(&self) -> Option<i32> {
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

    /// Lets frames report a worker's responses without a TPOT SLO from now on.
    pub(crate) fn report_without_slo(&mut self, slot: Slot) {
        self.without_slo_mut(slot).is_reported = true;
    }

    /// Charges a prompt to its class, before it is reserved.
    pub(crate) fn add_stall_debt(&mut self, now: Micros, slot: Slot, speeds: &Speeds, prompt: &ChargedPrompt) {
        let progress = self.prefill_progress(now, slot, speeds);
        let stalls_higher_class = self.highest_without_slo(slot) > Some(prompt.class);
        let load = self.load(now, slot);

        let debts = &mut self.without_slo_mut(self.ranks(&slot)[0]).debts;
        let known = debts.iter().position(|debt| debt.class == prompt.class);
        let at = known.unwrap_or_else(|| {
            debts.push(StallDebt::new(prompt.class, progress.reading));
            debts.len() - 1
        });
        debts[at].add(&progress, prompt);
        if !stalls_higher_class {
            debts[at].cancel();
        }
        let stall_us = || DecodeStall::at(speeds, &load).us(prompt.size.work.0, prompt.size.tokens.0);
        let overdue_us = if prompt.is_overdue { stall_us() } else { 0 };
        debts[at].delay_overdue(now, overdue_us.saturating_mul(prompt.routers));

        let waiting_tokens = load.prefill_tokens().0 + prompt.size.tokens.0;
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

    /// Finds the classes that have to pause on a worker, or on its group.
    pub(crate) fn review_stall_debts(&mut self, now: Micros, slot: Slot, speeds: &Speeds) {
        let lead = self.ranks(&slot)[0];

        // Frames don't say which prefills are hidden.
        let others_sent = self.worker_mut(lead).others_sent;
        if let Some((at, before)) = self.without_slo_mut(lead).reviewed.replace((now, others_sent))
            && now.since(at) <= FRAME_TTL
        {
            self.assume_stall(now, lead, speeds, others_sent.wrapping_sub(before));
        }

        let Some(own) = self.without_slo(lead) else { return };
        let highest = self.highest_without_slo(lead);
        let lower = own.debts.iter().filter(|debt| Some(debt.class) < highest);
        let pauses = lower.map(|debt| (debt.class, debt.pause(now, &self.prefill_progress(now, lead, speeds))));
        self.without_slo_mut(lead).paused = pauses.filter(|(_, pause)| pause.prefills != Paused::None).collect();
    }

    /// A class's pause on a worker, by the last review. A class pauses with the higher ones, because it would otherwise overtake them.
    pub(crate) fn pause(&self, slot: Slot, class: i32) -> Pause {
        let paused = self
            .without_slo(self.ranks(&slot)[0])
            .map_or(&[][..], |own| &own.paused);
        let binding = paused.iter().filter(|(theirs, _)| *theirs >= class);
        binding.fold(Pause::default(), |all, (theirs, pause)| Pause {
            prefills: all.prefills.max(pause.prefills),
            binds_overdue: all.binds_overdue || (*theirs == class && pause.binds_overdue),
        })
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
        }
    }

    fn without_slo(&self, slot: Slot) -> Option<&WithoutSlo> {
        Some(&self.workers.get(slot.at())?.responses.without_slo)
    }

    fn without_slo_mut(&mut self, slot: Slot) -> &mut WithoutSlo {
        &mut self.worker_mut(slot).responses.without_slo
    }
}
