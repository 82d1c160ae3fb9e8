//! The options of a request that decide whether, and how, another engine can continue the output.

use std::collections::HashMap;
use std::ops::Range;

use bytes::Bytes;
use serde_json::Value;

use crate::api::Endpoint;
use crate::body::{ScannedBody, has_item, lax, tree};
use crate::metrics::interruption::Interruption;

/// The default `max_tokens` of a text completion.
const COMPLETION_TOKENS: usize = 16;
/// Most bytes of all stop strings. Each is searched after each token near the cut.
const STOP_BYTES_MAX: usize = 4_096;

/// The request options that are needed to continue the output.
#[derive(Clone, Debug, Default)]
pub(crate) struct Options {
    pub is_chat: bool,
    pub max_tokens: Option<usize>,
    pub min_tokens: usize,
    pub stop: Vec<String>,
    /// `include_stop_str_in_output`.
    pub includes_stop: bool,
    /// Whether the client has asked for the usage event.
    pub wants_usage: bool,
    pub has_tools: bool,
}

impl Options {
    /// Reads a body, or says why the output can't be continued.
    pub(crate) fn read(body: &ScannedBody, endpoint: Endpoint) -> Result<Self, Interruption> {
        let is_chat = match endpoint {
            Endpoint::Chat => true,
            Endpoint::Completions => false,
            Endpoint::Responses
            | Endpoint::Messages
            | Endpoint::Generate
            | Endpoint::Embeddings
            | Endpoint::Tokens
            | Endpoint::Other => return Err(Interruption::Api),
        };

        let members = body.members();
        let text = body.strict();
        // The last of several duplicates counts, as in engines.
        let last: HashMap<&str, _> = members.iter().map(|member| (&*member.key, &member.value)).collect();
        let raw = |key: &str| {
            let value = &text[Range::clone(last.get(key)?)];
            (!matches!(value, b"null" | b"[]" | b"{}")).then_some(value)
        };
        let value = |key| raw(key).and_then(tree).unwrap_or_default();
        let count = |key| usize::try_from(lax::integer(raw(key)?)?).ok();
        let is_greedy = raw("temperature").and_then(lax::integer) == Some(0);
        for member in members.iter().filter(|member| *last[&*member.key] == member.value) {
            let key = &*member.key;
            let Some(set) = raw(key) else { continue };
            let is_on = || lax::flag(set) != Some(false);
            let number = || lax::integer(set);
            return Err(match key {
                "n" | "best_of" if number() != Some(1) => Interruption::Several,
                "use_beam_search" if is_on() => Interruption::Several,
                "prompt" if !is_chat && has_several(set) => Interruption::Several,
                "response_format" if value(key)["type"] != "text" => Interruption::Structured,
                "tool_choice" if !matches!(value(key).as_str(), Some("auto" | "none")) => Interruption::Structured,
                _ if key == "structured_outputs" || key.starts_with("guided_") => Interruption::Structured,
                "seed" if !is_greedy => Interruption::Sampling,
                "frequency_penalty" | "presence_penalty" if number() != Some(0) => Interruption::Sampling,
                "bad_words" | "repetition_detection" | "thinking_token_budget" => Interruption::Sampling,
                "logits_processors" | "vllm_xargs" => Interruption::Sampling,
                "stop" if set.len() > STOP_BYTES_MAX => Interruption::Sampling,
                "logprobs" if !is_chat || is_on() => Interruption::Details,
                "prompt_logprobs" | "logprob_token_ids" => Interruption::Details,
                "echo"
                | "return_token_ids"
                | "return_prompt_text"
                | "return_token_offsets"
                | "return_weight_versions"
                    if is_on() =>
                {
                    Interruption::Details
                }
                "include_reasoning" if !is_on() => Interruption::Details,
                "prompt_embeds" | "truncate_prompt_tokens" => Interruption::Prompt,
                _ => continue,
            });
        }
        let stop = match value("stop") {
            Value::Array(several) => several,
            one => vec![one],
        };
        let stop = stop.iter().filter_map(Value::as_str).filter(|stop| !stop.is_empty());
        let wants_usage = value("stream_options")["include_usage"].to_string();
        Ok(Self {
            is_chat,
            max_tokens: match is_chat {
                true => count("max_completion_tokens").or(count("max_tokens")),
                false => count("max_tokens").or(Some(COMPLETION_TOKENS)),
            },
            min_tokens: count("min_tokens").unwrap_or(0),
            stop: stop.map(str::to_owned).collect(),
            includes_stop: raw("include_stop_str_in_output").and_then(lax::flag) == Some(true),
            wants_usage: lax::flag(wants_usage.as_bytes()) == Some(true),
            has_tools: raw("tools").is_some(),
        })
    }

