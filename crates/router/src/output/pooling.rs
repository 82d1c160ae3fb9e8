//! Counts the input tokens in the response to a pooling request: an embedding, a rerank, a score or a classification.
//!
//! | response | tokens |
//! |---|---|
//! | most routes | `usage`, before or after the results; a rerank of older vLLM has only `total_tokens` |
//! | SGLang's `/encode`, `/classify`, `/v1/rerank` | a `meta_info` for each input |
//! | vLLM's `/v2/embed` | `billed_units`, with text and images apart |
//! | vLLM with `encoding_format: "bytes"` | `usage` in the header `metadata` |

use http::HeaderMap;
use memchr::memmem;
use serde_json::Value;

use super::usage::Usage;
use crate::body::ScannedBody;

/// More than any of the wanted keys or values takes.
const PART_BYTES_MAX: usize = 32;

/// Reads a response of any length in constant memory.
#[derive(Debug, Default)]
pub(super) struct PoolingReader {
    /// The last bytes. The members whose keys end before `read` have been counted.
    rest: Vec<u8>,
    read: usize,
    is_finished: bool,
    counts: Counts,
    /// The number of documents in a rerank with `top_n`; 0 for other requests.
    documents: u64,
}

#[derive(Debug, Default)]
struct Counts {
    /// Whether an object with token counts has begun. `/v1/messages/count_tokens` has a count outside of any.
    has_usage: bool,
    /// Whether that object is `billed_units`. Elsewhere, the tokens of images are part of the prompt's.
    is_billed: bool,
    /// The number of `meta_info` objects.
    inputs: u64,
    prompt: u64,
    total: u64,
    cached: Option<u64>,
    output: Option<u64>,
    /// vLLM's `/generative_scoring` generates a token for each score.
    has_scores: bool,
}

impl PoolingReader {
    pub(super) fn new(headers: &HeaderMap) -> Self {
        let mut reader = Self::default();
        if let Some(metadata) = headers.get("metadata") {
            reader.push(metadata.as_bytes());
        }
        reader
    }

    /// SGLang reports only the documents that it returns. The others are assumed to be as long.
    pub(super) fn note_request(&mut self, body: &ScannedBody) {
        if !body.value("top_n").is_null()
            && let Value::Array(documents) = body.value("documents")
        {
            self.documents = documents.len() as u64;
        }
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.rest.extend_from_slice(bytes);
        self.read_until(self.rest.len().saturating_sub(PART_BYTES_MAX));
        let done = self.read.saturating_sub(PART_BYTES_MAX);
        self.rest.drain(..done);
        self.read -= done;
    }

    /// The response has ended.
    pub(super) fn finish(&mut self) {
        self.read_until(self.rest.len());
        self.is_finished = true;
    }

    /// The usage of all inputs; `None` before the end, and if the response reports none or has generated output.
    pub(super) fn usage(&self) -> Option<Usage> {
        let counts = &self.counts;
        let has_output = counts.output.unwrap_or(0) > 0 && !counts.has_scores;
        let prompt = if counts.prompt > 0 { counts.prompt } else { counts.total };
        let of_all = |tokens: u64| match counts.inputs {
            0 => tokens,
            returned => tokens.saturating_mul(self.documents.max(returned)) / returned,
        };
        (self.is_finished && prompt > 0 && !has_output).then(|| Usage {
            prompt_tokens: of_all(prompt),
            completion_tokens: counts.output,
            cached_tokens: counts.cached.map(of_all),
            ..Usage::default()
        })
    }

    fn read_until(&mut self, end: usize) {
        let found = memmem::find_iter(&self.rest[self.read..], b"\":").map(|at| self.read + at);
        for at in found.take_while(|at| *at < end) {
            // Inside a string, the key would end with a backslash.
            let before = &self.rest[at.saturating_sub(PART_BYTES_MAX)..at];
            let key = memchr::memrchr(b'"', before).map_or(&[][..], |quote| &before[quote + 1..]);
            self.counts.add(key, self.rest[at + 2..].trim_ascii_start());
        }
        self.read = self.read.max(end);
    }
}

impl Counts {
    /// Takes a member whose value is at the start of `value`.
    fn add(&mut self, key: &[u8], value: &[u8]) {
        let is_object = value.starts_with(b"{");
        let digits = value.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let number = std::str::from_utf8(&value[..digits]).ok();
        let number = number.and_then(|digits| digits.parse::<u64>().ok());
        let plus = |sum: Option<u64>, tokens: u64| Some(sum.unwrap_or(0).saturating_add(tokens));
        match (key, number) {
            (b"object", _) => self.has_scores |= value.starts_with(b"\"score\""),
            (b"usage" | b"billed_units", _) if is_object => {
                self.has_usage = true;
                self.is_billed = key == b"billed_units";
            }
            (b"meta_info", _) if is_object => {
                self.has_usage = true;
                self.inputs += 1;
            }
            _ if !self.has_usage => {}
            (b"prompt_tokens" | b"input_tokens", Some(tokens)) => self.prompt = self.prompt.saturating_add(tokens),
            (b"image_tokens", Some(tokens)) if self.is_billed => self.prompt = self.prompt.saturating_add(tokens),
            (b"total_tokens", Some(tokens)) => self.total = tokens,
            (b"cached_tokens", Some(tokens)) => self.cached = plus(self.cached, tokens),
            (b"completion_tokens" | b"output_tokens", Some(tokens)) => self.output = plus(self.output, tokens),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn tokens(response: &Value, frame_bytes: usize) -> Option<(u64, Option<u64>)> {
        let mut reader = PoolingReader::default();
        for frame in response.to_string().as_bytes().chunks(frame_bytes) {
            reader.push(frame);
            assert!(reader.rest.len() <= 2 * PART_BYTES_MAX);
        }
        reader.finish();
        reader.usage().map(|usage| (usage.prompt_tokens, usage.cached()))
    }

    #[test]
    fn every_form_is_counted_once_in_any_frames() {
        let text = r#""usage":{"prompt_tokens":7},"meta_info":{"prompt_tokens":7}\"#;
        let input = json!({"document": text, "meta_info": {"id": "a", "prompt_tokens": 100, "cached_tokens": 16}});
        let details = json!({"cached_tokens": 5, "image_tokens": 30});
        let scored = json!({"prompt_tokens": 300, "total_tokens": 303, "completion_tokens": 3});
        for (response, expected) in [
            (json!([input, input, input]), Some((300, Some(48)))),
            (input.clone(), Some((100, Some(16)))),
            (
                json!({"usage": {"prompt_tokens": 300, "total_tokens": 300}, "results": [text]}),
                Some((300, None)),
            ),
            (
                json!({"usage": {"prompt_tokens": 300, "completion_tokens": 0, "prompt_tokens_details": details}}),
                Some((300, Some(5))),
            ),
            (json!({"usage": {"total_tokens": 300}}), Some((300, None))),
            (
                json!({"texts": [text], "meta": {"billed_units": {"input_tokens": 200, "image_tokens": 100}}}),
                Some((300, None)),
            ),
            (
                json!({"data": [{"object": "score"}], "usage": scored}),
                Some((300, None)),
            ),
            (json!({"choices": [], "usage": scored}), None),
            (json!({"usage": {"input_tokens": 50, "output_tokens": 5}}), None),
            (json!({"input_tokens": 50}), None),
            (json!([{"document": text, "meta_info": null}]), None),
        ] {
            for frame_bytes in 1..200 {
                assert_eq!(tokens(&response, frame_bytes), expected, "{response}, {frame_bytes}");
            }
        }
    }
}
