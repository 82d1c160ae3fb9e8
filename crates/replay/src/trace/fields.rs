//! The user's own names for the fields of a trace, and the list of which field was taken for what.

use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::lists::normal_path;
use super::names::{Field, plain, plain_letters, unit_in};
use super::outcome::Marker;

/// The possible meanings of a field, with the names for `--field`.
pub(super) const MEANINGS: [(&str, Field); 10] = [
    ("time", Field::Time(None)),
    ("prompt-tokens", Field::Input),
    ("output-tokens", Field::Output),
    ("session", Field::Session),
    ("block-ids", Field::Ids),
    ("messages", Field::Messages),
    ("prompt", Field::Prompt),
    ("status", Field::Status(Marker::Status)),
    ("model", Field::Model),
    ("class", Field::Class),
];
/// The meanings that say which records are requests. They apply to a file of any format.
const LAYOUT_MEANINGS: [(&str, Field); 2] = [("request-id", Field::RequestId), ("requests", Field::Requests)];
/// Most names in a list for people, and most letters of each.
const NAMES_MAX: usize = 12;
const LETTERS_MAX: usize = 60;
/// Depth of objects whose members are named.
const DEPTH_MAX: usize = 4;

/// `MEANING=NAME`: the column or JSON field that holds something. Several names, joined by `+`, are added up.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NamedField {
    pub(super) field: Field,
    pub(super) names: Vec<String>,
}

impl FromStr for NamedField {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (meaning, names) = text.split_once('=').unwrap_or_default();
        let known = all_meanings().find(|(known, _)| plain(known) == plain(meaning));
        let Some((_, field)) = known else {
            let meanings = Vec::from_iter(all_meanings().map(|(meaning, _)| meaning)).join(", ");
            return Err(format!("write MEANING=NAME, with one of these meanings: {meanings}"));
        };
        if field == Field::Requests {
            let names = vec![normal_path(names)];
            return match names[0].is_empty() {
                true => Err("the path is missing; write for example requests=runs.0.calls".into()),
                false => Ok(Self { field, names }),
            };
        }
        let names: Vec<String> = names.split('+').map(|name| name.trim().to_owned()).collect();
        if names.iter().any(|name| plain(name).is_empty()) {
            return Err("a name is missing; write for example time=received_at".into());
        }
        let field = match field {
            Field::Input | Field::Output => field,
            _ if names.len() > 1 => return Err("only numbers of tokens can be added with +".into()),
            Field::Time(_) => Field::Time(unit_in(&names[0])),
            Field::Status(_) => Field::Status(marker_of(&names[0])),
            other => other,
        };
        Ok(Self { field, names })
    }
}

fn all_meanings() -> impl Iterator<Item = (&'static str, Field)> {
    MEANINGS.into_iter().chain(LAYOUT_MEANINGS)
}

/// What `--field` says about which records are requests.
#[derive(Clone, Copy)]
pub(super) struct RecordLayout<'a> {
    /// The path of the list that holds them.
    pub(super) requests: Option<&'a str>,
    /// The field that the records of one request share.
    pub(super) request_id: Option<&'a str>,
}

impl<'a> RecordLayout<'a> {
    pub(super) fn of(fields: &'a [NamedField]) -> Self {
        let name = |meaning| Some(fields.iter().rfind(|named| named.means(meaning))?.names[0].as_str());
        Self {
            requests: name(Field::Requests),
            request_id: name(Field::RequestId),
        }
    }
}

/// How to read the field that the user has named as the status. An unknown name may still say that it is one for errors.
fn marker_of(path: &str) -> Marker {
    let known = Marker::named(path).or_else(|| Marker::named(path.rsplit('.').next()?));
    match known {
        Some(marker) => marker,
        None if has_word(path, &["error", "err", "exception", "failed"]) => Marker::Error,
        None => Marker::Status,
    }
}

impl NamedField {
    /// A meaning for which these fields give different names.
    #[must_use]
    pub fn repeated(fields: &[Self]) -> Option<&'static str> {
        let differ = |meaning| {
            let mut all = fields.iter().filter(|named| named.means(meaning));
            all.next().is_some_and(|first| all.any(|other| other != first))
        };
        let found = all_meanings().find(|(_, meaning)| differ(*meaning));
        found.map(|(name, _)| name)
    }

    /// Whether this names a value of a request, as only tables and request logs allow.
    #[must_use]
    pub fn names_value(&self) -> bool {
        MEANINGS.iter().any(|(_, meaning)| self.means(*meaning))
    }

    pub(super) fn means(&self, meaning: Field) -> bool {
        std::mem::discriminant(&self.field) == std::mem::discriminant(&meaning)
    }
}

/// Which fields of a file were used.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UsedFields {
    /// The source of each value, in the syntax of `--field`.
    pub used: Vec<String>,
    /// Other fields whose names suggest a time or a number of tokens.
    pub unused: Vec<String>,
    /// A field whose name suggests the model, if no field was used as the model.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unused_model: Option<String>,
}

