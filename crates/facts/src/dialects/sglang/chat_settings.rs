//! Reads SGLang's [`ChatSettings`].

use serde_json::Value;

use super::server_info::ServerInfo;
use crate::chat_settings::{ChatSettings, ReasoningParser};
use crate::salt_gaps::release_number;

/// The parsers whose marks are `<think>` and `</think>` (`parser/reasoning_parser.py`).
const THINK_TAG_PARSERS: [&str; 25] = [
    "deepseek-r1",
    "deepseek-v3",
    "dots",
    "flint",
    "gigachat35",
    "gigachat4",
    "glm45",
    "granite_thinking_parser",
    "interns1",
    "iquest_q1",
    "kimi_k2",
    "ling3",
    "mimo",
    "minimax",
    "minimax-append-think",
    "nanbeige",
    "nemotron_3",
    "poolside_v1",
    "qwen3",
    "qwen3-thinking",
    "qwen4",
    "step3",
    "step3p5",
    "step5",
    "xing4_0",
];

pub(super) fn chat_settings(info: &ServerInfo) -> ChatSettings {
    let supports_inline_system = info.get("supports_inline_system").as_bool();
    // The Rust front end has a renderer of its own, so its number says nothing about the rules.
    let release = info.text("version").and_then(release_number);
    let has_new_number = release >= Some([1, 0, 0]) && info.deployment().is_null();
    ChatSettings {
        // A build from source may have no number.
        is_sglang_1: has_new_number || supports_inline_system.is_some(),
        supports_inline_system,
        reasoning_parser: match info.0.get("reasoning_parser") {
            Some(Value::Null) => ReasoningParser::Absent,
            Some(Value::String(name)) if THINK_TAG_PARSERS.contains(&name.as_str()) => ReasoningParser::ThinkTags,
            Some(Value::String(name)) if name != "auto" => ReasoningParser::Other,
            Some(_) | None => ReasoningParser::Unknown,
        },
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn number_or_newer_field_shows_the_release() {
        for (info, is_new) in [
            (json!({}), false),
            (json!({"version": "0.5.23"}), false),
            (json!({"version": "1.0.1"}), true),
            (json!({"version": "1.0.1", "deployment_info": {}}), false),
            (json!({"version": "0.0.0.dev1", "supports_inline_system": false}), true),
        ] {
            assert_eq!(chat_settings(&ServerInfo(info.clone())).is_sglang_1, is_new, "{info}");
        }
    }

    #[test]
    fn only_null_means_no_reasoning_parser() {
        for (info, parser) in [
            (json!({}), ReasoningParser::Unknown),
            (json!({"reasoning_parser": "auto"}), ReasoningParser::Unknown),
            (json!({"reasoning_parser": null}), ReasoningParser::Absent),
            (json!({"reasoning_parser": "qwen3"}), ReasoningParser::ThinkTags),
            (json!({"reasoning_parser": "mistral"}), ReasoningParser::Other),
        ] {
            assert_eq!(chat_settings(&ServerInfo(info)).reasoning_parser, parser);
        }
    }
}
