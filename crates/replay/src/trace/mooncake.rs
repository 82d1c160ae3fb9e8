//! Reads the JSON lines of Mooncake traces: `timestamp` (ms), `input_length`, `output_length`, `hash_ids`, and
//! optionally `session_id`, `model`, `class`, `block_size` and `recorded`.
//! Alibaba's Bailian traces add `chat_id` and `parent_chat_id`, and have times in seconds.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::Row;
use super::clock::{Arrival, TimeUnit};
use super::error::{LENGTH_MAX, TraceError, invalid, json};
use super::fields::{UsedFields, hint, members};
use super::names::Field;
use super::number;
use super::outcome::{self, Outcome};
use super::reading::Reading;
use super::repeats::{LoggedId, Mention};
use super::request_log::{has_failed, known_field, text_of};
use cairn_fleet::engine_model::Micros;

/// Name of Alibaba's format.
pub(super) const BAILIAN: &str = "Bailian trace";

/// Fields as raw JSON, so that an error can name the invalid field.
#[derive(Deserialize)]
struct Fields<'a> {
    #[serde(borrow)]
    timestamp: Option<&'a RawValue>,
    #[serde(borrow)]
    input_length: Option<&'a RawValue>,
    #[serde(borrow)]
    output_length: Option<&'a RawValue>,
    #[serde(borrow)]
    hash_ids: Option<&'a RawValue>,
    #[serde(borrow)]
    session_id: Option<&'a RawValue>,
    #[serde(borrow)]
    chat_id: Option<&'a RawValue>,
    #[serde(borrow)]
    parent_chat_id: Option<&'a RawValue>,
    #[serde(borrow)]
    recorded: Option<&'a RawValue>,
    model: Option<Value>,
    model_name: Option<Value>,
    class: Option<Value>,
    priority_class: Option<Value>,
    service_tier: Option<Value>,
    block_size: Option<Value>,
}

pub(super) fn row(line: usize, text: &str, reading: &mut Reading<'_>) -> Result<(), TraceError> {
    let fields: Fields<'_> = json(line, text)?;
    for (name, meaning, value) in [
        ("input_length", "prompt-tokens", fields.input_length),
        ("output_length", "output-tokens", fields.output_length),
    ] {
        if value.is_none() {
            let record = json(line, text)?;
            match has_failed(&record, reading) {
                true => reading.leave_out(outcome::REASON),
                false => {
                    let mention = Mention::bare(line, reading.ids_of(&record));
                    let error = || invalid(line, name, format!("is missing; {}", hint(meaning, &record)));
                    reading.leave_incomplete(mention, Some(&record), error);
                }
            }
            return Ok(());
        }
    }
    let (outcome, request_ids) = outcome_and_ids(line, text, reading)?;
    let output = length(line, "output_length", fields.output_length, reading);
    if !outcome.was_served(output.as_ref().ok().copied()) {
        reading.leave_out(outcome::REASON);
        return Ok(());
    }
    let model = fields.model.as_ref().or(fields.model_name.as_ref()).map(text_of);
    if !reading.builder.begin(&model.unwrap_or_default(), "") {
        return Ok(());
    }
    if let Some(size @ 1..=4_096) = fields.block_size.as_ref().and_then(Value::as_u64) {
        reading.set_block(line, size as u32);
    }
    let mut session = fields.session_id.map(unquoted);
    // The parent of a first turn may be `null`, which reads like a missing field.
    if let Some(chat) = fields.chat_id.filter(|_| text.contains("\"parent_chat_id\"")) {
        reading.origin.set_format(BAILIAN);
        reading.clock.assume_unit(TimeUnit::Seconds);
        if session.is_none() {
            session = Some(unquoted(chat));
            reading.continue_chat(unquoted(chat), fields.parent_chat_id.map_or("", unquoted));
        }
    }
    reading.origin.set_format("Mooncake trace");
    reading.clock.assume_unit(TimeUnit::Milliseconds);
    let classes = [
        ("class", &fields.class),
        ("priority_class", &fields.priority_class),
        ("service_tier", &fields.service_tier),
    ];
    let class = classes
        .iter()
        .find_map(|(name, value)| Some((*name, text_of(value.as_ref()?))));
    if reading.origin.fields.is_none() {
        let record = serde_json::from_str(text).unwrap_or_default();
        let mut all = members(&record);
        all.retain(|(name, _)| !name.starts_with("recorded."));
        let names = || all.iter().map(|(name, _)| name.as_str());
        let session = if fields.session_id.is_none() && session.is_some() {
            "chat_id"
        } else {
            "session_id"
        };
        let used = [
            "timestamp",
            "input_length",
            "output_length",
            session,
            "hash_ids",
            "",
            "",
            "",
            if fields.model.is_some() { "model" } else { "model_name" },
            class.as_ref().map_or("", |(name, _)| name),
        ];
        let used = used.map(|used| names().filter(|name| *name == used).collect());
        reading.origin.fields = Some(UsedFields::new(used, names()));
    }
    let ids = fields
        .hash_ids
        .map(|ids| reading.parse_ids(line, ids.get()))
        .unwrap_or_default();
    let arrival = Arrival::Number(number(line, "timestamp", fields.timestamp)?);
    let recorded = fields
        .recorded
        .map_or(0, |value| reading.add_recorded(line, value.get()));
    let seen = recorded.checked_sub(1).map(|at| reading.builder.recorded[at as usize]);
    let class = match (class, seen) {
        (None, Some(seen)) => reading.recorded_class(&seen),
        (class, _) => reading.class(&class.unwrap_or_default().1),
    };
    let row = Row {
        at: Micros(0),
        input: length(line, "input_length", fields.input_length, reading)?,
        output: output?,
        last: 0,
        session: session.map_or(0, |name| reading.builder.session(name)),
        recorded,
        class,
    };
    let mention = Mention {
        line,
        ids: request_ids,
        arrival,
        has_input: true,
        output: Some(row.output),
    };
    reading.add_with_ids(&mention, row, &ids)
}