impl UsedFields {
    /// `used` has the names for each meaning, in the order of [`MEANINGS`].
    pub(super) fn new<'a>(used: [Vec<&str>; MEANINGS.len()], all: impl Iterator<Item = &'a str> + Clone) -> Self {
        let [.., model, _] = &used;
        let models = all
            .clone()
            .filter(|name| model.is_empty() && plain(name).contains("model"));
        let is_unused = |name: &&str| !used.iter().flatten().any(|used| used == name);
        let unused = all.filter(is_unused).filter(|name| is_time(name) || is_count(name));
        let pairs = MEANINGS.iter().zip(&used).filter(|(_, names)| !names.is_empty());
        Self {
            unused: shortened(unused),
            unused_model: shortened(models.take(1)).pop(),
            used: pairs
                .map(|((meaning, _), names)| format!("{meaning}={}", shortened(names.iter().copied()).join("+")))
                .collect(),
        }
    }
}

pub(super) fn has_word(name: &str, words: &[&str]) -> bool {
    let mut parts = name.split(|letter: char| !letter.is_alphanumeric());
    parts.any(|part| words.iter().any(|word| part.eq_ignore_ascii_case(word)))
}

pub(super) fn is_time(name: &str) -> bool {
    let has_part = |part: &&str| plain(name).contains(part);
    ["time", "arriv"].iter().any(has_part) || has_word(name, &["ts", "at", "date", "epoch", "start", "created"])
}

pub(super) fn is_count(name: &str) -> bool {
    let has_part = |part: &&str| plain(name).contains(part);
    let is_length = ["tokens", "length"].iter().any(has_part) || has_word(name, &["len", "token", "tok", "isl", "osl"]);
    is_length && !has_part(&"total")
}

/// The first names of a list, each cut short.
pub(super) fn shortened<'a>(names: impl Iterator<Item = &'a str>) -> Vec<String> {
    let names = names.take(NAMES_MAX);
    names
        .map(|name| {
            name.chars()
                .filter(|letter| !letter.is_control())
                .take(LETTERS_MAX)
                .collect()
        })
        .collect()
}

/// The names of a record's members, for a message. A long list begins with the likely names.
pub(super) fn names_in(record: &Value) -> String {
    let mut all = members(record);
    if all.len() > NAMES_MAX {
        all.sort_by_cached_key(|(name, value)| (value.is_object(), !is_count(name), !is_time(name)));
    }
    shortened(all.iter().map(|(name, _)| name.as_str())).join(", ")
}

/// The remedy for a record in which nothing was found for `meaning`.
pub(super) fn hint(meaning: &str, record: &Value) -> String {
    format!(
        "add --field {meaning}=NAME with one of its fields: {}",
        names_in(record)
    )
}

/// All members of a record, each with the path, such as `usage.prompt_tokens`. Outer members come first.
pub(super) fn members(record: &Value) -> Vec<(String, &Value)> {
    let (mut all, mut outer) = (Vec::new(), vec![(String::new(), record)]);
    for _ in 0..DEPTH_MAX {
        let inner = outer.iter().flat_map(|(path, value)| {
            let (members, dot) = (
                value.as_object().into_iter().flatten(),
                if path.is_empty() { "" } else { "." },
            );
            members.map(move |(name, value)| (format!("{path:.LETTERS_MAX$}{dot}{name}"), value))
        });
        outer = inner.collect();
        all.extend(outer.iter().cloned());
    }
    all
}

/// The path of this very value within a record, as `--field` takes it.
pub(super) fn path_of(record: &Value, value: &Value) -> Option<String> {
    let all = members(record);
    let (path, _) = all.iter().find(|(_, member)| std::ptr::eq(*member, value))?;
    shortened([path.as_str()].into_iter()).pop()
}

/// The member with a name or a path, in any case and spacing. A dot leads into an object, or is part of a key.
pub(super) fn member<'v>(record: &'v Value, path: &str) -> Option<&'v Value> {
    let similar = |object: &'v Value, name: &str| {
        let mut members = object.as_object()?.iter();
        Some(members.find(|(key, _)| plain_letters(key).eq(plain_letters(name)))?.1)
    };
    follow(record, path, &|object, name| object.get(name)).or_else(|| follow(record, path, &similar))
}

fn follow<'v>(
    object: &'v Value,
    path: &str,
    child: &impl Fn(&'v Value, &str) -> Option<&'v Value>,
) -> Option<&'v Value> {
    path.match_indices('.')
        .find_map(|(at, _)| follow(child(object, &path[..at])?, &path[at + 1..], child))
        .or_else(|| child(object, path))
}

/// The object within a record that has this very value, and the value's key there.
pub(super) fn owner<'v>(record: &'v Value, value: &Value) -> Option<(&'v Map<String, Value>, &'v str)> {
    let object = record.as_object()?;
    object.iter().find_map(|(key, inner)| match std::ptr::eq(inner, value) {
        true => Some((object, key.as_str())),
        false => owner(inner, value),
    })
}
