//! Reads the output, errors, usage and end of a relayed stream of server-sent events.
//!
//! The start of an incomplete event is held back until the rest arrives. The wait delays nothing for the client, which
//! can't use a partial event, and an error event can follow at any time.

mod choice_ends;
mod end;
mod stage;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use http::StatusCode;
use memchr::memmem;
use serde::Deserialize;
use serde_json::Value;

use super::choices::{Choices, Output};
use super::ending::Ending;
use super::error_event::error_event;
use super::event::{Event, Kind};
use super::fault::Fault;
use super::marks::Marks;
use super::skim::Skim;
use super::usage::{USAGE_KEY, Usage, usage_in_tail};
use crate::api::StreamFormat;
use end::StreamEnd;
pub(crate) use stage::Stage;

/// Longest event that is held back, in bytes. Of a longer event, only the name, the usage and an abort are read.
const EVENT_BYTES_MAX: usize = 256 * 1024;

/// Longest event that is rewritten, in bytes: the ids of a prompt of two million tokens. Events of `/v1/responses` are
/// held back up to this length too: clients stop reading at `response.completed`, which repeats much of the request.
const WHOLE_EVENT_BYTES_MAX: usize = 16 << 20;

/// Built once, because some engines have the usage in every event.
static USAGE: LazyLock<memmem::Finder<'static>> = LazyLock::new(|| memmem::Finder::new(USAGE_KEY));

/// Time within which the first token follows the event that opens the output, unless a parser of the engine holds the
/// token back.
pub(crate) const TOKEN_FOLLOWS_WITHIN: Duration = Duration::from_millis(100);

/// More text than engines join by an interval. A first event with that much was held back.
const HELD_TEXT_BYTES: u32 = 256;

/// The reader of one stream.
#[derive(Debug, Default)]
pub(crate) struct SseReader {
    format: StreamFormat,
    /// Whether to remove the usage event.
    strip_usage: bool,
    /// Whether chunks with text have a usage too.
    usage_in_chunks: bool,
    /// Whether that shows a server which always reports usage, so that the client expects the usage event. Other servers
    /// add the usage to chunks because of the router's option.
    pub(super) may_force_usage: bool,
    /// The start of an incomplete event.
    partial: BytesMut,
    /// The last two bytes of that event.
    before: [u8; 2],
    /// The current event is too long to hold back.
    pub in_long_event: bool,
    skim: Option<Box<Skim>>,
    /// Reads a long last event of `/v1/responses`.
    ending: Option<Box<Ending>>,
    pub(super) end: StreamEnd,
    pub stage: Stage,
    /// When the first token came: with the first event that was no announcement. `None` before that, and if the stream
    /// hides the token.
    pub first_token: Option<Instant>,
    pub(super) choices: Choices,
    /// Number of events from the opening of the output on. The engine's server sends comments also while the scheduler
    /// hangs.
    pub events: u64,
    /// The `sequence_number` of the next event of `/v1/responses`.
    pub next_number: u64,
    /// Whether an error event takes the place of an abort, and of all later events.
    pub(super) needs_whole: bool,
    /// The error event, once there was an abort. Empty after it was relayed.
    replacement: Option<Bytes>,
    /// The first error or abort.
    pub fault: Option<Fault>,
    /// The last usage that the engine reported.
    pub usage: Option<Usage>,
}

#[derive(Deserialize)]
struct Chunk<'a> {
    #[serde(borrow, default)]
    choices: Option<&'a serde_json::value::RawValue>,
    #[serde(default)]
    usage: Option<Usage>,
}

impl Chunk<'_> {
    fn has_only_blank_choices(&self) -> bool {
        fn is_blank(value: &Value) -> bool {
            match value {
                Value::Null => true,
                Value::String(text) => text.is_empty(),
                Value::Array(items) => items.iter().all(is_blank),
                Value::Object(members) => members.iter().all(|(key, value)| key == "index" || is_blank(value)),
                Value::Bool(_) | Value::Number(_) => false,
            }
        }
        let choices = self.choices.and_then(|raw| serde_json::from_str(raw.get()).ok());
        choices.is_some_and(|choices| is_blank(&choices))
    }
}

