//! Which workers can serve a request.

use std::borrow::Cow;

use cairn_index::{Role, WorkerId};

use super::{Fleet, WorkerState};
use crate::ids::Slot;
use crate::{BreakerState, IneligibleReason, Load, Micros, RequestFacts, WorkerFacts};

/// The requirements that a worker must meet to serve a request.
pub(crate) struct Requirements<'a> {
    pub(crate) adapter: &'a str,
    /// Sorted. A request for a stored response excludes nearly all workers.
    pub(crate) excluded: Cow<'a, [WorkerId]>,
    /// The minimum `max_model_len`, in tokens.
    pub(crate) length: u32,
    /// Whether progress counts in place of health checks.
    pub(crate) doubts_checks: bool,
    /// The draining worker that holds the request's conversation, and so may serve the request.
    pub(crate) keeper: Option<WorkerId>,
    pub(crate) ignores_pause: bool,
    /// The length of the prompt, if the request is confined to lent workers; else 0.
    pub(crate) borrowing_tokens: u32,
}

/// The faults of a whole pool that change which workers are eligible.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PoolHealth {
    pub(crate) lacks_decoders: bool,
    pub(crate) doubts_checks: bool,
}

impl PoolHealth {
    /// The health of two pools that serve one request.
    pub(crate) fn and(self, other: Self) -> Self {
        Self {
            lacks_decoders: self.lacks_decoders && other.lacks_decoders,
            doubts_checks: self.doubts_checks || other.doubts_checks,
        }
    }
}

impl Fleet {
    pub(crate) fn health(&self, slots: &[Slot]) -> PoolHealth {
        PoolHealth {
            lacks_decoders: self.lacks_decoders(slots),
            doubts_checks: self.doubts_checks(slots),
        }
    }

    /// Whether all workers that generate responses are dead or draining. A sleeping worker will be back.
    pub(crate) fn lacks_decoders(&self, slots: &[Slot]) -> bool {
        let mut decoders = (self.states(slots)).filter(|state| matches!(state.facts.role, Role::Both | Role::Decode));
        decoders.all(|state| !state.facts.healthy || state.facts.draining || state.suspicion.is_dead)
    }

    /// The least `max_model_len` that any worker of the pool has ever had.
    pub(crate) fn shortest_limit(&self, pool: &str) -> u32 {
        self.pools
            .get(pool)
            .and_then(|pool| pool.shortest_limit)
            .unwrap_or(u32::MAX)
    }

    /// Whether `tokens` certainly fit every worker of the request's pools.
    pub(crate) fn all_fit(&self, request: &RequestFacts<'_>, tokens: u32) -> bool {
        request.pools().all(|pool| tokens <= self.shortest_limit(pool))
    }

    /// The prompt length for which a worker's context must suffice. An estimate excludes the shorter contexts only while a
    /// longer one is available. Otherwise an engine decides whether the prompt is too long.
    fn prompt_to_fit(&self, request: &RequestFacts<'_>) -> u32 {
        let unseen = request.media.map_or(0, |media| media.unseen_tokens);
        let likely = request.prompt_tokens.saturating_sub(unseen);
        let least = request.prompt_tokens - request.guessed_tokens();
        if least >= likely || self.all_fit(request, likely.saturating_add(1)) {
            return likely;
        }

        let mut states = request.pools().flat_map(|pool| self.states(self.pool(pool)));
        let has_long_context = states.any(|WorkerState { facts, .. }| {
            facts.healthy && !facts.draining && !(1..=likely).contains(&facts.max_model_len)
        });
        if has_long_context { likely } else { least }
    }

    /// Call when a worker's facts have changed.
    pub(crate) fn note_limit(&mut self, worker: WorkerId) {
        let with_pool = self.slot(worker).and_then(|slot| self.with_pool(slot));
        if let Some((state, pool)) = with_pool
            && (1..pool.shortest_limit.unwrap_or(u32::MAX)).contains(&state.facts.max_model_len)
        {
            pool.shortest_limit = Some(state.facts.max_model_len);
        }
    }
}

impl<'a> Requirements<'a> {
    pub(crate) fn of(fleet: &Fleet, request: &RequestFacts<'a>, health: PoolHealth) -> Self {
        let prompt = match request.longest_prompt {
            0 => fleet.prompt_to_fit(request),
            longest => longest,
        };
        let whole = prompt.saturating_add(request.max_output.max(1));
        let mut states = request.pools().flat_map(|pool| fleet.states(fleet.pool(pool)));
        // If the whole output fits no engine, any engine that fits the prompt may shorten the output or report the
        // error.
        let fits = states.any(|state| !(1..whole).contains(&state.facts.max_model_len));
        let mut excluded = Cow::Borrowed(request.excluded);
        if !excluded.is_sorted() {
            excluded.to_mut().sort_unstable();
        }
        Self {
            adapter: request.adapter,
            excluded,
            length: if fits { whole } else { prompt.saturating_add(1) },
            doubts_checks: health.doubts_checks,
            keeper: None,
            ignores_pause: request.ignores_pause,
            borrowing_tokens: 0,
        }
    }

    /// Why a worker can't serve the request in any state.
    #[inline]
    pub(super) fn mismatch(&self, facts: &WorkerFacts) -> Option<IneligibleReason> {
        let has_adapter = || facts.adapters.binary_search_by(|a| (**a).cmp(self.adapter)).is_ok();
        Some(match () {
            () if self.excluded.binary_search(&facts.worker).is_ok() => IneligibleReason::Excluded,
            () if !self.adapter.is_empty() && !has_adapter() => IneligibleReason::AdapterMissing,
            () if (1..self.length).contains(&facts.max_model_len) => IneligibleReason::TooLong,
            () => return None,
        })
    }

    /// Why a worker can't serve the request in any role.
    pub(crate) fn ineligible_reason(&self, now: Micros, state: &WorkerState, load: &Load) -> Option<IneligibleReason> {
        let facts = &state.facts;
        let progress = &state.progress;
        let mismatch = self.mismatch(facts);
        Some(match state.circuit_breaker.state(now) {
            _ if !facts.healthy => IneligibleReason::Unhealthy,
            _ if facts.asleep && !self.ignores_pause => IneligibleReason::Asleep,
            _ if facts.draining && self.keeper != Some(facts.worker) => IneligibleReason::Draining,
            _ if mismatch.is_some() => return mismatch,
            _ if (state.is_stalled(now) || progress.may_hang(now)) && !progress.is_trial_due(now) => {
                IneligibleReason::Stalled
            }
            _ if facts.fails_checks && !(self.doubts_checks && progress.is_recent(now)) => {
                IneligibleReason::FailsChecks
            }
            BreakerState::Open => IneligibleReason::BreakerOpen,
            BreakerState::Paused => IneligibleReason::Backpressure,
            _ if (1..=load.in_flight()).contains(&facts.max_in_flight) => IneligibleReason::AtLimit,
            _ if !state.lends_to(self.borrowing_tokens) => IneligibleReason::NotLent,
            BreakerState::Closed | BreakerState::Trial => return None,
        })
    }
}
