//! Keeps a request from the other router if any engine that it may choose could answer wrongly, or share the cached prompt.

use super::request::{Known, PassedSalt, admit_author, may_reach_an_engine};
use crate::api::Endpoint;
use crate::body::{ScannedBody, form};
use crate::config::{IgnoredSalt, PoolConfig};
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::salts::SaltNeed;
use crate::fleet::target::Target;
use crate::pipeline::admit::body_memory::HeldBody;
use crate::pipeline::prepare::salt_need::has_salt;
use crate::pipeline::prepare::{Preparer, RequestHead, scan};

/// Returns the salt that the request needs.
pub(super) fn check(
    preparer: &Preparer,
    fleet: &Fleet,
    head: &RequestHead,
    known: Known<'_>,
) -> Result<PassedSalt, ApiError> {
    let Known { body, parsed, pool } = known;
    if let Some((tenant, names)) = parsed.tenant.as_ref().zip(parsed.own_names.as_ref()) {
        admit_author(preparer, head, (tenant, &parsed.salt), names)?;
    }
    // A pool without engines has no target.
    let target = parsed.target(fleet).ok();
    let Some(target) = target.or_else(|| fleet.pool(&pool.name).map(Target::base)) else {
        return Ok(PassedSalt::default());
    };
    let need = preparer.salt_need(fleet, &target, head, body, parsed)?;
    target.pools().try_for_each(|pool| need.admit_all(pool))?;
    let guard = target.pools().find_map(|pool| {
        let mut doubted = need.doubted(pool).iter();
        doubted.find_map(|worker| need.guard(pool, worker))
    });
    Ok(PassedSalt {
        need,
        of_workers: need.for_any(&target, &parsed.salt),
        guard,
    })
}

/// A request gets no salt if only the other router can read its model, its path or its body. It may reach any server.
pub(super) fn check_unknown(
    preparer: &Preparer,
    fleet: &Fleet,
    head: &RequestHead,
    held: &HeldBody,
    model: Option<&str>,
) -> Result<(), ApiError> {
    let (_, tenant) = preparer.tenants.salt(&head.headers, None)?;
    let has_own_salts = fleet.pools.iter().any(|pool| pool.has_own_salts());
    if tenant.is_none() && !has_own_salts {
        return Ok(());
    }

    let path = head.uri.path();
    let body = scan(head, &held.bytes).unwrap_or_else(|_| ScannedBody::opaque(held.bytes.clone()));
    let caches_kv = SaltNeed::at(Endpoint::Other, &head.method, path).caches_kv();
    if held.bytes.is_empty() || !caches_kv || !may_reach_an_engine(path, &body) {
        return Ok(());
    }

    let in_body = || body.value("model").as_str().map(str::to_owned);
    let model = model.map(str::to_owned).or_else(in_body);
    let model = model.or_else(|| form::field(&head.headers, &held.bytes, "model"));
    let accepts = |section: &PoolConfig| section.ignored_salt == IgnoredSalt::Accept;
    let in_force = preparer.cluster.live.sections();
    let mut sections = in_force.pools.iter();
    let is_accepted = match &model {
        Some(name) => sections.any(|section| section.name == *name && accepts(section)),
        None => !fleet.pools.is_empty() && fleet.pools.iter().all(|pool| accepts(&pool.settings)),
    };

    // Such a section for a model that no engine serves says that the model is hosted elsewhere.
    let is_elsewhere = is_accepted && model.as_ref().is_some_and(|name| fleet.model(name).is_none());
    if has_own_salts && !is_elsewhere {
        let message = "Cairn can't read this model, path or body, so it can't add the salt that keeps the engines from the KV blocks of \
                       other weights. Use a model and a path that Cairn knows. The operator can add the name to `aliases`, or, for a \
                       model on other servers, set ignored_salt = \"accept\" under a [[pool]] with its name";
        return Err(ApiError::invalid("salt_ignored", message));
    }

    let Some(tenant) = tenant else { return Ok(()) };
    let grants = |models: &[String]| model.as_ref().is_some_and(|name| models.contains(name));
    if !has_salt(&body) && !preparer.tenants.has_rival(&tenant, grants) {
        return Ok(());
    }
    if is_accepted {
        return Ok(());
    }
    if fleet.has_unknown() {
        let message = "the router doesn't know yet which models the engines serve; retry the request";
        return Err(ApiError::unavailable("starting", message));
    }
    let message = "Cairn can't read this model, path or body, so nothing keeps the cached prompt from other tenants. Use a \
                   model and a path that Cairn knows, or have the operator set ignored_salt = \"accept\" under a [[pool]] with the model's name";
    Err(ApiError::invalid("salt_ignored", message))
}
