//! Reads tables with a header: the Azure and BurstGPT traces, and exports of logs. The header may be below a title, and
//! fields may be separated by commas, semicolons, tabs or bars.

mod row;

use std::cell::Cell;
use std::io::{Cursor, Read};
use std::rc::Rc;

use csv::{ByteRecord, ReaderBuilder};

use self::row::add_row;
use super::cached;
use super::clock::TimeUnit;
use super::error::{RECORD_BYTES_MAX, TraceError, invalid};
use super::fields::{NamedField, UsedFields, shortened};
use super::mooncake::BAILIAN;
use super::names::{Field, field, plain};
use super::outcome::Marker;
use super::reading::Reading;
use super::spans::{self, KindField};
use super::unpack::Content;

/// Number of bytes and of lines in which the header is searched.
const HEAD_BYTES: u64 = 1 << 16;
const HEAD_LINES: usize = 50;
const SEPARATORS: [u8; 4] = *b",;\t|";

/// Positions of the known columns.
#[derive(Default)]
struct Columns {
    time: Option<(usize, usize)>,
    input: Option<(usize, usize)>,
    output: Option<(usize, usize)>,
    session: Option<(usize, usize)>,
    ids: Option<(usize, usize)>,
    messages: Option<(usize, usize)>,
    prompt: Option<(usize, usize)>,
    status: Option<(usize, usize)>,
    /// The columns that may say that a request failed. Only one if `--field` names the status.
    markers: Vec<(Marker, usize)>,
    model: Option<(usize, usize)>,
    class: Option<(usize, usize)>,
    proxy_cache_hit: Option<(usize, usize)>,
    parent_chat: Option<(usize, usize)>,
    /// The column `input`, if another one has the prompt tokens.
    spare_input: Option<(usize, usize)>,
    /// The columns that may identify a request.
    request_ids: Vec<usize>,
    /// The columns that may say what kind of span a row is.
    span_kinds: Vec<(KindField, usize)>,
    /// Further columns that are added to the prompt's or the output's tokens, and all columns with salts.
    added: Vec<(Field, usize)>,
    /// Whether cached tokens are added without `--field`, and the columns that may have such tokens.
    adds_cached: bool,
    cached: Vec<usize>,
    /// A name of `--field` that no column has.
    missing: Option<String>,
    unit: Option<TimeUnit>,
    format: &'static str,
    /// The header as written in the file.
    names: Vec<String>,
}

const AZURE: &str = "Azure LLM inference trace";
const BURST_GPT: &str = "BurstGPT trace";
const LITELLM: &str = "LiteLLM log";

impl Columns {
    fn of(names: &ByteRecord, named: &[NamedField]) -> Self {
        let mut columns = Self {
            names: names
                .iter()
                .map(|name| String::from_utf8_lossy(name).trim().to_owned())
                .collect(),
            ..Self::default()
        };
        let has = |wanted: &str| names.iter().any(|name| plain(&String::from_utf8_lossy(name)) == wanted);
        columns.format = match () {
            () if has("contexttokens") && has("generatedtokens") => AZURE,
            () if has("requesttokens") && has("responsetokens") => BURST_GPT,
            () if has("calltype") && has("starttime") => LITELLM,
            () if has("chatid") && has("parentchatid") => BAILIAN,
            () if has("hashids") => "Mooncake trace",
            () => "table",
        };
        let mut found = Vec::new();
        for NamedField { field, names } in named.iter().rev() {
            for (part, name) in names.iter().enumerate() {
                match columns.names.iter().position(|column| plain(column) == plain(name)) {
                    Some(at) if part == 0 => found.push((at, *field, 0)),
                    Some(at) => columns.added.push((*field, at)),
                    None => columns.missing = Some(name.clone()),
                }
            }
        }
        let known = columns.names.iter().enumerate();
        found.extend(known.filter_map(|(at, name)| field(name).map(|(field, rank)| (at, field, rank + 1))));
        for (at, field, rank) in found {
            let column = match field {
                Field::Time(unit) => {
                    if columns.time.is_none_or(|(best, _)| rank < best) {
                        columns.unit = unit;
                    }
                    &mut columns.time
                }
                Field::Input => &mut columns.input,
                Field::Output => &mut columns.output,
                Field::Session => &mut columns.session,
                Field::Ids => &mut columns.ids,
                Field::Messages => &mut columns.messages,
                Field::Prompt => &mut columns.prompt,
                Field::Status(_) if matches!(columns.status, Some((0, _))) => continue,
                Field::Status(marker) => {
                    columns.markers.push((marker, at));
                    if rank > 0 && marker != Marker::Status {
                        continue;
                    }
                    &mut columns.status
                }
                Field::ProxyCacheHit => &mut columns.proxy_cache_hit,
                Field::Model => &mut columns.model,
                Field::Class => &mut columns.class,
                Field::Salt => {
                    columns.added.push((field, at));
                    continue;
                }
                Field::RequestId | Field::Requests | Field::Container => continue,
            };
            if column.is_none_or(|(best, _)| rank < best) {
                *column = Some((rank, at));
            }
        }
        let position = |wanted: &str| columns.names.iter().position(|name| plain(name) == wanted);
        if columns.session.map(|(_, at)| at) == position("chatid") {
            columns.parent_chat = position("parentchatid").map(|at| (0, at));
        }
        if columns.input.map(|(_, at)| at) != position("input") {
            columns.spare_input = position("input").map(|at| (0, at));
        }
        let has_trace_id = columns.names.iter().any(|name| spans::is_trace_id(name));
        let kind = |(at, name): (usize, &String)| Some((KindField::named(name, has_trace_id)?, at));
        columns.span_kinds = columns.names.iter().enumerate().filter_map(kind).collect();
        columns.find_cached();
        columns
    }

