//! Learns the speeds of workers and of their pools.

use cairn_index::WorkerId;

use super::Fleet;
use crate::Micros;
use crate::ids::Slot;
use crate::learned_speeds::{DEFAULT_SPEEDS, LearnedSpeeds, OUTLIER_FACTOR};
use crate::pace::{DEFAULT_STEP_US, NOISE_US, Timed};

/// Minimum time between two updates of all workers of a pool.
const UPDATE_INTERVAL: Micros = Micros::from_ms(100);

/// The first observations of a pool update all its workers immediately.
const IMMEDIATE_UPDATES: u32 = 16;

/// The time of a step is a mean over at most so many responses.
const STEP_RESPONSES: f64 = 32.0;

/// A first token that follows another one within this part of that one's prefill time is from the same scheduler step.
const SAME_STEP_DIVISOR: u64 = 32;

/// Limits updates whose cost grows with the pool.
#[derive(Clone, Copy, Debug, Default)]
struct Throttle {
    at: Micros,
    count: u32,
}

impl Throttle {
    fn is_due(&mut self, now: Micros) -> bool {
        let is_due = now.since(self.at) >= UPDATE_INTERVAL || self.count <= IMMEDIATE_UPDATES;
        if is_due {
            (self.at, self.count) = (now, self.count.saturating_add(1));
        }
        is_due
    }
}

/// What the workers of a pool have in common.
#[derive(Debug)]
pub(crate) struct PoolSpeeds {
    /// Speeds learned from all workers, used as each worker's prior.
    pub(super) learned: LearnedSpeeds,
    /// Time of a scheduler step without prefills.
    pub(crate) step_us: f64,
    step_weight: f64,
    /// Mean length of a response in tokens.
    pub(crate) output_tokens: f64,
    /// The ratio of real to estimated time that a quarter of the workers reach; `None` before the first response.
    usual_pace: Option<f64>,
    /// Workers with a recent response that aren't slow.
    pub(crate) measured: usize,
    priors: Throttle,
    paces: Throttle,
}

impl Default for PoolSpeeds {
    fn default() -> Self {
        Self {
            learned: LearnedSpeeds::default(),
            step_us: DEFAULT_STEP_US,
            step_weight: 0.0,
            output_tokens: 256.0,
            usual_pace: None,
            measured: 0,
            priors: Throttle::default(),
            paces: Throttle::default(),
        }
    }
}

impl PoolSpeeds {
    /// Time of `tokens` output tokens on a worker that isn't slow.
    pub(crate) fn decode_us(&self, tokens: u32) -> f64 {
        f64::from(tokens) * self.step_us * self.usual_pace.unwrap_or(1.0)
    }
}

impl Fleet {
    /// Learns from a first token that came `time` after the worker's previous one. Prompts that end in one step count as one
    /// prefill. Otherwise the first would get all of their time, and length would seem not to matter. `is_last`: no other
    /// prompt waits there.
    pub(crate) fn observe_step(&mut self, now: Micros, slot: Slot, work: u64, time: Micros, is_last: bool) {
        let Some(state) = self.get_mut(slot) else { return };
        let (ended, step) = match state.open_step.take() {
            Some(open) if time.0 <= open.1.0 / SAME_STEP_DIVISOR => (None, (open.0 + work, open.1.plus(time))),
            open => (open, (work, time)),
        };
        state.open_step = (!is_last).then_some(step);
        for (work, time) in ended.into_iter().chain(is_last.then_some(step)) {
            self.observe_prefill(now, slot, work, time, 1.0);
        }
    }

    /// Adds a prefill time to the speeds of the worker and of its pool, and updates the priors of the pool's other
    /// workers. `weight` is 1 for a time that was measured.
    pub(crate) fn observe_prefill(&mut self, now: Micros, slot: Slot, work: u64, time: Micros, weight: f64) {
        let Some(state) = self.slots.get_mut(slot.at()).and_then(Option::as_mut) else {
            return;
        };
        // The slowdown is applied to the learned speeds.
        let time = Micros((time.0 as f64 / state.pace.slowdown) as u64);
        state.learned_speeds.observe_weighted(now, work, time, weight);
        self.observe_pool_prefill(now, slot, work, time, weight);
    }

    fn observe_pool_prefill(&mut self, now: Micros, slot: Slot, work: u64, time: Micros, weight: f64) {
        let Some(state) = self.slots[slot.at()].as_ref() else {
            return;
        };
        let Some(pool) = self.pools.get_mut(&state.facts.pool) else {
            return;
        };
        pool.speeds.learned.observe_weighted(now, work, time, weight);
        if !pool.speeds.priors.is_due(now) {
            return;
        }
        let speeds = pool.speeds.learned.current();
        for slot in &pool.slots {
            if let Some(other) = self.slots[slot.at()].as_mut() {
                other.learned_speeds.set_prior(speeds);
            }
        }
    }

