//! Reads request logs in JSON: OpenAI-style requests with responses, LiteLLM's logs, and similar logs. Fields are found
//! by name, also inside objects such as `request`, `response` and `usage`.

use std::collections::{BTreeSet, HashMap};

use serde_json::{Map, Value};

use super::clock::{Arrival, TimeUnit};
use super::date::{has_short_year, parse_date_time};
use super::error::{TraceError, invalid};
use super::fields::{MEANINGS, NamedField, UsedFields, hint, member, members, owner};
use super::named_values::combined;
use super::names::{Field, field, plain};
use super::outcome::{self, Marker, Outcome};
use super::prompt::Prompt;
use super::reading::{Facts, Reading};
use super::values::without_nan;
use super::{bench_results, cached, conversation, keyed, number, spans};

/// Maximum depth of objects that are searched for fields.
const DEPTH_MAX: u32 = 5;
/// Members that hold the records of a log that is one object.
const LISTS: [&str; 8] = [
    "data",
    "logs",
    "records",
    "rows",
    "items",
    "results",
    "hits",
    "observations",
];
/// Maximum number of remembered names. Logs have a few dozen; more come from content.
const NAMES_MAX: usize = 10_000;

/// Meaning of each field name that was seen.
pub(super) type KnownNames = HashMap<String, Option<(Field, usize)>>;

