//! Reads the output, errors, usage and end of a relayed stream of server-sent events.
//!
//! The start of an incomplete event is held back until the rest arrives. The wait delays nothing for the client, which
//! can't use a partial event, and an error event can follow at any time.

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
use super::event::{Event, FIRST_TYPES, Kind, LAST_TYPES};
use super::fault::Fault;
use super::skim::Skim;
use super::usage::{USAGE_KEY, Usage, usage_in_tail};
use crate::api::StreamFormat;

/// Longest event that is held back, in bytes. Of a longer event, only the name, the usage and an abort are read.
const EVENT_BYTES_MAX: usize = 256 * 1024;

/// Longest event that is rewritten, in bytes: the ids of a prompt of two million tokens. Events of `/v1/responses` are
/// held back up to this length too: clients stop reading at `response.completed`, which repeats much of the request.
const WHOLE_EVENT_BYTES_MAX: usize = 16 << 20;

/// Built once, because every event is searched.
static USAGE: LazyLock<memmem::Finder<'static>> = LazyLock::new(|| memmem::Finder::new(USAGE_KEY));

/// How far the model's output has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum Stage {
    /// There were only comments and announcements, which engines send while the request still waits.
    #[default]
    Waiting,
    /// An event without content has opened the output. Engines send the event with the first token, or instead of the
    /// token on a failure.
    Opened,
    /// There was output.
    Output,
}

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
    /// Whether chunks with text have a usage too. The router never requests that, so the engine always reports usage,
    /// and the client expects the usage event.
    usage_in_chunks: bool,
    /// The start of an incomplete event.
    partial: BytesMut,
    /// The last two bytes of that event.
    before: [u8; 2],
    /// The current event is too long to hold back.
    pub in_long_event: bool,
    skim: Option<Box<Skim>>,
    /// Reads a long last event of `/v1/responses`.
    ending: Option<Box<Ending>>,
    /// Whether an event had a name. Such streams have a last event.
    has_names: bool,
    has_last_event: bool,
    /// Whether a `message_delta` had a stop reason; `None` before the first.
    has_stop_reason: Option<bool>,
    /// Whether the stream has its API's events, but not yet the one that ends a response.
    lacks_last_type: bool,
    /// Whether the stream has named a reason to have no output.
    may_lack_token: bool,
    /// Number of choices without a finish reason, if the stream is whole without `[DONE]` once there are none.
    pub(super) open_choices: Option<u32>,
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
    /// Whether a stream without a token counts as an abort, if its API has no finish reasons.
    pub(super) needs_token: bool,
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
            ..Self::default()
        }
    }

    /// Whether the stream's last event was read.
    pub(crate) fn is_done(&self) -> bool {
        self.has_last_event && !self.in_long_event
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

        if self.has_last_event && self.format == StreamFormat::Responses {
            self.ending.insert(Box::new(Ending::of_event())).push(&start);
        }
        if is_wanted { start } else { Bytes::new() }
    }

    /// The body has ended properly. Returns the bytes that were held back.
    pub(crate) fn finish(&mut self) -> Bytes {
        let rest = self.read_partial();
        self.has_last_event |= match self.format {
            StreamFormat::Chunks => self.open_choices == Some(0),
            StreamFormat::Responses | StreamFormat::Messages => !self.lacks_last_type && self.stage == Stage::Output,
            StreamFormat::Unknown => true,
        };
        self.in_long_event &= !self.has_last_event;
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
        if !self.has_names && self.format.has_named_events() {
            self.lacks_last_type |= event.name.is_some() || (self.events == 0 && event.has_type(&FIRST_TYPES));
        }
        self.has_names |= event.name.is_some();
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
            Kind::Last => self.has_last_event = true,
        }
        self.events += u64::from(self.stage > Stage::Waiting);
        if self.fault.is_none() && (event.name.is_none() || matches!(kind, Kind::Closing | Kind::Last)) {
            self.fault = Fault::find(event.data);
        }
        let (usage, is_usage_event) = self.usage_in(event.data);
        self.note_end(&event, kind, usage);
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
        !(self.strip_usage && is_usage_event && !self.usage_in_chunks)
    }

    /// Records what an event shows of the end, other than a fault that it names. `usage` is the event's.
    fn note_end(&mut self, event: &Event<'_>, kind: Kind, usage: Option<Usage>) {
        if let Some(open) = &mut self.open_choices {
            *open = open.saturating_sub(u32::try_from(event.finish_reasons()).unwrap_or(u32::MAX));
        }
        if !self.format.has_named_events() {
            return;
        }

        self.has_stop_reason = self.has_stop_reason.max(event.has_stop_reason());
        self.may_lack_token |= self.stage < Stage::Output && event.explains_no_output();
        self.lacks_last_type &= !event.has_type(&LAST_TYPES);
        if kind != Kind::Last || self.fault.is_some() {
            return;
        }

        // After an abort, vLLM has no stop reason. Even a model that stops at once generates a token.
        let tokens = usage.or(self.usage).and_then(|usage| usage.completion_tokens);
        let lacks_token = self.needs_token && !self.may_lack_token && self.stage < Stage::Output && tokens == Some(0);
        if self.has_stop_reason == Some(false) || lacks_token || self.lacks_last_type {
            self.fault = Some(Fault::ABORT);
        }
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
                    (
                        chunk.usage,
                        has_no_choice(&chunk) || (may_be_blank && chunk.has_only_blank_choices()),
                    )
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
            && !self.has_names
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

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: &str = concat!(
        "data: {\"choices\":[{\"delta\":{\"content\":\"a \\\"usage\\\": x\"}}]}\n\n",
        "data: {\"choices\":[{\"delta\":{}}],\"usage\":null}\n\n",
        "data: {\"choices\":[],\"usage\":{\"prompt_tokens\":7,\"completion_tokens\":1,",
        "\"prompt_tokens_details\":{\"cached_tokens\":4}}}\n\n",
        "data: [DONE]\n\n",
    );

    fn run(text: &str, chunk_size: usize, strip: bool) -> (String, SseReader) {
        let mut reader = SseReader::new(StreamFormat::Chunks, strip);
        let mut out = Vec::new();
        for chunk in text.as_bytes().chunks(chunk_size) {
            out.extend_from_slice(&reader.push(Bytes::copy_from_slice(chunk)));
        }
        out.extend_from_slice(&reader.finish());
        (String::from_utf8(out).unwrap(), reader)
    }

    #[test]
    fn result_does_not_depend_on_chunk_borders() {
        let stripped = STREAM.replace(
            &STREAM[STREAM.find("data: {\"choices\":[],").unwrap()..STREAM.find("data: [D").unwrap()],
            "",
        );
        for text in [STREAM.to_string(), STREAM.replace('\n', "\r\n")] {
            for chunk_size in 1..text.len() {
                let (unchanged, reader) = run(&text, chunk_size, false);
                assert_eq!(unchanged, text);
                assert!(reader.is_done());
                assert_eq!(reader.usage.unwrap().cached(), Some(4));
                let (out, reader) = run(&text, chunk_size, true);
                assert_eq!(out.replace("\r\n", "\n"), stripped, "chunks of {chunk_size} bytes");
                assert!(reader.is_done());
                assert_eq!(reader.usage.unwrap().prompt_tokens, 7);
            }
        }
    }

    #[test]
    fn any_events_mean_the_same_in_any_chunks() {
        use rand::{Rng, SeedableRng};
        const PARTS: [&str; 16] = [
            "data: {\"choices\":[{\"delta\":{\"role\":\"assistant\"}}]}\n\n",
            "data: {\"choices\":[{\"delta\":{\"content\":\"a\"}}]}\n\n",
            "data: {\"choices\":[{\"text\":\"\",\"finish_reason\":\"abort\"}]}\r\n\r\n",
            "data: {\"error\":{\"message\":\"m\",\"code\":400}}\n\n",
            "data: {\"choices\":[],\"usage\":{\"prompt_tokens\":3,\"completion_tokens\":2}}\n\n",
            "data: [DONE]\n\n",
            "event: response.created\ndata: {\"sequence_number\":18446744073709551615}\n\n",
            "event: response.failed\ndata: {\"response\":{\"error\":{\"code\":\"server_error\"}}}\n\n",
            "event: message_start\ndata: {}\n\n",
            "event: content_block_delta\ndata: {}\n\n",
            "event: error\n",
            ": comment\n\n",
            "data: ",
            "\"usage\":{",
            "\r",
            "\n",
        ];
        let formats = [
            StreamFormat::Chunks,
            StreamFormat::Responses,
            StreamFormat::Messages,
            StreamFormat::Unknown,
        ];
        for seed in 0..2_000 {
            let mut random = rand::rngs::SmallRng::seed_from_u64(seed);
            let text: String = (0..random.random_range(0..10))
                .map(|_| PARTS[random.random_range(0..PARTS.len())])
                .collect();
            let read = |size: usize| {
                let mut reader = SseReader::new(formats[seed as usize % 4], false);
                let mut out = Vec::new();
                for chunk in text.as_bytes().chunks(size) {
                    out.extend(reader.push(Bytes::copy_from_slice(chunk)));
                }
                out.extend(reader.finish());
                assert_eq!(out, text.as_bytes());
                let status = reader.fault.as_ref().map(|fault| fault.status);
                let output = reader.usage.map(|usage| usage.completion_tokens);
                (
                    reader.stage,
                    (reader.events, reader.choices.shown),
                    reader.next_number,
                    reader.is_done(),
                    status,
                    output,
                )
            };
            assert_eq!(read(random.random_range(1..40)), read(usize::MAX), "{text:?}");
        }
    }

    #[test]
    fn event_too_long_to_parse_is_relayed_unchanged() {
        let text = format!("data: {}\n\n{STREAM}", "x".repeat(EVENT_BYTES_MAX * 2));
        for strip in [false, true] {
            let (out, _) = run(&text, 70_000, strip);
            assert!(out.starts_with("data: xxx"));
            assert!(out.contains("[DONE]"));
        }
    }

    /// Whether a stream that ends properly after these events counts as whole.
    fn is_whole(format: StreamFormat, events: &[String]) -> bool {
        let mut reader = SseReader::new(format, false);
        reader.needs_whole = true;
        reader.needs_token = true;
        reader.open_choices = Some(2);
        reader.push(events.concat().into());
        reader.finish();
        reader.has_last_event && reader.fault.is_none()
    }

    #[test]
    fn stream_is_whole_only_with_the_last_event_of_its_api() {
        use StreamFormat::{Chunks, Messages, Responses};
        let bare = |kind: &str, rest: &str| format!("data: {{\"type\":\"{kind}\"{rest}}}\n\n");
        let named = |kind: &str, rest: &str| format!("event: {kind}\n{}", bare(kind, rest));
        let done = || "data: [DONE]\n\n".to_owned();

        for event in [&bare as &dyn Fn(&str, &str) -> String, &named] {
            let begun = [
                event("response.created", ""),
                event("response.output_text.delta", r#","delta":"a""#),
            ];
            let completed = || event("response.completed", "");
            for (end, expected) in [
                (vec![completed()], true),
                (vec![completed(), done()], true),
                (vec![done()], false),
                (vec![], false),
            ] {
                assert_eq!(is_whole(Responses, &[&begun[..], &end].concat()), expected, "{end:?}");
            }
        }
        for format in [Responses, Messages] {
            assert!(!is_whole(format, &[": ping\n\n".into()]));
        }

        for (delta, tokens, expected) in [
            (r#"{"stop_reason":"end_turn"}"#, 1, true),
            (r#"{"stop_reason":"end_turn"}"#, 0, false),
            (r#"{"stop_reason":"refusal"}"#, 0, true),
            ("{}", 1, false),
        ] {
            let end = format!(r#","delta":{delta},"usage":{{"input_tokens":5,"output_tokens":{tokens}}}"#);
            let events = [
                named("message_start", ""),
                named("message_delta", &end),
                named("message_stop", ""),
            ];
            assert_eq!(is_whole(Messages, &events), expected, "{end}");
        }

        let both = r#"data: {"choices":[{"text":"a","finish_reason":"stop"},{"text":"b","finish_reason":"stop"}]}"#;
        assert!(is_whole(Chunks, &[format!("{both}\n\n")]));
        assert!(!is_whole(
            Chunks,
            &[format!("{}\n\n", both.replacen("\"stop\"", "null", 1))]
        ));
    }

    #[test]
    fn abort_in_a_long_last_event_ends_with_an_error() {
        for (bytes, is_relayed) in [(2 * EVENT_BYTES_MAX, false), (WHOLE_EVENT_BYTES_MAX + (2 << 20), true)] {
            let response = format!(r#"{{"instructions":"{}","status":"cancelled"}}"#, "x".repeat(bytes));
            let text = format!("event: response.completed\ndata: {{\"response\":{response}}}\n\n");
            let mut reader = SseReader::new(StreamFormat::Responses, false);
            reader.needs_whole = true;

            let frames = text.as_bytes().chunks(bytes / 16).map(Bytes::copy_from_slice);
            let out = frames.map(|frame| reader.push(frame)).collect::<Vec<_>>().concat();
            let after = out.strip_prefix(text.as_bytes());
            assert_eq!(after.is_some(), is_relayed);
            assert!(after.unwrap_or(&out).starts_with(b"event: error\n"));
        }
    }

    #[test]
    fn usage_event_of_an_engine_that_always_reports_usage_stays() {
        let text = concat!(
            "data: {\"choices\":[{\"delta\":{}}],\"usage\":{\"prompt_tokens\":7}}\n\n",
            "data: {\"choices\":[],\"usage\":{\"prompt_tokens\":7}}\n\n",
            "data: [DONE]\n\n",
        );
        for chunk_size in [1, 20, text.len()] {
            assert_eq!(run(text, chunk_size, true).0, text);
        }
    }

    #[test]
    fn other_formats_report_cached_tokens_too() {
        let read = |format, text: &'static str| {
            let mut reader = SseReader::new(format, true);
            assert_eq!(
                [reader.push(Bytes::from_static(text.as_bytes())), reader.finish()].concat(),
                text.as_bytes()
            );
            reader.usage.and_then(|usage| usage.cached())
        };
        let start = r#"{"type":"message_start","message":{"usage":{"input_tokens":3,"cache_read_input_tokens":16}}}"#;
        let anthropic = format!("event: message_start\ndata: {start}\n\n").leak();
        assert_eq!(read(StreamFormat::Messages, anthropic), Some(16));
        let done = r#"{"response":{"usage":{"input_tokens":9,"input_tokens_details":{"cached_tokens":8}}}}"#;
        assert_eq!(read(StreamFormat::Messages, done), Some(8));
        let sglang = r#"data: {"text":"a","meta_info":{"prompt_tokens":9,"cached_tokens":4}}"#;
        assert_eq!(read(StreamFormat::Unknown, sglang), Some(4));
    }

    #[test]
    fn last_event_has_the_output_length_and_the_first_the_cached_tokens() {
        let mut reader = SseReader::new(StreamFormat::Messages, false);
        for event in [
            r#"{"message":{"usage":{"input_tokens":30,"output_tokens":0,"cache_read_input_tokens":16}}}"#,
            r#"{"delta":{"text":"a"}}"#,
            r#"{"type":"message_delta","usage":{"output_tokens":12}}"#,
        ] {
            reader.push(Bytes::from(format!("data: {event}\n\n")));
        }
        let usage = reader.usage.unwrap();
        assert_eq!(
            (usage.prompt_tokens, usage.completion_tokens, usage.cached()),
            (30, Some(12), Some(16))
        );
    }
}