impl SseReader {
    /// A reader that removes the usage event if `strip_usage` is set.
    pub(crate) fn new(format: StreamFormat, strip_usage: bool) -> Self {
        Self {
            format,
            strip_usage,
            may_force_usage: true,
            ..Self::default()
        }
    }

    /// Whether the stream's last event was read.
    pub(crate) fn is_done(&self) -> bool {
        self.end.has_last_event && !self.in_long_event
    }

    /// Reads the next frame. Returns the bytes to relay, which may be empty.
    pub(crate) fn push(&mut self, data: Bytes) -> Bytes {
        let is_replaced = self.replacement.is_some();
        let relayed = self.read_frame(data);
        if is_replaced {
            return Bytes::new();
        }
        self.with_replacement(relayed)
    }

    /// Takes the end that was just read for an abort. Returns the events `before` that end, and an error event.
    pub(super) fn abort(&mut self, before: Bytes) -> Bytes {
        self.fault = Some(Fault::ABORT);
        self.replace_early_end();
        self.with_replacement(before)
    }

    fn with_replacement(&mut self, relayed: Bytes) -> Bytes {
        match &mut self.replacement {
            Some(event) => [relayed, std::mem::take(event)].concat().into(),
            None => relayed,
        }
    }

    /// Turns an early end that only the finish reason shows into an error. Call at the end of an event.
    fn replace_early_end(&mut self) {
        if !self.needs_whole || self.fault.as_ref().is_none_or(|fault| fault.body.is_some()) {
            return;
        }
        let fault = self.fault.insert(Fault::unfinished());
        let body = fault.body.as_deref().unwrap_or_default();
        let number = self.next_number.saturating_sub(1);
        self.replacement = Some(error_event(self.format, number, StatusCode::BAD_GATEWAY, body));
    }

    /// Makes an error that the client's SDK would overlook one that it raises. `bytes` is the event with the error.
    fn replace_quiet_error(&mut self, bytes: &[u8]) {
        let (Some(fault), Some(event)) = (&self.fault, Event::parse(bytes)) else {
            return;
        };
        let (Some(body), Ok(status)) = (&fault.body, StatusCode::from_u16(fault.status)) else {
            return;
        };
        if event.is_raised(self.format) {
            return;
        }

        let error = error_event(self.format, self.next_number.saturating_sub(1), status, body);
        // Other clients than the SDK heed only this event.
        self.replacement = Some(match event.name {
            Some(b"response.failed") => [&error[..], bytes].concat().into(),
            Some(_) | None => error,
        });
    }

    fn read_frame(&mut self, data: Bytes) -> Bytes {
        let mut out = Pieces::default();
        // The start of the current event, and of the bytes that are relayed unchanged.
        let mut start = 0;
        let mut kept = 0;
        while let Some(end) = event_end(&mut self.before, &data[start..]).map(|length| start + length) {
            if std::mem::take(&mut self.in_long_event) {
                self.read_long(&data[start..end]);
                self.replace_early_end();
            } else if !self.partial.is_empty() {
                self.partial.extend_from_slice(&data[..end]);
                out.add(self.read_partial());
                kept = end;
            } else if !self.read(&data[start..end]) {
                out.add(data.slice(kept..start));
                kept = end;
            }
            start = end;
        }
        if self.in_long_event {
            self.read_long(&data);
            return data;
        }
        self.partial.extend_from_slice(&data[start..]);
        out.add(if (kept, start) == (0, data.len()) {
            data
        } else {
            data.slice(kept..start)
        });
        let held_bytes_max = match self.format {
            StreamFormat::Responses => WHOLE_EVENT_BYTES_MAX,
            StreamFormat::Chunks | StreamFormat::Messages | StreamFormat::Unknown => EVENT_BYTES_MAX,
        };
        if self.partial.len() > held_bytes_max {
            out.add(self.begin_long());
        }
        out.into()
    }

    /// Stops holding the current event back. Returns its start.
    fn begin_long(&mut self) -> Bytes {
        let start = std::mem::take(&mut self.partial).freeze();
        self.skim.insert(Box::default()).push(&start);
        let is_wanted = self.read(&start);
        self.in_long_event = true;

        if self.end.has_last_event && self.format == StreamFormat::Responses {
            self.ending.insert(Box::new(Ending::of_event())).push(&start);
        }
        if is_wanted { start } else { Bytes::new() }
    }

