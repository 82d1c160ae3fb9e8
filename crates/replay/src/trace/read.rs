//! Reads traces and request logs: detects the format of each file.

use std::io::{BufRead, Read};

use serde::Deserialize;
use serde_json::value::RawValue;

use super::clock::TimeUnit;
use super::error::{TraceError, json};
use super::fields::{NamedField, RecordLayout};
use super::lists::{DocumentLists, Walk};
use super::prompt::PromptTokenizer;
use super::reading::Reading;
use super::values::Values;
use super::{Trace, conversation, decision_log, decode, dynamo, key_values, mooncake, request_log, sessions};
use super::{table, unpack, vllm_log};

/// The options of a trace reader.
#[derive(Clone, Copy, Default)]
pub struct ReadOptions<'a> {
    /// Tokens per block. `None`: from the file, or inferred from the number of ids.
    pub block: Option<u32>,
    /// Unit of times that are numbers. `None`: from the file, which is rejected if it leaves the unit in doubt.
    pub time_unit: Option<TimeUnit>,
    /// The user's own names of columns or JSON fields.
    pub fields: &'a [NamedField],
    /// The user's own priorities of classes.
    pub classes: &'a [super::ClassPriority],
    /// The only model whose requests are read. `None`: all.
    pub model: Option<&'a str>,
    /// Tokenizer for prompts that are texts. `None`: only the lengths are used.
    pub tokenizer: Option<&'a dyn PromptTokenizer>,
    /// Maximum number of distinct blocks, which bounds the memory. `None`: 134 million, which take about 6 GB.
    pub blocks_max: Option<usize>,
}

/// Reads a trace. Compression, archives, encoding and format are recognised by content.
pub fn read(name: &str, input: impl Read, options: &ReadOptions<'_>) -> Result<Trace, TraceError> {
    let layout = RecordLayout::of(options.fields);
    let fields = Vec::from_iter(options.fields.iter().filter(|field| field.names_value()).cloned());
    let options = ReadOptions {
        fields: &fields,
        ..*options
    };
    let mut lists = DocumentLists::default();
    let reading = read_files(input, Reading::new(&options, layout), &mut lists);
    if let (Ok(_), Some(path)) = (&reading, layout.requests) {
        lists.check_path(path)?;
    }
    lists.review(reading.and_then(|reading| reading.finish(name)))
}

fn read_files<'a>(
    input: impl Read,
    mut reading: Reading<'a>,
    lists: &mut DocumentLists,
) -> Result<Reading<'a>, TraceError> {
    let mut unknown = None;
    unpack::each_file(
        input,
        &mut |member, content| match (member, reading.file(content, lists)) {
            // Archives often have notes or statistics too.
            (Some(member), Err(TraceError::Format(source))) => {
                reading.note("files in an unknown format were left out", || {
                    format!("{member}: {source}")
                });
                let member = member.to_owned();
                unknown.get_or_insert(TraceError::Member { member, source });
                Ok(())
            }
            (_, result) => result,
        },
    )?;
    match reading.untimed.take() {
        Some(untimed) if reading.builder.models.is_empty() => {
            let notes = std::mem::replace(&mut reading, *untimed).notes;
            reading.notes.extend(notes);
        }
        Some(_) => reading.note("tables without times were left out", || {
            "the archive has other requests".into()
        }),
        None => {}
    }
    match unknown {
        Some(error) if reading.builder.models.is_empty() => Err(error),
        Some(_) | None => Ok(reading),
    }
}

/// Calls `take` with the text of each file in `input`: unpacked, and in UTF-8, as for [`read`].
pub fn each_text(input: impl Read, mut take: impl FnMut(Box<dyn BufRead + '_>)) -> Result<(), TraceError> {
    unpack::each_file(input, &mut |_, content| {
        take(decode::utf8(content).map_err(|source| TraceError::Read { line: 0, source })?);
        Ok(())
    })
}

/// Name of the format without start times.
pub(super) const SESSIONS: &str = "coding-agent sessions";

/// Format of a file's JSON objects.
#[derive(Clone, Copy)]
enum Format {
    Mooncake,
    Sessions,
    Dynamo,
    Decisions,
    Conversations,
    RequestLog,
}

/// Fields that distinguish the JSON formats.
#[derive(Deserialize)]
struct FormatFields<'a> {
    #[serde(borrow)]
    requests: Option<&'a RawValue>,
    #[serde(borrow)]
    event: Option<&'a RawValue>,
    #[serde(borrow)]
    record: Option<&'a RawValue>,
    #[serde(borrow)]
    candidates: Option<&'a RawValue>,
    #[serde(borrow)]
    decisions: Option<&'a RawValue>,
    #[serde(borrow)]
    conversations: Option<&'a RawValue>,
    #[serde(borrow)]
    timestamp: Option<&'a RawValue>,
    #[serde(borrow)]
    input_length: Option<&'a RawValue>,
    #[serde(borrow)]
    output_length: Option<&'a RawValue>,
    #[serde(borrow)]
    hash_ids: Option<&'a RawValue>,
}

