//! Reads a stream of server-sent events while it is relayed: its usage, its end, and the usage event to remove.
//!
//! Frames are relayed unchanged. Only if the client didn't request the usage event, the start of an incomplete event is
//! held back until the rest arrives. This delays nothing for the client, which can't use a partial event.

use std::sync::LazyLock;

use bytes::{Bytes, BytesMut};
use memchr::memmem;
use serde::Deserialize;

use crate::body::Endpoint;
use crate::error::ApiError;

/// Longest event that is parsed, in bytes. Longer ones are relayed unread.
const EVENT_BYTES_MAX: usize = 256 * 1024;
/// Maximum number of invalid objects that are tried as the last usage. Objects inside each other would otherwise take
/// quadratic time.
const INVALID_USAGES_MAX: u32 = 64;

/// The token usage that an engine reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct Usage {
    /// Prompt length in tokens.
    #[serde(default, alias = "input_tokens")]
    pub prompt_tokens: u64,
    /// Output length in tokens.
    #[serde(default, alias = "output_tokens")]
    pub completion_tokens: Option<u64>,
    /// Only present if the engine is configured to report cached tokens.
    #[serde(default, alias = "input_tokens_details")]
    pub prompt_tokens_details: Option<PromptDetails>,
    /// The cached tokens in SGLang's own format.
    #[serde(default)]
    pub cached_tokens: Option<u64>,
    /// The cached tokens in Anthropic's format. They aren't part of `prompt_tokens`.
    #[serde(default)]
    pub cache_read_input_tokens: Option<u64>,
    /// The newly cached tokens in Anthropic's format. They aren't either.
    #[serde(default)]
    pub cache_creation_input_tokens: Option<u64>,
}

/// Details of the prompt's tokens in [`Usage`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct PromptDetails {
    /// Prompt tokens that the engine reused from its caches.
    #[serde(default)]
    pub cached_tokens: Option<u64>,
}

impl Usage {
    /// Prompt tokens that the engine reused from its caches, if it reports them.
    pub(crate) fn cached(&self) -> Option<u64> {
        self.prompt_tokens_details
            .and_then(|d| d.cached_tokens)
            .or(self.cached_tokens)
            .or(self.cache_read_input_tokens)
    }

    /// Length of the prompt in tokens, cached or not; 0 if the engine doesn't report it.
    pub(crate) fn whole_prompt(&self) -> u64 {
        let apart = [self.cache_read_input_tokens, self.cache_creation_input_tokens];
        apart
            .into_iter()
            .flatten()
            .fold(self.prompt_tokens, u64::saturating_add)
    }
}

/// Searchers for the usage and the end of a stream. Built once, because every chunk is searched.
static USAGE: LazyLock<memmem::Finder<'static>> = LazyLock::new(|| memmem::Finder::new(USAGE_KEY));
static DONE: LazyLock<memmem::Finder<'static>> = LazyLock::new(|| memmem::Finder::new(b"[DONE]"));
/// Searcher for the last usage.
static LAST_USAGE: LazyLock<memmem::FinderRev<'static>> = LazyLock::new(|| memmem::FinderRev::new(USAGE_KEY));
const USAGE_KEY: &[u8] = b"\"usage\"";
/// Searcher for the last object with the usage in SGLang's own format.
static LAST_META_INFO: LazyLock<memmem::FinderRev<'static>> = LazyLock::new(|| memmem::FinderRev::new(META_INFO_KEY));
const META_INFO_KEY: &[u8] = b"\"meta_info\"";

/// The format of a stream's events.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum StreamFormat {
    /// OpenAI's chunks, which end with `[DONE]`.
    #[default]
    Chunks,
    /// Events with a name, which end with the response.
    Named,
    /// Any other events.
    Unknown,
}

impl StreamFormat {
    /// The format of an endpoint's streams.
    pub(crate) fn of(endpoint: Endpoint) -> Self {
        match endpoint {
            Endpoint::Chat | Endpoint::Completions => Self::Chunks,
            Endpoint::Responses | Endpoint::Messages => Self::Named,
            Endpoint::Generate | Endpoint::Embeddings | Endpoint::Other => Self::Unknown,
        }
    }
}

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
    /// The current event is longer than [`EVENT_BYTES_MAX`].
    in_long_event: bool,
    /// Whether the stream's last event was relayed.
    pub done: bool,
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

impl SseReader {
    /// A reader that removes the usage event if `strip_usage` is set.
    pub(crate) fn new(format: StreamFormat, strip_usage: bool) -> Self {
        Self {
            format,
            strip_usage,
            ..Self::default()
        }
    }

