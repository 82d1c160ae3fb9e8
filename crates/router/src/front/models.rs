//! `GET /v1/models` and `GET /v1/models/{name}`: the model names that a client's requests may use.

use http::{HeaderMap, Response, StatusCode};
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::alias_patterns::is_pattern;
use crate::fleet::names::Meaning;
use crate::fleet::pool::Pool;
use crate::pipeline::prepare::Preparer;
use crate::pipeline::prepare::engine_key::invalid_key;
use crate::pipeline::prepare::permission::not_allowed;
use crate::proxy::response::{self, ResponseBody};

/// The list, or the model in `path`. A client sees the models that it could use.
///
/// `approvers` are the ids of the other routers that serve this client; `None` for a gateway's clients, which need none.
pub(crate) fn serve(
    preparer: &Preparer,
    path: &str,
    headers: &HeaderMap,
    approvers: Option<&[u64]>,
) -> Response<ResponseBody> {
    match describe(preparer, path, headers, approvers) {
        Ok(body) => response::json(StatusCode::OK, body.to_string()),
        Err(error) => response::error(&error),
    }
}

/// The name in the path of one model.
pub(crate) fn name_in(path: &str) -> Option<String> {
    // Names may contain slashes, which some clients encode.
    let path = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
    path.strip_prefix("/v1/models/").map(str::to_owned)
}

pub(super) fn describe(
    preparer: &Preparer,
    path: &str,
    headers: &HeaderMap,
    approvers: Option<&[u64]>,
) -> Result<Value, ApiError> {
    let sections = preparer.cluster.live.sections();
    let fleet = preparer.cluster.fleet();
    let visible = preparer.tenants.visible_models(headers)?;

    let admission = |pool: Option<&Pool>| match preparer.key_checker_of(pool).zip(approvers) {
        Some((router, approvers)) if approvers.contains(&router.id()) => Ok(()),
        Some((router, _)) if router.failure().is_some() => Err(ApiError::bad_gateway(
            "pass_through_failed",
            "the router behind this one has failed, so it can't check the API key; retry the request",
        )),
        Some(_) => Err(invalid_key(
            "the router behind this one hasn't accepted the API key; send a key that it accepts for chats",
        )),
        None => {
            preparer.check_engine_key(headers)?;
            pool.map_or(Ok(()), |pool| preparer.check_key_of_pool(headers, pool))
        }
    };
    if fleet.pools.iter().all(|pool| admission(Some(pool)).is_err()) {
        admission(fleet.pools.first().map(AsRef::as_ref))?;
    }
    let is_visible = |meaning: &Meaning<'_>| {
        admission(fleet.pool(meaning.pools[0]).map(AsRef::as_ref)).is_ok()
            && visible.as_ref().is_none_or(|models| fleet.permits(models, meaning))
    };

    let mut names = fleet.names();
    if sections.queue.wait_for_engine_ms > 0 {
        // A model that is scaled to zero starts only if clients can still select it.
        let configured = sections
            .pools
            .iter()
            .flat_map(|pool| pool.adapters.iter().chain([&pool.name]));
        let aliases = fleet.aliases.keys().filter(|alias| !is_pattern(alias));
        names.extend(configured.chain(aliases).map(String::as_str));
    }
    let name = name_in(path);
    let Some(name) = name.as_deref() else {
        let card_of = |name| Some(card(&fleet, name, &fleet.meaning(name).filter(is_visible)?));
        return Ok(json!({"object": "list", "data": Vec::from_iter(names.into_iter().filter_map(card_of))}));
    };
    match fleet.meaning(name) {
        Some(meaning) if !is_visible(&meaning) => Err(not_allowed()),
        Some(meaning) if names.contains(name) => Ok(card(&fleet, name, &meaning)),
        Some(_) | None => {
            fleet.target_of(Some(name))?;
            Err(ApiError::invalid(
                "invalid_value",
                "use a name that GET /v1/models lists",
            ))
        }
    }
}

/// A model in OpenAI's format, with vLLM's `root`, `parent` and `max_model_len`.
fn card(fleet: &Fleet, name: &str, meaning: &Meaning<'_>) -> Value {
    let pool = fleet.pool(meaning.pools[0]);
    let base = pool
        .and_then(|pool| pool.models.first())
        .map_or(meaning.pools[0], String::as_str);
    let has_several = pool.is_some_and(|pool| pool.has_several_models);
    let base = if has_several {
        meaning.name.unwrap_or(base)
    } else {
        base
    };
    json!({
        "id": name,
        "object": "model",
        "created": 0,
        "owned_by": "cairn",
        "root": meaning.adapter.unwrap_or(base),
        "parent": meaning.adapter.map(|_| base),
        "max_model_len": pool.and_then(|pool| pool.max_model_len),
    })
}
