//! Reads request logs in JSON: OpenAI-style requests with responses, LiteLLM's logs, and similar logs.

mod found;

use std::collections::HashMap;

use serde_json::{Map, Value};

use self::found::Found;
use super::clock::Arrival;
use super::date::{has_short_year, parse_date_time};
use super::error::{TraceError, invalid};
use super::fields::{hint, member, members, owner, path_of, shortened};
use super::named_values::combined;
use super::names::{Field, field};
use super::outcome;
use super::prompt::Prompt;
use super::reading::{Facts, Reading};
use super::repeats::Mention;
use super::totals::RowSigns;
use super::values::without_nan;
use super::{bench_results, conversation, keyed, number, spans};

/// Maximum depth of objects that are searched for fields.
const DEPTH_MAX: u32 = 5;
/// Members that hold the records of a log that is one object.
pub(super) const LISTS: [&str; 8] = [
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
        if bench_results::is_summary(fields) {
            reading.leave_incomplete(Mention::bare(line, Vec::new()), None, || {
                bench_results::only_summary(line)
            });
            return Ok(());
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
            (true, _) => {
                let mention = Mention::bare(line, reading.ids_of(record));
                reading.leave_lengthless(mention, Some(record), "without a field that --field names");
            }
            (false, true) => reading.leave_out(outcome::REASON),
            (false, false) => reading.leave_out("without a field that --field names"),
        }
        return Ok(());
    };
    let sums = named
        .iter()
        .zip(&parts)
        .map(|(field, values)| combined(line, field.field, values, &mut reading.separators))
        .collect::<Result<Vec<_>, _>>()?;
    for ((field, values), sum) in named.iter().zip(&parts).zip(&sums) {
        found.set(field.field, sum.as_ref().unwrap_or_else(|| values[0]));
    }
    let inputs = match named.iter().rposition(|field| field.means(Field::Input)) {
        Some(at) => parts[at].clone(),
        None => found.input_parts(record, reading),
    };
    let total = combined(line, Field::Input, &inputs, &mut reading.separators)?;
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
    let [input, output] = [found.input, found.output].map(|count| count.map(|(_, value)| text_of(value)));
    // A sum may be too large for a request, and a mean has decimals.
    let input = input.as_deref().or(found.unreadable.map(|(_, text)| text));
    let texts = record
        .as_object()
        .into_iter()
        .flat_map(Map::values)
        .filter_map(Value::as_str);
    let time = found.time.map(|(_, value, _)| text_of(value));
    let signs = RowSigns::new(line, texts, [input, output.as_deref()], time.as_deref());
    reading.unless_total(&signs, |reading| request(line, record, &found, reading))
}

/// The meaning of a member, and its rank. A `message` holds further fields only if it is a response, as in the transcripts of agents.
/// Elasticsearch keeps each record in `_source`.
pub(super) fn meaning_of(name: &str, value: &Value, names: &mut KnownNames) -> Option<(Field, usize)> {
    if name == "_source" || (name == "message" && value.get("usage").is_some_and(Value::is_object)) {
        return Some((Field::Container, 0));
    }
    known_field(name, names)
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
    if let Some((name, text)) = found.unreadable.filter(|_| found.input.and(found.output).is_none()) {
        reading.note(
            "a number of tokens can't be read, and counts as missing; write whole numbers without separators or units",
            || format!("line {line}, {}", shortened([name, text].into_iter()).join(" is ")),
        );
    }
    let mut count = |field: &'static str, value: Option<(usize, &Value)>| {
        let count = value.map(|(_, value)| reading.separators.count_of(line, value));
        count.transpose().map_err(|problem| invalid(line, field, problem))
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
            if reading.clock.kinds.field.is_none() {
                reading.clock.kinds.field = path_of(record, value);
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
    let listed_chat = match (found.chat, found.prompt) {
        (None, Some(prompt)) => chat_of(record, prompt),
        (Some(_), _) | (_, None) => None,
    };
    let prompt = match (found.chat.map(|(body, _)| body).or(listed_chat.as_ref()), found.prompt) {
        (Some(body), _) => Some(Prompt::Chat(body)),
        (None, Some(Value::String(text))) => Some(Prompt::Text(text)),
        (None, Some(value)) => token_ids(value).map(Prompt::Tokens),
        (None, None) => None,
    };
    if prompt.is_none() && found.prompt.is_some() {
        reading.note(
            "prompts that are neither a text, nor messages, nor token ids are ignored",
            || format!("line {line}"),
        );
    }
    let request_ids = reading.ids_of(record);
    if input.is_none() && prompt.is_none() {
        let mention = Mention {
            arrival,
            output,
            ..Mention::bare(line, request_ids)
        };
        reading.leave_incomplete(mention, Some(record), || {
            let remedy = match found.unreadable {
                Some((name, text)) => format!(
                    "{}; write whole numbers without separators or units",
                    shortened([name, text].into_iter()).join(" is ")
                ),
                None => hint("prompt-tokens", record),
            };
            invalid(
                line,
                "the request",
                format!("has neither a number of prompt tokens nor a prompt; {remedy}"),
            )
        });
        return Ok(());
    }
    reading.repeats.add_request_type(record);
    let facts = Facts {
        request_ids,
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

/// The body of a chat, if the record's `prompt` is a list of messages. The fields next to it, such as `tools`, belong to the body.
fn chat_of(record: &Value, prompt: &Value) -> Option<Value> {
    if !prompt.as_array()?.iter().any(|message| message["role"].is_string()) {
        return None;
    }
    let (object, name) = owner(record, prompt)?;
    let mut body = object.clone();
    let messages = body.remove(name)?;
    body.insert("messages".to_owned(), messages);
    Some(body.into())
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
                    return format!(
                        "is {text:?}, which has no date in a known form; write it like 2024-05-10 13:04:05.250"
                    );
                }
                format!("{problem}, or a date such as 2024-05-10 13:04:05.250")
            }),
    }
}