    /// Reads the next frame. Returns the bytes to relay, which may be empty.
    pub(crate) fn push(&mut self, data: Bytes) -> Bytes {
        if self.format != StreamFormat::Chunks {
            if let Some(usage) = usage_in_tail(&data) {
                self.usage = Some(match self.usage {
                    // The first event has the number of cached tokens. The last one may have only the output's length.
                    Some(first)
                        if usage.cached().is_none() && (first.whole_prompt() > 0 || first.cached().is_some()) =>
                    {
                        Usage {
                            completion_tokens: usage.completion_tokens.or(first.completion_tokens),
                            ..first
                        }
                    }
                    Some(_) | None => usage,
                });
            }
            return data;
        }
        if self.partial.is_empty() && !self.in_long_event && ends_event(&data) && !needs_parsing(&data) {
            return data;
        }
        if self.in_long_event {
            self.in_long_event = !ends_event(&data);
            self.done |= memmem::find(&data, b"data: [DONE]").is_some();
            return data;
        }
        if self.partial.is_empty() {
            let end = last_event_end(&data);
            let complete = data.slice(..end);
            let rest = data.slice(end..);
            let out = self.read_events(complete);
            self.keep(&rest);
            return match (self.strip_usage, self.in_long_event) {
                (false, _) => data,
                (true, false) => out,
                (true, true) => concat(&out, &rest),
            };
        }
        self.continue_event(data)
    }

    /// Ends the stream. Returns the bytes that were held back.
    pub(crate) fn finish(&mut self) -> Bytes {
        // Only chunks have a common last event. Others are complete if the connection didn't break.
        self.done |= self.format != StreamFormat::Chunks;
        let rest = std::mem::take(&mut self.partial).freeze();
        if self.strip_usage {
            return self.read_events(rest);
        }
        self.read_events(rest);
        Bytes::new()
    }

    /// Reads a frame that continues an incomplete event.
    fn continue_event(&mut self, data: Bytes) -> Bytes {
        let mut all = std::mem::take(&mut self.partial);
        all.extend_from_slice(&data);
        let all = all.freeze();
        let end = last_event_end(&all);
        let out = self.read_events(all.slice(..end));
        let rest = all.slice(end..);
        self.keep(&rest);
        if !self.strip_usage {
            return data;
        }
        if self.in_long_event { concat(&out, &rest) } else { out }
    }

    /// The event that reports to the client that the engine's response broke.
    pub(crate) fn error_event(&self, error: &ApiError) -> Bytes {
        Bytes::from(match self.format {
            StreamFormat::Chunks | StreamFormat::Unknown => format!("data: {}\n\n", error.json()),
            StreamFormat::Named => format!("event: error\ndata: {}\n\n", error.anthropic_json()),
        })
    }

    fn keep(&mut self, rest: &[u8]) {
        if rest.len() > EVENT_BYTES_MAX {
            self.in_long_event = true;
        } else {
            self.partial.extend_from_slice(rest);
        }
    }

    /// Reads complete events. Returns them without the usage event if that has to be removed.
    fn read_events(&mut self, events: Bytes) -> Bytes {
        if !needs_parsing(&events) {
            return events;
        }
        let mut removed = Vec::new();
        let mut start = 0;
        while start < events.len() {
            let end = start + first_event_end(&events[start..]).unwrap_or(events.len() - start);
            if self.read_event(&events[start..end]) {
                removed.push(start..end);
            }
            start = end;
        }
        if removed.is_empty() {
            return events;
        }
        let mut out = BytesMut::with_capacity(events.len());
        let mut from = 0;
        for range in removed {
            out.extend_from_slice(&events[from..range.start]);
            from = range.end;
        }
        out.extend_from_slice(&events[from..]);
        out.freeze()
    }

    /// Reads one event. Returns whether to remove it from the stream.
    fn read_event(&mut self, event: &[u8]) -> bool {
        let Some(payload) = event.trim_ascii().strip_prefix(b"data:").map(<[u8]>::trim_ascii_start) else {
            return false;
        };
        if payload == b"[DONE]" {
            self.done = true;
            return false;
        }
        if USAGE.find(payload).is_none() {
            return false;
        }
        let Ok(chunk) = serde_json::from_slice::<Chunk<'_>>(payload) else {
            return false;
        };
        let Some(usage) = chunk.usage else { return false };
        self.usage = Some(usage);
        let is_usage_event = chunk.choices.is_some_and(|raw| raw.get().trim() == "[]");
        self.usage_in_chunks |= !is_usage_event;
        self.strip_usage && is_usage_event && !self.usage_in_chunks
    }
}

