//! The workers that a router knows, with reported facts and learned state.

pub(crate) mod classes;
mod expected;
mod failed_ranks;
mod gates;
mod learning;
pub(crate) mod loans;
mod long_steps;
pub(crate) mod paths;
mod pauses;
mod pool_model;
mod senders;
pub(crate) mod suitability;
mod targets;
mod trial;

use std::borrow::Cow;
use std::collections::BTreeMap;

use cairn_index::{ByWorker, Role, WorkerId};
use smallvec::SmallVec;

use crate::average::DecayingSum;
use crate::cache::contradictions::Contradictions;
use crate::cache::conversations::Prompt;
use crate::cache::inferred_stores::StoreKey;
use crate::cache::prediction_error::PredictionError;
use crate::cache::recency::{Forecast, Recency};
use crate::cache::reported_misses::ReportedMisses;
use crate::health::circuit_breaker::CircuitBreaker;
use crate::health::progress::Progress;
use crate::health::suspicion::Suspicion;
use crate::ids::Slot;
use crate::load::adapter_slots::AdapterSlots;
use crate::load::batch::Batch;
use crate::load::counters::EngineCounters;
use crate::load::ledger::{FRAME_TTL, Ledger};
use crate::load::utilization::Utilization;
use crate::model::pace::Pace;
use crate::model::paths::Paths;
use crate::working_set::gate::Gate;
use crate::{DEFAULT_SPEEDS, Load, Micros, Speeds, WorkerFacts};
pub(crate) use learning::OVERDUE_FACTOR;
pub(crate) use pool_model::PoolModel;

/// A sum with a half-life of 40 seconds, which is a few turns of a conversation.
pub(crate) type Recent = DecayingSum<58>;

/// State of one worker.
#[derive(Debug)]
pub(crate) struct WorkerState {
    pub(crate) facts: WorkerFacts,
    /// The speeds of the worker's role, scaled by the worker's own factor.
    pub(crate) speeds: Speeds,
    pub(crate) counters: EngineCounters,
    /// Sequence slots, as named, learned or shown by other workers of the role; 0 if unknown.
    pub(crate) slots: u32,
    /// This router's sequences that the worker has completed in about the last second.
    pub(crate) completed: DecayingSum<1>,
    /// The share of a prefill's time that stalls running responses. The rest is for further steps, in which responses continue.
    pause_share: f64,
    pub(crate) circuit_breaker: CircuitBreaker,
    pub(crate) suspicion: Suspicion,
    pub(crate) prediction_error: PredictionError,
    pub(crate) contradictions: Contradictions,
    /// `None` until the worker has served a prompt with media.
    pub(crate) recency: Option<Box<Recency>>,
    pub(crate) reported_misses: ReportedMisses,
    pub(crate) recent_work: Recent,
    /// Number of recent prefills.
    pub(crate) recent_prefills: Recent,
    /// Ordinal of the last decision that chose the worker.
    pub(crate) last_chosen: Option<u64>,
    /// Ordinal of the last decision that chose any rank of the worker's DP group.
    pub(crate) group_chosen: Option<u64>,
    pub(crate) progress: Progress,
    pub(crate) pace: Pace,
    pub(crate) adapter_slots: AdapterSlots,
    /// Tokens of the conversations that all routers have recently sent there.
    pub(crate) recent_tokens: Recent,
    /// Prompts that were sent before this time are no longer cached.
    pub(crate) cached_since: Micros,
    /// Like `prediction_error`, for tokens that were only expected because the conversation was here before.
    pub(crate) conversation_error: PredictionError,
    /// The classes and SLOs of the expected responses for which the worker reserves capacity.
    expected: SmallVec<(i32, Micros), 1>,
    pub(crate) highest_class: expected::HighestClass,
    /// A number from 0 to 1 that says in which router's [`Fleet::share`] the worker is.
    pub(crate) seat: f64,
    /// Set if the worker isn't lent to the pool's background: the longest background prompt that may share it, in tokens.
    pub(crate) kept: Option<u32>,
}

impl WorkerState {
    /// What the worker has of an earlier prompt; `None` if it has had nothing. Only used for prompts that the index can't match.
    #[inline]
    pub(crate) fn forecast(&self, prompt: &Prompt) -> Option<Forecast> {
        if prompt.started < self.cached_since {
            return None;
        }
        match &self.recency {
            Some(recency) => recency.forecast(prompt, &self.facts),
            None => (prompt.worker == self.facts.worker).then(|| Forecast::whole(prompt)),
        }
    }

