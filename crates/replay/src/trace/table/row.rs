//! Turns a row of a table into a request.

use csv::ByteRecord;
use serde_json::{Value, json};

use super::{BURST_GPT, Header, LITELLM};
use crate::trace::clock::Arrival;
use crate::trace::error::{TraceError, invalid};
use crate::trace::names::Field;
use crate::trace::number;
use crate::trace::outcome::{self, Marker};
use crate::trace::prompt::Prompt;
use crate::trace::reading::{Facts, Reading};
use crate::trace::repeats::Mention;
use crate::trace::request_log::parse_arrival;
use crate::trace::spans::{self, KindField};
use crate::trace::totals::RowSigns;

pub(super) fn add_row(
    line: usize,
    row: &ByteRecord,
    header: &Header,
    reading: &mut Reading<'_>,
) -> Result<(), TraceError> {
    let columns = &header.columns;
    let cells = || {
        row.iter()
            .map(|cell| std::str::from_utf8(cell).unwrap_or_default().trim())
    };
    // Exports that were joined have a header each.
    if row.len() > 1 && cells().eq(columns.names.iter().map(String::as_str)) {
        return Ok(());
    }
    let positions = [columns.input, columns.output].map(|column| Some(column?.1));
    if header.separator == b','
        && row.len() > columns.names.len()
        && cells().skip(columns.names.len()).any(|cell| !cell.is_empty())
    {
        let split = positions.iter().flatten().find_map(|at| {
            let joined = format!("{},{}", cells().nth(*at)?, cells().nth(at + 1)?);
            number::has_two_readings(&joined).then_some(joined)
        });
        if let Some(joined) = split {
            reading.note(
                "a row has more cells than the header; if a thousands separator has split a number, the lengths are wrong, so remove the separators",
                || format!("line {line}, {joined}"),
            );
        }
    }
    let signs = RowSigns::new(
        line,
        cells(),
        positions.map(|at| std::str::from_utf8(row.get(at?)?).ok()),
        columns.time.and_then(|(_, at)| cells().nth(at)),
    );
    let result = reading.unless_total(&signs, |reading| add_request(line, row, header, reading));
    result.map_err(|error| match error {
        TraceError::Line {
            field: field @ ("time" | "input" | "output"),
            problem,
            ..
        } if !problem.contains("remove") => {
            invalid(line, field, format!("{problem}. If the row is no request, remove it"))
        }
        other => other,
    })
}