    /// The body has ended properly. Returns the bytes that were held back.
    pub(crate) fn finish(&mut self) -> Bytes {
        let rest = self.read_partial();
        self.end.note_end_of_body(self.format, self.stage);
        self.in_long_event &= !self.end.has_last_event;
        self.with_replacement(rest)
    }

    fn read_partial(&mut self) -> Bytes {
        let event = std::mem::take(&mut self.partial).freeze();
        if self.read(&event) { event } else { Bytes::new() }
    }

    /// Reads one event. Returns whether the client gets the event.
    fn read(&mut self, bytes: &[u8]) -> bool {
        let is_first_fault = self.fault.is_none();
        let is_wanted = self.note(bytes);
        if self.needs_whole && is_first_fault && self.fault.is_some() {
            self.replace_quiet_error(bytes);
        }
        self.replace_early_end();
        is_wanted && self.replacement.is_none()
    }

    /// Records what one event shows. Returns whether the client has asked for such an event.
    fn note(&mut self, bytes: &[u8]) -> bool {
        let Some(event) = Event::parse(bytes) else {
            self.read_usage(bytes);
            return true;
        };
        self.end.note_name(self.format, &event, self.events == 0);
        if self.format == StreamFormat::Responses {
            self.next_number = event.number().unwrap_or(self.next_number).saturating_add(1);
        }
        let kind = event.kind(self.stage == Stage::Output);
        let before = self.stage;
        match kind {
            Kind::Announcement => return true,
            Kind::Opening => self.stage = self.stage.max(Stage::Opened),
            Kind::Output => self.stage = Stage::Output,
            Kind::Closing => {}
            Kind::Last => self.end.has_last_event = true,
        }
        self.events += u64::from(self.stage > Stage::Waiting);
        let marks = Marks::of(event.data);
        if marks.fault && self.fault.is_none() && (event.name.is_none() || matches!(kind, Kind::Closing | Kind::Last)) {
            self.fault = Fault::find(event.data);
        }
        let (usage, is_usage_event) = if marks.usage {
            self.usage_in(event.data)
        } else {
            (None, false)
        };
        if self.format.has_named_events() {
            self.end.note_named_event(&event, self.stage);
        } else if self.format == StreamFormat::Chunks && !is_usage_event {
            self.end.note_chunk(&event, kind);
        }
        if kind == Kind::Last
            && self.fault.is_none()
            && self.end.is_early(self.format, self.stage, usage.or(self.usage))
        {
            self.fault = Some(Fault::ABORT);
        }
        if kind == Kind::Output && !is_usage_event {
            let output = match usage.and_then(|usage| usage.completion_tokens) {
                Some(tokens) => Output::Count(tokens),
                None if self.format == StreamFormat::Unknown => Output::ids_in(event.data),
                None => Output::text_in(event.data),
            };
            self.choices.add_event(event.data, output);
        }
        if self.stage > before {
            self.note_first_token();
        }
        let Some(usage) = usage else { return true };
        if self.format != StreamFormat::Chunks {
            self.usage = Some(usage.after(self.usage));
            return true;
        }
        self.usage = Some(usage);
        self.usage_in_chunks |= !is_usage_event;
        !(self.strip_usage && is_usage_event) || (self.usage_in_chunks && self.may_force_usage)
    }

    /// The usage in an event, and whether the event has nothing else.
    fn usage_in(&self, data: &[u8]) -> (Option<Usage>, bool) {
        let chunk = || serde_json::from_slice::<Chunk<'_>>(data).ok();
        let has_no_choice = |chunk: &Chunk<'_>| chunk.choices.is_some_and(|raw| raw.get().trim() == "[]");
        match self.format {
            StreamFormat::Chunks => {
                let chunk = USAGE
                    .find(data)
                    .and_then(|_| chunk())
                    .filter(|chunk| chunk.usage.is_some());
                chunk.map_or((None, false), |chunk| {
                    // LiteLLM's usage event has a blank choice. So have the hidden tokens of an engine that reports usage in each event.
                    let may_be_blank = self.strip_usage && self.events > 1 && !self.usage_in_chunks;
                    let is_usage_event = has_no_choice(&chunk) || (may_be_blank && chunk.has_only_blank_choices());
                    // Ollama has zeros in the other chunks.
                    let usage = chunk.usage.filter(|usage| is_usage_event || !usage.is_zero());
                    (usage, is_usage_event)
                })
            }
            StreamFormat::Responses | StreamFormat::Messages | StreamFormat::Unknown => {
                let usage = usage_in_tail(data);
                // SGLang's `/generate` has the counts in each event, under another key.
                let has_key = usage.is_some() && USAGE.find(data).is_some();
                (usage, has_key && chunk().as_ref().is_some_and(has_no_choice))
            }
        }
    }