    fn find_cached(&mut self) {
        let names = self.names.iter().map(String::as_str);
        // The rank of a column that `--field` names is 0.
        if let Some((1.., at)) = self.input {
            let added = cached::added(&self.names[at], names.clone());
            self.adds_cached = !added.is_empty();
            self.added.extend(added.into_iter().map(|at| (Field::Input, at)));
        }
        let cached = names.enumerate().filter(|(_, name)| cached::is_part_of_prompt(name));
        self.cached = cached.map(|(at, _)| at).collect();
    }

    /// The positions of all columns whose numbers are added up for a field.
    fn parts(&self, field: Field, first: Option<(usize, usize)>) -> impl Iterator<Item = usize> {
        let added = self.added.iter().filter(move |(of, _)| *of == field);
        first.map(|(_, at)| at).into_iter().chain(added.map(|(_, at)| *at))
    }

    fn describe(&self) -> UsedFields {
        let used = [
            (Field::Time(None), self.time),
            (Field::Input, self.input),
            (Field::Output, self.output),
            (Field::Session, self.session),
            (Field::Ids, self.ids),
            (Field::Messages, self.messages),
            (Field::Prompt, self.prompt),
            (Field::Status(Marker::Status), self.status),
            (Field::Model, self.model),
            (Field::Class, self.class),
        ];
        let used = used.map(|(field, first)| self.parts(field, first).map(|at| self.names[at].as_str()).collect());
        UsedFields::new(used, self.names.iter().map(String::as_str))
    }

    /// A problem with a cell, with the column's name.
    fn explain(&self, column: Option<(usize, usize)>, problem: &str) -> String {
        match column.and_then(|(_, at)| self.names.get(at)) {
            Some(name) => format!("(column {name}) {problem}"),
            None => problem.to_owned(),
        }
    }

    /// Number of the necessary columns that were found.
    fn found(&self) -> usize {
        [self.time, self.input, self.output].iter().flatten().count()
    }

    fn is_complete(&self) -> bool {
        self.missing.is_none() && self.input.and(self.output).or(self.messages).or(self.prompt).is_some()
    }
}

struct Header {
    columns: Columns,
    separator: u8,
    /// Number of the header's line, and the position of the next line.
    line: usize,
    end: usize,
}

/// Whether the first line of a text names all necessary columns.
pub(super) fn starts_with_header(text: &[u8], named: &[NamedField]) -> bool {
    find_header(
        &text[..memchr::memchr2(b'\n', b'\r', text).unwrap_or(text.len())],
        named,
    )
    .is_ok()
}

/// Adds the requests of a table.
pub(super) fn read(mut input: Content<'_>, reading: &mut Reading<'_>) -> Result<(), TraceError> {
    let failed = |line| move |source| TraceError::Read { line, source };
    let mut head = Vec::new();
    (&mut input)
        .take(HEAD_BYTES)
        .read_to_end(&mut head)
        .map_err(failed(1))?;
    if head.trim_ascii().is_empty() {
        return Ok(());
    }
    let mut header = find_header(&head, reading.options.fields).map_err(|error| TraceError::Format(Box::new(error)))?;
    let options = reading.options;
    let layout = reading.layout;
    for name in options.fields.iter().flat_map(|field| &field.names) {
        reading.named.mark_found(name);
    }
    let reading = match header.columns.time {
        Some(_) => reading,
        None => reading
            .untimed
            .get_or_insert_with(|| Box::new(Reading::new(options, layout))),
    };
    reading.origin.set_format(header.columns.format);
    reading.totals.begin_file();
    let names = &header.columns.names;
    header.columns.request_ids = (0..names.len()).filter(|at| reading.is_id_field(&names[*at])).collect();
    if let Some(unit) = header.columns.unit {
        reading.clock.set_unit(unit);
    }
    if matches!(header.columns.format, BURST_GPT | BAILIAN) {
        reading.clock.assume_unit(TimeUnit::Seconds);
    }
    reading.origin.fields.get_or_insert_with(|| header.columns.describe());
    if let Some((_, at)) = header.columns.input.filter(|_| header.columns.adds_cached) {
        reading.note_added_tokens(&header.columns.names[at]);
    }
    // Old Mac files have no line feeds, which the CSV reader counts.
    let counts_lines = head.contains(&b'\n');
    let watched = Rc::new(Watched::default());
    let rows = Watch {
        input: Cursor::new(head.split_off(header.end)).chain(input),
        watched: Rc::clone(&watched),
    };
    let mut rows = ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(header.separator)
        .from_reader(rows);
    let mut row = ByteRecord::new();
    let (mut line, mut ends_open) = (header.line, false);
    loop {
        let more = rows
            .read_byte_record(&mut row)
            .map_err(|error| match error.into_kind() {
                csv::ErrorKind::Io(source) => failed(line + 1)(source),
                other => invalid(line + 1, "the row", format!("is invalid: {other:?}")),
            })?;
        if !more {
            break;
        }
        watched.since.set(0);
        line = match row.position() {
            Some(position) if counts_lines => header.line + position.line() as usize,
            Some(_) | None => line + 1,
        };
        if row.iter().all(|cell| cell.trim_ascii().is_empty()) {
            continue;
        }
        ends_open = row.iter().next_back().is_some_and(|cell| cell.contains(&b'\n'));
        add_row(line, &row, &header, reading)?;
    }
    if ends_open && watched.last.get() != b'"' {
        return Err(invalid(
            line,
            "the row",
            "has a quote that isn't closed, so it contains all lines after it",
        ));
    }
    Ok(())
}

