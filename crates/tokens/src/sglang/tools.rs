//! The tools that SGLang shows to the model, with the fields and the order of SGLang's request objects.

use super::{schema, to_jinja};
use crate::error::ChatError;
use crate::items::{NO_ITEMS, Shape};
use crate::request::{ChatRequest, ChatRules, SglangRelease, invalid};
use crate::small_map::mapping;
use minijinja::Value as Jinja;
use serde_json::{Map, Value as Json};

/// The tools that the model sees: none if `tool_choice` is `none`, and only the named tool if `tool_choice` names a
/// function.
pub(super) fn shown(request: &ChatRequest<'_>, release: SglangRelease) -> Result<Option<Vec<Jinja>>, ChatError> {
    let tools = request.tools.unwrap_or(&NO_ITEMS);
    if tools.count() == 0 || request.forbids_tools() {
        return Ok(None);
    }
    let named = match request.tool_choice {
        Some(Json::Object(choice)) => Some(&choice.get("function").unwrap_or(&Json::Null)["name"]),
        _ => None,
    };
    let shown = tools
        .iter()
        .filter(|tool| named.is_none_or(|name| tool.json["function"]["name"] == *name));
    let keeps_schema = request.keeps_schemas;
    let shape = Shape::Tool {
        rules: ChatRules::Sglang(release),
        keeps_schema,
    };
    let shown = shown
        .map(|tool| tool.form(shape, |json| read(json, release, keeps_schema)))
        .collect::<Result<Vec<_>, _>>()?;
    if shown.is_empty() {
        return Err(invalid("tool_choice", "names a function that isn't among the tools"));
    }
    Ok(Some(shown))
}

/// A tool as passed to the template.
pub(super) fn read(tool: &Json, release: SglangRelease, keeps_schema: bool) -> Result<Jinja, ChatError> {
    let function = tool.get("function").and_then(Json::as_object);
    let function = function.ok_or_else(|| invalid("tools", "every tool must be an object with a function object"))?;
    if !function.get("name").is_some_and(Json::is_string) {
        return Err(invalid("tools", "every function must have a name, as a string"));
    }

    let outer = tool.get("defer_loading").filter(|v| !v.is_null());
    let always = [
        ("type", tool.get("type").map_or_else(|| "function".into(), to_jinja)),
        ("function", function_fields(function, outer, release, keeps_schema)?),
    ];
    let defer_loading = outer
        .map(to_jinja)
        .or_else(|| (release < SglangRelease::V1_0).then(|| ().into()));
    let defer_loading = defer_loading.map(|value| ("defer_loading", value));
    Ok(mapping(always.into_iter().chain(defer_loading)))
}

/// Only the function of a tool from [`read`].
pub(super) fn bare(tool: &Jinja) -> Jinja {
    tool.get_attr("function").unwrap_or_default()
}

/// The known fields in the client's order, then the omitted fields. `strict` and `defer_loading` appear only if set.
fn function_fields(
    function: &Map<String, Json>,
    outer_defer: Option<&Json>,
    release: SglangRelease,
    keeps_schema: bool,
) -> Result<Jinja, ChatError> {
    let set = |name: &str| function.get(name).filter(|v| !v.is_null());
    let parameters = match set("parameters") {
        Some(sent) if keeps_schema => to_jinja(sent),
        Some(sent) => to_jinja(&schema::validated(sent, release)?),
        None => ().into(),
    };
    let or_null = |value: Option<&Json>| value.map_or_else(|| ().into(), to_jinja);
    let mut fields: Vec<(&str, Jinja)> = vec![
        ("description", or_null(set("description"))),
        ("name", or_null(set("name"))),
        ("parameters", parameters),
    ];
    fields.extend(set("strict").map(|v| ("strict", to_jinja(v))));
    fields.extend(
        set("defer_loading")
            .or(outer_defer)
            .map(|v| ("defer_loading", to_jinja(v))),
    );
    let place = |name: &str| function.keys().position(|key| key == name).unwrap_or(usize::MAX);
    fields.sort_by_key(|(name, _)| place(name));
    Ok(mapping(fields))
}
