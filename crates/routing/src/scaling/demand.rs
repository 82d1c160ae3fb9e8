//! The demand on a pool, for operators and autoscalers. The router's queue hides this demand from the engines' metrics.

use std::collections::BTreeMap;

use cairn_index::Role;

use super::seen::{Present, longest_wait};
use super::sizer::{Sizer, Slots};
use crate::fleet::WorkerState;
use crate::ids::Slot;
use crate::load::class_load::Background;
use crate::load::ledger::Backlog;
use crate::model::speeds::time_us;
use crate::{Load, Micros, Sizing};

/// Share of an engine's time, slots and cache that the demand should take.
const TARGET_USE: f64 = 0.8;
/// Waiting prefills should be done within this time.
const CATCH_UP_US: f64 = 30e6;

/// The time after a request for which the pool counts as in use.
pub const IN_USE_FOR: Micros = Micros::from_ms(60_000);

/// The demand on one pool.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Demand {
    /// Requests that wait in this router for an engine with capacity.
    pub waiting_for_engines: usize,
    /// Requests that wait in this router for room in the working set.
    pub waiting_for_working_set: usize,
    /// Total size of the waiting requests' bodies, in bytes.
    pub bytes: u64,
    /// Age of the oldest waiting request.
    pub longest_wait: Micros,
    /// Whether a request is running or was sent within [`IN_USE_FOR`]. The pool then needs an engine, however low the
    /// load.
    pub is_in_use: bool,
    /// Workers that take requests.
    pub workers: u32,
    /// Engines that take requests. A DP group is a single engine, even with several API servers.
    pub engines: u32,
    /// The usual number of workers of an engine that only prefills, and of any other engine; 0 if the pool has none.
    pub ranks_by_role: [u32; 2],
    /// Workers that the prefills and the running responses need. With SLOs, the estimate for meeting the SLOs, or the
    /// observed need if higher.
    pub workers_for_compute: f64,
    /// The workers needed for prefill and for decode; `None` if the pool doesn't disaggregate requests.
    pub workers_by_role: Option<[f64; 2]>,
    /// The sizing for the SLOs; `None` without SLOs, while the pool isn't in use, and until some responses have ended.
    pub for_targets: Option<Sizing>,
    /// Workers whose caches the conversations need.
    pub workers_for_working_set: f64,
    /// Tokens of the conversations that are about to be continued, including held conversations.
    pub working_set_tokens: u64,
    /// The limit of the working set in tokens; `None` while no limit applies.
    pub working_set_limit: Option<u64>,
}

impl Demand {
    /// The engines that are needed for compute, and for the working set.
    #[must_use]
    pub fn engines_needed(&self) -> [f64; 2] {
        let [prefill, other] = self.ranks_by_role;
        let ranks = f64::from(if other > 0 { other } else { prefill.max(1) });
        let by_role = if prefill > 0 && prefill != other {
            self.engines_by_role()
        } else {
            None
        };
        let compute = by_role.map_or(self.workers_for_compute / ranks, |[prefill, decode]| prefill + decode);
        [compute, self.workers_for_working_set / ranks]
    }

    /// The prefill and the decode engines that are needed; `None` if the pool doesn't split requests.
    #[must_use]
    pub fn engines_by_role(&self) -> Option<[f64; 2]> {
        let workers = self.workers_by_role?;
        Some([0, 1].map(|role| workers[role] / f64::from(self.ranks_by_role[role].max(1))))
    }

    /// The ratio of needed to usable workers. Above 1, the pool is too small.
    #[must_use]
    pub fn saturation(&self) -> f64 {
        self.workers_for_compute.max(self.workers_for_working_set) / f64::from(self.workers.max(1))
    }
}

/// The use of a role's workers, in workers' worth of each resource.
#[derive(Default)]
struct Use {
    workers: f64,
    requests: f64,
    slots: f64,
    memory: f64,
    /// Time for prefills, and time that the batch adds to steps. The fixed time of a step is the same with more engines.
    prefills: f64,
    steps: f64,
    backlog_us: f64,
    /// Prefill work for each microsecond.
    work_rate: f64,
}

