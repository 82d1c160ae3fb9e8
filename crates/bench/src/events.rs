//! Reads a streamed response of the OpenAI API: the arrival of the first token, and the usage.

use serde_json::Value;

/// The server-sent events of one response so far.
#[derive(Default)]
pub struct Events {
    text: Vec<u8>,
    /// Length of the complete lines that were searched for a token.
    searched: usize,
    has_token: bool,
}

/// The tokens that a response reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    pub prompt_tokens: u64,
    pub cached_tokens: u64,
    pub output_tokens: Option<u64>,
}

impl Events {
    /// Adds the next bytes. Returns whether the bytes complete the first token's event. Routers may send keep-alive
    /// comments and the role long before that event.
    pub fn push(&mut self, data: &[u8]) -> bool {
        self.text.extend_from_slice(data);
        while !self.has_token
            && let Some(length) = self.text[self.searched..].iter().position(|byte| *byte == b'\n')
        {
            self.has_token = event(&self.text[self.searched..][..length]).is_some_and(|event| is_token(&event));
            self.searched += length + 1;
            if self.has_token {
                return true;
            }
        }
        false
    }

    /// The numbers of the last event that reports usage.
    pub fn usage(&self) -> Option<Usage> {
        let mut events = self.text.rsplit(|byte| *byte == b'\n').filter_map(event);
        let usage = &events.find(|event| event["usage"].is_object())?["usage"];
        Some(Usage {
            prompt_tokens: usage["prompt_tokens"].as_u64()?,
            cached_tokens: usage["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap_or(0),
            output_tokens: usage["completion_tokens"].as_u64(),
        })
    }

    /// Whether the stream ended with `[DONE]`.
    pub fn is_complete(&self) -> bool {
        self.text.trim_ascii_end().ends_with(b"[DONE]")
    }
}

fn event(line: &[u8]) -> Option<Value> {
    serde_json::from_slice(line.strip_prefix(b"data:")?).ok()
}

/// Whether an event has text, or ends an output whose tokens had none.
fn is_token(event: &Value) -> bool {
    let choice = &event["choices"][0];
    let fields = [&choice["delta"]["content"], &choice["text"], &choice["finish_reason"]];
    fields
        .iter()
        .any(|field| field.as_str().is_some_and(|text| !text.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_alive_and_role_are_not_the_first_token() {
        let before = ": keep-alive\n\ndata: {\"choices\":[{\"delta\":{\"role\":\"assistant\",\"content\":\"\"}}]}\n\n";
        let usage = r#"{"choices":[],"usage":{"prompt_tokens":40,"completion_tokens":2,"prompt_tokens_details":{"cached_tokens":32}}}"#;
        for choice in [
            r#""delta":{"content":"é"}"#,
            r#""text":" a""#,
            r#""finish_reason":"length""#,
        ] {
            let token = format!("data:{{\"choices\":[{{{choice}}}]}}\r\n");
            let stream = format!("{before}{token}\r\n{token}\r\ndata: {usage}\n\ndata: [DONE]\n\n");
            for size in [1, 7, stream.len()] {
                let mut events = Events::default();
                let chunks = stream.as_bytes().chunks(size).enumerate();
                let first: Vec<usize> = chunks
                    .filter_map(|(at, data)| events.push(data).then_some(at))
                    .collect();
                assert_eq!(first, [(before.len() + token.len() - 1) / size]);
                let usage = events.usage().unwrap();
                assert_eq!(
                    (usage.prompt_tokens, usage.cached_tokens, usage.output_tokens),
                    (40, 32, Some(2))
                );
                assert!(events.is_complete());
            }
        }
    }
}
