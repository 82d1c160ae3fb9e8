//! The tools that SGLang shows to the model, with the fields and the order of SGLang's request objects.

use crate::error::ChatError;
use crate::messages::to_jinja;
use crate::request::{ChatRequest, invalid};
use crate::small_map::mapping;
use minijinja::Value as Jinja;
use serde_json::{Map, Value as Json};
use std::collections::HashSet;

/// Types that a JSON schema may name.
const STANDARD_TYPES: [&str; 7] = ["null", "boolean", "object", "array", "number", "string", "integer"];

/// Types of databases and programming languages, by the standard type that SGLang shows instead.
const OTHER_TYPES: [(&str, &[&str]); 6] = [
    (
        "string",
        &[
            "str",
            "text",
            "varchar",
            "char",
            "enum",
            "uuid",
            "date",
            "datetime",
            "time",
            "timestamp",
            "binary",
            "blob",
            "bytea",
            "bytes",
            "varbinary",
        ],
    ),
    ("boolean", &["bool"]),
    ("integer", &["bigint", "smallint", "tinyint"]),
    ("number", &["double", "decimal", "real", "numeric"]),
    ("array", &["arr", "tuple", "set"]),
    ("object", &["map"]),
];

/// Starts of type names with a size or a parameter, such as `int32` and `list[str]`.
const TYPE_STARTS: [(&str, &[&str]); 4] = [
    ("integer", &["int", "uint", "long", "short", "unsigned"]),
    ("number", &["num", "float"]),
    ("array", &["list"]),
    ("object", &["dict"]),
];

/// Deepest schema that is read. SGLang rejects schemas that exceed Python's recursion limit.
const DEPTH_MAX: usize = 128;

/// A tool as passed to the template.
pub(super) struct Tool {
    kind: Jinja,
    function: Jinja,
    defer_loading: Jinja,
}

/// The tools that the model sees: none if `tool_choice` is `none`, and only the named tool if `tool_choice` names a
/// function.
pub(super) fn shown(request: &ChatRequest<'_>) -> Result<Option<Vec<Tool>>, ChatError> {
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
    let shown = shown.map(Tool::read).collect::<Result<Vec<_>, _>>()?;
    if shown.is_empty() {
        return Err(invalid("tool_choice", "names a function that isn't among the tools"));
    }
    Ok(Some(shown))
}

impl Tool {
    pub(super) fn read(tool: &Json) -> Result<Self, ChatError> {
        let function = tool.get("function").and_then(Json::as_object);
        let function =
            function.ok_or_else(|| invalid("tools", "every tool must be an object with a function object"))?;
        if !function.get("name").is_some_and(Json::is_string) {
            return Err(invalid("tools", "every function must have a name, as a string"));
        }
        let outer = tool.get("defer_loading").filter(|v| !v.is_null());
        Ok(Self {
            kind: tool.get("type").map_or_else(|| "function".into(), to_jinja),
            function: function_fields(function, outer)?,
            defer_loading: outer.map_or_else(|| ().into(), to_jinja),
        })
    }

    /// The tool, or only its function if `bare` is set.
    pub(super) fn to_jinja(&self, bare: bool) -> Jinja {
        if bare {
            return self.function.clone();
        }
        mapping([
            ("type", self.kind.clone()),
            ("function", self.function.clone()),
            ("defer_loading", self.defer_loading.clone()),
        ])
    }
}

/// The known fields in the client's order, then the omitted fields. `strict` and `defer_loading` appear only if set.
fn function_fields(function: &Map<String, Json>, outer_defer: Option<&Json>) -> Result<Jinja, ChatError> {
    let set = |name: &str| function.get(name).filter(|v| !v.is_null());
    let parameters = match set("parameters") {
        Some(schema) => {
            let mut schema = schema.clone();
            use_standard_types(&mut schema, DEPTH_MAX)?;
            to_jinja(&schema)
        }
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

/// Replaces the types of databases and programming languages in a schema.
fn use_standard_types(schema: &mut Json, depth: usize) -> Result<(), ChatError> {
    if depth == 0 {
        return Err(invalid("tools", "a function's parameters are nested too deeply"));
    }
    let object = match schema {
        Json::Array(items) => {
            return items
                .iter_mut()
                .try_for_each(|item| use_standard_types(item, depth - 1));
        }
        Json::Object(object) => object,
        _ => return Ok(()),
    };
    match object.get_mut("type") {
        Some(Json::String(name)) => *name = standard_type(name),
        Some(Json::Array(names)) => {
            let mut known = HashSet::new();
            names.retain_mut(|name| match name {
                Json::String(name) => {
                    *name = standard_type(name);
                    known.insert(name.clone())
                }
                _ => true,
            });
        }
        _ => {}
    }
    for (key, value) in object.iter_mut() {
        match (key.as_str(), value) {
            (
                "properties" | "patternProperties" | "$defs" | "definitions" | "dependentSchemas",
                Json::Object(named),
            ) => {
                named
                    .values_mut()
                    .try_for_each(|schema| use_standard_types(schema, depth - 1))?;
            }
            ("anyOf" | "oneOf" | "allOf" | "prefixItems", Json::Array(schemas)) => {
                schemas
                    .iter_mut()
                    .try_for_each(|schema| use_standard_types(schema, depth - 1))?;
            }
            (
                "items"
                | "additionalProperties"
                | "not"
                | "if"
                | "then"
                | "else"
                | "contains"
                | "propertyNames"
                | "unevaluatedItems"
                | "unevaluatedProperties",
                schema,
            ) => use_standard_types(schema, depth - 1)?,
            _ => {}
        }
    }
    Ok(())
}

fn standard_type(name: &str) -> String {
    if STANDARD_TYPES.contains(&name) {
        return name.to_owned();
    }
    let base = name.split('(').next().unwrap_or_default().trim().to_lowercase();
    if STANDARD_TYPES.contains(&base.as_str()) {
        return base;
    }
    let alias = OTHER_TYPES.iter().find(|(_, names)| names.contains(&base.as_str()));
    let starts = |start: &str| {
        let rest = base.strip_prefix(start);
        rest.is_some_and(|rest| {
            rest.is_empty() || rest.starts_with(|c: char| c.is_ascii_digit() || "[<( \t".contains(c))
        })
    };
    let by_start = || {
        TYPE_STARTS
            .iter()
            .find(|(_, names)| names.iter().any(|start| starts(start)))
    };
    alias
        .map(|(standard, _)| *standard)
        .or_else(|| by_start().map(|(standard, _)| *standard))
        .unwrap_or(name)
        .to_owned()
}
