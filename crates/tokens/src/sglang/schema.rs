//! What SGLang changes in the JSON schema of a function's parameters while it validates a chat.

use super::definitions::{DEFINITIONS, NAMED_PARTS, PARTS, hoist};
use crate::error::ChatError;
use crate::request::{SglangRelease, invalid};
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

/// The schema that the template sees.
pub(super) fn validated(schema: &Json, release: SglangRelease) -> Result<Json, ChatError> {
    let mut shown = schema.clone();
    let mut has_buried_definitions = false;
    visit(&mut shown, DEPTH_MAX, &mut |part| {
        use_standard_types(part);
        has_buried_definitions |= DEFINITIONS
            .iter()
            .any(|name| part.contains_key(*name) && schema.get(name).is_none());
    })?;
    if has_buried_definitions && shown.is_object() && release >= SglangRelease::V1_0 {
        hoist(&mut shown)?;
    }
    Ok(shown)
}

/// Whether SGLang may show this schema in another form in a chat than at `/v1/responses`, where nothing changes it.
#[must_use]
pub fn rewrites_schema(schema: &Json, release: SglangRelease) -> bool {
    !validated(schema, release).is_ok_and(|shown| shown == *schema)
}

/// Replaces the types of databases and programming languages.
fn use_standard_types(schema: &mut Map<String, Json>) {
    match schema.get_mut("type") {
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
}

/// Calls `change` for a schema and for each schema in it.
fn visit(schema: &mut Json, depth: usize, change: &mut impl FnMut(&mut Map<String, Json>)) -> Result<(), ChatError> {
    if depth == 0 {
        return Err(invalid("tools", "a function's parameters are nested too deeply"));
    }
    let object = match schema {
        Json::Array(items) => {
            return items.iter_mut().try_for_each(|item| visit(item, depth - 1, change));
        }
        Json::Object(object) => object,
        _ => return Ok(()),
    };
    change(object);
    for (key, value) in object.iter_mut() {
        let key = key.as_str();
        if PARTS.contains(&key) {
            visit(value, depth - 1, change)?;
        } else if let Json::Object(named) = value
            && (NAMED_PARTS.contains(&key) || DEFINITIONS.contains(&key))
        {
            for schema in named.values_mut() {
                visit(schema, depth - 1, change)?;
            }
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