    fn new(now: Micros, facts: WorkerFacts, speeds: Speeds) -> Self {
        Self {
            facts,
            speeds,
            counters: EngineCounters::default(),
            slots: 0,
            completed: DecayingSum::default(),
            pause_share: 1.0,
            circuit_breaker: CircuitBreaker::default(),
            suspicion: Suspicion::default(),
            prediction_error: PredictionError::default(),
            contradictions: Contradictions::default(),
            recency: None,
            reported_misses: ReportedMisses::default(),
            recent_work: Recent::default(),
            recent_prefills: Recent::default(),
            last_chosen: None,
            group_chosen: None,
            progress: Progress::default(),
            pace: Pace::default(),
            adapter_slots: AdapterSlots::default(),
            recent_tokens: Recent::default(),
            cached_since: now,
            conversation_error: PredictionError::default(),
            expected: SmallVec::new(),
            highest_class: expected::HighestClass::default(),
            seat: 0.0,
            kept: None,
        }
    }

    /// Whether `facts` name the worker's present pool and role.
    fn has_job_of(&self, facts: &WorkerFacts) -> bool {
        self.facts.pool == facts.pool && self.facts.role == facts.role
    }

    /// Call when the worker's facts have changed. Once the health checks know that the engine is dead, they decide when it is back.
    pub(crate) fn on_facts(&mut self) {
        if self.fails_checks() && std::mem::take(&mut self.suspicion.is_dead) {
            self.circuit_breaker.on_success();
        }
    }

    /// Whether the worker is healthy, awake and not draining.
    pub(crate) fn is_usable(&self) -> bool {
        self.facts.healthy && !self.facts.draining && !self.facts.asleep
    }

    pub(crate) fn fails_checks(&self) -> bool {
        !self.facts.healthy || self.facts.fails_checks
    }

    /// The worker's batch at this load. `work_rate` is the recent prefill work per microsecond.
    pub(crate) fn batch(&self, speeds: &Speeds, load: &Load, work_rate: f64) -> Batch {
        let work_rate = work_rate * self.pause_share;
        Batch::of(speeds, load, work_rate, self.slots, self.facts.capacity_tokens)
    }

    pub(crate) fn is_stalled(&self, now: Micros) -> bool {
        self.progress.is_stalled(now, self.speeds.service_us)
    }
}

/// Limits the capacity that an engine reports to far more than any engine has, so that no sum can overflow.
const MAX_CAPACITY_TOKENS: u64 = 1 << 40;

/// The workers that serve a model, and the learned state. A pool outlives its workers, since later workers are similar.
#[derive(Debug, Default)]
struct Pool {
    /// Slots of the pool's workers, sorted by worker id.
    slots: Vec<Slot>,
    ids: Vec<WorkerId>,
    utilization: Utilization,
    /// The utilization of the pool's DP groups.
    group_utilization: Utilization,
    model: PoolModel,
    /// The working sets of the other requests, and of the background.
    gates: [Gate; 2],
    loans: loans::Loans,
    paths: Paths,
    expected: expected::Expected,
    classes: classes::Classes,
    senders: senders::Senders,
    trial: trial::TrialSlice,
    shortest_limit: Option<u32>,
}

/// The workers of all pools.
#[derive(Debug, Default)]
pub(crate) struct Fleet {
    /// The stores that report nothing, but count as tiers.
    pub(crate) tier_stores: Vec<StoreKey>,
    slots: Vec<Option<WorkerState>>,
    by_id: ByWorker<Slot>,
    pools: BTreeMap<String, Pool>,
    /// Slots of removed workers, with the time of removal.
    retired: Vec<(Micros, Slot)>,
    /// The progress of removed workers that requests still wait for.
    departed: BTreeMap<WorkerId, Progress>,
    /// Whether measured times are ignored, so that all workers keep the default speeds.
    pub(crate) has_fixed_speeds: bool,
    changes: u64,
}

impl Fleet {
    pub(crate) fn slot(&self, worker: WorkerId) -> Option<Slot> {
        self.by_id.get(&worker).copied()
    }

    /// How often a worker has joined or left a pool.
    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    pub(crate) fn get(&self, slot: Slot) -> Option<&WorkerState> {
        self.slots.get(slot.at()).and_then(Option::as_ref)
    }

    pub(crate) fn get_mut(&mut self, slot: Slot) -> Option<&mut WorkerState> {
        self.slots.get_mut(slot.at()).and_then(Option::as_mut)
    }

    pub(crate) fn states(&self, slots: &[Slot]) -> impl Iterator<Item = &WorkerState> + Clone {
        slots.iter().filter_map(|slot| self.get(*slot))
    }

    pub(crate) fn by_id(&self, worker: WorkerId) -> Option<&WorkerState> {
        self.get(self.slot(worker)?)
    }

    pub(crate) fn by_id_mut(&mut self, worker: WorkerId) -> Option<&mut WorkerState> {
        let slot = self.slot(worker)?;
        self.get_mut(slot)
    }

