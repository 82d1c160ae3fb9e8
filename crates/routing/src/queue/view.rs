//! A queue's view of the fleet. Each scan reads the view, so the queue follows every change at once.

use cairn_index::{Role, WorkerId};

use super::entry::{Entry, Footprint, Needs};
use super::fit::{Contention, MemoryWaits};
use crate::choice::selection::is_last_resort;
use crate::choice::shortlist::SMALL_POOL;
use crate::fleet::classes::WorkerHeadroom;
use crate::fleet::loans::are_loans_useless;
use crate::fleet::suitability::{PoolHealth, Requirements};
use crate::fleet::{Fleet, WorkerState};
use crate::load::adapter_slots::Adapter;
use crate::load::ledger::{Backlog, Ledger};
use crate::load::slack_budget::SlackBudget;
use crate::load::stall::DecodeStall;
use crate::load::stall_debt::Pause;
use crate::{Claim, IneligibleReason, Load, Micros, RequestFacts, Speeds};

#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub(super) now: Micros,
    fleet: &'a Fleet,
    ledger: &'a Ledger,
}

/// A worker at one moment, for requests of one class and adapter.
#[derive(Debug)]
pub(super) struct WorkerView {
    pub(super) id: WorkerId,
    /// Why a decision wouldn't choose the worker.
    pub(super) unsuitable: Option<IneligibleReason>,
    /// Whether the worker would run the prefill and the decode, in that order.
    pub(super) parts: (bool, bool),
    /// The id of the worker's DP group, if any.
    pub(super) group: Option<u64>,
    pub(super) load: Load,
    pub(super) speeds: Speeds,
    /// `None` if the slots or the lengths of responses are unknown.
    pub(super) turnover: Option<Turnover>,
    /// Sequence slots and KV cache size; each 0 if unknown.
    pub(super) slots: u32,
    pub(super) capacity_tokens: u64,
    /// The prefill concurrency: the number of long prompts computed at once.
    pub(super) depth: u32,
    /// Whether that number is only the first probe of a greater depth.
    pub(super) has_first_probe: bool,
    pub(super) slack_budget: SlackBudget,
    /// Binds only jobs.
    pub(super) pause: Pause,
    /// `None` unless a higher class has a TTFT SLO.
    pub(super) headroom: Option<WorkerHeadroom>,
    /// See [`WorkerState::kept`].
    pub(super) kept: Option<u32>,
    /// Whether the pool's background has got nothing for too long.
    pub(super) starves_background: bool,
    /// Whether the adapter has no slot, and enough requests wait in the engine.
    pub(super) refuses_adapter: bool,
    /// The class with which another router waits for this worker's memory, and since when.
    pub(super) awaited: Option<(i32, Micros)>,
}

/// The rate at which a full worker frees sequence slots.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turnover {
    /// Predicted from the mean length of responses.
    pub(super) per_step: f64,
    /// Observed among this router's requests.
    pub(super) per_us: f64,
}

impl WorkerView {
    pub(super) fn stall(&self) -> DecodeStall {
        DecodeStall::at(&self.speeds, &self.load)
    }

    /// Whether a request would delay another request that waits for memory. Memory is freed by whole requests, so half
    /// a request's memory is left over on average.
    pub(super) fn is_much_memory(&self, size: Footprint) -> bool {
        let left_over = self.used_tokens() / u64::from(2 * self.load.in_flight().max(1));
        size.is_bulky || u64::from(size.memory_tokens) > left_over
    }

    pub(super) fn lacks_memory(&self, tokens: u64) -> bool {
        self.capacity_tokens > 0 && self.used_tokens() + tokens >= self.capacity_tokens
    }

    pub(super) fn used_tokens(&self) -> u64 {
        self.load.running_tokens(self.capacity_tokens) + self.load.prefill_tokens().0
    }
}

impl<'a> View<'a> {
    pub(crate) fn new(now: Micros, fleet: &'a Fleet, ledger: &'a Ledger) -> Self {
        Self { now, fleet, ledger }
    }

    pub(super) fn learns_speeds(self) -> bool {
        !self.fleet.has_fixed_speeds
    }

    /// A worker that a decision has chosen.
    pub(super) fn worker(self, id: WorkerId, class: i32, adapter: &str) -> Option<WorkerView> {
        let slot = self.fleet.slot(id)?;
        self.fleet.get(slot).map(|state| WorkerView {
            id,
            unsuitable: None,
            parts: (true, true),
            group: state.facts.lockstep.then_some(state.facts.engine),
            load: self
                .ledger
                .active_load(self.now, slot, &state.adapter_slots)
                .without_slow_uploads(),
            speeds: state.speeds,
            turnover: self.turnover(state),
            slots: state.slots,
            depth: self.ledger.depth(slot),
            has_first_probe: self.ledger.has_first_probe(slot),
            capacity_tokens: state.facts.capacity_tokens,
            slack_budget: state.slack_budget(class, slot, self.ledger),
            pause: self.ledger.pause(slot, class),
            headroom: self.fleet.headroom(state, class),
            kept: state.kept,
            starves_background: state.kept.is_some() && self.fleet.starves_background(self.now, &state.facts.pool),
            refuses_adapter: Adapter::named(adapter).is_some_and(|adapter| state.adapter_slots.refuses(adapter)),
            awaited: self.ledger.awaited(self.now, &state.facts.pool, id),
        })
    }

