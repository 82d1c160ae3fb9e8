//! Measures the output of each choice of a response, in the formats of all APIs. `cairn-routing` derives a token count
//! from the measurement.
//!
//! Every event passes here, so events are searched and not parsed. No key is found inside a string, where the key's
//! closing quote would follow a backslash.

use std::sync::LazyLock;

use cairn_routing::Shown;
use memchr::memmem::{self, Finder};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::usage::usage_in_tail;

/// Maximum number of choices that are measured separately.
const CHOICES_MAX: usize = 1_024;

/// The members that hold a choice's output: of chats, `/v1/responses` and `/v1/messages`; of completions; of whole chats.
static OUTPUTS: LazyLock<[Finder<'static>; 3]> =
    LazyLock::new(|| ["\"delta\":", "\"text\":", "\"message\":"].map(Finder::new));
static INDEX: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("\"index\":"));
static TOKEN_IDS: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("\"token_ids\":"));

/// The output of a response so far.
#[derive(Debug, Default)]
pub(super) struct Choices {
    /// The greatest numbers of any choice.
    pub shown: Shown,
    /// The output of each choice; empty for a single choice.
    each: Vec<Shown>,
}

/// The output of a choice in one event.
#[derive(Clone, Copy, Debug)]
pub(super) enum Output {
    /// The length of the text in bytes.
    Text(usize),
    /// The number of token ids.
    Ids(usize),
    /// The engine's count of the choice's tokens so far.
    Count(u64),
}

#[derive(Deserialize)]
struct Whole<'a> {
    #[serde(borrow)]
    choices: Vec<&'a RawValue>,
}

impl Output {
    /// The text in an event, or in a choice of a whole response.
    pub(super) fn text_in(json: &[u8]) -> Self {
        let value = OUTPUTS.iter().find_map(|key| value_of(key, json));
        Self::Text(value.map_or(0, text_bytes))
    }

    /// The ids in vLLM's format for tokens, or else the text.
    pub(super) fn ids_in(json: &[u8]) -> Self {
        let list = value_of(&TOKEN_IDS, json).and_then(|value| value.strip_prefix(b"["));
        match list.and_then(|list| Some(list[..memchr::memchr(b']', list)?].trim_ascii())) {
            Some([]) | None => Self::text_in(json),
            Some(ids) => Self::Ids(1 + memchr::memchr_iter(b',', ids).count()),
        }
    }
}

impl Choices {
    pub(super) fn new(choices: u32) -> Self {
        let apart = if choices > 1 {
            (choices as usize).min(CHOICES_MAX)
        } else {
            0
        };
        Self {
            shown: Shown::default(),
            each: vec![Shown::default(); apart],
        }
    }

    /// Adds an event with output. Engines write one choice into each.
    pub(super) fn add_event(&mut self, json: &[u8], output: Output) {
        let index = if self.each.is_empty() { 0 } else { index_in(json) };
        self.add(index, 1, output);
    }