/// Parses only the members that tell the outcome or identify the request, because the list of block ids is long.
fn outcome_and_ids(line: usize, text: &str, reading: &mut Reading<'_>) -> Result<(Outcome, Vec<LoggedId>), TraceError> {
    let mut outcome = Outcome::Served;
    let mut ids = Vec::new();
    for (name, value) in json::<BTreeMap<String, &RawValue>>(line, text)? {
        if let Some((Field::Status(marker), _)) = known_field(&name, &mut reading.names) {
            outcome = outcome.max(marker.read(&json(line, value.get())?));
        } else if reading.is_id_field(&name) {
            ids.extend(reading.logged_id(&name, unquoted(value)));
        }
    }
    Ok((outcome, ids))
}

fn unquoted(value: &RawValue) -> &str {
    value.get().trim_matches('"')
}

/// Parses a number; some programs write numbers as strings.
fn number(line: usize, field: &'static str, value: Option<&RawValue>) -> Result<f64, TraceError> {
    let value = value.ok_or_else(|| invalid(line, field, "is missing"))?;
    let number: Option<f64> = unquoted(value).parse().ok();
    number.filter(|n| n.is_finite() && *n >= 0.0).ok_or_else(|| {
        let remedy = "write it without separators, or remove the record";
        invalid(
            line,
            field,
            format!("is {}; it has to be a number from 0; {remedy}", value.get()),
        )
    })
}

/// Parses a length. Some traces have rows of length 0, which count as 1 because an engine computes at least one token.
fn length(
    line: usize,
    field: &'static str,
    value: Option<&RawValue>,
    reading: &mut Reading<'_>,
) -> Result<u32, TraceError> {
    let text = value.and_then(|value| serde_json::from_str::<String>(value.get()).ok());
    let length = match (number(line, field, value), text) {
        // A point is a decimal point in this format.
        (Ok(length), Some(text)) if length.fract() != 0.0 && number::has_two_readings(&text) => {
            return Err(invalid(line, field, number::two_readings(&text)));
        }
        (Err(error), Some(text)) => f64::from(reading.separators.count(line, &text).map_err(|_| error)?),
        (length, _) => {
            reading.separators.add_plain_count();
            length?
        }
    };
    if length > LENGTH_MAX as f64 {
        return Err(invalid(line, field, format!("is {length}; the limit is {LENGTH_MAX}")));
    }
    Ok((length as u32).max(1))
}