/// Finds the first line that names all necessary columns. A line with a time is preferred, because a title can have the other names.
fn find_header(head: &[u8], named: &[NamedField]) -> Result<Header, TraceError> {
    let mut best: Option<(usize, usize, Columns)> = None;
    let (mut start, mut line) = (0, 1);
    let mut untimed = None;
    while start < head.len() && line <= HEAD_LINES {
        let length = head[start..].iter().position(|byte| matches!(byte, b'\n' | b'\r'));
        let text = &head[start..length.map_or(head.len(), |length| start + length)];
        let mut end = (start + text.len() + 1).min(head.len());
        if head[start + text.len()..].starts_with(b"\r\n") {
            end += 1;
        }
        for separator in SEPARATORS {
            let mut reader = ReaderBuilder::new()
                .has_headers(false)
                .delimiter(separator)
                .from_reader(text);
            let mut names = ByteRecord::new();
            if !matches!(reader.read_byte_record(&mut names), Ok(true)) {
                continue;
            }
            let columns = Columns::of(&names, named);
            // A single word, such as "Text", is a header only in the first line.
            if columns.is_complete() && (names.len() > 1 || line == 1) {
                let header = Header {
                    columns,
                    separator,
                    line,
                    end,
                };
                if header.columns.time.is_some() {
                    return Ok(header);
                }
                if untimed
                    .as_ref()
                    .is_none_or(|first: &Header| first.columns.found() < header.columns.found())
                {
                    untimed = Some(header);
                }
                continue;
            }
            let found = columns.found();
            if (found > 0 || columns.missing.is_some())
                && names.len() > 1
                && best.as_ref().is_none_or(|(most, ..)| found > *most)
            {
                best = Some((found, line, columns));
            }
        }
        start = end;
        line += 1;
    }
    if let Some(header) = untimed {
        return Ok(header);
    }
    let Some((_, line, columns)) = best else {
        let first = String::from_utf8_lossy(&head[..head.len().min(60)]);
        let first = first.trim_start().lines().next().unwrap_or_default();
        let problem = format!(
            "is neither JSON nor a table with column names such as timestamp, prompt_tokens and completion_tokens; it starts with {first:?}. --field names other columns"
        );
        return Err(invalid(0, "the file", problem));
    };
    let own = shortened(columns.names.iter().map(String::as_str)).join(", ");
    if let Some(name) = &columns.missing {
        return Err(invalid(
            line,
            "the header",
            format!("has no column {name:?}, which --field names; it has {own}"),
        ));
    }
    let (field, meaning, names) = match columns.input {
        None => ("input", "prompt-tokens", "ContextTokens, prompt_tokens, input_length"),
        Some(_) => (
            "output",
            "output-tokens",
            "GeneratedTokens, completion_tokens, output_length",
        ),
    };
    let problem =
        format!("has no column; name it for example {names}, or add --field {meaning}=NAME with one of {own}");
    Err(invalid(line, field, problem))
}

/// The amount of input read since the last row.
#[derive(Default)]
struct Watched {
    since: Cell<usize>,
    /// The last byte that isn't white space.
    last: Cell<u8>,
}

/// Ends reading if a row becomes too long.
struct Watch<R> {
    input: R,
    watched: Rc<Watched>,
}

impl<R: Read> Read for Watch<R> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let count = self.input.read(buffer)?;
        let since = self.watched.since.get() + count;
        self.watched.since.set(since);
        if let Some(last) = buffer[..count].trim_ascii_end().last() {
            self.watched.last.set(*last);
        }
        if since > RECORD_BYTES_MAX {
            let limit = RECORD_BYTES_MAX >> 20;
            return Err(std::io::Error::other(format!(
                "a row is longer than {limit} MiB; is a quote not closed?"
            )));
        }
        Ok(count)
    }
}
