//! Tells a long scheduler step from a stall.
//!
//! An engine is silent during a step, which can hold the prompts of many requests. The bound on a step mustn't trust speeds that were
//! never measured: a slow engine's steps would count as pauses, and the model learns nothing from a request whose time includes a pause.
//! Training is the exception, because pauses are usual there.

use super::{Fleet, WorkerState};
use crate::ids::Slot;
use crate::load::ledger::Ledger;
use crate::model::speeds::STEP_TOKENS;
use crate::{Micros, Work};

impl Fleet {
    /// Updates the longest step that each silent worker may be making. In training, a silence is far more often a pause, and a pause
    /// that passes for a step makes the worker seem slow. So the speeds count as they are then.
    pub(crate) fn bound_steps(&mut self, now: Micros, ledger: &Ledger, is_training: bool) {
        let trusts_speeds = is_training || self.has_fixed_speeds;
        for slot in (0..).map(Slot).take(self.slots.len()) {
            let silent = self.get(slot).filter(|state| state.progress.is_awaited());
            let step_us = silent.map_or(0, |state| self.full_step_us(now, (slot, state), ledger, trusts_speeds));
            if let Some(state) = self.get_mut(slot) {
                state.progress.full_step_us = step_us;
            }
        }
    }

    /// The time of a step with all prompts that the worker may still have to compute. Speeds that aren't trusted count at their lowest
    /// plausible value.
    fn full_step_us(
        &self,
        now: Micros,
        (slot, state): (Slot, &WorkerState),
        ledger: &Ledger,
        trusts_speeds: bool,
    ) -> u64 {
        let ranks = ledger.ranks(&slot).iter();
        let Work(work) = ranks
            .map(|rank| ledger.possible_work(now, *rank))
            .max()
            .unwrap_or(Work(0));
        let model = self.model(&state.facts.pool).filter(|_| !trusts_speeds);
        let margin = model.map_or(1.0, |model| model.role(state.facts.role).steps.prefill_margin());
        // A smaller step doesn't lower the bound, because a long context multiplies the work of its tokens.
        let step_work = u64::from(STEP_TOKENS.max(state.facts.step_tokens));
        state.speeds.prefill_us((margin * work.min(step_work) as f64) as u64)
    }
}
