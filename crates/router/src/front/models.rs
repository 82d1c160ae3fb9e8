//! `GET /v1/models` and `GET /v1/models/{name}`: the model names that requests may use.

use http::{Response, StatusCode};
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::fleet::{Fleet, ModelRef};
use crate::pipeline::prepare::target_of;
use crate::proxy::response::{self, ResponseBody};

/// The list in OpenAI's format, with vLLM's `root`, `parent` and `max_model_len`.
pub(crate) fn list(fleet: &Fleet) -> Response<ResponseBody> {
    let cards: Vec<_> = fleet
        .names()
        .into_iter()
        .map(|(name, to)| card(fleet, name, to))
        .collect();
    response::json(StatusCode::OK, json!({"object": "list", "data": cards}).to_string())
}

/// One model of the list. `name` is as in the path.
pub(crate) fn get(fleet: &Fleet, name: &str) -> Response<ResponseBody> {
    // Names may contain slashes, which some clients encode.
    let name = name
        .replace("%2F", "/")
        .replace("%2f", "/")
        .replace("%3A", ":")
        .replace("%3a", ":");
    let found = fleet.names().into_iter().find(|(known, _)| *known == name);
    match (found, target_of(fleet, Some(&name))) {
        (Some((name, to)), _) => response::json(StatusCode::OK, card(fleet, name, to).to_string()),
        (None, Err(error)) => response::error(&error),
        (None, Ok(_)) => response::error(&ApiError::invalid(
            "invalid_value",
            "use a name that GET /v1/models lists",
        )),
    }
}

fn card(fleet: &Fleet, name: &str, to: &ModelRef) -> Value {
    let pool = &fleet.pools[to.pool];
    let base = pool.models.first().unwrap_or(&pool.name);
    json!({
        "id": name,
        "object": "model",
        "created": 0,
        "owned_by": "cairn",
        "root": to.adapter.as_ref().unwrap_or(base),
        "parent": to.adapter.as_ref().map(|_| base),
        "max_model_len": pool.max_model_len,
    })
}
