//! Converts bodies of `/v1/messages` to chat completion bodies, as vLLM 0.32 and 0.36 do before rendering the prompt.
//!
//! A body with anything else than texts, reasoning, tools and tool calls gives `None`. The prompt isn't known then.

use cairn_facts::{ChatSettings, ReleaseNumber};
use serde_json::{Map, Value, json};

use crate::body::chat::FullChat;
use crate::body::content::BILLING_HEADER;
use crate::body::part::Parts;
use crate::body::source::Source;

/// The first release that puts a tool's result and its references to other tools into one message.
const JOINS_REFERENCES: ReleaseNumber = [0, 34, 0];

/// The fields of a tool, with their names in a chat completion.
const TOOL_FIELDS: [(&str, &str); 3] = [
    ("name", "name"),
    ("description", "description"),
    ("input_schema", "parameters"),
];

/// The chat of a body of `/v1/messages`, if engines with all these settings make the same.
pub(crate) fn chat_of(source: &Source<'_>, engines: &[ChatSettings]) -> Option<FullChat> {
    let joins = |settings: &ChatSettings| settings.release >= Some(JOINS_REFERENCES);
    let any_joins = engines.iter().any(joins);
    let chat = convert(source, any_joins)?;
    if any_joins && !engines.iter().all(joins) && !chat.equals(&convert(source, false)?) {
        return None;
    }
    Some(chat)
}

/// See [`JOINS_REFERENCES`] for `joins_references`.
fn convert(source: &Source<'_>, joins_references: bool) -> Option<FullChat> {
    let mut messages = system_of(source)?;
    let step = source.message_step("vllm messages", joins_references);
    let sent = source.conversation("messages")?;
    messages.0.extend(
        step.convert_all(sent, |message| messages_of(&message, joins_references))?
            .0,
    );
    let mut chat = FullChat {
        had_inline_system: messages.has_inline_system(),
        messages,
        options: source.body.object(&["chat_template_kwargs"]),
        ..FullChat::default()
    };

    if let Some(effort) = source.body.value("output_config").get("effort") {
        chat.set("reasoning_effort", effort.clone());
    }
    let thinking = source.body.value("thinking");
    if matches!(thinking["type"].as_str(), Some("disabled" | "between_tools")) {
        chat.set("reasoning_effort", "none");
    }

    let tools = source
        .tool_step("vllm messages", ())
        .convert_all(source.tools()?, |tool| {
            let mut tool = function(tool, &TOOL_FIELDS)?;
            if let Some(schema) = tool["function"].get_mut("parameters").and_then(Value::as_object_mut) {
                schema.entry("type").or_insert("object".into());
            }
            Some(vec![tool])
        })?;
    add_tools(&mut chat, tools, source.body.value("tool_choice")["type"] == "none");
    Some(chat)
}

/// The message for the body's `system`, unless that is empty. Blocks are converted one by one, because a client may change one
/// of them in each request.
fn system_of(source: &Source<'_>) -> Option<Parts> {
    let Some(blocks) = source.body.items("system") else {
        // A text that isn't in a block is kept whole.
        let step = source.message_step("vllm system text", ());
        return step.convert_all(source.body.raw("system"), |text| Some(system_message(text.as_str()?)));
    };
    let step = source.message_step("vllm system block", ());
    let blocks = step.convert_all(blocks, |block| {
        let text = text_of(&block, &["text"])?;
        Some(system_message(if text.starts_with(BILLING_HEADER) { "" } else { text }))
    })?;
    let step = source.message_step("vllm merged system", ());
    Some(step.combine_runs(blocks, |_, _| true, merged_system))
}

/// No message for an empty text.
pub(crate) fn system_message(text: &str) -> Vec<Value> {
    if text.is_empty() {
        return Vec::new();
    }
    vec![json!({"role": "system", "content": text})]
}

/// What a message becomes in a chat.
pub(super) fn messages_of(message: &Value, joins_references: bool) -> Option<Vec<Value>> {
    let role = message["role"].as_str()?;
    match &message["content"] {
        content if role == "system" => Some(system_message(&system_text(content)?)),
        Value::String(text) => Some(vec![json!({"role": role, "content": text})]),
        Value::Array(blocks) => messages_of_blocks(role, blocks, joins_references),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => None,
    }
}

