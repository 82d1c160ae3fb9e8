//! Reads how a response of `/v1/responses` or `/v1/messages` has ended, from JSON of any length.
//!
//! These responses contain objects of the client and of the model: metadata, schemas and the arguments of tools. So a
//! search for a key isn't enough, and only the response's own members count.

use serde_json::Value;

use super::fault::Fault;
use crate::api::StreamFormat;

/// Longest member that is kept, in bytes. An output without text is shorter.
const MEMBER_BYTES_MAX: usize = 512;

/// The reader of one response.
#[derive(Debug)]
pub(super) struct Ending {
    /// The depth of the response's own members.
    level: u32,
    depth: u32,
    is_in_string: bool,
    is_after_backslash: bool,
    /// The start of the current member.
    member: Vec<u8>,
    is_message: bool,
    has_stop_reason: bool,
    /// The stop reason or the status, without quotes.
    reason: Vec<u8>,
    /// Whether the response names a reason to have no output: it is still to come, or was refused or filtered.
    may_be_empty: bool,
    /// The JSON of the output, if that is short.
    output: Vec<u8>,
    fault: Option<Fault>,
}

impl Ending {
    /// For a response that isn't streamed; `None` for other APIs.
    pub(super) fn of_body(format: StreamFormat) -> Option<Self> {
        format.has_named_events().then(|| Self::at(1))
    }

    /// For the last event of a stream, which has the response as a member.
    pub(super) fn of_event() -> Self {
        Self::at(2)
    }

    fn at(level: u32) -> Self {
        Self {
            level,
            depth: 0,
            is_in_string: false,
            is_after_backslash: false,
            member: Vec::new(),
            is_message: false,
            has_stop_reason: false,
            reason: Vec::new(),
            may_be_empty: false,
            output: Vec::new(),
            fault: None,
        }
    }

    /// Reads the next bytes.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        let mut start = 0;
        let mut at = 0;
        while let Some(&byte) = bytes.get(at) {
            if self.is_in_string {
                at += self.skip_text(&bytes[at..]);
                continue;
            }
            at += 1;

            if matches!(byte, b',' | b'}' | b']') && self.depth == self.level {
                self.keep(&bytes[start..at - 1]);
                self.read_member();
                start = at;
            }
            match byte {
                b'"' => self.is_in_string = true,
                b'{' | b'[' => {
                    self.depth = self.depth.saturating_add(1);
                    if self.depth == self.level {
                        self.member.clear();
                        start = at;
                    }
                }
                b'}' | b']' => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
        }
        self.keep(&bytes[start..]);
    }

    /// The early end that the whole response shows. Anthropic's API promises a stop reason, which vLLM omits after an abort.
    pub(super) fn fault(&self) -> Option<Fault> {
        let lacks_reason = self.is_message && !self.has_stop_reason;
        self.fault.clone().or(lacks_reason.then_some(Fault::ABORT))
    }

    /// Whether the response's stop reason or status is one of these.
    pub(super) fn has_reason(&self, reasons: &[&str]) -> bool {
        reasons.iter().any(|reason| reason.as_bytes() == self.reason)
    }

    /// Whether the response has no output, and names no reason for that.
    pub(super) fn is_blank(&self) -> bool {
        fn are_blank(items: &Value) -> bool {
            let is_blank = |item: &Value| item["text"] == "" || are_blank(&item["content"]);
            items.as_array().is_some_and(|items| items.iter().all(is_blank))
        }
        !self.may_be_empty && serde_json::from_slice(&self.output).is_ok_and(|items| are_blank(&items))
    }

    /// Returns the number of bytes up to the next quote or backslash in a string, including that byte.
    fn skip_text(&mut self, text: &[u8]) -> usize {
        if std::mem::take(&mut self.is_after_backslash) {
            return 1;
        }
        let Some(at) = memchr::memchr2(b'"', b'\\', text) else {
            return text.len();
        };
        self.is_after_backslash = text[at] == b'\\';
        self.is_in_string = self.is_after_backslash;
        at + 1
    }

    fn keep(&mut self, bytes: &[u8]) {
        let room = MEMBER_BYTES_MAX - self.member.len();
        self.member.extend_from_slice(&bytes[..bytes.len().min(room)]);
    }