    /// The limit of the output that is left after `carried` tokens.
    pub(crate) fn tokens_left(&self, carried: usize) -> Option<usize> {
        self.max_tokens.map(|max| max.saturating_sub(carried).max(1))
    }
}

/// Whether a chat has an image or another part that isn't text. Parses all messages, one at a time.
pub(super) fn has_media(body: Bytes) -> bool {
    let Ok(body) = ScannedBody::new(body) else { return false };
    let mut messages = body.items("messages").into_iter().flatten().filter_map(tree);
    messages.any(|message| has_item(&message))
}

/// Whether `prompt` is a list of several texts or of several lists of ids.
fn has_several(prompt: &[u8]) -> bool {
    let first = prompt
        .strip_prefix(b"[")
        .and_then(|rest| rest.trim_ascii_start().first());
    matches!(first, Some(b'"' | b'['))
        && !serde_json::from_slice::<Vec<serde::de::IgnoredAny>>(prompt).is_ok_and(|prompts| prompts.len() == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(members: &str, endpoint: Endpoint) -> Result<Options, Interruption> {
        Options::read(&ScannedBody::new(format!("{{{members}}}").into()).unwrap(), endpoint)
    }

    #[test]
    fn options_that_another_engine_would_apply_differently_are_refused() {
        use Interruption::{Details, Prompt, Sampling, Several, Structured};
        for (members, expected) in [
            (r#""n":"2""#, Some(Several)),
            (r#""n":2,"n":1,"use_beam_search":false"#, None),
            (r#""response_format":{"type":"json_object"}"#, Some(Structured)),
            (r#""response_format":{"type":"text"},"tool_choice":"auto""#, None),
            (r#""tool_choice":{"type":"function"}"#, Some(Structured)),
            (r#""guided_regex":"a""#, Some(Structured)),
            (r#""seed":1"#, Some(Sampling)),
            (r#""seed":1,"temperature":0.0,"repetition_penalty":1.3"#, None),
            (r#""presence_penalty":0.5"#, Some(Sampling)),
            (r#""frequency_penalty":0.0,"bad_words":[],"seed":null"#, None),
            (r#""logprobs":true"#, Some(Details)),
            (r#""logprobs":false,"return_token_ids":false,"echo":0"#, None),
            (r#""include_reasoning":"no""#, Some(Details)),
            (r#""truncate_prompt_tokens":5"#, Some(Prompt)),
        ] {
            assert_eq!(read(members, Endpoint::Chat).err(), expected, "{members}");
        }
        for (members, expected) in [
            (r#""prompt":["a","b"]"#, Some(Several)),
            (r#""prompt":[ [1],[2]]"#, Some(Several)),
            (r#""prompt":["a"]"#, None),
            (r#""prompt":[1,2]"#, None),
            (r#""logprobs":0"#, Some(Details)),
        ] {
            assert_eq!(read(members, Endpoint::Completions).err(), expected, "{members}");
        }
        assert_eq!(read("", Endpoint::Messages).err(), Some(Interruption::Api));
    }

    #[test]
    fn limits_follow_the_defaults_of_each_api() {
        let left = |members, endpoint| read(members, endpoint).unwrap().tokens_left(6);
        assert_eq!(left("", Endpoint::Completions), Some(10));
        assert_eq!(left("", Endpoint::Chat), None);
        assert_eq!(
            left(r#""max_tokens":9,"max_completion_tokens":"8""#, Endpoint::Chat),
            Some(2)
        );
    }

    #[test]
    fn media_is_found_in_any_message() {
        assert!(has_media(
            r#"{"messages":[{"content":"a"},{"content":[{"type":"image_url"}]}]}"#.into()
        ));
        assert!(!has_media(
            r#"{"messages":[{"content":[{"type":"text","text":"image_url"}]}]}"#.into()
        ));
    }
}
