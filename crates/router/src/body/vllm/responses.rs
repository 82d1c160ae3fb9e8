//! Converts bodies of `/v1/responses` to chat completion bodies, as [`super::convert`] does for `/v1/messages`.

use serde_json::{Map, Value, json};

use super::messages::{add_tools, function, text_of};

/// The chat of a body of `/v1/responses`. `None` if the request continues an earlier response, which only the engine
/// knows.
pub(super) fn from_responses(body: &Map<String, Value>) -> Option<Value> {
    let is_set = |key: &str| body.get(key).is_some_and(|value| !value.is_null());
    if ["previous_response_id", "previous_input_messages", "prompt"]
        .into_iter()
        .any(is_set)
    {
        return None;
    }
    let messages = messages_of(body, push_item)?;
    let mut chat = json!({"messages": messages});
    let mut kwargs = body.get("chat_template_kwargs").cloned().unwrap_or_else(|| json!({}));
    if let Some(effort) = body.get("reasoning").and_then(|reasoning| reasoning["effort"].as_str()) {
        chat["reasoning_effort"] = json!(effort);
        let kwargs = kwargs.as_object_mut()?;
        kwargs.entry("enable_thinking").or_insert(json!(effort != "none"));
    }
    if kwargs.as_object().is_some_and(|kwargs| !kwargs.is_empty()) {
        chat["chat_template_kwargs"] = kwargs;
    }
    let tools = body.get("tools").and_then(Value::as_array).into_iter().flatten();
    let tools: Option<Vec<Value>> = tools
        .map(|tool| {
            let fields = [
                ("name", "name"),
                ("description", "description"),
                ("parameters", "parameters"),
            ];
            // Built-in tools are rendered differently by each model.
            (tool["type"] == "function").then(|| function(tool, &fields)).flatten()
        })
        .collect();
    let none = body.get("tool_choice").is_some_and(|choice| choice == "none");
    add_tools(&mut chat, tools?, none);
    Some(chat)
}

/// The messages of `instructions` and `input`. `push_item` adds what an engine makes of an item.
pub(crate) fn messages_of(
    body: &Map<String, Value>,
    push_item: impl Fn(&mut Vec<Value>, &Value) -> Option<()>,
) -> Option<Vec<Value>> {
    let mut messages = Vec::new();
    if let Some(instructions) = body.get("instructions").and_then(Value::as_str)
        && !instructions.is_empty()
    {
        messages.push(json!({"role": "system", "content": instructions}));
    }
    match body.get("input")? {
        Value::String(text) => messages.push(json!({"role": "user", "content": text})),
        Value::Array(items) => {
            for item in items {
                push_item(&mut messages, item)?;
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => return None,
    }
    Some(messages)
}

/// The parts of a chat's message. `None` unless all are texts.
fn input_parts(parts: &[Value]) -> Option<Value> {
    let part = |part| Some(json!({"type": "text", "text": text_of(part, &["input_text", "text"])?}));
    parts.iter().map(part).collect()
}

/// Adds the message for an input item. Tool calls belong to the preceding assistant message.
pub(super) fn push_item(messages: &mut Vec<Value>, item: &Value) -> Option<()> {
    let kind = item.get("type").map_or(Some("message"), Value::as_str)?;
    let assistant = messages.last_mut().filter(|last| last["role"] == "assistant");
    match kind {
        "message" => {
            // An incomplete message would be continued.
            if item.get("status").is_some_and(|status| status != "completed") {
                return None;
            }
            let role = item["role"].as_str()?;
            let content = match &item["content"] {
                Value::String(text) => json!(text),
                Value::Array(parts) if role == "assistant" => {
                    json!(text_of(parts.first()?, &["output_text", "text"])?)
                }
                Value::Array(parts) => input_parts(parts)?,
                Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => return None,
            };
            match assistant {
                Some(last) if role == "assistant" && last.get("content").is_none() => last["content"] = content,
                Some(_) | None => messages.push(json!({"role": role, "content": content})),
            }
        }
        "function_call" if item.get("namespace").is_none_or(Value::is_null) => {
            let call = json!({
                "id": item["call_id"],
                "type": "function",
                "function": {"name": item["name"], "arguments": item["arguments"]},
            });
            match assistant {
                Some(last) => match last.get_mut("tool_calls").and_then(Value::as_array_mut) {
                    Some(calls) => calls.push(call),
                    None => last["tool_calls"] = json!([call]),
                },
                None => messages.push(json!({"role": "assistant", "tool_calls": [call]})),
            }
        }
        "reasoning" => {
            let is_set = |name: &str| item.get(name).is_some_and(|value| !value.is_null());
            // Encrypted reasoning is rejected, and an incomplete item would be continued.
            if is_set("encrypted_content") || (is_set("status") && item["status"] != "completed") {
                return None;
            }
            let first = |name: &str| item[name].as_array().and_then(|parts| parts.first());
            let text = match first("content").or_else(|| first("summary")) {
                Some(part) => part["text"].as_str()?,
                None => "",
            };
            match assistant {
                Some(last) if last.get("reasoning").is_none() => last["reasoning"] = json!(text),
                Some(_) | None => messages.push(json!({"role": "assistant", "reasoning": text})),
            }
        }
        "function_call_output" => {
            let output = match &item["output"] {
                Value::Array(parts) => input_parts(parts)?,
                other => other.as_str()?.into(),
            };
            messages.push(json!({"role": "tool", "content": output, "tool_call_id": item["call_id"]}));
        }
        _ => return None,
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(body: Value, want: Value) {
        let got = from_responses(body.as_object().unwrap());
        assert_eq!(got.unwrap_or_default(), want, "{body}");
    }

    #[test]
    fn responses_input_becomes_chat_messages() {
        check(
            json!({"instructions": "Be brief.", "input": "hi"}),
            json!({"messages": [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "hi"}]}),
        );
        check(
            json!({"input": [
                {"role": "user", "content": [{"type": "input_text", "text": "hi"}]},
                {"type": "message", "role": "assistant", "status": "completed", "content": [{"type": "output_text", "text": "yes"}]},
                {"type": "function_call", "call_id": "c", "name": "f", "arguments": "{}"},
                {"type": "function_call_output", "call_id": "c", "output": "7"},
            ]}),
            json!({"messages": [
                {"role": "user", "content": [{"type": "text", "text": "hi"}]},
                {"role": "assistant", "content": "yes", "tool_calls": [{"id": "c", "type": "function", "function": {"name": "f", "arguments": "{}"}}]},
                {"role": "tool", "content": "7", "tool_call_id": "c"},
            ]}),
        );
        let thought = json!({"type": "reasoning", "id": "r", "summary": [], "encrypted_content": null,
            "content": [{"type": "reasoning_text", "text": "Hm."}]});
        let answer =
            json!({"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "yes"}]});
        check(
            json!({"input": [{"role": "user", "content": "hi"}, thought, answer, {"role": "user", "content": "sure?"}]}),
            json!({"messages": [{"role": "user", "content": "hi"},
                {"role": "assistant", "reasoning": "Hm.", "content": "yes"}, {"role": "user", "content": "sure?"}]}),
        );
        check(json!({"input": "hi", "previous_response_id": "r"}), Value::Null);
    }
}
