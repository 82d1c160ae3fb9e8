//! Converts bodies of `/v1/messages` and `/v1/responses` to chat completion bodies, as SGLang 0.5.23 and 1.0.1 do before
//! rendering the prompt. [`super::vllm`] does so for vLLM.
//!
//! A body with anything else than texts, reasoning, tools and tool calls gives `None`. The prompt isn't known then.

mod converter;
mod messages;
mod release;
mod responses;

use cairn_tokens::ChatRequest;

use super::chat::FullChat;
use super::source::Source;
use crate::api::Conversation;

pub(crate) use converter::Converter;
pub(crate) use release::Release;

/// The chat of a body, if all `converters` make the same.
pub(crate) fn chat_of(conversation: Conversation, source: &Source<'_>, converters: &[Converter]) -> Option<FullChat> {
    let mut common: Option<FullChat> = None;
    let mut keeps_schemas = false;
    for converter in converters {
        let chat = match conversation {
            Conversation::Messages => messages::chat_of(source, *converter)?,
            Conversation::Responses => {
                let (chat, has_kept_schema) = responses::chat_of(source, *converter)?;
                keeps_schemas |= has_kept_schema;
                chat
            }
        };
        match &common {
            Some(first) if !first.equals(&chat) => return None,
            Some(_) => {}
            None => common = Some(chat),
        }
    }

    let mut chat = common?;
    // Only chats that need the mark get it, because no engine can tokenize these.
    if keeps_schemas {
        chat.set(ChatRequest::KEEPS_SCHEMAS, true);
    }
    Some(chat)
}

#[cfg(test)]
mod tests {
    use cairn_facts::ReasoningParser;
    use serde_json::{Value, json};

    use super::*;

    const OLD: Converter = Converter {
        release: Release::V0_5_23,
        reasoning_parser: ReasoningParser::Unknown,
        keeps_later_system: None,
        reads_reasoning: None,
    };

    fn chat_of(conversation: Conversation, body: &Value, converters: &[Converter]) -> Value {
        crate::body::chat::converted(body, |source| super::chat_of(conversation, source, converters))
    }

    fn check(conversation: Conversation, body: Value, want: Value) {
        let got = chat_of(conversation, &body, &[OLD]);
        assert_eq!(got, want, "{body}");
    }

    #[test]
    fn anthropic_messages_become_chat_messages() {
        let text = json!({"type": "text", "text": "Hello"});
        let call = json!({"type": "tool_use", "id": "t", "name": "f", "input": {"b": 1}});
        let result = json!({"type": "tool_result", "tool_use_id": "t", "content": [text, text]});
        let system =
            json!([{"type": "text", "text": "x-anthropic-billing-header: 1"}, {"type": "text", "text": "Be brief."}]);
        check(
            Conversation::Messages,
            json!({"system": system, "tools": [{"name": "f", "input_schema": {}}], "tool_choice": {"type": "any"}, "messages": [
                {"role": "user", "content": [text]}, {"role": "assistant", "content": [text, call]},
                {"role": "user", "content": [text, result, text]}]}),
            json!({"messages": [
                {"role": "system", "content": "x-anthropic-billing-header: 1\nBe brief."},
                {"role": "user", "content": "Hello"},
                {"role": "assistant", "content": "Hello",
                    "tool_calls": [{"id": "t", "type": "function", "function": {"name": "f", "arguments": {"b": 1}}}]},
                {"role": "user", "content": "Hello"},
                {"role": "tool", "tool_call_id": "t", "content": [text, text]},
                {"role": "user", "content": "Hello"},
            ], "tools": [{"type": "function", "function": {"name": "f", "description": "", "parameters": {"type": "object"}, "strict": false},
                "defer_loading": null}]}),
        );
    }

    #[test]
    fn earlier_reasoning_follows_parser_template_and_release() {
        use ReasoningParser::{Absent, Other, ThinkTags, Unknown};
        const V0_5: Release = Release::V0_5_23;
        const V1_0: Release = Release::V1;
        let thinking = json!([{"type": "thinking", "thinking": "hm", "signature": ""}]);
        let tagged = json!([say("assistant", "<think>hm\n</think>")]);
        let in_field = json!([{"role": "assistant", "reasoning_content": "hm", "content": ""}]);
        for (release, reasoning_parser, reads_reasoning, want) in [
            (V1_0, Absent, Some(true), json!([say("assistant", "")])),
            (V1_0, Other, Some(true), in_field),
            (V1_0, ThinkTags, Some(false), tagged.clone()),
            (V0_5, ThinkTags, Some(true), tagged),
            (V0_5, Other, Some(true), Value::Null),
            (V1_0, Unknown, Some(true), Value::Null),
            (V1_0, Absent, None, Value::Null),
        ] {
            let converter = Converter {
                release,
                reasoning_parser,
                reads_reasoning,
                ..OLD
            };
            assert_eq!(
                messages_at(&[converter], &[say("assistant", thinking.clone())]),
                want,
                "{converter:?}"
            );
        }
    }