impl Format {
    fn of(line: usize, text: &str) -> Result<Self, TraceError> {
        let fields: FormatFields<'_> = json(line, text)?;
        let is_list = |field: Option<&RawValue>| field.is_some_and(|value| value.get().starts_with('['));
        let is_object = |field: Option<&RawValue>| field.is_some_and(|value| value.get().starts_with('{'));
        let has_own_times = |requests: &RawValue| requests.get().contains("\"t\"");
        Ok(
            if is_list(fields.requests) && fields.timestamp.is_some() && !fields.requests.is_some_and(has_own_times) {
                Self::RequestLog
            } else if is_list(fields.requests) {
                Self::Sessions
            } else if is_object(fields.event) {
                Self::Dynamo
            } else if fields
                .timestamp
                .and(fields.input_length)
                .and(fields.output_length)
                .is_some()
            {
                Self::Mooncake
            } else if is_object(fields.record) || is_list(fields.candidates) || is_list(fields.decisions) {
                Self::Decisions
            } else if is_list(fields.conversations) {
                Self::Conversations
            } else if fields
                .input_length
                .or(fields.output_length)
                .or(fields.hash_ids)
                .and(fields.timestamp)
                .is_some()
            {
                Self::Mooncake
            } else {
                Self::RequestLog
            },
        )
    }
}

impl Reading<'_> {
    fn file(&mut self, content: unpack::Content<'_>, lists: &mut DocumentLists) -> Result<(), TraceError> {
        let mut text = decode::utf8(content).map_err(|source| TraceError::Read { line: 0, source })?;
        let start = text.fill_buf().map_err(|source| TraceError::Read { line: 0, source })?;
        let start = start.trim_ascii_start();
        // A log line can start with a bracket too.
        let is_json = match start {
            [b'{', ..] => true,
            [b'[', rest @ ..] => matches!(rest.trim_ascii_start(), [b'{' | b'[' | b']', ..]),
            _ => false,
        };
        if is_json {
            self.json(text, lists)
        } else if table::starts_with_header(start, self.options.fields) {
            // A table's cells may have the words by which logs are recognised.
            table::read(text, self)
        } else if vllm_log::is_log(start) {
            vllm_log::read(text, self)
        } else if key_values::is_log(start) {
            key_values::read(text, self)
        } else {
            table::read(text, self)
        }
    }

    fn json(&mut self, input: impl BufRead, lists: &mut DocumentLists) -> Result<(), TraceError> {
        let mut values = Values::new(input);
        let mut format = (!self.options.fields.is_empty()).then_some(Format::RequestLog);
        let path = self.layout.requests;
        let mut walk = path.map(Walk::to);
        self.totals.begin_file();
        while match &mut walk {
            Some(walk) => walk.seek(&mut values, lists)?,
            None => values.skip_to_object()?,
        } {
            let record = values.object();
            let is_whole = record.is_ok();
            let result = record.and_then(|(line, text)| self.record(line, text, &mut format));
            if !lists.has_requests {
                lists.search(values.partial(), path);
                lists.has_requests = !self.builder.models.is_empty();
                if is_whole {
                    lists.forget(&request_log::LISTS);
                }
                if lists.has_requests && !matches!(format, Some(Format::RequestLog | Format::Mooncake)) {
                    lists.forget_all();
                }
            }
            result?;
        }
        Ok(())
    }

    /// Reads one JSON object. The first one decides the `format`.
    fn record(&mut self, line: usize, text: &str, format: &mut Option<Format>) -> Result<(), TraceError> {
        let format = match *format {
            Some(format) => format,
            None => *format.insert(Format::of(line, text)?),
        };
        match format {
            Format::Mooncake => mooncake::row(line, text, self)?,
            Format::Sessions => {
                self.origin.set_format(SESSIONS);
                self.note("the start times of sessions are random", || {
                    format!("one in {} s on average; change it with --speed", sessions::START_MEAN_S)
                });
                self.note("sessions share only tools and system prompts", || {
                    "these count as equal if their lengths are".into()
                });
                let (starts, builder) = (&mut self.sessions, &mut self.builder);
                let block = sessions::session(line, text, starts, builder)?;
                self.set_block(line, block);
                self.keep_order();
            }
            Format::Dynamo => {
                self.origin.set_format("Dynamo request trace");
                if let Some(block) = dynamo::event(line, text, &mut self.builder)? {
                    self.set_block(line, block);
                }
                self.keep_order();
            }
            Format::Decisions => decision_log::read(line, text, self)?,
            Format::Conversations => conversation::read(line, &json(line, text)?, None, self)?,
            Format::RequestLog => request_log::read(line, json(line, text)?, self)?,
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
