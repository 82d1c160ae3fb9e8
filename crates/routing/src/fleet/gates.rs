//! Connects a pool's working sets with its workers. Background requests have a working set of their own, on the workers that they may use.

use cairn_index::{Role, WorkerId};

use super::Fleet;
use crate::cache::inferred_stores::StoreKey;
use crate::ids::Slot;
use crate::load::ledger::Backlog;
use crate::working_set::controller::Supply;
use crate::working_set::gate::{Gate, capacity_of};
use crate::{DEFAULT_SPEEDS, Micros, WorkerFacts};

impl Fleet {
    /// The workers of a pool that take requests and can compute prompts.
    pub(crate) fn supply(&self, pool: &str) -> Supply {
        self.supply_of(pool, self.pool(pool))
    }

    /// Whether something keeps what a worker's GPU evicts.
    pub(crate) fn has_tier(&self, facts: &WorkerFacts) -> bool {
        facts.has_tier || StoreKey::of(facts).is_some_and(|store| self.tier_stores.contains(&store))
    }

    fn supply_of(&self, pool: &str, slots: &[Slot]) -> Supply {
        let states = self.states(slots);
        let model = self.model(pool);
        let mut supply = Supply {
            workers: 0,
            in_long_step: 0,
            capacity_tokens: 0,
            slots: 0.0,
            is_capacity_known: true,
            has_tier: false,
            speeds: model.map_or(DEFAULT_SPEEDS, |model| model.speeds),
            output_tokens: model.and_then(|model| model.lengths.running()).unwrap_or(1.0),
        };
        for state in states.filter(|state| state.is_usable() && state.facts.computes_prompts()) {
            supply.workers += 1;
            supply.in_long_step += u32::from(state.progress.is_in_long_step());
            supply.capacity_tokens += capacity_of(&state.facts);
            supply.slots += if state.slots > 0 {
                state.slots.into()
            } else {
                f64::INFINITY
            };
            supply.is_capacity_known &= state.facts.capacity_tokens > 0;
            supply.has_tier |= self.has_tier(&state.facts);
        }
        supply
    }

    pub(crate) fn gate(&self, pool: &str, is_background: bool) -> Option<&Gate> {
        self.pools.get(pool).map(|pool| &pool.gates[usize::from(is_background)])
    }

    /// The gate, if new conversations may have to wait.
    pub(crate) fn limit(&self, pool: &str, is_background: bool) -> Option<&Gate> {
        self.gate(pool, is_background).filter(|gate| gate.is_limited())
    }

    /// A gate of a worker's pool.
    pub(crate) fn gate_of(&mut self, worker: WorkerId, is_background: bool) -> Option<&mut Gate> {
        let state = self.slots[self.by_id.get(&worker)?.at()].as_ref()?;
        let pool = self.pools.get_mut(&state.facts.pool)?;
        Some(&mut pool.gates[usize::from(is_background)])
    }

    /// Brings a pool's gates up to date, with the requests that wait in all routers.
    pub(crate) fn update_gate(&mut self, now: Micros, name: &str, backlog: impl FnOnce() -> Backlog) {
        let Some(pool) = self.pools.get(name).filter(|pool| pool.gates[0].is_due(now)) else {
            return;
        };
        let all = self.supply_of(name, &Vec::from_iter(pool.used_slots()));
        let [kept, lent] = [true, false].map(|is_kept| {
            let is_on_side = |slot: &Slot| self.get(*slot).is_some_and(|state| state.kept.is_some() == is_kept);
            let side = || self.supply_of(name, &Vec::from_iter(pool.used_slots().filter(is_on_side)));
            if pool.loans.is_exclusive() { side() } else { all }
        });
        let kept_tokens = pool.loans.is_exclusive().then_some(kept.capacity_tokens);
        let beginning = backlog().beginning;
        let of_background = self.background(name).waiting.min(beginning);
        if let Some([gate, background_gate]) = self.pools.get_mut(name).map(|pool| &mut pool.gates) {
            // Lent workers come back before any other conversation has to wait.
            gate.update(now, &all, kept_tokens, beginning - of_background);
            background_gate.update(now, &lent, None, of_background);
        }
    }

    /// The prefill workers and the other workers whose caches the conversations of requests other than background fill.
    pub(crate) fn filled_caches(&self, pool: &str) -> [f64; 2] {
        let mut workers = [0.0; 2];
        for state in self.states(self.pool(pool)) {
            let fill = self.gate(pool, false).map_or(0.0, |gate| gate.fill(&state.facts));
            workers[usize::from(state.facts.role != Role::Prefill)] += fill;
        }
        workers
    }
}