    /// Learns from a complete response. `work` is that of its prefill, if the end of the prefill wasn't observed. Prefills and
    /// steps are then assumed to be late by the same factor, and each learns by its share of the estimate.
    pub(crate) fn observe_response(&mut self, now: Micros, worker: WorkerId, timed: Timed, work: Option<u64>) {
        let Some(slot) = self.slot(worker) else { return };
        let Some(state) = self.slots[slot.at()].as_ref() else {
            return;
        };
        let Some(pool) = self.pools.get_mut(&state.facts.pool) else {
            return;
        };
        let (speeds, slowdown) = (&mut pool.speeds, state.pace.slowdown);
        let estimate_us = timed.estimate_us(speeds.step_us) + timed.others_us / 2.0;
        let late = (timed.took_us / slowdown / estimate_us).clamp(1.0 / OUTLIER_FACTOR, OUTLIER_FACTOR);
        let prefill_share = ((timed.prefills_us + timed.others_us / 2.0) / estimate_us).min(1.0);
        speeds.step_weight = (speeds.step_weight + 1.0 - prefill_share).clamp(1.0, STEP_RESPONSES);
        let change = (late - 1.0) * (1.0 - prefill_share) / speeds.step_weight;
        speeds.step_us = (speeds.step_us * (1.0 + change)).clamp(10.0, 1e7);
        speeds.output_tokens += (timed.steps + 1.0 - speeds.output_tokens) / STEP_RESPONSES;
        if let Some(work) = work.filter(|work| *work > 0) {
            let time_us = state.learned_speeds.current().prefill_us(work) as f64 * late;
            // A time that is only inferred must not make cache hits look worthless.
            let time_us = time_us.max(DEFAULT_SPEEDS.prefill_us(work) as f64 / OUTLIER_FACTOR);
            // Noise must not set workers apart. One that seems a little slower gets no request of an idle pool, and stays so.
            if (timed.took_us / slowdown - estimate_us).abs() > NOISE_US.max(estimate_us / 8.0) {
                self.observe_prefill(now, slot, work, Micros((time_us * slowdown) as u64), prefill_share);
            } else {
                self.observe_pool_prefill(now, slot, work, Micros(time_us as u64), prefill_share);
            }
        }
        self.observe_pace(now, worker, timed);
    }

    /// Adds a response to a worker's pace, and compares the workers of its pool.
    pub(crate) fn observe_pace(&mut self, now: Micros, worker: WorkerId, timed: Timed) {
        let Some(slot) = self.slot(worker) else { return };
        let Some(state) = self.slots[slot.at()].as_mut() else {
            return;
        };
        let Some(pool) = self.pools.get_mut(&state.facts.pool) else {
            return;
        };
        state.pace.observe(now, timed);
        if !pool.speeds.paces.is_due(now) {
            return;
        }
        let step_us = pool.speeds.step_us;
        let states = pool.slots.iter().filter_map(|slot| self.slots[slot.at()].as_ref());
        let mut paces: Vec<f64> = states.filter_map(|state| state.pace.recent(now, step_us)).collect();
        let quartile = paces.len().saturating_sub(1) / 4;
        let usual = paces.select_nth_unstable_by(quartile, f64::total_cmp).1.max(1e-3);
        (pool.speeds.usual_pace, pool.speeds.measured) = (Some(usual), 0);
        for slot in &pool.slots {
            if let Some(other) = self.slots[slot.at()].as_mut() {
                other.pace.compare(step_us, usual);
                let is_measured = other.pace.slowdown == 1.0 && other.pace.recent(now, step_us).is_some();
                pool.speeds.measured += usize::from(is_measured);
            }
        }
    }

    /// How long a response takes on the workers of this one's pool that aren't slow; `None` if that isn't known yet.
    pub(crate) fn usual_us(&self, worker: WorkerId, timed: &Timed) -> Option<f64> {
        let speeds = self.speeds(&self.by_id(worker)?.facts.pool)?;
        Some(timed.usual_us(speeds.step_us, speeds.usual_pace?))
    }

    /// What the workers of a pool have in common.
    pub(crate) fn speeds(&self, pool: &str) -> Option<&PoolSpeeds> {
        self.pools.get(pool).map(|pool| &pool.speeds)
    }
}
