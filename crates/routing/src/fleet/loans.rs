//! Which workers of a pool are lent to [background](crate::Claim::is_background) requests (ADR 41).

use std::collections::BTreeSet;

use cairn_index::Role;

use super::suitability::{PoolHealth, Requirements};
use super::{Fleet, WorkerState};
use crate::load::class_load::Need;
use crate::{Micros, RequestFacts, Speeds};

/// Background that has had no request on any worker for this time may send one to a worker that isn't lent (INV-15).
const STARVED_AFTER: Micros = Micros::from_ms(30_000);
/// That request's prefill stalls the others. So the time is at least this multiple of a usual prefill of the background.
const STARVED_AFTER_PREFILLS: u64 = 100;
/// The share of a pool's recent prefill work and of its used KV memory that short prompts of the background get if no worker is lent.
const SMALL_SHARE: f64 = 0.05;
/// The same while the other requests need more workers than the pool has. Each percent can then cost them three points of SLO attainment.
const SMALL_SHARE_OF_FULL_POOL: f64 = 0.01;
/// A prompt is short if its prefill takes at most this time, and at most a quarter of the TTFT SLO. Attention may double that time,
/// because a division of the pool costs a burst of other requests more than such prompts do.
const SHORT: Micros = Micros::from_ms(250);

/// The division of one pool.
#[derive(Debug, Default)]
pub(super) struct Loans {
    /// What this router's other requests need; `None` without such requests, or without background.
    pub(super) own_need: Option<Need>,
    /// The largest need of all routers; `None` while the pool isn't divided.
    need: Option<Need>,
    /// The last time at which a background request was on a worker, or at which the job began.
    pub(super) served: Micros,
    /// The time of a usual prefill of the background.
    prefill_us: u64,
}

impl Loans {
    /// Whether each kind of traffic has workers of its own.
    pub(super) fn is_exclusive(&self) -> bool {
        self.need.is_some_and(|need| need.shared_prompt_tokens == 0)
    }
}

/// The longest prompt that is too quick to matter: to compute it again after an eviction, or to wait for it.
pub(crate) fn short_prompt_tokens(speeds: &Speeds, ttft_slo: Option<Micros>) -> u32 {
    let time = ttft_slo.map_or(SHORT, |slo| SHORT.min(Micros(slo.0 / 4)));
    let token_ns = speeds.prefill_ns_per_token.saturating_add(speeds.expert_ns_per_token);
    let without_attention = (time.0 * 1_000 / u64::from(token_ns.max(1))) as u32;
    without_attention.min(speeds.tokens_within(Micros(2 * time.0)))
}

impl WorkerState {
    /// Whether the worker counts towards a need.
    pub(crate) fn is_dependable(&self) -> bool {
        self.is_usable() && !self.fails_checks() && !self.suspicion.is_dead
    }

    /// Whether the worker takes a background request of this length.
    pub(crate) fn lends_to(&self, prompt_tokens: u32) -> bool {
        self.kept.is_none_or(|longest| prompt_tokens <= longest)
    }
}