    fn read_member(&mut self) {
        let colon = memchr::memchr(b':', &self.member);
        if let Some(colon) = colon {
            let value = self.member[colon + 1..].trim_ascii();
            let text = value.strip_prefix(b"\"").and_then(|text| text.strip_suffix(b"\""));
            match self.member[..colon].trim_ascii() {
                b"\"type\"" => self.is_message = value == b"\"message\"",
                b"\"stop_reason\"" => {
                    self.has_stop_reason = value != b"null";
                    text.unwrap_or_default().clone_into(&mut self.reason);
                    self.may_be_empty |= value == b"\"refusal\"";
                    self.fault = self.fault.take().or(text.and_then(Fault::of_reason));
                }
                b"\"status\"" => {
                    text.unwrap_or_default().clone_into(&mut self.reason);
                    self.may_be_empty |= matches!(value, b"\"queued\"" | b"\"in_progress\"" | b"\"incomplete\"");
                    self.fault = self.fault.take().or(text.and_then(Fault::of_reason));
                }
                // An output that was cut off is no JSON, and so isn't blank.
                b"\"content\"" | b"\"output\"" => value.clone_into(&mut self.output),
                _ => {}
            }
        }
        self.member.clear();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The fault's status, and whether the response is blank. The result is the same in frames of any size.
    fn read(response: &Value) -> (Option<u16>, bool) {
        let event = format!("data: {}", json!({"type": "response.completed", "response": response}));
        let texts = [(1, response.to_string()), (1, format!("{response:#}")), (2, event)];
        let mut results = Vec::new();
        for (level, text) in texts {
            for size in [1, 2, 7, text.len()] {
                let mut ending = Ending::at(level);
                text.as_bytes().chunks(size).for_each(|frame| ending.push(frame));
                results.push((ending.fault().map(|fault| fault.status), ending.is_blank()));
            }
        }
        results.dedup();
        assert_eq!(results.len(), 1, "{response}");
        results[0]
    }

    #[test]
    fn only_members_of_the_response_count() {
        let decoy =
            json!({"status": "failed", "stop_reason": "end_turn", "a": r#"\"},"status":"failed",\"#.repeat(40)});
        for (status, expected) in [("completed", None), ("cancelled", Some(200)), ("failed", Some(500))] {
            let response = json!({"metadata": decoy, "output": [decoy], "status": status, "user": decoy["a"]});
            assert_eq!(read(&response), (expected, false));
        }

        let mut message = json!({"type": "message", "content": [{"type": "tool_use", "input": decoy}]});
        assert_eq!(read(&message), (Some(200), false));
        for (reason, expected) in [(Value::Null, Some(200)), (json!("tool_use"), None)] {
            message["stop_reason"] = reason;
            assert_eq!(read(&message), (expected, false));
        }
    }

    #[test]
    fn response_is_blank_if_it_is_over_and_has_no_text() {
        for (response, expected) in [
            (json!({"status": "completed", "output": []}), true),
            (
                json!({"status": "completed", "output": [{"content": [{"text": ""}]}]}),
                true,
            ),
            (json!({"status": "queued", "output": []}), false),
            (json!({"status": "incomplete", "output": []}), false),
            (json!({"stop_reason": "refusal", "content": []}), false),
            (json!({"content": [{"type": "text", "text": ""}]}), true),
            (json!({"content": [{"type": "text", "text": "a"}]}), false),
            (json!({"content": [{"type": "tool_use", "input": {}}]}), false),
            (json!({"choices": []}), false),
        ] {
            assert_eq!(read(&response), (None, expected));
        }
    }

    #[test]
    fn damaged_json_keeps_little_memory() {
        use rand::{RngExt, SeedableRng};
        const PARTS: [&str; 10] = ["{", "}", "[", "]", "\"", "\\", ",", ":", "\"status\"", "\"output\":"];
        let mut random = rand::rngs::SmallRng::seed_from_u64(1);
        for _ in 0..200 {
            let mut ending = Ending::at(1);
            for _ in 0..400 {
                ending.push(PARTS[random.random_range(0..PARTS.len())].as_bytes());
            }
            assert!(ending.member.len().max(ending.output.len()) <= MEMBER_BYTES_MAX);
        }
    }
}
