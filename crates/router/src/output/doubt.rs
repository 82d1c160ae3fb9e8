//! Notices an end of a response that looks ordinary, but that an engine also gives to an abort.

use bytes::Bytes;
use memchr::memmem;

use super::ending::Ending;
use super::event::Event;
use super::sse::WholeEvents;
use crate::api::StreamFormat;

const FINISH_REASON: &[u8] = b"\"finish_reason\":";
/// More than the member with a finish reason takes.
const MEMBER_BYTES_MAX: usize = 48;

/// The search in one response.
pub(super) struct Doubt {
    format: StreamFormat,
    /// The finish reasons, stop reasons or statuses that may be false.
    reasons: &'static [&'static str],
    /// The last bytes of a body that isn't streamed, in which a finish reason may have begun.
    rest: Vec<u8>,
    /// Whether such a body has shown a doubtful end. The engine has then ended all its choices.
    is_found_in_body: bool,
    /// Whether a doubtful end was read, and isn't settled yet.
    pub is_open: bool,
}

impl Doubt {
    pub(super) fn new(format: StreamFormat, reasons: &'static [&'static str]) -> Self {
        Self {
            format,
            reasons,
            rest: Vec::new(),
            is_found_in_body: false,
            is_open: false,
        }
    }

    /// Reads whole events of a stream.
    pub(super) fn note_events(&mut self, events: &Bytes) {
        self.is_open |= self.start_in(events).is_some();
    }

    /// Reads a frame of a body that isn't streamed. `ending` has read the frame, if the API has no finish reasons.
    pub(super) fn note_frame(&mut self, frame: &[u8], ending: Option<&Ending>) {
        if self.is_found_in_body {
            return;
        }
        self.is_found_in_body = match ending {
            Some(ending) => ending.has_reason(self.reasons),
            None => {
                self.rest.extend_from_slice(frame);
                let is_found = self.has_finish_reason(&self.rest);
                self.rest.drain(..self.rest.len().saturating_sub(MEMBER_BYTES_MAX));
                is_found
            }
        };
        self.is_open = self.is_found_in_body;
    }

    /// The offset of the first event with a doubtful end.
    pub(super) fn start_in(&self, events: &Bytes) -> Option<usize> {
        let mut rest = events.clone();
        let mut parts = WholeEvents::default();
        let mut start = 0;
        while let Some(bytes) = parts.next(&mut rest) {
            if Event::parse(&bytes).is_some_and(|event| self.is_doubtful(&event)) {
                return Some(start);
            }
            start += bytes.len();
        }
        None
    }

    fn is_doubtful(&self, event: &Event<'_>) -> bool {
        if !self.format.has_named_events() {
            return self.has_finish_reason(event.data);
        }
        event.has_type(&["message_delta", "response.completed"]) && {
            let mut ending = Ending::of_event();
            ending.push(event.data);
            ending.has_reason(self.reasons)
        }
    }

    /// No key is found inside a string, where the key's closing quote would follow a backslash.
    fn has_finish_reason(&self, json: &[u8]) -> bool {
        memmem::find_iter(json, FINISH_REASON).any(|at| {
            let text = json[at + FINISH_REASON.len()..].trim_ascii_start().strip_prefix(b"\"");
            let mut rests = self
                .reasons
                .iter()
                .filter_map(|reason| text?.strip_prefix(reason.as_bytes()));
            rests.any(|rest| rest.starts_with(b"\""))
        })
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderValue, StatusCode, header};
    use serde_json::{Value, json};

    use super::*;
    use crate::api::Endpoint;
    use crate::output::reader::{Expected, ResponseReader};

    fn event(data: &Value) -> String {
        let name = data["type"].as_str().map(|name| format!("event: {name}\n"));
        format!("{}data: {data}\n\n", name.unwrap_or_default())
    }

    /// The body of a response that ends with `reason`. Objects of the client and the model have the doubtful reasons.
    fn body(endpoint: Endpoint, is_streamed: bool, reason: &str) -> String {
        let decoy = json!({"status": "completed", "stop_reason": "end_turn", "text": r#""finish_reason":"stop""#});
        let text = |kind: &str| json!({"type": kind, "delta": "first half"});
        let (whole, events) = if endpoint == Endpoint::Messages {
            let end = json!({"type": "message_delta", "delta": {"stop_reason": reason}});
            let whole = json!({"type": "message", "content": [decoy], "stop_reason": reason});
            (
                whole,
                vec![text("content_block_delta"), end, json!({"type": "message_stop"})],
            )
        } else if endpoint == Endpoint::Responses {
            let whole = json!({"metadata": decoy, "output": [decoy], "status": reason});
            let end = json!({"type": "response.completed", "response": whole});
            (whole, vec![text("response.output_text.delta"), end])
        } else {
            let whole = json!({"choices": [{"message": decoy, "finish_reason": reason}]});
            let first = json!({"choices": [{"delta": {"content": "first half"}, "finish_reason": null}]});
            (whole.clone(), vec![first, whole])
        };
        if !is_streamed {
            return format!("{whole:#}");
        }
        let done = if endpoint == Endpoint::Chat {
            "data: [DONE]\n\n"
        } else {
            ""
        };
        events.iter().map(event).collect::<String>() + done
    }

    /// What the client gets, the number of doubts, and whether the response has failed.
    fn read(endpoint: Endpoint, body: &str, size: usize, is_aborted: bool) -> (String, u32, bool) {
        let is_streamed = !body.starts_with('{');
        let expected = Expected {
            endpoint,
            is_streamed,
            needs_whole: true,
            doubtful_reasons: &["completed", "end_turn", "stop"],
            ..Expected::ANYTHING
        };
        let kind = if is_streamed {
            "text/event-stream"
        } else {
            "application/json"
        };
        let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static(kind))]);
        let mut reader = ResponseReader::new(expected, StatusCode::OK, &headers);

        let mut relayed = Vec::new();
        let mut doubts = 0;
        for frame in body.as_bytes().chunks(size) {
            let mut data = reader.push(Bytes::copy_from_slice(frame));
            if reader.is_in_doubt() {
                doubts += 1;
                data = reader.settle(data, is_aborted);
            }
            relayed.extend(data);
        }
        relayed.extend(reader.end(cairn_routing::ExchangeEnd::Complete));
        assert_eq!(reader.is_unfinished(), !is_streamed && reader.fault().is_some());
        (String::from_utf8(relayed).unwrap(), doubts, reader.fault().is_some())
    }

    #[test]
    fn only_a_doubtful_end_waits_for_a_verdict() {
        for (endpoint, doubtful, certain) in [
            (Endpoint::Messages, "end_turn", "max_tokens"),
            (Endpoint::Responses, "completed", "incomplete"),
            (Endpoint::Chat, "stop", "length"),
        ] {
            for (is_streamed, size) in [false, true].into_iter().flat_map(|s| [1, 7, 9_999].map(|n| (s, n))) {
                let text = body(endpoint, is_streamed, certain);
                assert_eq!(read(endpoint, &text, size, true), (text, 0, false));
                let text = body(endpoint, is_streamed, doubtful);
                assert_eq!(read(endpoint, &text, size, false), (text.clone(), 1, false));

                let (relayed, doubts, has_failed) = read(endpoint, &text, size, true);
                assert_eq!((doubts, has_failed), (1, true), "{text}");
                if is_streamed {
                    let events: Vec<_> = relayed.split_terminator("\n\n").collect();
                    assert_eq!(events.len(), 2, "{relayed}");
                    assert!(events[0].contains("first half") && events[1].contains("engine_aborted"));
                }
            }
        }
    }
}