    /// Adds the choices of a response that isn't streamed. SGLang's `/generate` responds with a list of choices.
    pub(super) fn add_whole(&mut self, json: &[u8]) {
        let all = match json.trim_ascii_start().starts_with(b"[") {
            true => serde_json::from_slice(json),
            false => serde_json::from_slice(json).map(|whole: Whole<'_>| whole.choices),
        };
        for (index, choice) in all.unwrap_or_default().into_iter().enumerate() {
            let choice = choice.get().as_bytes();
            let has_text = matches!(Output::text_in(choice), Output::Text(1..));
            let output = match usage_in_tail(choice).and_then(|usage| usage.completion_tokens) {
                Some(tokens) => Output::Count(tokens),
                None if has_text => Output::text_in(choice),
                None => Output::ids_in(choice),
            };
            self.add(index, 0, output);
        }
    }

    /// The mean of the engine's counts for several choices; `None` if none was reported.
    pub(super) fn mean_tokens(&self) -> Option<f64> {
        let counts = self.each.iter().filter_map(|choice| choice.tokens);
        let (number, sum) = counts.fold((0.0, 0.0), |(number, sum), tokens| {
            (number + 1.0, sum + f64::from(tokens))
        });
        (number > 0.0).then(|| sum / number)
    }

    fn add(&mut self, index: usize, events: u32, output: Output) {
        let small = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        let most = &mut self.shown;
        let is_single = self.each.is_empty();
        if let Output::Text(bytes) = output {
            most.all_text_bytes = most.all_text_bytes.saturating_add(small(bytes));
        }
        let own = match self.each.get_mut(index) {
            Some(own) => own,
            None if is_single => &mut *most,
            None => return,
        };
        own.events = own.events.saturating_add(events);
        match output {
            Output::Text(bytes) => own.text_bytes = own.text_bytes.saturating_add(small(bytes)),
            Output::Ids(ids) => own.tokens = Some(own.tokens.unwrap_or(0).saturating_add(small(ids))),
            Output::Count(tokens) => own.tokens = Some(u32::try_from(tokens).unwrap_or(u32::MAX)),
        }
        let own = *own;
        most.events = most.events.max(own.events);
        most.text_bytes = most.text_bytes.max(own.text_bytes);
        most.tokens = most.tokens.max(own.tokens);
    }
}

/// The JSON from the first value of a key on.
fn value_of<'a>(key: &memmem::Finder<'_>, json: &'a [u8]) -> Option<&'a [u8]> {
    Some(json[key.find(json)? + key.needle().len()..].trim_ascii_start())
}

/// A choice's index comes before the indexes of tool calls.
pub(super) fn index_in(json: &[u8]) -> usize {
    let digits = value_of(&INDEX, json)
        .into_iter()
        .flatten()
        .take_while(|byte| byte.is_ascii_digit());
    digits
        .take(9)
        .fold(0, |index, digit| 10 * index + usize::from(digit - b'0'))
}

/// The bytes of the model's text in the JSON value at the start. Escapes count as written.
fn text_bytes(json: &[u8]) -> usize {
    let mut at = 0;
    let mut depth = 0usize;
    let mut bytes = 0;
    let mut is_text = true;
    while let Some(&byte) = json.get(at) {
        at += 1;
        match byte {
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.saturating_sub(1),
            b'"' => {
                let string = string_at(&json[at..]);
                at += string.len() + 1;
                match json.get(at) {
                    Some(b':') => is_text = is_text_key(string),
                    _ => bytes += if is_text { string.len() } else { 0 },
                }
            }
            _ => {}
        }
        if depth == 0 {
            break;
        }
    }
    bytes
}

fn is_text_key(key: &[u8]) -> bool {
    matches!(
        key,
        b"content"
            | b"reasoning"
            | b"reasoning_content"
            | b"name"
            | b"arguments"
            | b"text"
            | b"thinking"
            | b"partial_json"
    )
}

/// The content of the string whose first quote came before.
fn string_at(json: &[u8]) -> &[u8] {
    let mut at = 0;
    while let Some(&byte) = json.get(at) {
        match byte {
            b'"' => return &json[..at],
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
    json
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cairn_routing::ExchangeEnd;
    use http::{HeaderMap, StatusCode, header};

    use super::*;
    use crate::api::Endpoint;
    use crate::output::reader::{Expected, ResponseReader};

    /// Events, text bytes of the longest choice and of all, the count in events, and the usage.
    type Read = (u32, u32, u32, Option<u32>, Option<u32>);

    fn read(endpoint: Endpoint, choices: u32, content_type: &'static str, body: &str) -> Read {
        let expected = Expected {
            endpoint,
            is_streamed: content_type == "text/event-stream",
            choices,
            has_output: true,
            ..Expected::ANYTHING
        };
        let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, http::HeaderValue::from_static(content_type))]);
        let mut reader = ResponseReader::new(expected, StatusCode::OK, &headers);
        let parts = body.as_bytes().chunks(7).map(Bytes::copy_from_slice);
        assert_eq!(
            parts.flat_map(|part| reader.push(part)).collect::<Vec<u8>>(),
            body.as_bytes()
        );
        reader.end(ExchangeEnd::Complete);
        let shown = reader.shown();
        let usage = reader.observed().output_tokens;
        (
            shown.events,
            shown.text_bytes,
            shown.all_text_bytes,
            shown.tokens,
            usage,
        )
    }

    /// A text before `|` is the event's name.
    fn stream(endpoint: Endpoint, choices: u32, events: &[&str]) -> Read {
        let line = |event: &&str| match event.split_once('|') {
            Some((name, data)) => format!("event: {name}\ndata: {data}\n\n"),
            None => format!("data: {event}\n\n"),
        };
        read(
            endpoint,
            choices,
            "text/event-stream",
            &events.iter().map(line).collect::<String>(),
        )
    }

