//! Which workers can serve a request.

use cairn_index::WorkerId;

use super::Routing;
use crate::choice::selection::is_last_resort;
use crate::fleet::{Fleet, WorkerState};
use crate::ids::Slot;
use crate::queue::line::Needs;
use crate::{BreakerState, IneligibleReason, Load, Micros, RequestFacts};

impl Routing {
    /// What a waiting request needs of a worker. Requests that the same workers can serve have equal needs.
    pub(super) fn needs_of(&self, request: &RequestFacts<'_>, begins: bool) -> Needs {
        let slots = self.fleet.slots_for(request);
        let length = Requirements::of(&self.fleet, &slots, request).length;
        let limits = slots
            .iter()
            .filter_map(|slot| Some(self.fleet.get(*slot)?.facts.max_model_len));
        Needs {
            adapter: request.adapter.to_owned(),
            other_pools: request.other_pools.to_vec(),
            excluded: request.excluded.to_vec(),
            length: limits
                .filter(|limit| (1..length).contains(limit))
                .max()
                .map_or(0, |limit| limit + 1),
            may_split: request.may_split,
            begins,
        }
    }

    /// The workers among which a decision would choose now: the eligible ones, or else the last resorts.
    pub(super) fn suitable(&self, now: Micros, pool: &str, needs: &Needs) -> Vec<Slot> {
        let request = RequestFacts {
            pool,
            other_pools: &needs.other_pools,
            adapter: &needs.adapter,
            excluded: &needs.excluded,
            ..RequestFacts::default()
        };
        let slots = self.fleet.slots_for(&request);
        let requirements = Requirements {
            length: needs.length,
            doubts_checks: self.fleet.doubts_checks(&slots),
            keeper: None,
        };
        let (mut eligible, mut last_resorts) = (Vec::new(), Vec::new());
        for &slot in &*slots {
            let Some(state) = self.fleet.get(slot) else { continue };
            match ineligible_reason(now, state, &request, &requirements, &self.ledger.load(now, slot)) {
                None => eligible.push(slot),
                Some(reason) if is_last_resort(reason) && self.parts_of(slot, false).0 => last_resorts.push(slot),
                Some(_) => {}
            }
        }
        let parts = eligible.iter().map(|slot| self.parts_of(*slot, needs.may_split));
        match parts.fold((false, false), |any, parts| (any.0 || parts.0, any.1 || parts.1)) {
            (true, true) => eligible,
            _ => last_resorts,
        }
    }
}

/// What a worker needs to serve a request, as far as that depends on the other workers.
pub(super) struct Requirements {
    /// Its `max_model_len` must be at least this.
    length: u32,
    /// Whether progress counts in place of health checks.
    doubts_checks: bool,
    /// The draining worker that may serve it, because its conversation is there.
    pub(super) keeper: Option<WorkerId>,
}

impl Requirements {
    pub(super) fn of(fleet: &Fleet, slots: &[Slot], request: &RequestFacts<'_>) -> Self {
        let prompt = match request.longest_prompt {
            0 => request.prompt_tokens,
            longest => longest,
        };
        let whole = prompt.saturating_add(request.max_output.max(1));
        let mut states = slots.iter().filter_map(|slot| fleet.get(*slot));
        // If no engine has room for the whole output, any that has room for the prompt may shorten it or name the error.
        let fits = states.any(|state| !(1..whole).contains(&state.facts.max_model_len));
        Self {
            length: if fits { whole } else { prompt.saturating_add(1) },
            doubts_checks: fleet.doubts_checks(slots),
            keeper: None,
        }
    }
}

/// Why a worker can't serve the request in any role.
pub(super) fn ineligible_reason(
    now: Micros,
    state: &WorkerState,
    request: &RequestFacts<'_>,
    needs: &Requirements,
    load: &Load,
) -> Option<IneligibleReason> {
    let facts = &state.facts;
    if !facts.healthy {
        return Some(IneligibleReason::Unhealthy);
    }
    if facts.asleep {
        return Some(IneligibleReason::Asleep);
    }
    if facts.draining && needs.keeper != Some(facts.worker) {
        return Some(IneligibleReason::Draining);
    }
    if request.excluded.contains(&facts.worker) {
        return Some(IneligibleReason::Excluded);
    }
    if !request.adapter.is_empty()
        && facts
            .adapters
            .binary_search_by(|a| a.as_str().cmp(request.adapter))
            .is_err()
    {
        return Some(IneligibleReason::AdapterMissing);
    }
    if (1..needs.length).contains(&facts.max_model_len) {
        return Some(IneligibleReason::TooLong);
    }
    if state.is_stalled(now) && !state.progress.is_trial_due(now) {
        return Some(IneligibleReason::Stalled);
    }
    if facts.fails_checks && !(needs.doubts_checks && state.progress.is_recent(now)) {
        return Some(IneligibleReason::FailsChecks);
    }
    match state.circuit_breaker.state(now) {
        BreakerState::Open => return Some(IneligibleReason::BreakerOpen),
        BreakerState::Paused => return Some(IneligibleReason::Backpressure),
        BreakerState::Closed | BreakerState::Trial => {}
    }
    (facts.max_in_flight > 0 && load.in_flight() >= facts.max_in_flight).then_some(IneligibleReason::AtLimit)
}