impl Use {
    fn add(&mut self, state: &WorkerState, slots: u32, load: &Load, work_rate: f64) {
        let requests = f64::from(load.in_flight());
        let speeds = &state.speeds;
        let batch = state.batch(speeds, load, work_rate);
        self.workers += 1.0;
        self.requests += requests;
        self.work_rate += work_rate;
        if slots > 0 {
            self.slots += requests / f64::from(slots);
        }
        self.memory += f64::from(load.kv_usage) / 1024.0;
        self.prefills += batch.prefill_share;
        self.steps += (1.0 - batch.prefill_share) * (1.0 - f64::from(speeds.step_us) / batch.step_us);
        self.backlog_us += time_us(load.prefill_work().0, speeds.prefill_ns_per_token) as f64;
    }

    /// Takes the background out. `request_share` is its share of the role's requests.
    fn remove(&mut self, background: &Background, request_share: f64) {
        let stepping = self.stepping();
        for by_requests in [&mut self.requests, &mut self.slots, &mut self.steps] {
            *by_requests *= 1.0 - request_share;
        }
        self.memory *= 1.0 - background.memory_share;
        for by_work in [&mut self.prefills, &mut self.backlog_us, &mut self.work_rate] {
            *by_work *= 1.0 - background.work_share;
        }
        // The other responses would get more steps in a second, and hold their slots and memory for less time.
        let duration_share = stepping / self.stepping();
        self.slots *= duration_share;
        self.memory *= duration_share;
    }

    /// The time that is left for the fixed part of the steps.
    fn stepping(&self) -> f64 {
        (self.workers - self.prefills - self.steps).max(f64::EPSILON)
    }

    fn for_responses(&self) -> f64 {
        self.slots.max(self.memory)
    }
}

