//! Converts bodies of `/v1/messages` to chat completion bodies, as vLLM 0.32 and 0.36 do before rendering the prompt.
//!
//! A body with anything else than texts, reasoning, tools and tool calls gives `None`. The prompt isn't known then.

use cairn_facts::{ChatSettings, ReleaseNumber};
use serde_json::{Map, Value, json};

/// Start of a text that an Anthropic client adds to system prompts. The text changes with every request, and engines
/// remove it.
pub(crate) const BILLING_HEADER: &str = "x-anthropic-billing-header";

/// The first release that puts a tool's result and its references to other tools into one message.
const JOINS_REFERENCES: ReleaseNumber = [0, 34, 0];

/// Marks a chat that newer releases make in another way. Bodies are converted before their pool is known.
const DEPENDS_ON_RELEASE: &str = "cairn_depends_on_release";

/// The references to tools in the results of tools.
#[derive(Default)]
pub(super) struct References {
    /// See [`JOINS_REFERENCES`].
    are_joined: bool,
    /// Whether the body has any.
    occur: bool,
}

/// The chat of a body of `/v1/messages`. It still needs [`for_releases`].
pub(super) fn from_messages(body: &Map<String, Value>) -> Option<Value> {
    let mut references = References::default();
    let mut chat = convert(body, &mut references)?;
    if references.occur {
        chat[DEPENDS_ON_RELEASE] = true.into();
    }
    Some(chat)
}

/// Adapts a chat from [`from_messages`] to engines with these settings. `None` if they disagree.
pub(crate) fn for_releases(
    chat: &mut Value,
    body: impl FnOnce() -> Option<Map<String, Value>>,
    engines: &[ChatSettings],
) -> Option<()> {
    if chat.as_object_mut()?.shift_remove(DEPENDS_ON_RELEASE).is_none() {
        return Some(());
    }
    let joins = |settings: &ChatSettings| settings.release >= Some(JOINS_REFERENCES);
    if !engines.iter().any(joins) {
        return Some(());
    }
    if !engines.iter().all(joins) {
        return None;
    }
    let mut references = References {
        are_joined: true,
        occur: true,
    };
    *chat = convert(&body()?, &mut references)?;
    Some(())
}

fn convert(body: &Map<String, Value>, references: &mut References) -> Option<Value> {
    let mut messages = Vec::new();
    let system = match body.get("system") {
        None | Some(Value::Null) => String::new(),
        // A text that isn't in a block is kept whole.
        Some(Value::String(text)) => text.clone(),
        Some(content) => system_text(content)?,
    };
    if !system.is_empty() {
        messages.push(json!({"role": "system", "content": system}));
    }
    for message in body.get("messages")?.as_array()? {
        push_message(&mut messages, message, references)?;
    }
    let mut chat = json!({"messages": messages});
    if let Some(kwargs) = body.get("chat_template_kwargs") {
        chat["chat_template_kwargs"] = kwargs.clone();
    }
    if let Some(effort) = body.get("output_config").and_then(|config| config.get("effort")) {
        chat["reasoning_effort"] = effort.clone();
    }
    if body
        .get("thinking")
        .is_some_and(|thinking| matches!(thinking["type"].as_str(), Some("disabled" | "between_tools")))
    {
        chat["reasoning_effort"] = json!("none");
    }
    let tools = body.get("tools").and_then(Value::as_array).into_iter().flatten();
    let tools: Option<Vec<Value>> = tools
        .map(|tool| {
            function(
                tool,
                &[
                    ("name", "name"),
                    ("description", "description"),
                    ("input_schema", "parameters"),
                ],
            )
            .map(|mut tool| {
                if let Some(schema) = tool.pointer_mut("/function/parameters").and_then(Value::as_object_mut) {
                    schema.entry("type").or_insert("object".into());
                }
                tool
            })
        })
        .collect();
    let none = body.get("tool_choice").is_some_and(|choice| choice["type"] == "none");
    add_tools(&mut chat, tools?, none);
    Some(chat)
}