    #[test]
    fn text_of_every_api_is_measured_without_its_envelope() {
        let chat = [
            r#"{"choices":[{"index":0,"delta":{"role":"assistant","content":""},"finish_reason":null}]}"#,
            r#"{"choices":[{"index":0,"delta":{"reasoning_content":"hm","content":null},"logprobs":{"content":[{"token":"hm"}]}}]}"#,
            r#"{"choices": [{"index": 0, "delta": {"content": "a\"}"}, "finish_reason": null}]}"#,
            r#"{"choices":[{"delta":{"tool_calls":[{"id":"call_1","type":"function","index":0,"function":{"name":"ls","arguments":"{}"}}]}}]}"#,
            r#"{"choices":[],"usage":{"prompt_tokens":3,"completion_tokens":9}}"#,
            "[DONE]",
        ];
        assert_eq!(stream(Endpoint::Chat, 1, &chat), (3, 10, 10, None, Some(9)));
        let completion = r#"{"object":"text_completion","choices":[{"index":0,"text":" one two","finish_reason":null}],"usage":null}"#;
        assert_eq!(
            stream(Endpoint::Completions, 1, &[completion; 2]),
            (2, 16, 16, None, None)
        );
        let responses = [
            r#"response.created|{"response":{"text":{"format":{"type":"text"}},"usage":null}}"#,
            r#"response.reasoning_text.delta|{"content_index":0,"delta":"hm","item_id":"x"}"#,
            r#"response.output_text.delta|{"delta":"yes","logprobs":[]}"#,
            r#"response.output_text.done|{"text":"yes"}"#,
            r#"response.completed|{"response":{"usage":{"input_tokens":3,"output_tokens":4}}}"#,
        ];
        assert_eq!(stream(Endpoint::Responses, 1, &responses), (2, 5, 5, None, Some(4)));
        let messages = [
            r#"message_start|{"message":{"usage":{"input_tokens":3,"output_tokens":0}}}"#,
            r#"content_block_delta|{"delta":{"type":"thinking_delta","thinking":"hm"},"index":0}"#,
            r#"content_block_delta|{"delta":{"type":"input_json_delta","partial_json":"{ }"},"index":1}"#,
            r#"message_delta|{"delta":{"stop_reason":"tool_use"},"usage":{"output_tokens":5}}"#,
        ];
        assert_eq!(stream(Endpoint::Messages, 1, &messages), (2, 5, 5, None, Some(5)));
    }

    #[test]
    fn count_in_events_takes_the_place_of_text() {
        let chat =
            r#"{"choices":[{"index":0,"delta":{"content":"a b"}}],"usage":{"prompt_tokens":3,"completion_tokens":7}}"#;
        assert_eq!(stream(Endpoint::Chat, 1, &[chat]), (1, 0, 0, Some(7), Some(7)));
        let ids = r#"{"choices":[{"index":0,"finish_reason":null,"token_ids":[5,6,7]}],"usage":null}"#;
        let usage = r#"{"choices":[],"usage":{"prompt_tokens":3,"completion_tokens":6}}"#;
        assert_eq!(
            stream(Endpoint::Tokens, 1, &[ids, ids, usage]),
            (2, 0, 0, Some(6), Some(6))
        );
    }

    #[test]
    fn choices_are_measured_apart() {
        let chunk = |index, text| format!(r#"{{"choices":[{{"index":{index},"delta":{{"content":"{text}"}}}}]}}"#);
        let chunks = [chunk(0, "a"), chunk(11, "bb"), chunk(11, "ccc"), chunk(99, "d")];
        let chunks = chunks.each_ref().map(String::as_str);
        assert_eq!(stream(Endpoint::Chat, 12, &chunks), (2, 5, 7, None, None));
        let whole = r#"{"choices":[{"message":{"role":"assistant","content":"a"}},{"message":{"content":"bbb"}}],"usage":{"completion_tokens":4}}"#;
        assert_eq!(
            read(Endpoint::Chat, 2, "application/json", whole),
            (0, 3, 4, None, Some(4))
        );
    }

    #[test]
    fn counts_of_generate_are_those_of_one_choice() {
        let one =
            |index, tokens| format!(r#"{{"text":"a","meta_info":{{"completion_tokens":{tokens}}},"index":{index}}}"#);
        let events = [one(0, 1), one(1, 1), one(1, 30), one(0, 10)];
        let events = events.each_ref().map(String::as_str);
        assert_eq!(stream(Endpoint::Generate, 2, &events), (2, 0, 0, Some(30), Some(40)));
        let whole = format!("[{},{}]", events[2], events[3]);
        assert_eq!(
            read(Endpoint::Generate, 2, "application/json", &whole),
            (0, 0, 0, Some(30), Some(40))
        );
    }

    #[test]
    fn any_start_of_an_event_is_measured_within_its_length() {
        let event = br#"{"index":1,"token_ids":[1,2],"delta":{"content":"a\\\"","x":[{"text":"b"}]}}]]}"#;
        for end in 0..=event.len() {
            let mut choices = Choices::new(2);
            for output in [Output::text_in, Output::ids_in] {
                choices.add_event(&event[..end], output(&event[..end]));
            }
            choices.add_whole(&event[..end]);
            assert!(choices.shown.text_bytes as usize <= end);
        }
    }
}
