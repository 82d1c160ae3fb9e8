//! Writes JSON schemas as TypeScript types, as the Harmony format shows a function's parameters.

use crate::error::ChatError;
use crate::request::invalid;
use serde_json::{Map, Value as Json};
use std::collections::HashSet;

/// Deepest schema that is written.
const DEPTH_MAX: usize = 64;

/// The type that a schema describes.
pub(super) fn typescript(schema: &Json) -> Result<String, ChatError> {
    write_type(schema, "", DEPTH_MAX)
}

fn write_type(schema: &Json, indent: &str, depth: usize) -> Result<String, ChatError> {
    if depth == 0 {
        return Err(invalid("tools", "a function's parameters are nested too deeply"));
    }
    if let Some(variants) = schema["oneOf"].as_array() {
        return write_variants(variants, indent, depth);
    }
    if let Some(types) = schema["type"].as_array() {
        let names = types.iter().filter_map(Json::as_str);
        let names: Vec<&str> = names
            .map(|name| if name == "integer" { "number" } else { name })
            .collect();
        if !names.is_empty() {
            return Ok(names.join(" | "));
        }
    }
    Ok(match schema["type"].as_str() {
        Some("object") => write_object(schema, indent, depth)?,
        Some("string") => {
            let values = schema["enum"].as_array().into_iter().flatten().filter_map(Json::as_str);
            let values: Vec<String> = values.map(|value| format!("\"{value}\"")).collect();
            if values.is_empty() {
                "string".to_owned()
            } else {
                values.join(" | ")
            }
        }
        Some("number" | "integer") => "number".to_owned(),
        Some("boolean") => "boolean".to_owned(),
        Some("array") => match schema.get("items") {
            Some(items) => format!("{}[]", write_type(items, indent, depth - 1)?),
            None => "Array<any>".to_owned(),
        },
        Some(_) | None => "any".to_owned(),
    })
}

/// The type of a schema, with `null` if the schema is nullable.
fn write_nullable(schema: &Json, indent: &str, depth: usize) -> Result<String, ChatError> {
    let mut text = write_type(schema, indent, depth - 1)?;
    if schema["nullable"] == true && !text.contains("null") {
        text.push_str(" | null");
    }
    Ok(text)
}

fn write_variants(variants: &[Json], indent: &str, depth: usize) -> Result<String, ChatError> {
    let mut out = String::new();
    for variant in variants {
        out.push_str(&format!(
            "\n{indent} | {}",
            write_nullable(variant, &format!("{indent}   "), depth)?
        ));
        let mut comments: Vec<String> = variant["description"].as_str().map(str::to_owned).into_iter().collect();
        comments.extend(variant.get("default").map(|default| {
            // A string keeps its quotes here, also next to an enumeration.
            format!("default: {default}")
        }));
        push_comment(&mut out, &comments);
    }
    Ok(out)
}

fn push_comment(out: &mut String, comments: &[String]) {
    if !comments.is_empty() {
        out.push_str(&format!(" // {}", comments.join(" ")));
    }
}

/// The default value of a property. A string has quotes unless it belongs to an enumeration.
fn default_of(schema: &Json) -> Option<String> {
    let default = schema.get("default")?;
    let enumerated = schema["enum"].as_array().is_some_and(|values| !values.is_empty());
    Some(match default.as_str() {
        Some(text) if enumerated => format!("default: {text}"),
        Some(text) => format!("default: \"{text}\""),
        None => format!("default: {default}"),
    })
}

fn write_object(schema: &Json, indent: &str, depth: usize) -> Result<String, ChatError> {
    let mut out = String::new();
    if let Some(description) = schema["description"].as_str() {
        out.push_str(&format!("{indent}// {description}\n"));
    }
    out.push_str("{\n");
    let nothing = Map::new();
    let required = schema["required"].as_array().into_iter().flatten();
    let required: HashSet<&str> = required.filter_map(Json::as_str).collect();
    for (name, property) in schema["properties"].as_object().unwrap_or(&nothing) {
        let optional = if required.contains(name.as_str()) { "" } else { "?" };
        if let Some(title) = property["title"].as_str() {
            out.push_str(&format!("{indent}// {title}\n{indent}//\n"));
        }
        let description = property["description"].as_str();
        let variants = property["oneOf"].as_array();
        if let Some(description) = description.filter(|_| property.get("oneOf").is_none()) {
            out.push_str(&format!("{indent}// {description}\n"));
        }
        if let Some(examples) = property["examples"].as_array().filter(|examples| !examples.is_empty()) {
            out.push_str(&format!("{indent}// Examples:\n"));
            for example in examples.iter().filter_map(Json::as_str) {
                out.push_str(&format!("{indent}// - \"{example}\"\n"));
            }
        }
        match variants {
            Some(variants) => write_property_variants(&mut out, (name, optional), property, variants, indent, depth)?,
            None => {
                let kind = write_nullable(property, &format!("{indent}    "), depth)?;
                out.push_str(&format!("{indent}{name}{optional}: {kind},"));
                if property.get("oneOf").is_none() {
                    push_comment(&mut out, &default_of(property).into_iter().collect::<Vec<_>>());
                }
                out.push('\n');
            }
        }
    }
    out.push_str(&format!("{indent}}}"));
    Ok(out)
}

/// Writes a property with several types, one in each line.
fn write_property_variants(
    out: &mut String,
    (name, optional): (&str, &str),
    property: &Json,
    variants: &[Json],
    indent: &str,
    depth: usize,
) -> Result<(), ChatError> {
    let description = property["description"].as_str();
    let first = variants.first().and_then(|variant| variant["description"].as_str());
    // A description that the first type repeats isn't written at all.
    let above = description.filter(|text| first != Some(text));
    if let Some(text) = above {
        out.push_str(&format!("{indent}// {text}\n"));
    }
    if let Some(default) = default_of(property) {
        out.push_str(&format!("{indent}// {default}\n"));
    }
    out.push_str(&format!("{indent}{name}{optional}:\n"));
    for (at, variant) in variants.iter().enumerate() {
        out.push_str(&format!(
            "{indent} | {}",
            write_nullable(variant, &format!("{indent}   "), depth)?
        ));
        let own = variant["description"].as_str();
        let own = own.filter(|text| Some(*text) != description && !(at == 0 && above.is_some()));
        let mut comments: Vec<String> = own.map(str::to_owned).into_iter().collect();
        comments.extend(default_of(variant));
        push_comment(out, &comments);
        out.push('\n');
    }
    out.push_str(&format!("{indent},\n"));
    Ok(())
}
