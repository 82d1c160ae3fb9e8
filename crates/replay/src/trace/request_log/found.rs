//! Finds the fields of a JSON record by their names, also inside objects such as `request`, `response` and `usage`.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{DEPTH_MAX, KnownNames, meaning_of, text_of};
use crate::trace::clock::TimeUnit;
use crate::trace::fields::{MEANINGS, NamedField, UsedFields, member, members, owner};
use crate::trace::names::{Field, plain};
use crate::trace::outcome::{Marker, Outcome};
use crate::trace::reading::Reading;
use crate::trace::{cached, number};

/// The fields of a record, each with a rank among fields of the same meaning.
#[derive(Default)]
pub(super) struct Found<'v> {
    pub(super) time: Option<(usize, &'v Value, Option<TimeUnit>)>,
    pub(super) input: Option<(usize, &'v Value)>,
    pub(super) output: Option<(usize, &'v Value)>,
    pub(super) session: Option<(usize, &'v Value)>,
    pub(super) model: Option<(usize, &'v Value)>,
    pub(super) class: Option<(usize, &'v Value)>,
    /// Adapters and cache salts.
    pub(super) salts: BTreeSet<String>,
    pub(super) ids: Option<&'v Value>,
    /// The object that contains `messages`, with that list.
    pub(super) chat: Option<(&'v Value, &'v [Value])>,
    pub(super) prompt: Option<&'v Value>,
    pub(super) output_text: Option<&'v str>,
    /// A field `output` with a text such as `1,234`.
    grouped_output: Option<&'v Value>,
    /// The name and the text of a count that can't be read, such as `1.2k`.
    pub(super) unreadable: Option<(&'v str, &'v str)>,
    outcome: Outcome,
    /// What the log level says. A server's other messages have one too.
    outcome_by_level: Outcome,
    pub(super) proxy_cache_hit: bool,
    pub(super) is_litellm: bool,
    /// Whether the record has a log level, as each line of a server's log.
    has_level: bool,
}

impl<'v> Found<'v> {
    pub(super) fn of(record: &'v Value, reading: &mut Reading<'_>) -> Self {
        let mut found = Self::default();
        search(record, 0, &mut reading.names, &mut found);
        // The text of a response may be a number. It is a count only in a record whose counts are texts.
        let has_text_counts = found.input.is_some_and(|input| input.1.is_string());
        if let Some(output) = found.grouped_output.filter(|_| has_text_counts) {
            found.output.get_or_insert((0, output));
        }
        found
    }

    pub(super) fn outcome(&self) -> Outcome {
        if self.has_prompt() {
            self.outcome.max(self.outcome_by_level)
        } else {
            self.outcome
        }
    }

    /// Whether the request ended early, and so may lack fields.
    pub(super) fn has_failed(&self) -> bool {
        self.outcome() != Outcome::Served
    }

    pub(super) fn has_prompt(&self) -> bool {
        self.input.is_some() || self.chat.is_some() || self.prompt.is_some()
    }

    /// Whether the record is a line of a server's log about something else than a request.
    pub(super) fn is_message(&self) -> bool {
        self.has_level && !self.has_prompt()
    }

    /// The prompt tokens, and the sibling fields with cached tokens that the prompt count excludes.
    pub(super) fn input_parts(&self, record: &'v Value, reading: &mut Reading<'_>) -> Vec<&'v Value> {
        let mut parts: Vec<_> = self.input.iter().map(|input| input.1).collect();
        if let Some((object, key)) = self.input.and_then(|input| owner(record, input.1)) {
            let added = cached::added(key, object.keys().map(String::as_str));
            parts.extend(added.iter().filter_map(|at| object.values().nth(*at)));
            if parts.len() > 1 {
                reading.note_added_tokens(key);
            }
        }
        parts
    }

    /// Notes a field next to the `inputs` that has more cached tokens than the inputs' sum.
    pub(super) fn check_cached(&self, line: usize, record: &Value, inputs: &[&Value], reading: &mut Reading<'_>) {
        let count = |value: &Value| {
            value
                .as_f64()
                .or_else(|| number::count(value.as_str()?).ok().map(f64::from))
        };
        let Some(tokens) = self.input.and_then(|input| count(input.1)) else {
            return;
        };
        let neighbours = inputs.first().and_then(|input| owner(record, input));
        let mut neighbours = neighbours.into_iter().flat_map(|(object, _)| object);
        let larger = neighbours
            .find(|(name, value)| count(value).is_some_and(|n| n > tokens) && cached::is_part_of_prompt(name));
        if let Some((name, _)) = larger {
            reading.note_missing_tokens(line, name);
        }
    }

    /// Takes the value that the user has named.
    pub(super) fn set(&mut self, field: Field, value: &'v Value) {
        let given = Some(value).filter(|value| !value.is_null());
        let count = given.filter(|value| !value.as_str().is_some_and(number::is_missing));
        match field {
            Field::Time(unit) => self.time = Some((0, value, unit)),
            Field::Input => self.input = count.map(|value| (0, value)),
            Field::Output => self.output = count.map(|value| (0, value)),
            Field::Session => self.session = given.map(|value| (0, value)),
            Field::Ids => self.ids = given,
            Field::Model => self.model = given.map(|value| (0, value)),
            Field::Class => self.class = given.map(|value| (0, value)),
            Field::Messages => self.chat = value["messages"].as_array().map(|messages| (value, &messages[..])),
            Field::Prompt => (self.prompt, self.chat) = (given, None),
            Field::Status(marker) => {
                self.outcome = marker.read(value);
                self.outcome_by_level = Outcome::Served;
            }
            Field::Salt | Field::ProxyCacheHit | Field::RequestId | Field::Requests | Field::Container => {}
        }
    }

    pub(super) fn describe(&self, record: &Value, named: &[NamedField], inputs: &[&Value]) -> UsedFields {
        let all = members(record);
        let used = MEANINGS.map(|(_, meaning)| {
            let values: Vec<&Value> = match (named.iter().rfind(|named| named.means(meaning)), meaning) {
                (Some(named), _) => named.names.iter().filter_map(|name| member(record, name)).collect(),
                (None, Field::Time(_)) => self.time.iter().map(|time| time.1).collect(),
                (None, Field::Input) => inputs.to_vec(),
                (None, Field::Output) => self.output.iter().map(|output| output.1).collect(),
                (None, Field::Session) => self.session.iter().map(|session| session.1).collect(),
                (None, Field::Ids) => self.ids.into_iter().collect(),
                (None, Field::Messages) => self.chat.iter().filter_map(|chat| member(chat.0, "messages")).collect(),
                (None, Field::Prompt) => self.prompt.into_iter().filter(|_| self.chat.is_none()).collect(),
                (None, Field::Model) => self.model.iter().map(|model| model.1).collect(),
                (None, Field::Class) => self.class.iter().map(|class| class.1).collect(),
                (
                    None,
                    Field::Status(_)
                    | Field::Salt
                    | Field::ProxyCacheHit
                    | Field::RequestId
                    | Field::Requests
                    | Field::Container,
                ) => Vec::new(),
            };
            let found = all
                .iter()
                .filter(|(_, value)| values.iter().any(|used| std::ptr::eq(*used, *value)));
            found.map(|(name, _)| name.as_str()).collect()
        });
        let plain = all.iter().filter(|(_, value)| value.is_number() || value.is_string());
        UsedFields::new(used, plain.map(|(name, _)| name.as_str()))
    }
}

/// Collects the known fields of an object and of nested objects.
fn search<'v>(object: &'v Value, depth: u32, names: &mut KnownNames, found: &mut Found<'v>) {
    for (name, value) in object.as_object().into_iter().flatten() {
        if value.is_null() {
            continue;
        }
        let known = meaning_of(name, value, names);
        found.is_litellm |= name == "call_type";
        found.has_level |= name == "level";
        let Some((field, rank)) = known else { continue };
        if value == "" {
            // An empty prompt is a request without tokens; other empty fields count as missing.
            if matches!(field, Field::Input | Field::Prompt) {
                found.prompt.get_or_insert(value);
            }
            continue;
        }
        // Outer fields come before inner fields with the same name.
        let rank = rank * DEPTH_MAX as usize + depth as usize;
        let is_count = value.is_number() || value.as_str().is_some_and(|text| number::count(text).is_ok());
        match field {
            Field::Time(unit) if value.is_number() || value.is_string() => {
                if found.time.is_none_or(|(best, ..)| rank < best) {
                    found.time = Some((rank, value, unit));
                }
            }
            Field::Input if is_count => better(&mut found.input, rank, value),
            Field::Output if is_count && is_grouped_text(name, value) => {
                found.grouped_output = Some(value);
                found.output_text = value.as_str();
            }
            Field::Output if is_count => better(&mut found.output, rank, value),
            // A placeholder such as "n/a" is no text of the request.
            Field::Input | Field::Output
                if value.is_string() && !["input", "output"].contains(&plain(name).as_str()) =>
            {
                let text = value
                    .as_str()
                    .filter(|text| text.contains(|letter: char| letter.is_ascii_digit()));
                found.unreadable = found.unreadable.or(text.map(|text| (name.as_str(), text)));
            }
            Field::Session if !value.is_object() => better(&mut found.session, rank, value),
            Field::Ids => found.ids = Some(value),
            Field::Model if !value.is_object() => better(&mut found.model, rank, value),
            Field::Class if value.is_string() || value.is_number() => better(&mut found.class, rank, value),
            Field::Salt => found.salts.extend([text_of(value)]),
            Field::Messages => {
                if let Some(messages) = value.as_array().filter(|list| !list.is_empty()) {
                    found.chat = Some((object, messages));
                }
            }
            Field::Input | Field::Prompt if value.is_string() || value.is_array() => found.prompt = Some(value),
            Field::Output => found.output_text = value.as_str(),
            Field::Status(Marker::Level) => found.outcome_by_level = Marker::Level.read(value),
            // Further in, such an object is the client's own, like the `metadata` of a body.
            Field::Status(Marker::Group) if depth > 0 => {}
            Field::Status(marker) => found.outcome = found.outcome.max(marker.read(value)),
            Field::ProxyCacheHit => {
                let text = value.as_str().unwrap_or_default();
                found.proxy_cache_hit |= value == true || text.eq_ignore_ascii_case("true");
            }
            Field::Container if depth < DEPTH_MAX => search(value, depth + 1, names, found),
            Field::Container
            | Field::Time(_)
            | Field::Input
            | Field::Model
            | Field::Class
            | Field::Session
            | Field::RequestId
            | Field::Requests
            | Field::Prompt => {}
        }
    }
    if found.output_text.is_none() {
        let text = object
            .pointer("/choices/0/message/content")
            .or(object.pointer("/choices/0/text"));
        found.output_text = text.and_then(Value::as_str);
    }
}

fn is_grouped_text(name: &str, value: &Value) -> bool {
    let is_grouped = |text: &str| number::has_two_readings(text.trim()) || number::time(text, false).is_err();
    value.as_str().is_some_and(is_grouped) && plain(name) == "output"
}

fn better<'v>(best: &mut Option<(usize, &'v Value)>, rank: usize, value: &'v Value) {
    if best.is_none_or(|(known, _)| rank < known) {
        *best = Some((rank, value));
    }
}
