//! The meaning of a server-sent event for the progress of a response, in the formats of all APIs.

use std::sync::LazyLock;

use memchr::memmem::{self, Finder};
use serde_json::Value;

use crate::api::StreamFormat;

/// The data of the last event of a chat or a text completion.
pub(crate) const DONE: &[u8] = b"[DONE]";

/// The events that begin a stream of `/v1/responses` or `/v1/messages`, and those that end one.
pub(super) const FIRST_TYPES: [&str; 2] = ["response.created", "message_start"];
pub(super) const LAST_TYPES: [&str; 5] = [
    "message_stop",
    "response.completed",
    "response.incomplete",
    "response.failed",
    "response.cancelled",
];

/// Built once, because every event of a stream may be searched.
static SEQUENCE_NUMBER: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("\"sequence_number\":"));
static STOP_REASON: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("\"stop_reason\":"));
static FINISH_REASON: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("\"finish_reason\":"));

/// A parsed server-sent event.
pub(crate) struct Event<'a> {
    pub name: Option<&'a [u8]>,
    /// The event's last data line. Engines write a single line.
    pub data: &'a [u8],
}

/// The place of an event in a response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// Engines send the event while the request still waits.
    Announcement,
    /// The event opens the output, but has no content.
    Opening,
    /// The event has output of the model.
    Output,
    /// The event has no output, and ends a part of the response, or has the usage or an error.
    Closing,
    /// No event follows.
    Last,
}

impl<'a> Event<'a> {
    /// `None` for a comment.
    pub(crate) fn parse(mut bytes: &'a [u8]) -> Option<Self> {
        let mut name = None;
        let mut data = None;
        while !bytes.is_empty() {
            let (line, rest) = bytes.split_at(memchr::memchr(b'\n', bytes).map_or(bytes.len(), |at| at + 1));
            let line = line.trim_ascii();
            name = line.strip_prefix(b"event:").map(<[u8]>::trim_ascii_start).or(name);
            data = line.strip_prefix(b"data:").map(<[u8]>::trim_ascii_start).or(data);
            bytes = rest;
        }
        Some(Self { name, data: data? })
    }

    /// The event's `sequence_number`.
    pub(super) fn number(&self) -> Option<u64> {
        let rest = self.values(&SEQUENCE_NUMBER).last()?;
        let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        std::str::from_utf8(&rest[..digits]).ok()?.parse().ok()
    }

    /// Whether a `message_delta` has a stop reason. `None` for other events.
    pub(super) fn has_stop_reason(&self) -> Option<bool> {
        if self.name? != b"message_delta" {
            return None;
        }
        let reason = self.values(&STOP_REASON).last();
        Some(reason.is_some_and(|reason| !reason.starts_with(b"null")))
    }

    /// Whether the event says why the response may have no token.
    pub(super) fn explains_no_output(&self) -> bool {
        let reason = self.values(&STOP_REASON).last();
        self.has_type(&["response.incomplete"]) || reason.is_some_and(|reason| reason.starts_with(b"\"refusal\""))
    }

    /// Whether the event has one of these names. Some servers write the name only into the data, as its `type`.
    pub(super) fn has_type(&self, types: &[&str]) -> bool {
        types.iter().any(|wanted| match self.name {
            Some(name) => name == wanted.as_bytes(),
            None => memmem::find_iter(self.data, wanted.as_bytes())
                .any(|at| self.data[..at].ends_with(b"\"") && self.data[at + wanted.len()..].starts_with(b"\"")),
        })
    }

    /// The number of choices that a chunk ends.
    pub(super) fn finish_reasons(&self) -> usize {
        self.values(&FINISH_REASON)
            .filter(|value| matches!(value, [b'"', first, ..] if *first != b'"'))
            .count()
    }

    /// Whether the API's SDK raises an exception for this event, which has an error.
    pub(super) fn is_raised(&self, format: StreamFormat) -> bool {
        match format {
            StreamFormat::Chunks | StreamFormat::Responses => {
                serde_json::from_slice(self.data).is_ok_and(|event: Value| !event["error"].is_null())
            }
            StreamFormat::Messages => matches!(self.name, Some(b"error")),
            StreamFormat::Unknown => true,
        }
    }

    /// The data from each value of a key on.
    fn values(&self, key: &'static Finder<'static>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let data = self.data;
        key.find_iter(data)
            .map(move |at| data[at + key.needle().len()..].trim_ascii_start())
    }

    /// `after_output`: the stream has had output, so an event without a name isn't parsed and counts as more.
    pub(super) fn kind(&self, after_output: bool) -> Kind {
        match self.name {
            _ if self.data == DONE => Kind::Last,
            Some(b"ping" | b"response.created" | b"response.queued" | b"response.in_progress") => Kind::Announcement,
            Some(b"message_start" | b"content_block_start") => Kind::Opening,
            Some(b"content_block_stop" | b"message_delta" | b"error") => Kind::Closing,
            Some(_) if self.has_type(&LAST_TYPES) => Kind::Last,
            Some(name) if name.ends_with(b".added") => Kind::Opening,
            Some(name) if name.ends_with(b".done") => Kind::Closing,
            Some(_) => Kind::Output,
            None if after_output => Kind::Output,
            None => serde_json::from_slice(self.data).map_or(Kind::Output, |chunk| kind_of_chunk(&chunk)),
        }
    }
}

/// Anything unknown is output.
fn kind_of_chunk(chunk: &Value) -> Kind {
    let is_set = |value: &Value| !(value.is_null() || *value == "" || value.as_array().is_some_and(Vec::is_empty));
    let has_content = |choice: &Value| {
        let mut delta = choice["delta"].as_object().into_iter().flatten();
        is_set(&choice["text"])
            || is_set(&choice["token_ids"])
            || delta.any(|(key, value)| key != "role" && is_set(value))
    };
    match chunk["choices"].as_array() {
        Some(choices) if choices.iter().any(has_content) => Kind::Output,
        Some(choices) if choices.iter().any(|choice| choice["finish_reason"].is_null()) => Kind::Opening,
        Some(_) => Kind::Closing,
        None if is_set(&chunk["error"]) || chunk["object"] == "error" => Kind::Closing,
        // SGLang's `/generate`.
        None if !chunk["meta_info"]["finish_reason"].is_null() && !is_set(&chunk["text"]) => Kind::Closing,
        None => Kind::Output,
    }
}
