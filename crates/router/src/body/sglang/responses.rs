//! SGLang's conversion of `/v1/responses` (`entrypoints/openai/serving_responses.py`).

use cairn_tokens::parse_json;
use serde_json::{Map, Value, json};

use super::converter::{Converter, add_tools, object_or_empty, parts_of, texts_of};
use super::release::Release;
use crate::body::vllm::responses::messages_of;

/// Marks the instructions of a developer, which SGLang gives to the model as a system message.
const DEVELOPER_LABEL: &str = "Developer instructions:\n";

pub(super) fn chat_of(body: &Map<String, Value>, converter: Converter) -> Option<Value> {
    let is_set = |key: &str| body.get(key).is_some_and(|value| !value.is_null());
    if is_set("previous_response_id") || is_set("prompt") {
        return None;
    }
    let mut messages = messages_of(body, |messages, item| push_item(messages, item, converter.release))?;
    let is_system = |message: &Value| message["role"] == "system";
    let is_usual = |(at, message): (usize, &Value)| !is_system(message) || (at == 0 && message["content"].is_string());
    if !messages.iter().enumerate().all(is_usual) && !converter.keeps_later_system? {
        merge_system(&mut messages);
    }
    let mut chat = json!({"messages": messages});
    if is_set("chat_template_kwargs") {
        chat["chat_template_kwargs"] = body["chat_template_kwargs"].clone();
    }
    if let Some(Value::Object(reasoning)) = body.get("reasoning")
        && converter.release >= Release::EFFORT
    {
        chat["reasoning_effort"] = reasoning.get("effort").cloned().unwrap_or_else(|| json!("medium"));
    }
    let tools = body.get("tools").and_then(Value::as_array).into_iter().flatten();
    let tools: Option<Vec<Value>> = tools
        .map(|tool| {
            let strict = tool["strict"] == true;
            let function = json!({"name": tool["name"], "description": tool["description"],
                "parameters": tool["parameters"], "strict": strict});
            (tool["type"] == "function").then(|| json!({"type": "function", "function": function}))
        })
        .collect();
    let choice = body.get("tool_choice").unwrap_or(&Value::Null);
    let named = choice.get("name").or_else(|| choice["function"].get("name"));
    add_tools(
        &mut chat,
        tools?,
        match named {
            Some(name) if choice["type"] == "function" => json!({"type": "function", "function": {"name": name}}),
            _ if choice == "none" => json!("none"),
            _ => Value::Null,
        },
    );
    Some(chat)
}

/// Moves the texts of all system messages into one message at the start.
fn merge_system(messages: &mut Vec<Value>) {
    let mut texts: Vec<String> = Vec::new();
    messages.retain(|message| {
        let is_system = message["role"] == "system";
        if is_system {
            texts.extend(texts_of(&message["content"]).into_iter().flatten().map(str::to_owned));
        }
        !is_system
    });
    messages.insert(0, json!({"role": "system", "content": texts.join("\n\n")}));
}

/// Adds the message for an input item. Consecutive items of the assistant are one message.
fn push_item(messages: &mut Vec<Value>, item: &Value, release: Release) -> Option<()> {
    let message = match item.get("type").map_or(Some("message"), Value::as_str)? {
        "message" => {
            let mut texts: Vec<String> = texts_of(&item["content"])?.into_iter().map(str::to_owned).collect();
            let role = match item["role"].as_str()? {
                role @ ("user" | "assistant" | "system") => role,
                "developer" => {
                    texts.first_mut()?.insert_str(0, DEVELOPER_LABEL);
                    "system"
                }
                _ => return None,
            };
            let content = if item["content"].is_string() {
                json!(texts.concat())
            } else {
                parts_of(&texts)
            };
            let mut message = json!({"role": role, "content": content});
            if item["phase"].is_string() && release >= Release::PHASES {
                message["phase"] = item["phase"].clone();
            }
            message
        }
        "reasoning" => {
            let text_in = |name: &str| {
                let parts = item[name].as_array().into_iter().flatten();
                let texts = parts.filter_map(|part| part["text"].as_str());
                let texts: Vec<&str> = texts.filter(|text| !text.is_empty()).collect();
                (!texts.is_empty()).then(|| texts.join("\n"))
            };
            match text_in("summary").or_else(|| text_in("content")) {
                Some(text) => json!({"role": "assistant", "reasoning_content": text}),
                // The reasoning is in a form that only the engine reads.
                None if item["encrypted_content"].is_string() => return None,
                None => return Some(()),
            }
        }
        "function_call" if item.get("namespace").is_none_or(Value::is_null) => {
            let arguments = item["arguments"]
                .as_str()
                .and_then(|text| parse_json(text.as_bytes()).ok());
            let function = json!({"name": item["name"], "arguments": object_or_empty(&arguments.unwrap_or_default())});
            json!({"role": "assistant", "tool_calls": [{"id": item["call_id"], "type": "function", "function": function}]})
        }
        "function_call_output" => {
            json!({"role": "tool", "tool_call_id": item["call_id"], "content": texts_of(&item["output"])?.concat()})
        }
        _ => return None,
    };
    match messages.last_mut() {
        Some(last) if continues(last, &message, release) => merge(last, message),
        Some(_) | None => messages.push(message),
    }
    Some(())
}

/// Whether two consecutive messages are one answer.
fn continues(last: &Value, next: &Value, release: Release) -> bool {
    let has_only = |message: &Value, member| {
        message
            .as_object()
            .is_some_and(|all| all.len() == 2 && all.contains_key(member))
    };
    let calls_after_commentary = last["phase"] == "commentary" && has_only(next, "tool_calls");
    last["role"] == "assistant"
        && next["role"] == "assistant"
        && (last["phase"] == next["phase"]
            || (has_only(last, "reasoning_content") && release >= Release::V0_5_23)
            || (calls_after_commentary && release >= Release::V1))
}

/// Appends in place, because an answer can have any number of items.
fn merge(last: &mut Value, next: Value) {
    let Value::Object(members) = next else { return };
    for (name, new) in members.into_iter().filter(|(_, new)| new != "") {
        let joined = match (name.as_str(), last[&name].take(), new) {
            ("role" | "phase", _, new) | (_, Value::Null, new) => new,
            (_, old, new) if old == "" => new,
            ("reasoning_content", Value::String(old), Value::String(new)) => (old + "\n" + &new).into(),
            (_, Value::String(old), Value::String(new)) => (old + "\n\n" + &new).into(),
            (_, old, new) => {
                let mut list = as_list(old);
                list.extend(as_list(new));
                Value::Array(list)
            }
        };
        last[&name] = joined;
    }
}

/// Tool calls, or content as parts.
fn as_list(value: Value) -> Vec<Value> {
    match value {
        Value::Array(list) => list,
        text => vec![json!({"type": "text", "text": text})],
    }
}