    fn turnover(self, state: &WorkerState) -> Option<Turnover> {
        let steps = match state.facts.role {
            _ if state.slots == 0 => return None,
            Role::Prefill => 1.0,
            Role::Both | Role::Decode | Role::Store => self.fleet.model(&state.facts.pool)?.lengths.running()?,
        };
        Some(Turnover {
            per_step: f64::from(state.slots) / steps.max(1.0),
            per_us: state.completed.rate(self.now),
        })
    }

    /// All workers, sorted by id. As in a decision, the last resorts are suitable if no others can serve a request.
    pub(super) fn workers(self, pool: &str, class: i32, needs: &Needs) -> Vec<WorkerView> {
        let slots = self.fleet.slots_of(pool, &needs.other_pools);
        let requirements = Requirements {
            adapter: &needs.adapter,
            excluded: needs.excluded.as_slice().into(),
            length: needs.length,
            doubts_checks: self.fleet.doubts_checks(&slots),
            keeper: needs.keeper,
            ignores_pause: false,
            borrowing_tokens: 0,
        };
        let lacks_decoders = self.fleet.lacks_decoders(&slots);
        let judge = |slot: &_| {
            let state = self.fleet.get(*slot)?;
            let mut worker = self.worker(state.facts.worker, class, &needs.adapter)?;
            let reason = requirements.ineligible_reason(self.now, state, &worker.load);
            worker.parts = state.facts.parts(needs.may_split && reason.is_none(), lacks_decoders);
            worker.unsuitable = reason.or((worker.parts == (false, false)).then_some(IneligibleReason::Role));
            Some(worker)
        };
        let mut workers: Vec<_> = slots.iter().filter_map(judge).collect();
        // The division may have changed since these requests were confined. Their next decision frees them.
        if needs.borrows && are_loans_useless(slots.iter().filter_map(|slot| self.fleet.get(*slot)), &requirements) {
            for worker in &mut workers {
                worker.kept = None;
            }
        }
        let eligible = || workers.iter().filter(|worker| worker.unsuitable.is_none());
        if !eligible().any(|worker| worker.parts.0) || !eligible().any(|worker| worker.parts.1) {
            for worker in &mut workers {
                let reason = worker.unsuitable.unwrap_or(IneligibleReason::Role);
                worker.unsuitable = (!is_last_resort(reason) || !worker.parts.0).then_some(reason);
            }
        }
        workers
    }

    /// Requests that the same workers can serve have equal needs.
    pub(super) fn needs(self, request: &RequestFacts<'_>, keeper: Option<WorkerId>, entry: &Entry) -> Needs {
        let requirements = Requirements::of(self.fleet, request, PoolHealth::default());
        let too_short = 1..requirements.length;
        let mut longest = None;
        if !self.fleet.all_fit(request, requirements.length) {
            let states = request
                .pools()
                .flat_map(|pool| self.fleet.states(self.fleet.pool(pool)));
            let limits = states.map(|state| state.facts.max_model_len);
            longest = limits.filter(|limit| too_short.contains(limit)).max();
        }
        Needs {
            adapter: request.adapter.to_owned(),
            other_pools: request.other_pools.to_vec(),
            excluded: requirements.excluded.into_owned(),
            length: longest.map_or(0, |limit| limit + 1),
            may_split: request.may_split,
            keeper,
            hold: entry.hold,
            borrows: entry.size.borrowing_tokens > 0,
        }
    }

    pub(super) fn contention<'q>(self, pool: &str, own_queue: u64, awaited: &'q MemoryWaits) -> Contention<'q> {
        let other_queues = self.ledger.backlog(self.now, pool, Backlog::default()).all();
        Contention {
            workers: self.fleet.used_workers(pool) as u64,
            other_routers: self.fleet.other_routers(self.now, pool),
            own_queue,
            awaited,
            other_queues,
        }
    }

    pub(super) fn waiting_below(self, pool: &str, class: i32) -> u64 {
        self.fleet.waiting_below(pool, class)
    }

    /// Whether a pool's new conversations may have to wait.
    pub(super) fn is_limited(self, pool: &str, claim: &Claim) -> bool {
        self.fleet.limit(pool, claim.is_background()).is_some()
    }

    pub(super) fn is_large(self, pool: &str) -> bool {
        self.fleet.used_workers(pool) > SMALL_POOL
    }

    /// Tokens of the largest conversation that may begin. Routers go first whose new conversations have `waited` longer. A large pool
    /// counts as a whole, and needs no `workers`.
    pub(super) fn room_to_begin(self, pool: &str, claim: &Claim, workers: &[WorkerView], waited: Micros) -> u64 {
        let Some(gate) = self.fleet.limit(pool, claim.is_background()) else {
            return u64::MAX;
        };
        let used = if self.is_large(pool) {
            gate.use_of_pool()
        } else {
            let suitable = workers.iter().filter(|worker| worker.unsuitable.is_none());
            let suitable = suitable.filter(|worker| !claim.is_background() || worker.kept != Some(0));
            let facts = suitable.filter_map(|worker| Some(&self.fleet.by_id(worker.id)?.facts));
            gate.use_of(facts.filter(|facts| facts.computes_prompts()))
        };
        gate.room(self.now, self.ledger.routers_ahead(self.now, pool, waited), used)
    }
}