/// Adds what a message becomes in a chat.
pub(super) fn push_message(messages: &mut Vec<Value>, message: &Value, references: &mut References) -> Option<()> {
    let role = message["role"].as_str()?;
    match &message["content"] {
        content if role == "system" => {
            let text = system_text(content)?;
            if !text.is_empty() {
                messages.push(json!({"role": role, "content": text}));
            }
        }
        Value::String(text) => messages.push(json!({"role": role, "content": text})),
        Value::Array(blocks) => push_blocks(messages, role, blocks, references)?,
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => return None,
    }
    Some(())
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
pub(crate) fn has_later_system(chat: &Value) -> bool {
    let messages = chat["messages"].as_array().into_iter().flatten();
    messages.skip(1).any(|message| message["role"] == "system")
}

/// Moves the texts of all system messages into one message at the start of the chat.
pub(crate) fn merge_system(chat: &mut Value) {
    let Some(messages) = chat["messages"].as_array_mut() else {
        return;
    };
    let mut text = String::new();
    messages.retain(|message| {
        let is_system = message["role"] == "system";
        if is_system {
            text.push_str(message["content"].as_str().unwrap_or_default());
        }
        !is_system
    });
    messages.insert(0, json!({"role": "system", "content": text}));
}

/// Adds the messages for a list of content blocks.
fn push_blocks(messages: &mut Vec<Value>, role: &str, blocks: &[Value], references: &mut References) -> Option<()> {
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
                if found.is_empty() || !references.are_joined {
                    messages.push(json!({"role": "tool", "tool_call_id": id, "content": text}));
                } else if !text.is_empty() {
                    found.push(json!({"type": "text", "text": text}));
                }
                if !found.is_empty() {
                    references.occur = true;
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
        message["tool_calls"] = json!(calls);
    }
    match parts.as_slice() {
        [] if role == "user" => return Some(()),
        [] => {}
        [part] => message["content"] = part["text"].clone(),
        _ => message["content"] = json!(parts),
    }
    messages.push(message);
    Some(())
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
pub(super) fn function(tool: &Value, fields: &[(&str, &str)]) -> Option<Value> {
    let tool = tool.as_object()?;
    let mut function = Map::new();
    for (theirs, ours) in fields
        .iter()
        .chain(&[("strict", "strict"), ("defer_loading", "defer_loading")])
    {
        if let Some(value) = tool.get(*theirs) {
            function.insert((*ours).to_string(), value.clone());
        }
    }
    Some(json!({"type": "function", "function": function}))
}

/// Adds the tools to a chat, and whether the model may call a tool.
pub(super) fn add_tools(chat: &mut Value, tools: Vec<Value>, choice_is_none: bool) {
    if !tools.is_empty() {
        chat["tools"] = json!(tools);
    }
    if choice_is_none {
        chat["tool_choice"] = json!("none");
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    use super::*;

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
            let mut chat = from_messages(body.as_object().unwrap())?;
            for_releases(&mut chat, || body.as_object().cloned(), &Vec::from_iter(engines))?;
            Some(chat)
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
    use crate::body::vllm::responses::from_responses;

    fn check(body: Value, want: Value) {
        let got = convert(body.as_object().unwrap(), &mut References::default());
        assert_eq!(got.unwrap_or_default(), want, "{body}");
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
        let chat = from_messages(body.as_object().unwrap()).unwrap();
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
        let mut chat = from_messages(body.as_object().unwrap()).unwrap();
        let system = |text: &str| json!({"role": "system", "content": text});
        assert_eq!(
            chat["messages"],
            json!([system("Be brief."), user, system(" Now in French."), user])
        );
        assert!(has_later_system(&chat));
        merge_system(&mut chat);
        assert_eq!(
            chat["messages"],
            json!([system("Be brief. Now in French."), user, user])
        );
        assert!(!has_later_system(&chat));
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
        let mut converted = 0;
        for _ in 0..20_000 {
            for (convert, body, other) in [
                (
                    from_messages as fn(&Map<String, Value>) -> Option<Value>,
                    &messages,
                    &responses,
                ),
                (from_responses, &responses, &messages),
            ] {
                let mut body = body.clone();
                for _ in 0..random.random_range(1..4) {
                    damage(&mut body, other, &mut random);
                }
                let Some(chat) = body.as_object().and_then(convert) else {
                    continue;
                };
                converted += 1;
                let messages = chat["messages"].as_array().unwrap();
                assert!(messages.iter().all(|message| message["role"].is_string()), "{body}");
            }
        }
        assert!(converted > 1_000, "{converted}");
    }
}
