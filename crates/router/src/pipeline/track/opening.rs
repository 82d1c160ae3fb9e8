//! Finds an error at the start of a stream. Engines send status 200 before they know whether they accept a request, and
//! report a full queue as the first event.

use std::ops::Range;

use http::{HeaderMap, header};
use memchr::memmem;
use serde_json::Value;

use super::first_output::is_preamble;
use super::sse::first_event_end;

/// Parts of the messages with which SGLang ends requests that it has no room for. At `/v1/responses`, nothing else says so.
const OVERLOADED: [&str; 3] = ["queue is full", "higher priority request", "waiting timeout"];

/// How a stream begins.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Opening {
    /// It has had only announcements and comments so far.
    Undecided,
    /// With the model's output.
    Output,
    /// With an error: its HTTP status, and the position of its JSON.
    Error(u16, Range<usize>),
}

/// Whether a response is a stream of server-sent events.
pub(crate) fn is_event_stream(headers: &HeaderMap) -> bool {
    const EVENT_STREAM: &str = "text/event-stream";
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    kind.and_then(|kind| kind.trim_start().get(..EVENT_STREAM.len()))
        .is_some_and(|kind| kind.eq_ignore_ascii_case(EVENT_STREAM))
}

/// Reads the first bytes of a stream.
pub(crate) fn opening(stream: &[u8]) -> Opening {
    let mut start = 0;
    while let Some(length) = first_event_end(&stream[start..]) {
        let event = &stream[start..start + length];
        let text = event.trim_ascii_start();
        // SGLang sends `message_start` also before an error.
        if !text.is_empty() && !is_preamble(text) && !text.starts_with(b"event: message_start") {
            return match error_in(event) {
                Some((status, json)) => Opening::Error(status, start + json.start..start + json.end),
                None => Opening::Output,
            };
        }
        start += length;
    }
    Opening::Undecided
}

/// The status and the position of the JSON, if an event is an error.
fn error_in(event: &[u8]) -> Option<(u16, Range<usize>)> {
    memmem::find(event, b"\"error\"").or_else(|| memmem::find(event, b"\"abort\""))?;
    let json = memmem::find(event, b"data:")? + "data:".len()..event.trim_ascii_end().len();
    let value: Value = serde_json::from_slice(event.get(json.clone())?).ok()?;
    let abort = &value["meta_info"]["finish_reason"];
    let mut errors = [&value["error"], &value["response"]["error"]].into_iter();
    let error = errors.find(|error| error.is_object());
    let error = error.or(abort["status_code"].is_number().then_some(abort))?;
    let code = error["code"].as_u64().or(error["status_code"].as_u64());
    let message = error["message"].as_str().unwrap_or_default();
    let status = match (code, error["type"].as_str().unwrap_or_default()) {
        (Some(code @ 400..600), _) => code as u16,
        (_, "overloaded_error" | "ServiceUnavailableError") => 503,
        (_, "rate_limit_error") => 429,
        (_, "invalid_request_error" | "BadRequestError") => 400,
        _ if OVERLOADED.iter().any(|part| message.contains(part)) => 503,
        _ => 500,
    };
    Some((status, json))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(stream: &str) -> Option<u16> {
        match opening(stream.as_bytes()) {
            Opening::Undecided => None,
            Opening::Output => Some(200),
            Opening::Error(status, json) => serde_json::from_str::<Value>(&stream[json]).ok().map(|_| status),
        }
    }

    #[test]
    fn errors_of_both_engines_have_their_status() {
        let full = "The request queue is full.";
        let cases = [
            (
                format!("data: {{\"error\": {{\"message\": \"{full}\", \"code\": 503}}}}\n\ndata: [DONE]\n\n"),
                Some(503),
            ),
            (
                ": keep-alive\r\n\r\ndata: {\"error\":{\"code\":400}}\r\n\r\n".into(),
                Some(400),
            ),
            (
                "data: {\"meta_info\":{\"finish_reason\":{\"type\":\"abort\",\"status_code\":503}}}\n\n".into(),
                Some(503),
            ),
            (
                "event: message_start\ndata: {}\n\nevent: error\ndata: {\"error\":{\"type\":\"overloaded_error\"}}\n\n"
                    .into(),
                Some(503),
            ),
            (
                format!(
                    "event: response.created\ndata: {{}}\n\nevent: response.failed\ndata: {{\"response\":{{\"error\":{{\"message\":\"{full}\"}}}}}}\n\n"
                ),
                Some(503),
            ),
            ("data: {\"error\":{\"message\":\"boom\"}}\n\n".into(), Some(500)),
            (
                "data: {\"choices\":[{\"text\":\"error\"}],\"error\":null}\n\n".into(),
                Some(200),
            ),
            (
                "event: response.created\ndata: {\"response\":{\"error\":null}}\n\n".into(),
                None,
            ),
            ("data: {\"err".into(), None),
        ];
        for (stream, want) in cases {
            assert_eq!(status(&stream), want, "{stream}");
            // Whatever is cut out, the position stays inside the stream.
            for at in 0..stream.len() {
                status(&stream[at..]);
                status(&[&stream[..at], "\n\n"].concat());
            }
        }
    }
}