    /// The progress of a worker, including a removed worker that still has requests.
    pub(crate) fn progress(&mut self, worker: WorkerId) -> Option<&mut Progress> {
        match self.slot(worker) {
            Some(slot) => self.get_mut(slot).map(|state| &mut state.progress),
            None => self.departed.get_mut(&worker),
        }
    }

    /// A request no longer waits for a worker. `was_answered`: the engine ended the request, even if with an error.
    pub(crate) fn stop_awaiting(&mut self, now: Micros, worker: WorkerId, was_answered: bool) {
        if let Some(state) = self.by_id_mut(worker) {
            let service_us = state.speeds.service_us;
            state.progress.on_ended(now, was_answered, service_us);
        } else if let Some(progress) = self.departed.get_mut(&worker) {
            progress.on_ended(now, was_answered, 0);
            self.departed.retain(|_, progress| progress.is_awaited());
        }
    }

    /// Takes a sample of how many workers of a pool have prefills to do.
    pub(crate) fn observe_utilization(&mut self, now: Micros, pool: &str, ledger: &Ledger) {
        let Some(pool) = self.pools.get_mut(pool) else { return };
        // Lent workers are always busy, which says nothing about the others.
        let is_exclusive = pool.loans.is_exclusive();
        let is_kept = |slot: &Slot| self.slots[slot.at()].as_ref().is_some_and(|state| state.kept.is_some());
        let slots = || pool.used_slots().filter(|slot| !is_exclusive || is_kept(slot));
        let busy = slots().filter(|slot| ledger.load(now, *slot).waiting() > 0).count();
        let workers = slots().count();
        if ledger.has_groups() {
            let groups = slots().filter(|slot| ledger.leads_group(*slot));
            let busy = groups.clone().filter(|slot| ledger.load(now, *slot).group.waiting > 0);
            let busy = busy.count();
            let groups = groups.count();
            (pool.group_utilization).observe(now, busy as u64, groups as u64);
        }
        pool.utilization.observe(now, busy as u64, workers as u64);
    }

    /// Recent utilization of a pool's groups: a group is busy if any rank has prefills to do.
    pub(crate) fn group_utilization(&self, pool: &str) -> u64 {
        self.pools.get(pool).map_or(0, |pool| pool.group_utilization.share())
    }

    /// Recent utilization of a pool's workers.
    pub(crate) fn utilization(&self, pool: &str) -> u64 {
        self.pools.get(pool).map_or(0, |pool| pool.utilization.share())
    }

    /// Slots of a pool's workers, sorted by worker id.
    pub(crate) fn pool(&self, pool: &str) -> &[Slot] {
        self.pools.get(pool).map_or(&[], |pool| &pool.slots)
    }

    /// The sorted ids of a pool's workers.
    pub(crate) fn ids(&self, pool: &str) -> &[WorkerId] {
        self.pools.get(pool).map_or(&[], |pool| &pool.ids)
    }

    /// Slots of each pool.
    pub(crate) fn pools(&self) -> impl Iterator<Item = &[Slot]> {
        self.pools.values().map(|pool| &pool.slots[..])
    }

