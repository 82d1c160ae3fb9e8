//! How much a request wants the model to reason.

use crate::error::ChatError;
use crate::request::{ChatRequest, SglangRelease, invalid};
use serde_json::Value as Json;

/// Levels that a request may name. SGLang also accepts numbers.
const LEVELS: [&str; 8] = ["none", "minimal", "low", "medium", "high", "xhigh", "ultra", "max"];
/// Another name for `none`. Releases before 1.0.1 refuse the request.
const OFF: &str = "off";

/// The reasoning options of a request.
#[derive(Default)]
pub(super) struct Effort {
    /// The template's `reasoning_effort`.
    pub level: Option<Json>,
    /// Whether reasoning is switched on or off; `None` leaves that to the template.
    pub thinking: Option<bool>,
}

/// Reads `reasoning_effort`, the objects `reasoning` and `thinking`, and the effort among the template's arguments.
pub(super) fn of(request: &ChatRequest<'_>, release: SglangRelease) -> Result<Effort, ChatError> {
    let mut out = Effort {
        level: request.reasoning_effort.cloned(),
        thinking: None,
    };
    if let Some(reasoning) = request.reasoning.and_then(Json::as_object) {
        let set = |name: &str| reasoning.get(name).filter(|v| !v.is_null());
        if let Some(effort) = set("effort").or_else(|| set("reasoning_effort")) {
            out.level = Some(level_of("reasoning", effort)?);
        }
        if set("enabled").or_else(|| reasoning.get("enable")).is_some_and(is_on) {
            out.thinking = Some(true);
        }
    }
    let thinking = request
        .thinking
        .filter(|thinking| thinking.is_object() && release >= SglangRelease::V1_0);
    if let Some(effort) = thinking
        .map(|thinking| &thinking["effort"])
        .filter(|effort| !effort.is_null())
    {
        out.level = Some(level_of("thinking", effort)?);
    }
    if let Some(level) = &mut out.level {
        if level == OFF {
            *level = "none".into();
        }
        out.thinking = Some(level != "none");
    }
    match thinking.map(|thinking| &thinking["type"]) {
        None => {}
        Some(Json::Null) => out.thinking = out.thinking.or(Some(true)),
        Some(kind) => out.thinking = Some(kind != "disabled"),
    }
    let among_arguments = request.chat_template_kwargs.and_then(|own| own.get("reasoning_effort"));
    if let Some(level) = among_arguments.filter(|level| !level.is_null()) {
        out.level = Some(level.clone());
    }
    Ok(out)
}

/// The level or number that the effort in this field names.
fn level_of(field: &'static str, effort: &Json) -> Result<Json, ChatError> {
    let number = match effort {
        Json::String(level) if level == OFF || LEVELS.contains(&level.as_str()) => return Ok(effort.clone()),
        Json::String(number) => number.trim().parse::<f64>().ok(),
        Json::Number(number) => number.as_f64(),
        Json::Null | Json::Bool(_) | Json::Array(_) | Json::Object(_) => None,
    };
    number
        .map(Json::from)
        .ok_or_else(|| invalid(field, "has an unknown effort"))
}

fn is_on(value: &Json) -> bool {
    match value {
        Json::Bool(on) => *on,
        Json::String(text) => ["1", "true", "yes", "y", "on"].contains(&text.trim().to_lowercase().as_str()),
        Json::Number(number) => number.as_f64() != Some(0.0),
        Json::Null => false,
        Json::Array(list) => !list.is_empty(),
        Json::Object(object) => !object.is_empty(),
    }
}
