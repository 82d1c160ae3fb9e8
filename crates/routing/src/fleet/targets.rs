//! Updates each worker's slack summary, and the capacity reserved for expected responses. Pools are independent.

use smallvec::SmallVec;

use super::{Fleet, Pool, PoolModel, WorkerState};
use crate::Micros;
use crate::ids::Slot;
use crate::load::ledger::Ledger;
use crate::load::slack_budget::SlackBudget;
use crate::model::slack::{StepForecast, TpotSlo};

/// Assumed response length in tokens, until the first response has ended.
const USUAL_TOKENS: f64 = 256.0;

impl WorkerState {
    /// The slack that a request of this class must respect on the worker.
    pub(crate) fn slack_budget(&self, class: i32, slot: Slot, ledger: &Ledger) -> SlackBudget {
        SlackBudget::of(class, ledger.slack(slot), &self.expected, &self.speeds)
    }

    /// Brings the slack of the worker's responses up to date.
    fn sum_up(&self, now: Micros, slot: Slot, model: &PoolModel, ledger: &mut Ledger) {
        if let Some(load) = ledger.load_to_sum_up(now, slot) {
            let lengths = model.lengths_of(false);
            let forecast = StepForecast {
                lengths,
                usual_tokens: lengths.running().unwrap_or(USUAL_TOKENS),
                step_us: self.batch(&self.speeds, &load, 0.0).later_step_us,
                empty_step_us: self.speeds.step_us.into(),
            };
            ledger.sum_up(now, slot, &load, &self.speeds, &forecast);
        }
    }
}

impl Fleet {
    /// Brings the groups and the slack of a pool up to date.
    pub(crate) fn sum_up_responses(&mut self, now: Micros, pool: &str, ledger: &mut Ledger) {
        if let Some(pool) = self.pools.get_mut(pool) {
            pool.sum_up(now, &mut self.slots, ledger);
        }
    }

    /// Brings some workers and their groups up to date.
    pub(crate) fn sum_up_workers(&self, now: Micros, slots: &[Slot], ledger: &mut Ledger) {
        let mut leads: Vec<Slot> = slots.iter().map(|slot| ledger.ranks(slot)[0]).collect();
        leads.dedup();
        for lead in leads {
            ledger.settle(now, lead);
            self.sum_up_worker(now, lead, ledger);
        }
    }

    /// Brings one worker and its group up to date.
    pub(crate) fn sum_up_worker(&self, now: Micros, slot: Slot, ledger: &mut Ledger) {
        for rank in SmallVec::<Slot, 16>::from(ledger.ranks(&slot)) {
            if ledger.has_responses(rank)
                && let Some(state) = self.get(rank)
                && let Some(model) = self.model(&state.facts.pool)
            {
                state.sum_up(now, rank, model, ledger);
            }
        }
        ledger.sum_up_group(slot);
        if let Some(state) = self.get(slot) {
            ledger.review_stall_debt(now, slot, &state.speeds);
        }
    }

    /// Brings all pools up to date.
    pub(crate) fn sum_up_all_responses(&mut self, now: Micros, ledger: &mut Ledger) {
        for pool in self.pools.values_mut() {
            pool.sum_up(now, &mut self.slots, ledger);
        }
    }

    /// Samples the running responses of a worker's pool between decisions.
    pub(super) fn sample_use(&mut self, now: Micros, slot: Slot, ledger: &mut Ledger) {
        if !ledger.has_tpot_slos() {
            return;
        }
        let state = self.slots[slot.at()].as_ref();
        let pool = state.and_then(|state| self.pools.get_mut(&state.facts.pool));
        if let Some(pool) = pool.filter(|pool| pool.expected.is_due(now)) {
            pool.sum_up(now, &mut self.slots, ledger);
        }
    }

    /// Whether any worker in `slots` has a response with a TPOT SLO, of `class` or higher.
    pub(crate) fn has_targets(&self, slots: &[Slot], class: i32, ledger: &Ledger) -> bool {
        let is_running = |slot: &Slot| ledger.slack(*slot).any(|slack| slack.class >= class && slack.has_slo());
        ledger.has_tpot_slos() && slots.iter().any(is_running)
    }

    /// The TPOT SLO that a response without an SLO borrows from a lower class in the pool. `limit` is the client's
    /// token limit.
    pub(crate) fn borrowed_slo(&self, pool: &str, class: i32, limit: u32) -> Option<TpotSlo> {
        let (class, token) = self.pools.get(pool)?.expected.highest_below(class)?;
        (limit != 1).then_some(TpotSlo {
            token,
            limit,
            class,
            is_borrowed: true,
        })
    }

    /// Whether a pool reserves capacity for expected responses.
    pub(crate) fn expects_responses(&self, pool: &str) -> bool {
        self.pools.get(pool).is_some_and(|pool| !pool.expected.is_empty())
    }
}

impl Pool {
    fn sum_up(&mut self, now: Micros, workers: &mut [Option<WorkerState>], ledger: &mut Ledger) {
        let may_lead = if ledger.has_groups() { &self.slots[..] } else { &[] };
        let leads: Vec<Slot> = may_lead
            .iter()
            .copied()
            .filter(|slot| ledger.leads_group(*slot))
            .collect();
        leads.iter().for_each(|slot| ledger.settle(now, *slot));
        let has_slack = ledger.has_tpot_slos() || !self.expected.is_empty();
        for &slot in self.slots.iter().take_while(|_| has_slack) {
            if let Some(state) = &workers[slot.at()] {
                state.sum_up(now, slot, &self.model, ledger);
            }
        }
        leads.iter().for_each(|slot| ledger.sum_up_group(*slot));
        if has_slack && self.expected.is_due(now) {
            self.expect(now, workers, ledger);
        }
        for &slot in self.slots.iter().take_while(|_| self.classes.has_had_job) {
            if let Some(state) = &workers[slot.at()]
                && ledger.ranks(&slot)[0] == slot
            {
                ledger.review_stall_debt(now, slot, &state.speeds);
            }
        }
    }

    fn expect(&mut self, now: Micros, workers: &mut [Option<WorkerState>], ledger: &Ledger) {
        let slack_of = |slot: &Slot| std::iter::repeat(*slot).zip(ledger.slack(*slot));
        self.expected.sample(now, self.slots.iter().flat_map(slack_of));
        for slot in &self.slots {
            workers[slot.at()].iter_mut().for_each(|state| state.expected.clear());
        }
        for (slot, room) in self.expected.rooms() {
            if let Some(state) = &mut workers[slot.at()] {
                state.expected.push(room);
                state.highest_class.note(now, room.0);
            }
        }
    }
}