    #[test]
    fn responses_input_becomes_chat_messages() {
        let call = json!({"type": "function_call", "call_id": "c", "name": "f", "arguments": "{\"b\": 1}"});
        let function = json!({"name": "f", "arguments": {"b": 1}});
        check(
            Conversation::Responses,
            json!({"instructions": "Be brief.", "reasoning": {"effort": "low"}, "input": [
                {"role": "user", "content": "Weather?"},
                {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "I look."}]},
                call, call, {"type": "function_call_output", "call_id": "c", "output": "rain"}]}),
            json!({"messages": [
                {"role": "system", "content": "Be brief."},
                {"role": "user", "content": "Weather?"},
                {"role": "assistant", "content": [{"type": "text", "text": "I look."}], "tool_calls": [
                    {"id": "c", "type": "function", "function": function}, {"id": "c", "type": "function", "function": function}]},
                {"role": "tool", "tool_call_id": "c", "content": "rain"},
            ], "reasoning_effort": "low"}),
        );
        let continued = json!({"input": "hi", "previous_response_id": "r"});
        check(Conversation::Responses, continued, Value::Null);
        let thought =
            json!({"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": "Hm."}]});
        let answer = json!({"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "4"}]});
        check(
            Conversation::Responses,
            json!({"input": [{"role": "user", "content": "2 + 2?"}, thought, answer]}),
            json!({"messages": [{"role": "user", "content": "2 + 2?"},
                {"role": "assistant", "reasoning_content": "Hm.", "content": [{"type": "text", "text": "4"}]}]}),
        );
    }

    fn converted(release: [u32; 3], conversation: Conversation, body: &Value) -> Value {
        let settings = cairn_facts::ChatSettings {
            release: Some(release),
            ..Default::default()
        };
        let converter = Converter {
            release: Release::of(&settings),
            reasoning_parser: ReasoningParser::ThinkTags,
            reads_reasoning: Some(false),
            ..OLD
        };
        chat_of(conversation, body, &[converter])
    }

    #[test]
    fn phases_split_answers_as_in_each_release() {
        let thought = json!({"type": "reasoning", "summary": [{"text": "Hm."}]});
        let comment = json!({"role": "assistant", "content": "I look.", "phase": "commentary"});
        let call = json!({"type": "function_call", "call_id": "c", "name": "f", "arguments": "{}"});
        let body = json!({"input": [thought, comment, call]});
        for (release, answers) in [([0, 5, 19], 1), ([0, 5, 20], 3), ([0, 5, 23], 2), ([1, 0, 1], 1)] {
            let chat = converted(release, Conversation::Responses, &body);
            assert_eq!(chat["messages"].as_array().unwrap().len(), answers, "{release:?}");
        }
    }

    #[test]
    fn older_releases_lack_later_rules() {
        use Conversation::{Messages, Responses};
        let effort = json!({"input": "a", "reasoning": {}});
        let thought = json!({"messages": [say("assistant", json!([{"type": "thinking", "thinking": "hm"}]))]});
        let found = json!({"type": "tool_result", "content": [{"type": "tool_reference", "tool_name": "f"}]});
        let found = json!({"messages": [say("user", json!([found]))]});
        let tool = json!({"messages": [], "tools": [{"name": "f", "input_schema": {}, "strict": true}]});
        for (patch, conversation, body, pointer) in [
            (14, Messages, &thought, "/messages"),
            (14, Messages, &tool, "/tools/0/function/parameters/type"),
            (16, Responses, &effort, "/reasoning_effort"),
            (17, Messages, &found, "/messages"),
            (23, Messages, &tool, "/tools/0/function/strict"),
        ] {
            let has = |patch| {
                let chat = converted([0, 5, patch], conversation, body);
                chat.pointer(pointer).is_some_and(|value| *value != false)
            };
            assert!(has(patch) && !has(patch - 1), "{patch} {pointer}");
        }
    }

    #[test]
    fn responses_mark_only_schemas_that_chats_would_change() {
        let buried = json!({"items": {"$ref": "#/$defs/a", "$defs": {"a": {}}}});
        for (schema, marks) in [
            (json!({"type": "object"}), [false, false]),
            (json!({"type": "dict"}), [true, true]),
            (buried, [false, true]),
        ] {
            let body = json!({"input": "a", "tools": [{"type": "function", "name": "f", "parameters": schema}]});
            let is_marked =
                |release| converted(release, Conversation::Responses, &body)[ChatRequest::KEEPS_SCHEMAS] == true;
            assert_eq!([[0, 5, 23], [1, 0, 1]].map(is_marked), marks, "{schema}");
            let mut hidden = body.clone();
            hidden["tool_choice"] = "none".into();
            assert!(converted([1, 0, 1], Conversation::Responses, &hidden)[ChatRequest::KEEPS_SCHEMAS].is_null());
        }
    }

    const ATTACHES: Converter = Converter {
        release: Release::V1,
        keeps_later_system: Some(false),
        ..OLD
    };

    fn say(role: &str, content: impl Into<Value>) -> Value {
        json!({"role": role, "content": content.into()})
    }

    fn messages_at(converters: &[Converter], messages: &[Value]) -> Value {
        let body = json!({"messages": messages});
        let mut chat = chat_of(Conversation::Messages, &body, converters);
        chat.get_mut("messages").map(Value::take).unwrap_or_default()
    }

    #[test]
    fn release_1_attaches_later_system_messages() {
        let part = |text: &str| json!({"type": "text", "text": text});
        let result = json!([{"type": "tool_result", "tool_use_id": "t", "content": ""}]);
        let sent = [
            say("system", " Be brief. "),
            say("user", "Hello"),
            say("system", json!([part(" a "), part("b")])),
            say("system", " "),
            say("assistant", "Hi"),
            say("system", "c"),
            say("user", result),
            say("system", "d"),
            say("user", json!([part("x"), part("y")])),
            say("system", "e"),
        ];
        let rendered = json!([
            say("system", "Be brief."),
            say("user", "Hello\n\n<system>a\nb</system>"),
            say("assistant", "Hi"),
            say("user", "<system>c</system>"),
            {"role": "tool", "tool_call_id": "t", "content": "<system>d</system>"},
            say("user", json!([part("x"), part("y"), part("<system>e</system>")])),
        ]);
        assert_eq!(messages_at(&[ATTACHES], &sent), rendered);
    }

    #[test]
    fn release_1_drops_cleared_messages_and_no_description() {
        let note = json!({"role": "system", "content": "a", "clear_at": "next_user_message"});
        let (user, answer) = (say("user", "Hello"), say("assistant", "Hi"));
        let sent = [user.clone(), note.clone(), answer.clone(), user.clone(), note];
        let rendered = json!([user, answer, say("user", "Hello\n\n<system>a</system>")]);
        assert_eq!(messages_at(&[ATTACHES], &sent), rendered);
        let body = json!({"messages": [user], "tools": [{"name": "f", "input_schema": {}}]});
        let chat = chat_of(Conversation::Messages, &body, &[ATTACHES]);
        assert!(chat["tools"][0]["function"]["description"].is_null());
    }

    #[test]
    fn mixed_releases_give_only_chats_that_all_agree_on() {
        let moves = Converter {
            keeps_later_system: Some(false),
            ..OLD
        };
        let (both, user) = ([moves, ATTACHES], say("user", "Hello"));
        assert_eq!(messages_at(&both, std::slice::from_ref(&user)), json!([user]));
        assert_eq!(messages_at(&both, &[user, say("system", "a")]), Value::Null);
    }

    #[test]
    fn later_system_messages_stay_or_move_to_the_start() {
        let system = |text: &str| json!({"role": "system", "content": text});
        let user = json!({"role": "user", "content": "Hello"});
        let check = |conversation, body: &Value, keeps, want: Value| {
            let chat = chat_of(
                conversation,
                body,
                &[Converter {
                    keeps_later_system: keeps,
                    ..OLD
                }],
            );
            assert_eq!(chat["messages"], want, "{keeps:?}");
        };
        let messages = json!({"system": "Be brief.", "messages": [user, system(" Now in French. "), user]});
        let kept = json!([system("Be brief."), user, system(" Now in French. "), user]);
        check(Conversation::Messages, &messages, Some(true), kept);
        let moved = json!([system("Be brief.\nNow in French."), user, user]);
        check(Conversation::Messages, &messages, Some(false), moved);
        check(Conversation::Messages, &messages, None, Value::Null);
        let developer = json!({"role": "developer", "content": [{"type": "input_text", "text": "Use tabs."}]});
        let responses = json!({"instructions": "Be brief.", "input": [developer, user]});
        let labelled = "Developer instructions:\nUse tabs.";
        let part = json!({"role": "system", "content": [{"type": "text", "text": labelled}]});
        check(
            Conversation::Responses,
            &responses,
            Some(true),
            json!([system("Be brief."), part, user]),
        );
        let moved = json!([system(&format!("Be brief.\n\n{labelled}")), user]);
        check(Conversation::Responses, &responses, Some(false), moved);
        check(Conversation::Responses, &responses, None, Value::Null);
    }
}
