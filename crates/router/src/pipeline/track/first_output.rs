//! Finds the model's first output in a stream of events. Its time is the time to first token.
//!
//! Engines may send something earlier, while the request still waits: the events that announce a response of
//! `/v1/responses`, and comments that keep an idle connection open (vLLM's `--sse-keep-alive-interval`).

use crate::pipeline::track::sse::first_event_end;

/// Starts of events without output.
const PREAMBLE: [&[u8]; 4] = [
    b":",
    b"event: response.created",
    b"event: response.queued",
    b"event: response.in_progress",
];

/// Whether an event has no output.
pub(crate) fn is_preamble(event: &[u8]) -> bool {
    PREAMBLE.iter().any(|start| event.starts_with(start))
}

/// The search in one stream.
#[derive(Debug, Default)]
pub(crate) struct FirstOutput {
    /// The stream is inside an event without output.
    in_preamble: bool,
}

impl FirstOutput {
    /// Whether the next part of the stream has output.
    pub(crate) fn is_in(&mut self, mut part: &[u8]) -> bool {
        loop {
            if self.in_preamble {
                let Some(end) = first_event_end(part) else { return false };
                part = &part[end..];
                self.in_preamble = false;
            }
            part = part.trim_ascii_start();
            if part.is_empty() {
                return false;
            }
            if !is_preamble(part) {
                return true;
            }
            self.in_preamble = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announcements_and_comments_are_no_output() {
        let created = "event: response.created\ndata: {\"response\":{\"instructions\":\"Be brief.\"}}\n\n";
        let waiting = "event: response.in_progress\r\ndata: {}\r\n\r\n";
        let output = "event: response.output_item.added\ndata: {}\n\n";
        let found = |parts: &[&str]| {
            let mut first = FirstOutput::default();
            parts.iter().position(|part| first.is_in(part.as_bytes()))
        };
        assert_eq!(found(&["data: {\"choices\":[]}\n\n"]), Some(0));
        assert_eq!(found(&["{\"error\":1}"]), Some(0));
        assert_eq!(
            found(&[": keep-alive\n\n", ": keep-alive\n\n", "data: {}\n\n"]),
            Some(2)
        );
        assert_eq!(found(&[created, waiting, output]), Some(2));
        assert_eq!(found(&[&[created, waiting, output].concat()]), Some(0));
        // A long announcement arrives in several parts.
        let (start, end) = created.split_at(50);
        assert_eq!(found(&[start, end, waiting, output]), Some(3));
        assert_eq!(found(&[created, ""]), None);
    }
}
