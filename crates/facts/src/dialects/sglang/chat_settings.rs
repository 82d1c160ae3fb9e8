//! Reads SGLang's [`ChatSettings`].

use serde_json::Value;

use super::server_info::ServerInfo;
use crate::chat_settings::{ChatSettings, ReasoningParser};
use crate::salted_paths::{ReleaseNumber, release_number};

/// The first release that reports `supports_inline_system`.
const REPORTS_INLINE_SYSTEM: ReleaseNumber = [1, 0, 1];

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
    let version = info.text("version").filter(|_| info.deployment().is_null());
    let number = version.and_then(release_number);
    ChatSettings {
        // A build from source may have no number, or an older one.
        release: number.max(supports_inline_system.and(Some(REPORTS_INLINE_SYSTEM))),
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
        for (info, release) in [
            (json!({}), None),
            (json!({"version": "0.5.23"}), Some([0, 5, 23])),
            (json!({"version": "1.0.1"}), Some([1, 0, 1])),
            (json!({"version": "1.0.1", "deployment_info": {}}), None),
            (
                json!({"version": "0.0.0.dev1", "supports_inline_system": false}),
                Some([1, 0, 1]),
            ),
        ] {
            assert_eq!(chat_settings(&ServerInfo(info.clone())).release, release, "{info}");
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
