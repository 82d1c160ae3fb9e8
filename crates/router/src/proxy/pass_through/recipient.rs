//! Whose turn a request is: the other router's or Cairn's.

use std::sync::Arc;

use crate::fleet::Fleet;
use crate::fleet::other_routers::OtherRouter;
use crate::fleet::pool::Pool;
use crate::pipeline::choose::policies::{is_behind_other_router, passes_through};
use crate::pipeline::prepare::{Parsed, Preparer, RequestHead};

/// A request's pool, also while the pool has no engine.
pub(super) fn pool_of<'a>(parsed: &Parsed, fleet: &'a Fleet) -> Option<&'a Arc<Pool>> {
    let tag = if parsed.model.is_none() {
        parsed.stored.and_then(|stored| stored.engine)
    } else {
        None
    };
    let holder = tag.and_then(|tag| fleet.workers().find(|(_, worker)| worker.engine.tag == tag));
    match (holder, parsed.target(fleet)) {
        (Some((pool, _)), _) => Some(pool),
        (None, Ok(target)) => Some(target.pool),
        (None, Err(error)) => fleet.pool(&error.pool?),
    }
}

/// Whether the trial, the policy or a stored response gives a request to the other router.
pub(super) fn is_other_routers_turn(preparer: &Preparer, pool: &Pool, parsed: &Parsed) -> bool {
    let in_trial = parsed.trial.as_ref().and_then(|trial| trial.passes_through());
    let by_policy = in_trial.unwrap_or_else(|| passes_through(&preparer.config, pool));
    // A stored response stays with the originating router, and only Cairn's ids name an engine.
    let passes = parsed.stored.map_or(by_policy, |stored| stored.engine.is_none()) && refusal(parsed).is_none();
    if let Some(trial) = parsed.trial.as_ref()
        && passes != by_policy
    {
        trial.cross_over();
    }
    passes
}

/// Why a request must not pass through: the other router could serve another model than the one that Cairn has checked.
pub(super) fn refusal(parsed: &Parsed) -> Option<&'static str> {
    if parsed.pattern.is_some() {
        Some(
            "this name stands for a model that the router behind this one hasn't approved for this API key; send a name that GET /v1/models lists",
        )
    } else if parsed.may_evade_limit() {
        Some(
            "this API key is limited to some models, so the other router gets only requests that name their model in a JSON body",
        )
    } else {
        None
    }
}

/// Whether the other router is in charge of all pools, and so has a complete list of models.
pub(super) fn has_all_pools(preparer: &Preparer, fleet: &Fleet) -> bool {
    fleet
        .pools
        .iter()
        .all(|pool| is_behind_other_router(&preparer.config, Some(pool)))
}

/// Whether a client's request without a pool may pass through. Cairn can't know which model the other router has behind an
/// unknown name or path, so a limited tenant must have that very name.
pub(super) fn may_use_the_rest(
    preparer: &Preparer,
    fleet: &Fleet,
    head: &RequestHead,
    parsed: Option<&Parsed>,
) -> bool {
    let is_allowed = |models: &[String]| {
        let name = parsed.and_then(|parsed| parsed.model.as_ref());
        name.is_some_and(|name| {
            models.contains(name) || fleet.meaning(name).is_some_and(|wants| fleet.permits(models, &wants))
        })
    };
    let found = preparer.tenants.salt(&head.headers, None);
    found.is_ok_and(|(_, tenant)| tenant.is_none_or(|tenant| tenant.models.as_deref().is_none_or(is_allowed)))
}

/// The router for requests without a pool. That router may know a model, a path or a body that Cairn doesn't.
pub(super) fn of_the_rest<'a>(preparer: &'a Preparer, fleet: &Fleet) -> Option<&'a Arc<OtherRouter>> {
    let config = &preparer.config;
    let only = fleet.only_pool();
    let is_behind = is_behind_other_router(config, only.map(AsRef::as_ref))
        || (!fleet.pools.is_empty() && has_all_pools(preparer, fleet));
    // Otherwise nobody would check a tenant's key.
    let is_checked = !preparer.tenants.are_required() || preparer.other_router_checks_keys();
    let router = preparer.cluster.other_routers.of(only.map(AsRef::as_ref));
    if is_behind && is_checked { router } else { None }
}