    /// Call when the stage has risen.
    fn note_first_token(&mut self) {
        let first = *self.first_token.get_or_insert_with(Instant::now);
        // `/v1/responses` opens an item only when the parser releases the text.
        let is_released = self.format == StreamFormat::Responses && self.choices.shown.text_bytes > HELD_TEXT_BYTES;
        self.first_token
            .take_if(|_| is_released && first.elapsed() < TOKEN_FOLLOWS_WITHIN);
    }

    /// Reads a later part of a long event.
    fn read_long(&mut self, text: &[u8]) {
        if let Some(ending) = &mut self.ending {
            ending.push(text);
            self.fault = self.fault.take().or(ending.fault());
        }
        // The events of other APIs have objects of the client and of the model.
        if let Some(skim) = self.skim.as_mut()
            && !self.end.has_names
        {
            skim.push(text);
            self.usage = skim.usage.or(self.usage);
            self.fault = self.fault.take().or(skim.fault.clone());
        }
        self.read_usage(text);
    }

    fn read_usage(&mut self, text: &[u8]) {
        if let Some(usage) = usage_in_tail(text) {
            self.usage = Some(usage.after(self.usage));
        }
    }
}

/// Offset after the blank line that ends the current event. `last` has the last two bytes of that event so far.
fn event_end(last: &mut [u8; 2], data: &[u8]) -> Option<usize> {
    let before = *last;
    // The byte at a position that counts from two bytes before the data.
    let byte = |at: usize| at.checked_sub(2).map_or_else(|| before[at], |at| data[at]);
    let is_blank = |at: &usize| matches!([byte(*at), byte(at + 1)], [_, b'\n'] | [b'\n', b'\r']);
    let end = memchr::memchr_iter(b'\n', data).find(is_blank);
    *last = match end {
        Some(_) => [0; 2],
        None => [byte(data.len()), byte(data.len() + 1)],
    };
    end.map(|at| at + 1)
}

/// Divides a stream into whole events, for readers that rewrite events.
#[derive(Debug, Default)]
pub(crate) struct WholeEvents {
    partial: BytesMut,
    before: [u8; 2],
}

impl WholeEvents {
    /// Takes the next event from `data`, or else all remaining bytes.
    pub(crate) fn next(&mut self, data: &mut Bytes) -> Option<Bytes> {
        let end = event_end(&mut self.before, data);
        let taken = data.split_to(end.unwrap_or(data.len()));
        if end.is_some() && self.partial.is_empty() {
            return Some(taken);
        }
        self.partial.extend_from_slice(&taken);
        end.map(|_| self.rest())
    }

    /// Takes the start of an incomplete event.
    pub(crate) fn rest(&mut self) -> Bytes {
        std::mem::take(&mut self.partial).freeze()
    }

    /// Whether the incomplete event is longer than any that an engine sends.
    pub(crate) fn is_too_long(&self) -> bool {
        self.partial.len() > WHOLE_EVENT_BYTES_MAX
    }
}

/// Joins bytes. A single piece isn't copied.
#[derive(Default)]
pub(crate) struct Pieces {
    only: Bytes,
    several: BytesMut,
}

impl Pieces {
    pub(crate) fn add(&mut self, piece: Bytes) {
        if self.len() == 0 {
            self.only = piece;
        } else if !piece.is_empty() {
            self.several.extend_from_slice(&std::mem::take(&mut self.only));
            self.several.extend_from_slice(&piece);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.only.len() + self.several.len()
    }
}

impl From<Pieces> for Bytes {
    fn from(Pieces { only, several }: Pieces) -> Self {
        if several.is_empty() { only } else { several.freeze() }
    }
}
