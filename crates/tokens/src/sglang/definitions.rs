//! Copies the definitions in the parts of a JSON schema to its top, as SGLang does since 1.0.1 (`hoist_json_schema_defs`).
//!
//! Clients make such schemas by embedding a whole schema in another one. Its references still point to the top.

use crate::error::ChatError;
use crate::request::invalid;
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value as Json};
use std::collections::{BTreeSet, HashMap, HashSet};

/// The members of a schema that references point into.
pub(super) const DEFINITIONS: [&str; 2] = ["$defs", "definitions"];

/// The other members that have schemas by name.
pub(super) const NAMED_PARTS: [&str; 3] = ["properties", "patternProperties", "dependentSchemas"];

/// The members that have a schema, or a list of schemas.
pub(super) const PARTS: [&str; 14] = [
    "anyOf",
    "oneOf",
    "allOf",
    "prefixItems",
    "items",
    "additionalProperties",
    "not",
    "if",
    "then",
    "else",
    "contains",
    "propertyNames",
    "unevaluatedItems",
    "unevaluatedProperties",
];

/// Deepest nesting of definitions in definitions. Each level can add the schema's own size to the prompt.
const NESTING_MAX: usize = 4;

/// The definitions in the parts of a schema, for the members that the schema itself lacks.
#[derive(Default)]
struct Buried<'s> {
    /// The member of [`DEFINITIONS`], the name and the definition, in SGLang's order.
    list: Vec<(&'s str, &'s str, &'s Json)>,
    /// Places in `list`, by member and name.
    places: HashMap<(&'s str, &'s str), usize>,
}

/// Adds the definitions that references need.
pub(super) fn hoist(schema: &mut Json) -> Result<(), ChatError> {
    let Some(buried) = Buried::of(schema)? else {
        return Ok(());
    };
    let needed = buried.needed_by(schema);
    let added = DEFINITIONS.map(|member| {
        let own = needed
            .iter()
            .map(|at| buried.list[*at])
            .filter(|(of, ..)| *of == member);
        let copies = own.map(|(_, name, definition)| (name.to_owned(), definition.clone()));
        (member, copies.collect::<Map<_, _>>())
    });
    for (member, definitions) in added {
        if !definitions.is_empty() {
            schema[member] = definitions.into();
        }
    }
    Ok(())
}

impl<'s> Buried<'s> {
    /// `None` if SGLang leaves the schema alone: a part has an id, or a name has two meanings.
    fn of(schema: &'s Json) -> Result<Option<Self>, ChatError> {
        let mut buried = Self::default();
        let mut pending = vec![(schema, 0)];
        while let Some((part, nesting)) = pending.pop() {
            if nesting > NESTING_MAX {
                return Err(invalid("tools", "a function's definitions are nested too deeply"));
            }
            if !std::ptr::eq(part, schema) && (part.get("$id").is_some() || part.get("id").is_some()) {
                return Ok(None);
            }
            for member in DEFINITIONS.into_iter().filter(|member| schema.get(member).is_none()) {
                for (name, definition) in part[member].as_object().into_iter().flatten() {
                    let at = *buried.places.entry((member, name)).or_insert(buried.list.len());
                    match buried.list.get_mut(at) {
                        None => buried.list.push((member, name, definition)),
                        // Equal objects can differ in their order.
                        Some((.., earlier)) if *earlier == definition => *earlier = definition,
                        Some(_) => return Ok(None),
                    }
                }
            }
            let first = pending.len();
            pending.extend(named(part, &NAMED_PARTS).map(|inner| (inner, nesting)));
            pending.extend(named(part, &DEFINITIONS).map(|inner| (inner, nesting + 1)));
            pending.extend(unnamed(part).map(|inner| (inner, nesting)));
            pending[first..].reverse();
        }
        Ok(Some(buried))
    }

    /// The places of the definitions that a chain of references leads to.
    fn needed_by(&self, schema: &'s Json) -> BTreeSet<usize> {
        let mut needed = BTreeSet::new();
        let mut visited = HashSet::new();
        let mut pending = vec![schema];
        while let Some(part) = pending.pop() {
            if !visited.insert(std::ptr::from_ref(part)) {
                continue;
            }
            pending.extend(part.as_array().into_iter().flatten());
            pending.extend(named(part, &NAMED_PARTS).chain(unnamed(part)));
            let Some(pointer) = part["$ref"].as_str().and_then(|target| target.strip_prefix("#/")) else {
                continue;
            };
            let pointer = percent_decode_str(pointer).decode_utf8_lossy();
            let unescape = |step: &str| step.replace("~1", "/").replace("~0", "~");
            let steps: Vec<String> = pointer.split('/').map(unescape).collect();
            let found = match &steps[..] {
                [member, name, ..] => self.places.get(&(member.as_str(), name.as_str())).copied(),
                _ => None,
            };
            needed.extend(found);
            pending.extend(match found {
                Some(at) => follow(self.list[at].2, &steps[2..]),
                None => follow(schema, &steps),
            });
        }
        needed
    }
}

fn named<'s>(schema: &'s Json, members: &'static [&str]) -> impl Iterator<Item = &'s Json> {
    let all = members.iter().filter_map(|member| schema[member].as_object());
    all.flat_map(Map::values)
}

fn unnamed(schema: &Json) -> impl Iterator<Item = &Json> {
    let all = PARTS.iter().filter_map(|member| schema.get(member));
    all.flat_map(|value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice))
}

fn follow<'s>(start: &'s Json, steps: &[String]) -> Option<&'s Json> {
    steps.iter().try_fold(start, |value, step| match value {
        Json::Array(items) => items.get(step.parse::<usize>().ok()?),
        _ => value.get(step),
    })
}