/// The text of a system message in a conversation.
fn system_text(content: &Value) -> Option<String> {
    let texts: Vec<&str> = match content {
        Value::String(text) => vec![text],
        Value::Array(blocks) => blocks
            .iter()
            .map(|block| text_of(block, &["text"]))
            .collect::<Option<_>>()?,
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => return None,
    };
    Some(
        texts
            .into_iter()
            .filter(|text| !text.starts_with(BILLING_HEADER))
            .collect(),
    )
}

/// Whether a chat has system messages after the first message.
pub(crate) fn has_later_system(chat: &FullChat) -> bool {
    chat.messages.0.iter().skip(1).any(|message| message.is_system())
}

/// Moves the texts of all system messages into one message at the start of the chat.
pub(crate) fn merge_system(source: &Source<'_>, chat: &mut FullChat) {
    let (system, others): (Vec<_>, Vec<_>) = chat.messages.0.drain(..).partition(|message| message.is_system());
    let merged = source
        .message_step("vllm merged system", ())
        .combine(&system, merged_system);
    chat.messages = Parts(merged.chain(others).collect());
}

fn merged_system(messages: Vec<Value>) -> Vec<Value> {
    system_message(&String::from_iter(
        messages.iter().filter_map(|message| message["content"].as_str()),
    ))
}

/// The messages for a list of content blocks.
fn messages_of_blocks(role: &str, blocks: &[Value], joins_references: bool) -> Option<Vec<Value>> {
    let mut messages = Vec::new();
    let mut parts = Vec::new();
    let mut calls = Vec::new();
    let mut reasoning = String::new();
    for block in blocks {
        match block["type"].as_str()? {
            "text" => {
                let text = block["text"].as_str()?;
                if !text.is_empty() {
                    parts.push(json!({"type": "text", "text": text}));
                }
            }
            "thinking" => reasoning.push_str(block["thinking"].as_str()?),
            "redacted_thinking" => {}
            "tool_use" => calls.push(json!({
                "id": block["id"],
                "type": "function",
                "function": {"name": block["name"], "arguments": arguments_of(&block["input"])},
            })),
            "tool_result" if role == "user" => {
                let mut texts = Vec::new();
                let mut found = Vec::new();
                match &block["content"] {
                    Value::Null => {}
                    Value::String(text) => texts.push(text.as_str()),
                    Value::Array(items) => {
                        for item in items {
                            if item["type"] == "tool_reference" {
                                let name = item.get("tool_name").or_else(|| item.get("name"))?;
                                found.push(json!({"type": "tool_reference", "name": name}));
                            } else {
                                texts.push(text_of(item, &["text"])?);
                            }
                        }
                    }
                    Value::Bool(_) | Value::Number(_) | Value::Object(_) => return None,
                }
                let id = &block["tool_use_id"];
                let text = texts.join("\n");
                if found.is_empty() || !joins_references {
                    messages.push(json!({"role": "tool", "tool_call_id": id, "content": text}));
                } else if !text.is_empty() {
                    found.push(json!({"type": "text", "text": text}));
                }
                if !found.is_empty() {
                    messages.push(json!({"role": "tool", "tool_call_id": id, "content": found}));
                }
            }
            _ => return None,
        }
    }
    let mut message = json!({"role": role});
    if !reasoning.is_empty() {
        message["reasoning"] = json!(reasoning);
    }
    if !calls.is_empty() {
        message["tool_calls"] = calls.into();
    }
    match parts.as_slice() {
        [] if role == "user" => return Some(messages),
        [] => {}
        [part] => message["content"] = part["text"].clone(),
        _ => message["content"] = parts.into(),
    }
    messages.push(message);
    Some(messages)
}

/// The arguments of a tool call as JSON text.
fn arguments_of(input: &Value) -> String {
    if input.is_object() {
        cairn_tokens::json_text(input)
    } else {
        "{}".to_owned()
    }
}

