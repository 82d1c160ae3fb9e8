//! The tools that SGLang shows to the model, with the fields and the order of SGLang's request objects.

use super::{schema, to_jinja};
use crate::error::ChatError;
use crate::request::{ChatRequest, SglangRelease, invalid};
use crate::small_map::mapping;
use minijinja::Value as Jinja;
use serde_json::{Map, Value as Json};

/// A tool as passed to the template.
pub(super) struct Tool {
    kind: Jinja,
    function: Jinja,
    /// `None` if the template doesn't get the field.
    defer_loading: Option<Jinja>,
}

/// The tools that the model sees: none if `tool_choice` is `none`, and only the named tool if `tool_choice` names a
/// function.
pub(super) fn shown(request: &ChatRequest<'_>, release: SglangRelease) -> Result<Option<Vec<Tool>>, ChatError> {
    let tools = request.tools.unwrap_or_default();
    if tools.is_empty() || request.forbids_tools() {
        return Ok(None);
    }
    let named = match request.tool_choice {
        Some(Json::Object(choice)) => Some(&choice.get("function").unwrap_or(&Json::Null)["name"]),
        _ => None,
    };
    let shown = tools
        .iter()
        .filter(|tool| named.is_none_or(|name| tool["function"]["name"] == *name));
    let shown = shown
        .map(|tool| Tool::read(tool, release, request.keeps_schemas))
        .collect::<Result<Vec<_>, _>>()?;
    if shown.is_empty() {
        return Err(invalid("tool_choice", "names a function that isn't among the tools"));
    }
    Ok(Some(shown))
}

impl Tool {
    pub(super) fn read(tool: &Json, release: SglangRelease, keeps_schema: bool) -> Result<Self, ChatError> {
        let function = tool.get("function").and_then(Json::as_object);
        let function =
            function.ok_or_else(|| invalid("tools", "every tool must be an object with a function object"))?;
        if !function.get("name").is_some_and(Json::is_string) {
            return Err(invalid("tools", "every function must have a name, as a string"));
        }
        let outer = tool.get("defer_loading").filter(|v| !v.is_null());
        Ok(Self {
            kind: tool.get("type").map_or_else(|| "function".into(), to_jinja),
            function: function_fields(function, outer, release, keeps_schema)?,
            defer_loading: outer
                .map(to_jinja)
                .or_else(|| (release < SglangRelease::V1_0).then(|| ().into())),
        })
    }

    /// The tool, or only its function if `bare` is set.
    pub(super) fn to_jinja(&self, bare: bool) -> Jinja {
        if bare {
            return self.function.clone();
        }
        let always = [("type", self.kind.clone()), ("function", self.function.clone())];
        let defer_loading = self.defer_loading.clone().map(|value| ("defer_loading", value));
        mapping(always.into_iter().chain(defer_loading))
    }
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