/// The usage in the last bytes of a response that isn't streamed, or in an event.
pub(crate) fn usage_in_tail(tail: &[u8]) -> Option<Usage> {
    last_object(tail, &LAST_USAGE).or_else(|| last_object(tail, &LAST_META_INFO))
}

/// The last valid usage under the key that `finder` searches.
fn last_object(tail: &[u8], finder: &memmem::FinderRev<'_>) -> Option<Usage> {
    let (mut end, mut invalid) = (tail.len(), 0);
    while invalid < INVALID_USAGES_MAX
        && let Some(at) = finder.rfind(&tail[..end])
    {
        // Inside a JSON string, the key's quote would be preceded by a backslash.
        let rest = tail[at + finder.needle().len()..].trim_ascii_start();
        if let Some(value) = rest.strip_prefix(b":").map(<[u8]>::trim_ascii_start)
            && value.starts_with(b"{")
            && (at == 0 || tail[at - 1] != b'\\')
        {
            let mut values = serde_json::Deserializer::from_slice(value).into_iter::<Usage>();
            if let Some(Ok(usage)) = values.next() {
                return Some(usage);
            }
            invalid += 1;
        }
        end = at;
    }
    None
}

/// Whether data may contain a usage or the end of the stream.
fn needs_parsing(data: &[u8]) -> bool {
    USAGE.find(data).is_some() || DONE.find(data).is_some()
}

fn ends_event(data: &[u8]) -> bool {
    data.ends_with(b"\n\n") || data.ends_with(b"\r\n\r\n")
}

/// Offset after the blank line that ends the first event.
pub(crate) fn first_event_end(data: &[u8]) -> Option<usize> {
    let plain = memmem::find(data, b"\n\n").map(|at| at + 2);
    let crlf = memmem::find(data, b"\n\r\n").map(|at| at + 3);
    match (plain, crlf) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (a, b) => a.or(b),
    }
}

/// Offset after the last complete event; 0 if there is none.
fn last_event_end(data: &[u8]) -> usize {
    let plain = memmem::rfind(data, b"\n\n").map_or(0, |at| at + 2);
    let crlf = memmem::rfind(data, b"\n\r\n").map_or(0, |at| at + 3);
    plain.max(crlf)
}

fn concat(a: &[u8], b: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(a.len() + b.len());
    out.extend_from_slice(a);
    out.extend_from_slice(b);
    out.freeze()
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
                assert!(reader.done);
                assert_eq!(reader.usage.unwrap().cached(), Some(4));
                let (out, reader) = run(&text, chunk_size, true);
                assert_eq!(out.replace("\r\n", "\n"), stripped, "chunks of {chunk_size} bytes");
                assert!(reader.done);
                assert_eq!(reader.usage.unwrap().prompt_tokens, 7);
            }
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
            assert_eq!(reader.push(Bytes::from_static(text.as_bytes())), text);
            reader.finish();
            assert!(reader.done);
            reader.usage.and_then(|usage| usage.cached())
        };
        let start = r#"{"type":"message_start","message":{"usage":{"input_tokens":3,"cache_read_input_tokens":16}}}"#;
        let anthropic = format!("event: message_start\ndata: {start}\n\n").leak();
        assert_eq!(read(StreamFormat::Named, anthropic), Some(16));
        let done = r#"{"response":{"usage":{"input_tokens":9,"input_tokens_details":{"cached_tokens":8}}}}"#;
        assert_eq!(read(StreamFormat::Named, done), Some(8));
        let sglang = r#"data: {"text":"a","meta_info":{"prompt_tokens":9,"cached_tokens":4}}"#;
        assert_eq!(read(StreamFormat::Unknown, sglang), Some(4));
    }

    #[test]
    fn last_event_has_the_output_length_and_the_first_the_cached_tokens() {
        let mut reader = SseReader::new(StreamFormat::Named, false);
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

    #[test]
    fn usage_is_read_from_the_end_of_a_complete_response() {
        let tail =
            br#"{"choices":[{"text":"\"usage\":{\"prompt_tokens\":1}"}],"usage" : {"prompt_tokens":9},"x":null}"#;
        assert_eq!(usage_in_tail(tail).unwrap().prompt_tokens, 9);
        assert_eq!(usage_in_tail(br#"{"usage":null}"#), None);
        assert_eq!(usage_in_tail(b""), None);
    }
}