impl Fleet {
    /// Divides a pool by the needs of this router and the others. All routers keep the engines with the lowest worker ids.
    pub(crate) fn divide(&mut self, name: &str, own_need: Option<Need>, has_background: bool) {
        let Some(pool) = self.pools.get_mut(name) else { return };
        let needs = pool.classes.remote_needs().chain(own_need);
        let mut need = needs.reduce(Need::and).filter(|_| has_background);
        // Responses on a lent worker would hold up the long prompts of a job.
        if let Some(need) = &mut need
            && pool.classes.background.prompt_tokens > need.shared_prompt_tokens
        {
            need.shared_prompt_tokens = 0;
        }
        pool.loans.own_need = own_need;
        if std::mem::replace(&mut pool.loans.need, need).or(need).is_none() {
            return;
        }
        let speeds = &pool.model.speeds;
        pool.loans.prefill_us = speeds.prefill_us(speeds.work(pool.classes.background.prompt_tokens, 0));
        let mut missing = need.map_or([0; 2], |need| need.workers);
        let mut engines = BTreeSet::new();
        let mut kept_slots = BTreeSet::new();
        let mut lends = false;
        let mut has_role = [false; 2];
        for slot in &pool.slots {
            let Some(state) = &self.slots[slot.at()] else {
                continue;
            };
            let role = usize::from(state.facts.role != Role::Prefill);
            has_role[role] = true;
            // A worker that fails stays on its side, and the next one stands in for it.
            let is_kept = missing[role] > 0 || engines.contains(&state.facts.engine);
            if is_kept && state.facts.lockstep {
                engines.insert(state.facts.engine);
            }
            if is_kept && state.is_dependable() {
                missing[role] = missing[role].saturating_sub(1);
            }
            kept_slots.extend(is_kept.then_some(slot.at()));
            lends |= !is_kept && state.is_usable();
        }
        // A small job of short prompts hardly harms the others, and would wait for a whole engine that it doesn't need.
        let is_full = (0..2).any(|role| has_role[role] && missing[role] > 0);
        let share = if is_full { SMALL_SHARE_OF_FULL_POOL } else { SMALL_SHARE };
        let background = pool.classes.background;
        let short_tokens = short_prompt_tokens(speeds, background.lenders_ttft_slo);
        let is_small =
            background.prompt_tokens <= short_tokens && background.work_share.max(background.memory_share) < share;
        // The pool stays exclusive, so that the estimate of the others' caches doesn't change with the job's share.
        let least_tokens = if is_small && !lends { short_tokens } else { 0 };
        let shared_tokens = need.map(|need| need.shared_prompt_tokens.max(least_tokens));
        let mut has_changed = false;
        for slot in &pool.slots {
            let Some(state) = &mut self.slots[slot.at()] else {
                continue;
            };
            let kept = shared_tokens.filter(|_| kept_slots.contains(&slot.at()));
            has_changed |= (state.kept == Some(0)) != (kept == Some(0));
            state.kept = kept;
        }
        if has_changed {
            self.reseat(name);
        }
    }

    /// Whether a worker is lent, while other requests have workers of their own.
    pub(crate) fn is_lent(&self, state: &WorkerState) -> bool {
        let is_divided = |pool: &super::Pool| pool.loans.need.is_some_and(|need| need.shared_prompt_tokens < u32::MAX);
        state.kept.is_none() && self.pools.get(&state.facts.pool).is_some_and(is_divided)
    }

    /// Whether a pool's background has only the lent workers.
    pub(crate) fn is_exclusive(&self, pool: &str) -> bool {
        self.pools.get(pool).is_some_and(|pool| pool.loans.is_exclusive())
    }

    /// Whether a pool's background has got nothing for too long.
    pub(crate) fn starves_background(&self, now: Micros, pool: &str) -> bool {
        self.pools.get(pool).is_some_and(|pool| {
            let for_prefill = Micros(pool.loans.prefill_us.saturating_mul(STARVED_AFTER_PREFILLS));
            now.since(pool.loans.served) >= STARVED_AFTER.max(for_prefill)
        })
    }

    /// Whether a background request has to stay on lent workers. It needn't if it can use none of them, for example because they lack its adapter.
    pub(crate) fn confines(&self, request: &RequestFacts<'_>) -> bool {
        let requirements = Requirements::of(self, request, PoolHealth::default());
        if request.adapter.is_empty() && request.excluded.is_empty() && self.all_fit(request, requirements.length) {
            return true;
        }
        let states = request.pools().flat_map(|pool| self.states(self.pool(pool)));
        !are_loans_useless(states, &requirements)
    }
}

/// Whether some of the workers are lent, and none of those meets the requirements.
pub(crate) fn are_loans_useless<'a>(
    states: impl Iterator<Item = &'a WorkerState>,
    requirements: &Requirements<'_>,
) -> bool {
    let mut lent = states
        .filter(|state| state.kept.is_none() && state.is_usable())
        .peekable();
    lent.peek().is_some() && lent.all(|state| requirements.mismatch(&state.facts).is_some())
}