    /// Slots of all pools that serve a request, sorted by worker id.
    pub(crate) fn slots_of(&self, pool: &str, other_pools: &[String]) -> Cow<'_, [Slot]> {
        let mut slots = Cow::Borrowed(self.pool(pool));
        if !other_pools.is_empty() {
            let slots = slots.to_mut();
            slots.extend(other_pools.iter().flat_map(|pool| self.pool(pool)));
            slots.sort_by_key(|slot| self.get(*slot).map(|state| state.facts.worker));
        }
        slots
    }

    pub(crate) fn workers(&self) -> impl Iterator<Item = (Slot, &WorkerState)> {
        self.slots
            .iter()
            .enumerate()
            .filter_map(|(at, w)| w.as_ref().map(|w| (Slot(at as u32), w)))
    }

    /// Adds a worker or replaces its facts. A known worker keeps its load and faults. With another model or role,
    /// everything else is learned anew.
    pub(crate) fn set(&mut self, now: Micros, mut facts: WorkerFacts, ledger: &mut Ledger) {
        facts.adapters.sort_unstable();
        facts.capacity_tokens = facts.capacity_tokens.min(MAX_CAPACITY_TOKENS);
        let worker = facts.worker;
        let pool = facts.pool.clone();
        if let Some(state) = self.by_id_mut(worker).filter(|state| state.has_job_of(&facts)) {
            state.facts = facts;
            state.on_facts();
            return self.on_facts(now, worker, ledger);
        }
        let speeds = self
            .model(&pool)
            .map_or(DEFAULT_SPEEDS, |model| model.idle_speeds(facts.role));
        let mut state = WorkerState::new(now, facts, speeds);
        let slot = self.slot(worker).unwrap_or_else(|| self.free_slot(now, ledger));
        if let Some(old) = self.slots[slot.at()].take() {
            self.remove_from_pool(&old.facts.pool, slot);
            self.forget_paths(worker);
            ledger.forget_engine(now, slot);
            (state.progress, state.circuit_breaker, state.suspicion) =
                (old.progress, old.circuit_breaker, old.suspicion);
            state.on_facts();
        } else if let Some(progress) = self.departed.remove(&worker) {
            state.progress = progress;
        }
        self.slots[slot.at()] = Some(state);
        self.by_id.insert(worker, slot);
        self.add_to_pool(&pool, worker, slot);
        self.on_facts(now, worker, ledger);
    }

    /// Updates the slots and the group of a worker in the ledger.
    fn on_facts(&mut self, now: Micros, worker: WorkerId, ledger: &mut Ledger) {
        self.update_slots(worker, ledger);
        self.note_limit(worker);
        if let Some((slot, state)) = self.slot(worker).zip(self.by_id_mut(worker)) {
            ledger.set_stages(slot, state.facts.stages);
            ledger.set_group(now, slot, state.facts.lockstep.then_some(state.facts.engine));
            state.speeds.step_tokens = match state.facts.step_tokens {
                reported @ 1.. if state.facts.lockstep || state.facts.stages > 1 => reported,
                _ => DEFAULT_SPEEDS.step_tokens,
            };
            ledger.set_group_step(slot, state.speeds.step_tokens);
            if !state.facts.lockstep {
                (state.speeds.expert_ns_per_token, state.speeds.expert_ns_per_sequence) = (0, 0);
            }
        }
    }

    /// Returns an unused slot. A slot is reused once frames of other routers can't refer to the former worker any more.
    fn free_slot(&mut self, now: Micros, ledger: &mut Ledger) -> Slot {
        let unused =
            |&(since, slot): &(Micros, Slot)| now.since(since).0 > 2 * FRAME_TTL.0 && ledger.own_requests(slot) == 0;
        if let Some(at) = self.retired.iter().position(unused) {
            let (_, slot) = self.retired.swap_remove(at);
            ledger.reset(slot);
            return slot;
        }
        self.slots.push(None);
        Slot((self.slots.len() - 1) as u32)
    }

    fn add_to_pool(&mut self, pool: &str, worker: WorkerId, slot: Slot) {
        let slots = &self.slots;
        let pool_slots = &mut self.pools.entry(pool.to_owned()).or_default().slots;
        let at = pool_slots.partition_point(|s| slots[s.at()].as_ref().is_some_and(|w| w.facts.worker < worker));
        pool_slots.insert(at, slot);
        self.reseat(pool);
    }

    fn remove_from_pool(&mut self, pool: &str, slot: Slot) {
        if let Some(pool) = self.pools.get_mut(pool) {
            pool.slots.retain(|s| *s != slot);
            pool.expected.forget(slot);
        }
        self.reseat(pool);
    }

    /// Call when a pool's workers have changed. Spreads the seats of each role's workers evenly, in the order of their ids. Lent workers have
    /// seats of their own.
    fn reseat(&mut self, pool: &str) {
        self.changes += 1;
        let ids = self.states(self.pool(pool)).map(|state| state.facts.worker).collect();
        let Some(pool) = self.pools.get_mut(pool) else { return };
        pool.ids = ids;
        let roles = [Role::Both, Role::Prefill, Role::Decode];
        for group in roles.into_iter().flat_map(|role| [(role, false), (role, true)]) {
            let has_role = |slot: &&Slot| {
                self.slots[slot.at()]
                    .as_ref()
                    .is_some_and(|state| (state.facts.role, state.kept == Some(0)) == group)
            };
            let slots: Vec<&Slot> = pool.slots.iter().filter(has_role).collect();
            for (at, slot) in slots.iter().enumerate() {
                if let Some(state) = &mut self.slots[slot.at()] {
                    state.seat = (at as f64 + 0.5) / slots.len() as f64;
                }
            }
        }
    }

    /// Removes a worker, but keeps its reservations until they are released.
    pub(crate) fn remove(&mut self, now: Micros, worker: WorkerId) -> Option<Slot> {
        let slot = self.by_id.remove(&worker)?;
        if let Some(state) = self.slots[slot.at()].take() {
            self.remove_from_pool(&state.facts.pool, slot);
            if state.progress.is_awaited() {
                self.departed.insert(worker, state.progress);
            }
        }
        self.retired.push((now, slot));
        Some(slot)
    }
}