/// The fields of a record, each with a rank among fields of the same meaning.
#[derive(Default)]
struct Found<'v> {
    time: Option<(usize, &'v Value, Option<TimeUnit>)>,
    input: Option<(usize, &'v Value)>,
    output: Option<(usize, &'v Value)>,
    session: Option<(usize, &'v Value)>,
    model: Option<(usize, &'v Value)>,
    class: Option<(usize, &'v Value)>,
    /// Adapters and cache salts.
    salts: BTreeSet<String>,
    ids: Option<&'v Value>,
    /// The object that contains `messages`, with that list.
    chat: Option<(&'v Value, &'v [Value])>,
    prompt: Option<&'v Value>,
    output_text: Option<&'v str>,
    outcome: Outcome,
    /// What the log level says. A server's other messages have one too.
    outcome_by_level: Outcome,
    proxy_cache_hit: bool,
    is_litellm: bool,
    /// Whether the record has a log level, as each line of a server's log.
    has_level: bool,
}

/// Adds the request that a record describes, or the requests that it holds.
pub(super) fn read(line: usize, mut record: Value, reading: &mut Reading<'_>) -> Result<(), TraceError> {
    if let Some(fields) = record.as_object_mut() {
        if let Some(mut records) = bench_results::records(fields) {
            return records.try_for_each(|record| read_one(line, &record, reading));
        }
        let is_log = |name: &&&str| {
            let list = fields.get(**name).and_then(Value::as_array);
            list.is_some_and(|list| list.first().is_some_and(Value::is_object))
        };
        let list = LISTS.iter().find(is_log).and_then(|name| fields.remove(*name));
        if let Some(Value::Array(list)) = list {
            return list.into_iter().try_for_each(|record| read(line, record, reading));
        }
        // Requests that arrive together, with the time outside the list.
        if let Some(time) = fields.get("timestamp").filter(|time| time.is_number()).cloned()
            && let Some(Value::Array(list)) = fields.get_mut("requests")
        {
            return std::mem::take(list).into_iter().try_for_each(|mut record| {
                if let Some(fields) = record.as_object_mut() {
                    fields.entry("timestamp").or_insert_with(|| time.clone());
                }
                read(line, record, reading)
            });
        }
        parse_embedded(fields, 0);
    }
    if record.as_object().is_some_and(keyed::has_records) && !is_request(&record, reading) {
        // A failed request may have no prompt. A log may have a column of errors, or count them.
        let is_failure = has_failed(&record, reading);
        let records = keyed::records(record.as_object_mut().map(std::mem::take).unwrap_or_default());
        if is_failure && !records.iter().any(|inner| is_request(inner, reading)) {
            reading.leave_out(outcome::REASON);
            return Ok(());
        }
        return records.into_iter().try_for_each(|record| read(line, record, reading));
    }
    read_one(line, &record, reading)
}

/// Whether a record has a request's own prompt, or a single value that `--field` names.
fn is_request(record: &Value, reading: &mut Reading<'_>) -> bool {
    let mut names = reading.options.fields.iter().flat_map(|field| &field.names);
    Found::of(record, reading).has_prompt()
        || names.any(|name| member(record, name).is_some_and(|value| !value.is_object()))
}

fn read_one(line: usize, record: &Value, reading: &mut Reading<'_>) -> Result<(), TraceError> {
    let (mut found, named) = (Found::of(record, reading), reading.options.fields);
    let model_fields = named.iter().filter(|field| field.means(Field::Model));
    let mut models = model_fields.filter_map(|field| member(record, &field.names[0]));
    if spans::is_other(
        record,
        found.model.is_some() || models.any(|model| !model.is_null() && model != ""),
    ) {
        reading.leave_out(spans::REASON);
        return Ok(());
    }
    // A failure may lack the other fields, so its status is needed first.
    for field in named.iter().filter(|field| matches!(field.field, Field::Status(_))) {
        found.set(field.field, member(record, &field.names[0]).unwrap_or(&Value::Null));
    }
    let is_ordinary = !found.is_message() && !found.has_failed();
    let Some(parts) = reading.named.of(line, record, named, is_ordinary) else {
        match (is_ordinary, found.has_failed()) {
            (true, _) => reading.leave_unread("without a field that --field names"),
            (false, true) => reading.leave_out(outcome::REASON),
            (false, false) => reading.leave_out("without a field that --field names"),
        }
        return Ok(());
    };
    let sums = named
        .iter()
        .zip(&parts)
        .map(|(field, values)| combined(line, field.field, values))
        .collect::<Result<Vec<_>, _>>()?;
    for ((field, values), sum) in named.iter().zip(&parts).zip(&sums) {
        found.set(field.field, sum.as_ref().unwrap_or_else(|| values[0]));
    }
    let inputs = match named.iter().rposition(|field| field.means(Field::Input)) {
        Some(at) => parts[at].clone(),
        None => found.input_parts(record, reading),
    };
    let total = combined(line, Field::Input, &inputs)?;
    if let Some(total) = total.as_ref().filter(|_| inputs.len() > 1) {
        found.set(Field::Input, total);
    }
    found.check_cached(line, record, &inputs, reading);
    if reading.origin.fields.is_none() && found.has_prompt() && !(found.has_failed() && found.output.is_none()) {
        reading.origin.fields = Some(found.describe(record, named, &inputs));
    }
    if found.has_prompt() && reading.time_fields.begin_record() {
        for (name, value) in members(record) {
            match value {
                Value::String(text) => reading.time_fields.add(&name, text),
                Value::Number(number) => reading.time_fields.add(&name, &number.to_string()),
                _ => {}
            }
        }
    }
    request(line, record, &found, reading)
}

/// The meaning of a name, and its rank.
pub(super) fn known_field(name: &str, names: &mut KnownNames) -> Option<(Field, usize)> {
    if let Some(known) = names.get(name) {
        return *known;
    }
    let known = field(name);
    if names.len() < NAMES_MAX {
        names.insert(name.to_owned(), known);
    }
    known
}

/// Whether a record says that the request failed.
pub(super) fn has_failed(record: &Value, reading: &mut Reading<'_>) -> bool {
    Found::of(record, reading).has_failed()
}

pub(super) fn text_of(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

impl<'v> Found<'v> {
    fn of(record: &'v Value, reading: &mut Reading<'_>) -> Self {
        let mut found = Self::default();
        search(record, 0, &mut reading.names, &mut found);
        found
    }

    fn outcome(&self) -> Outcome {
        if self.has_prompt() {
            self.outcome.max(self.outcome_by_level)
        } else {
            self.outcome
        }
    }

    /// Whether the request ended early, and so may lack fields.
    fn has_failed(&self) -> bool {
        self.outcome() != Outcome::Served
    }

    fn has_prompt(&self) -> bool {
        self.input.is_some() || self.chat.is_some() || self.prompt.is_some()
    }

    /// Whether the record is a line of a server's log about something else than a request.
    fn is_message(&self) -> bool {
        self.has_level && !self.has_prompt()
    }

    /// The prompt tokens, and the sibling fields with cached tokens that the prompt count excludes.
    fn input_parts(&self, record: &'v Value, reading: &mut Reading<'_>) -> Vec<&'v Value> {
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
    fn check_cached(&self, line: usize, record: &Value, inputs: &[&Value], reading: &mut Reading<'_>) {
        let count = |value: &Value| value.as_f64().or_else(|| value.as_str()?.trim().parse().ok());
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
    fn set(&mut self, field: Field, value: &'v Value) {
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
            Field::Salt | Field::ProxyCacheHit | Field::Container => {}
        }
    }

    fn describe(&self, record: &Value, named: &[NamedField], inputs: &[&Value]) -> UsedFields {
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
                (None, Field::Status(_) | Field::Salt | Field::ProxyCacheHit | Field::Container) => Vec::new(),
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

/// Parses members that are JSON in a string, as some loggers write bodies.
fn parse_embedded(fields: &mut Map<String, Value>, depth: u32) {
    for (name, value) in fields.iter_mut() {
        let is_json = matches!(&*value, Value::String(text) if text.starts_with(['{', '[']));
        if is_json
            && matches!(field(name), Some((Field::Container | Field::Messages | Field::Ids, _)))
            && let Some(Ok(parsed)) = value
                .as_str()
                .map(|text| serde_json::from_slice(&without_nan(text.as_bytes())))
        {
            *value = parsed;
        }
        if let Some(inner) = value.as_object_mut().filter(|_| depth < DEPTH_MAX) {
            parse_embedded(inner, depth + 1);
        }
    }
}

/// Collects the known fields of an object and of nested objects.
fn search<'v>(object: &'v Value, depth: u32, names: &mut KnownNames, found: &mut Found<'v>) {
    for (name, value) in object.as_object().into_iter().flatten() {
        if value.is_null() {
            continue;
        }
        let known = known_field(name, names);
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
            Field::Output if is_count => better(&mut found.output, rank, value),
            // A placeholder such as "n/a" is no text of the request.
            Field::Input | Field::Output
                if value.is_string() && !["input", "output"].contains(&plain(name).as_str()) => {}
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

fn better<'v>(best: &mut Option<(usize, &'v Value)>, rank: usize, value: &'v Value) {
    if best.is_none_or(|(known, _)| rank < known) {
        *best = Some((rank, value));
    }
}

fn request(line: usize, record: &Value, found: &Found<'_>, reading: &mut Reading<'_>) -> Result<(), TraceError> {
    if found.is_message() {
        reading.skip_message();
        return Ok(());
    }
    reading.origin.set_format(
        match (found.is_litellm, found.chat.is_some() || found.prompt.is_some()) {
            (true, _) => "LiteLLM log",
            (false, true) => "request log with prompts",
            (false, false) => "request log",
        },
    );
    if found.is_litellm && found.proxy_cache_hit {
        reading.leave_out("that LiteLLM answered from its own cache");
        return Ok(());
    }
    let count = |field: &'static str, value: Option<(usize, &Value)>| {
        let value = value.map(|(_, value)| text_of(value));
        value
            .map(|text| number::count(&text).map_err(|problem| invalid(line, field, problem)))
            .transpose()
    };
    let output = count("output tokens", found.output);
    if !found.outcome().was_served(output.as_ref().ok().copied().flatten()) {
        reading.leave_out(outcome::REASON);
        return Ok(());
    }
    let input = count("prompt tokens", found.input)?;
    let output = output?;
    let arrival = match found.time {
        None => Arrival::Unknown,
        Some((_, value, unit)) => {
            if let Some(unit) = unit {
                reading.clock.set_unit(unit);
            }
            arrival(line, value, reading)?
        }
    };
    let model = found.model.map(|(_, value)| text_of(value));
    let is_finished = |messages: &[Value]| messages.last().is_some_and(|last| last["role"] == "assistant");
    if let (Some((body, messages)), Arrival::Unknown, None) = (found.chat, arrival, output)
        && is_finished(messages)
    {
        // Without time and usage, this is a recorded conversation, such as data for fine-tuning.
        return conversation::read(line, body, model.as_deref(), reading);
    }
    let ids = found.ids.map(|ids| reading.ids(line, ids)).unwrap_or_default();
    let session = found.session.map(|(_, value)| text_of(value));
    let prompt = match (found.chat, found.prompt) {
        (Some((body, _)), _) => Some(Prompt::Chat(body)),
        (None, Some(Value::String(text))) => Some(Prompt::Text(text)),
        (None, Some(value)) => token_ids(value).map(Prompt::Tokens),
        (None, None) => None,
    };
    if input.is_none() && prompt.is_none() {
        reading.leave_incomplete(|| {
            let remedy = hint("prompt-tokens", record);
            invalid(
                line,
                "the request",
                format!("has neither a number of prompt tokens nor a prompt; {remedy}"),
            )
        });
        return Ok(());
    }
    let facts = Facts {
        arrival,
        input,
        output,
        output_text: found.output_text,
        ids,
        prompt,
        session: session.as_deref().unwrap_or_default(),
        model: model.as_deref().unwrap_or_default(),
        class: &found.class.map(|(_, value)| text_of(value)).unwrap_or_default(),
        salt: &found.salts.iter().flat_map(|salt| [salt, "\n"]).collect::<String>(),
    };
    reading.request(line, facts)
}

/// A prompt that is a list of token ids.
fn token_ids(value: &Value) -> Option<Vec<u32>> {
    let ids = value.as_array()?.iter();
    ids.map(|id| id.as_u64().and_then(|id| id.try_into().ok())).collect()
}

fn arrival(line: usize, value: &Value, reading: &mut Reading<'_>) -> Result<Arrival, TraceError> {
    match value {
        Value::String(text) => parse_arrival(text, true, reading).map_err(|problem| invalid(line, "time", problem)),
        other => match other.as_f64() {
            Some(number) => Ok(Arrival::Number(number)),
            None => Err(invalid(
                line,
                "time",
                format!("is {other}; it has to be a date or a number"),
            )),
        },
    }
}

/// Parses a time that is a date or a number. `comma_separates` as in [`number::time`].
pub(super) fn parse_arrival(text: &str, comma_separates: bool, reading: &mut Reading<'_>) -> Result<Arrival, String> {
    if number::is_rounded(text) {
        reading.note(
            "times look rounded by a spreadsheet; export them with all digits",
            || text.to_owned(),
        );
    } else if has_short_year(text) {
        reading.note("dates without a century are read as year, month, day", || {
            text.to_owned()
        });
    }
    match parse_date_time(text) {
        Some(date) => date.map(Arrival::Date),
        None => number::time(text, comma_separates)
            .map(Arrival::Number)
            .map_err(|problem| {
                if text.contains(':') {
                    return format!("is {text:?}, which has no date; write it like 2024-05-10 13:04:05.250");
                }
                format!("{problem}, or a date such as 2024-05-10 13:04:05.250")
            }),
    }
}