/// The text of a content part with one of these types.
pub(super) fn text_of<'a>(part: &'a Value, kinds: &[&str]) -> Option<&'a str> {
    let is_text = part["type"].as_str().is_some_and(|kind| kinds.contains(&kind));
    is_text.then(|| part["text"].as_str()).flatten()
}

/// A function tool of a chat completion, from a tool whose fields have other names.
pub(super) fn function(mut tool: Value, fields: &[(&str, &str)]) -> Option<Value> {
    let tool = tool.as_object_mut()?;
    let mut function = Map::new();
    for (theirs, ours) in fields
        .iter()
        .chain(&[("strict", "strict"), ("defer_loading", "defer_loading")])
    {
        if let Some(value) = tool.get_mut(*theirs) {
            function.insert((*ours).to_string(), value.take());
        }
    }
    let mut tool = json!({"type": "function"});
    tool["function"] = function.into();
    Some(tool)
}

/// Adds the tools to a chat, and whether the model may call a tool.
pub(super) fn add_tools(chat: &mut FullChat, tools: Parts, choice_is_none: bool) {
    if !tools.0.is_empty() {
        chat.tools = Some(tools);
    }
    if choice_is_none {
        chat.set("tool_choice", "none");
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::body::chat::converted;
    use crate::body::vllm::chat_of_responses;

    #[test]
    fn references_to_tools_follow_the_release() {
        let (text, name) = (
            json!({"type": "text", "text": "a"}),
            json!({"type": "tool_reference", "name": "f"}),
        );
        let result = json!({"type": "tool_result", "tool_use_id": "t", "content": [text, name]});
        let body = json!({"messages": [{"role": "user", "content": [result]}]});
        let chat = |releases: &[Option<ReleaseNumber>]| {
            let engines = releases.iter().map(|&release| ChatSettings {
                release,
                ..ChatSettings::default()
            });
            let engines = Vec::from_iter(engines);
            Some(converted(&body, |source| chat_of(source, &engines))).filter(Value::is_object)
        };
        let tool = |content| json!({"role": "tool", "tool_call_id": "t", "content": content});
        let (old, new) = (Some([0, 33, 0]), Some([0, 34, 0]));
        assert_eq!(
            chat(&[old, None]),
            Some(json!({"messages": [tool(json!("a")), tool(json!([name]))]}))
        );
        assert_eq!(chat(&[new]), Some(json!({"messages": [tool(json!([name, text]))]})));
        assert_eq!(chat(&[old, new]), None);
    }

    fn from_messages(body: &Value) -> Value {
        converted(body, |source| chat_of(source, &[]))
    }

    fn check(body: Value, want: Value) {
        assert_eq!(from_messages(&body), want, "{body}");
    }

    #[test]
    fn anthropic_messages_become_chat_messages() {
        let system =
            json!([{"type": "text", "text": "x-anthropic-billing-header: 1"}, {"type": "text", "text": "Be brief."}]);
        check(
            json!({"system": system, "max_tokens": 5, "messages": [{"role": "user", "content": "hi"}]}),
            json!({"messages": [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "hi"}]}),
        );
        check(
            json!({"messages": [
                {"role": "assistant", "content": [{"type": "text", "text": "I look."},
                    {"type": "tool_use", "id": "t", "name": "f", "input": {"a": 1}}]},
                {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "t", "content": "7"}]},
            ], "tools": [{"name": "f", "input_schema": {"type": "object"}}]}),
            json!({"messages": [
                {"role": "assistant", "tool_calls": [{"id": "t", "type": "function", "function": {"name": "f", "arguments": "{\"a\":1}"}}],
                    "content": "I look."},
                {"role": "tool", "tool_call_id": "t", "content": "7"},
            ], "tools": [{"type": "function", "function": {"name": "f", "parameters": {"type": "object"}}}]}),
        );
        let found = json!([{"type": "text", "text": "2 tools"}, {"type": "tool_reference", "tool_name": "f"}]);
        check(
            json!({"messages": [{"role": "user", "content": [{"type": "tool_result", "tool_use_id": "t", "content": found}]}]}),
            json!({"messages": [{"role": "tool", "tool_call_id": "t", "content": "2 tools"},
                {"role": "tool", "tool_call_id": "t", "content": [{"type": "tool_reference", "name": "f"}]}]}),
        );
        let image = json!({"messages": [{"role": "user", "content": [{"type": "image", "source": {}}]}]});
        check(image, Value::Null);
    }

    #[test]
    fn schema_without_a_type_is_an_object() {
        let body = json!({"messages": [], "tools": [{"name": "f", "input_schema": {"title": "t"}}]});
        let chat = from_messages(&body);
        assert_eq!(
            chat["tools"][0]["function"]["parameters"].to_string(),
            r#"{"title":"t","type":"object"}"#
        );
    }

    #[test]
    fn system_messages_in_a_conversation_can_be_merged() {
        let user = json!({"role": "user", "content": "hi"});
        let later = json!({"role": "system", "content": [{"type": "text", "text": "x-anthropic-billing-header: 1"},
            {"type": "text", "text": " Now in French."}]});
        let body = json!({"system": "Be brief.", "messages": [user, later, user]});
        let chat = from_messages(&body);
        let system = |text: &str| json!({"role": "system", "content": text});
        assert_eq!(
            chat["messages"],
            json!([system("Be brief."), user, system(" Now in French."), user])
        );
        let chat = converted(&body, |source| {
            let mut chat = chat_of(source, &[])?;
            assert!(has_later_system(&chat));
            merge_system(source, &mut chat);
            assert!(!has_later_system(&chat));
            Some(chat)
        });
        assert_eq!(
            chat["messages"],
            json!([system("Be brief. Now in French."), user, user])
        );
    }

    fn children(value: &mut Value) -> Vec<&mut Value> {
        match value {
            Value::Array(items) => items.iter_mut().collect(),
            Value::Object(members) => members.values_mut().collect(),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Vec::new(),
        }
    }

    /// Replaces a random value in `value` by a value of another type, or by a copy of `other`.
    fn damage(value: &mut Value, other: &Value, random: &mut SmallRng) {
        let count = children(value).len();
        if count > 0 && random.random_range(0..5) > 0 {
            let child = children(value).swap_remove(random.random_range(0..count));
            return damage(child, other, random);
        }
        *value = match random.random_range(0..6) {
            0 => Value::Null,
            1 => json!(-1.5),
            2 => json!("assistant"),
            3 => json!([]),
            4 => json!({}),
            _ => other.clone(),
        };
    }

    #[test]
    #[ignore = "slow; `cargo xtask verify` runs it"]
    fn damaged_bodies_are_converted_to_messages_or_not_at_all() {
        let messages = json!({"system": [{"type": "text", "text": "a"}], "tools": [{"name": "f", "input_schema": {}}],
            "messages": [{"role": "assistant", "content": [{"type": "tool_use", "id": "t", "name": "f", "input": {}}]},
                {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "t", "content": "7"}]}]});
        let responses = json!({"instructions": "a", "reasoning": {"effort": "low"}, "chat_template_kwargs": {},
            "input": [{"role": "user", "content": [{"type": "input_text", "text": "b"}]},
                {"type": "function_call", "call_id": "c", "name": "f", "arguments": "{}"},
                {"type": "function_call_output", "call_id": "c", "output": "7"}]});
        let mut random = SmallRng::seed_from_u64(3);
        let mut chats = 0;
        for _ in 0..20_000 {
            for (convert, body, other) in [
                (from_messages as fn(&Value) -> Value, &messages, &responses),
                (|body| converted(body, chat_of_responses), &responses, &messages),
            ] {
                let mut body = body.clone();
                for _ in 0..random.random_range(1..4) {
                    damage(&mut body, other, &mut random);
                }
                let Some(chat) = body.is_object().then(|| convert(&body)).filter(Value::is_object) else {
                    continue;
                };
                chats += 1;
                let messages = chat["messages"].as_array().unwrap();
                assert!(messages.iter().all(|message| message["role"].is_string()), "{body}");
            }
        }
        assert!(chats > 1_000, "{chats}");
    }
}