impl Sizer<'_> {
    pub(crate) fn demand(&mut self, pool: &str) -> Demand {
        let (mut demand, uses) = self.demand_by_use(pool);
        (demand.engines, demand.ranks_by_role) = self.engines(pool);
        if demand.is_in_use {
            demand.for_targets = self.size_for_targets(pool, demand.workers_by_role.is_some(), demand.ranks_by_role);
        }
        if let Some(sizing) = demand.for_targets {
            let estimated = sizing.by_role.unwrap_or([0.0, sizing.workers]);
            let least = self.floor(pool, &demand, &uses);
            let workers = [0, 1].map(|role| estimated[role].max(least[role]));
            (demand.workers_for_compute, demand.workers_by_role) =
                (workers[0] + workers[1], sizing.by_role.and(Some(workers)));
        }
        demand
    }

    /// The prefill workers and the other workers that are visibly needed. `demand` has the workers that are needed without SLOs.
    fn floor(&self, pool: &str, demand: &Demand, uses: &[Use; 2]) -> [f64; 2] {
        let (Some(targets), Some(arrivals)) = (self.targets(pool), self.arrivals.get(pool)) else {
            return [0.0; 2];
        };
        let sizing = demand.for_targets.unwrap_or_default();
        let waiting = self.waiting(pool);
        let overdue = waiting.filter(|entry| self.now.since(entry.arrived) > longest_wait(targets));
        let by_use = demand.workers_by_role.unwrap_or([0.0, demand.workers_for_compute]);
        let present = Present {
            busy: [0, 1].map(|role| by_use[role].max(demand.ranks_by_role[role].into())),
            estimated: sizing.by_role.unwrap_or([0.0, sizing.workers]),
            places: uses[1].for_responses(),
            overdue: overdue.count() as f64,
            is_in_reach: sizing.least_first_token.or(sizing.least_output_token).is_none(),
        };
        arrivals.seen.floor(self.now, &present, targets)
    }

    /// The engines that take requests, and the most common number of ranks for each role.
    pub(super) fn engines(&self, pool: &str) -> (u32, [u32; 2]) {
        let mut engines = BTreeMap::<u64, (bool, u32, bool)>::new();
        for state in self.fleet.states(self.fleet.pool(pool)) {
            let (is_prefill, ranks, is_usable) = engines.entry(state.facts.engine).or_default();
            (*is_prefill, *ranks) = (state.facts.role == Role::Prefill, *ranks + 1);
            *is_usable |= state.is_usable();
        }
        // A group that is starting or stopping has only some of its ranks.
        let usual = |of_prefill: bool| {
            let mut workers = BTreeMap::<u32, u32>::new();
            for (_, ranks, _) in engines.values().filter(|engine| engine.0 == of_prefill) {
                *workers.entry(*ranks).or_default() += ranks;
            }
            workers.into_iter().max_by_key(|size| size.1).map_or(0, |size| size.0)
        };
        let usable = engines.values().filter(|engine| engine.2).count();
        (usable as u32, [true, false].map(usual))
    }

    /// The demand without SLOs, and the use of the prefill workers and of the others.
    fn demand_by_use(&self, pool: &str) -> (Demand, [Use; 2]) {
        let [Some(gate), Some(background_gate)] = [false, true].map(|side| self.fleet.gate(pool, side)) else {
            return Default::default();
        };
        let supply = self.fleet.supply(pool);
        let line = self.queues.line(pool);
        let own = line.map(|line| line.backlog).unwrap_or_default();
        let all = self.ledger.backlog(self.now, pool, own);
        let plan = gate.plan();
        let is_limited = gate.is_limited() || background_gate.is_limited();
        let held = |backlog: Backlog| if is_limited { backlog.beginning } else { 0 };
        // The working set that is shown is the one that makes requests wait.
        let shown = if background_gate.is_limited() && !gate.is_limited() {
            background_gate
        } else {
            gate
        };
        let mut prefill = Use::default();
        let mut decode = Use::default();
        let slots = Slots::of(self.fleet.states(self.fleet.pool(pool)));
        for slot in self.fleet.pool(pool) {
            let Some(state) = self.fleet.get(*slot) else { continue };
            let load = self.ledger.load(self.now, *slot);
            let work_rate = self.ledger.work_rate(self.now, *slot);
            match state.facts.role == Role::Prefill {
                true => prefill.add(state, slots.of_worker(state), &load, work_rate),
                false => decode.add(state, slots.of_worker(state), &load, work_rate),
            }
        }
        let has_requests = prefill.requests + decode.requests > 0.0;
        let background = self.fleet.background(pool);
        prefill.remove(&background, background.work_share);
        decode.remove(
            &background,
            (background.running as f64 / decode.requests.max(1.0)).min(1.0),
        );
        let running = prefill.requests + decode.requests;
        let sent = |slot: &Slot| self.fleet.get(*slot)?.pace.sent;
        let last_sent = self.fleet.pool(pool).iter().filter_map(sent).max();
        // Waiting requests are assumed to be like the running requests.
        let wanted_share = 1.0 - (background.waiting as f64 / all.all().max(1) as f64).min(1.0);
        let ready = wanted_share * (all.all() - held(all)) as f64;
        let with_ready = 1.0 + ready / running.max(1.0);
        let by_responses = prefill.for_responses().max(decode.for_responses()) * with_ready;
        let ready_us = ready * line.map_or(0.0, |line| line.prefill_us() as f64 / own.all().max(1) as f64);
        let by_prefills = (prefill.prefills + decode.prefills) * gate.useful_share() + ready_us / CATCH_UP_US;
        let by_role = slots.splits.then(|| {
            // Decode workers compute prompts only because the prefill workers are busy, or because the prompts are
            // short.
            let moved = decode.work_rate * f64::from(supply.speeds.prefill_ns_per_token) * 1e-3;
            let for_prompts = prefill.prefills + moved + (prefill.backlog_us + ready_us) / CATCH_UP_US;
            let for_responses = decode.for_responses() * (1.0 + ready / decode.requests.max(1.0));
            [for_prompts, for_responses.max(decode.steps)].map(|workers| workers / TARGET_USE)
        });
        let demand = Demand {
            waiting_for_engines: (own.all() - held(own)) as usize,
            waiting_for_working_set: held(own) as usize,
            bytes: line.map_or(0, |line| line.occupancy.bytes()),
            is_in_use: has_requests || last_sent.is_some_and(|sent| self.now.since(sent) < IN_USE_FOR),
            longest_wait: line.map_or(Micros(0), |line| line.longest_wait(self.now, false)),
            workers: supply.workers,
            workers_for_compute: (by_prefills + decode.steps).max(by_responses) / TARGET_USE,
            workers_by_role: by_role,
            workers_for_working_set: plan.map_or(0.0, |plan| plan.conversations / plan.per_worker / TARGET_USE),
            working_set_tokens: shown
                .plan()
                .map_or(0, |plan| shown.tokens() + (held(all) as f64 * plan.mean_tokens) as u64),
            working_set_limit: shown
                .plan()
                .filter(|plan| plan.is_limited)
                .map(|plan| plan.tokens_max as u64),
            ..Demand::default()
        };
        (demand, [prefill, decode])
    }
}