fn add_request(line: usize, row: &ByteRecord, header: &Header, reading: &mut Reading<'_>) -> Result<(), TraceError> {
    let columns = &header.columns;
    let cell = |column: Option<(usize, usize)>| {
        let cell = column.and_then(|(_, at)| row.get(at)).map(|cell| cell.trim_ascii());
        cell.map(String::from_utf8_lossy)
    };
    for column in [columns.session, columns.messages, columns.prompt] {
        let cell = column.and_then(|(_, at)| row.get(at)).unwrap_or_default();
        // All letters of another encoding would be equal, and so would be the prompts. A text that was cut off can end
        // within a letter.
        if std::str::from_utf8(cell).is_err_and(|error| error.error_len().is_some()) {
            let problem = columns.explain(column, "isn't UTF-8 text; save the file as UTF-8");
            return Err(invalid(line, "the row", problem));
        }
    }
    let is_other_span = |(field, at): &(KindField, usize)| {
        let names_model = cell(columns.model).is_some_and(|model| !model.is_empty() && model != "null");
        cell(Some((0, *at))).is_some_and(|kind| field.excludes(&kind, names_model))
    };
    if columns.span_kinds.iter().any(is_other_span) {
        reading.leave_out(spans::REASON);
        return Ok(());
    }
    let value = |column| cell(column).filter(|cell| !number::is_missing(cell));
    let read_marker = |(marker, at): &(Marker, usize)| {
        let text = cell(Some((0, *at)))?;
        let object = text.starts_with('{').then(|| serde_json::from_str::<Value>(&text).ok());
        Some(
            object
                .flatten()
                .map_or_else(|| marker.read_text(&text), |object| marker.read(&object)),
        )
    };
    let outcome = columns.markers.iter().filter_map(read_marker).max().unwrap_or_default();
    // Rows of failures often have no numbers of tokens.
    if !outcome.was_served(value(columns.output).and_then(|cell| number::count(&cell).ok())) {
        reading.leave_out(outcome::REASON);
        return Ok(());
    }
    let id = |at: &usize| reading.logged_id(&columns.names[*at], &cell(Some((0, *at)))?);
    let request_ids = Vec::from_iter(columns.request_ids.iter().filter_map(id));
    let is_empty = |at| cell(Some((0, at))).is_some_and(|cell| number::is_missing(&cell));
    let has_messages = cell(columns.messages).is_some_and(|text| text.starts_with('['));
    let has_prompt = has_messages || value(columns.prompt).is_some();
    if columns.input.is_some() && columns.parts(Field::Input, columns.input).all(is_empty) && !has_prompt {
        let problem = "is empty in every row; name another column with --field";
        let mention = Mention {
            output: value(columns.output).and_then(|cell| reading.separators.count(line, &cell).ok()),
            ..Mention::bare(line, request_ids)
        };
        reading.leave_incomplete(mention, None, || {
            invalid(line, "input", columns.explain(columns.input, problem))
        });
        return Ok(());
    }
    if reading.time_fields.begin_record() {
        for (name, cell) in columns.names.iter().zip(row) {
            reading.time_fields.add(name, &String::from_utf8_lossy(cell));
        }
    }
    let wrong_time = |problem: &str| invalid(line, "time", columns.explain(columns.time, problem));
    let arrival = match (columns.time, cell(columns.time)) {
        (None, _) => Arrival::Unknown,
        (Some(_), None) => return Err(wrong_time("is missing; complete the row, or remove it")),
        (Some(_), Some(time)) => {
            parse_arrival(&time, header.separator == b',', reading).map_err(|problem| wrong_time(&problem))?
        }
    };
    let mut count = |name: &'static str, field: Field, first: Option<(usize, usize)>| {
        columns.parts(field, first).try_fold(None, |sum: Option<u32>, at| {
            let wrong = |problem: &str| invalid(line, name, columns.explain(Some((0, at)), problem));
            let text = cell(Some((0, at))).ok_or_else(|| wrong("is missing; complete the row, or remove it"))?;
            if number::is_missing(&text) {
                return Ok(sum);
            }
            let count = reading
                .separators
                .count(line, &text)
                .map_err(|problem| wrong(&problem))?;
            Ok::<_, TraceError>(Some(count.saturating_add(sum.unwrap_or(0))))
        })
    };
    let (input, output) = (
        count("input", Field::Input, columns.input)?,
        count("output", Field::Output, columns.output)?,
    );
    let exceeds_input = |at: &&usize| {
        let tokens = cell(Some((0, **at))).and_then(|text| number::count(&text).ok());
        input.is_some() && tokens > input
    };
    if let Some(at) = columns.cached.iter().find(exceeds_input) {
        reading.note_missing_tokens(line, &columns.names[*at]);
    }
    if columns.format == BURST_GPT && output == Some(0) {
        reading.leave_out("that failed (no response tokens)");
        return Ok(());
    }
    let is_cache_hit = cell(columns.proxy_cache_hit).is_some_and(|cell| cell.eq_ignore_ascii_case("true"));
    if columns.format == LITELLM && is_cache_hit {
        reading.leave_out("that LiteLLM answered from its own cache");
        return Ok(());
    }
    let ids = cell(columns.ids)
        .map(|ids| reading.parse_ids(line, &ids))
        .unwrap_or_default();
    let messages: Option<Value> = match cell(columns.messages) {
        Some(text) if text.starts_with('[') => match serde_json::from_str::<Value>(&text) {
            Ok(messages) => Some(json!({ "messages": messages })),
            Err(_) if input.is_some() => {
                reading.note("messages that aren't JSON are ignored", || format!("line {line}"));
                None
            }
            Err(error) => return Err(invalid(line, "messages", format!("is not valid JSON: {error}"))),
        },
        Some(_) | None => None,
    };
    if columns.messages.is_none() && cell(columns.spare_input).is_some_and(|text| text.starts_with("[{")) {
        reading.note("the column input isn't used", || {
            "if it has the messages, add --field messages=input".into()
        });
    }
    let text = cell(columns.prompt).filter(|text| !text.is_empty());
    let session = value(columns.session);
    if let (Some(chat), Some(parent)) = (&session, cell(columns.parent_chat)) {
        reading.continue_chat(chat, &parent);
    }
    let salts: Vec<_> = columns
        .parts(Field::Salt, None)
        .map(|at| value(Some((0, at))).unwrap_or_default())
        .collect();
    let facts = Facts {
        request_ids,
        arrival,
        input,
        output,
        output_text: None,
        ids,
        prompt: messages
            .as_ref()
            .map(Prompt::Chat)
            .or(text.as_deref().map(Prompt::Text)),
        session: session.as_deref().unwrap_or_default(),
        model: &value(columns.model).unwrap_or_default(),
        class: &value(columns.class).unwrap_or_default(),
        salt: &salts.join("\n"),
    };
    reading.request(line, facts)
}
