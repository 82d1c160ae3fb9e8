//! Converts bodies of `/v1/responses` to chat completion bodies, as [`super::messages`] does for `/v1/messages`.

use serde_json::{Value, json};

use super::messages::{add_tools, function, system_message, text_of};
use crate::body::chat::FullChat;
use crate::body::part::{Part, Parts, Role};
use crate::body::source::{Source, Step};

/// The fields of a tool, with their names in a chat completion.
const TOOL_FIELDS: [(&str, &str); 3] = [
    ("name", "name"),
    ("description", "description"),
    ("parameters", "parameters"),
];

const BUILT_IN_TOOLS: [&str; 6] = [
    "web_search",
    "web_search_preview",
    "file_search",
    "code_interpreter",
    "image_generation",
    "mcp",
];

/// The chat of a body of `/v1/responses`.
pub(crate) fn chat_of(source: &Source<'_>) -> Option<FullChat> {
    let step = source.message_step("vllm responses", ());
    let messages = messages_of(source, &step, |item| Some(vec![message_of(&item)?]))?;
    let messages = source
        .message_step("vllm answer", ())
        .combine_runs(messages, are_answers, joined);
    let mut chat = FullChat {
        messages,
        ..FullChat::default()
    };

    let mut kwargs = source.body.value("chat_template_kwargs");
    if let Some(effort) = source.body.value("reasoning")["effort"].as_str() {
        chat.set("reasoning_effort", effort);
        if kwargs.is_null() {
            kwargs = json!({});
        }
        let kwargs = kwargs.as_object_mut()?;
        kwargs.entry("enable_thinking").or_insert(json!(effort != "none"));
    }
    if kwargs.as_object().is_some_and(|kwargs| !kwargs.is_empty()) {
        chat.set("chat_template_kwargs", kwargs);
    }

    let tools = source
        .tool_step("vllm responses", ())
        .convert_all(source.tools()?, functions_of)?;
    // The template would get an empty list, which no chat completion can express.
    if tools.0.is_empty() && source.tools()?.next().is_some() {
        return None;
    }
    add_tools(&mut chat, tools, source.body.value("tool_choice") == "none");
    Some(chat)
}

/// The functions that the model is shown for a tool. `None` where releases differ, as for custom tools.
fn functions_of(mut tool: Value) -> Option<Vec<Value>> {
    if is_built_in(&tool) {
        return Some(Vec::new());
    }
    if tool["type"] != "namespace" {
        return (tool["type"] == "function").then(|| Some(vec![function(tool, &TOOL_FIELDS)?]))?;
    }

    let Value::Array(members) = tool["tools"].take() else {
        return None;
    };
    let flattened = |mut member: Value| {
        if member["type"] != "function" {
            return None;
        }
        member["name"] = flat_name(&tool["name"], &member["name"])?;
        function(member, &TOOL_FIELDS)
    };
    members.into_iter().map(flattened).collect()
}

/// Whether OpenAI's own servers would run the tool. Engines show such a tool only to models with the Harmony format.
pub(in crate::body) fn is_built_in(tool: &Value) -> bool {
    BUILT_IN_TOOLS.iter().any(|kind| tool["type"] == *kind)
}

/// The name under which the model knows a function of a namespace.
fn flat_name(namespace: &Value, name: &Value) -> Option<Value> {
    Some(format!("{}__{}", namespace.as_str()?, name.as_str()?).into())
}

/// The messages of `instructions` and `input`. `convert` gives what an engine makes of an item on its own. `None` also if the
/// request continues something that only the engine has.
pub(in crate::body) fn messages_of(
    source: &Source<'_>,
    step: &Step<'_>,
    convert: impl Fn(Value) -> Option<Vec<Value>>,
) -> Option<Parts> {
    let stored = ["previous_response_id", "previous_input_messages", "prompt"];
    if stored.into_iter().any(|key| source.body.raw(key).is_some()) {
        return None;
    }

    let as_system = |text: Value| Some(system_message(text.as_str().unwrap_or_default()));
    let instructions = source.message_step("instructions", ());
    let mut messages = instructions.convert_all(source.body.raw("instructions"), as_system)?;
    let input = match source.conversation("input") {
        Some(items) => step.convert_all(items, convert),
        None => {
            let as_user = |text: Value| Some(vec![json!({"role": "user", "content": text.as_str()?})]);
            let step = source.message_step("input text", ());
            step.convert_all([source.body.raw("input")?], as_user)
        }
    };
    messages.0.extend(input?.0);
    Some(messages)
}

/// Whether both messages are the assistant's. Engines may join such neighbours.
pub(in crate::body) fn are_answers(first: &Part, second: &Part) -> bool {
    first.role == Role::Assistant && second.role == Role::Assistant
}

/// Joins consecutive messages of the assistant, each with one member besides the role. Tool calls belong to the preceding
/// message. A text or reasoning does unless that message has one already.
fn joined(messages: Vec<Value>) -> Vec<Value> {
    let mut joined: Vec<Value> = Vec::new();
    let members = messages.into_iter().filter_map(|message| match message {
        Value::Object(members) => members.into_iter().next_back(),
        _ => None,
    });
    for (name, value) in members {
        match (joined.last_mut().map(|last| &mut last[&name]), value) {
            (Some(free @ Value::Null), value) => *free = value,
            (Some(Value::Array(calls)), Value::Array(more)) => calls.extend(more),
            (Some(_) | None, value) => {
                let mut message = json!({"role": "assistant"});
                message[&name] = value;
                joined.push(message);
            }
        }
    }
    joined
}

/// The parts of a chat's message. `None` unless all are texts.
fn input_parts(parts: &[Value]) -> Option<Value> {
    let part = |part| Some(json!({"type": "text", "text": text_of(part, &["input_text", "text"])?}));
    parts.iter().map(part).collect()
}

/// The message for an input item on its own.
pub(super) fn message_of(item: &Value) -> Option<Value> {
    let kind = item.get("type").map_or(Some("message"), Value::as_str)?;
    Some(match kind {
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
            json!({"role": role, "content": content})
        }
        "function_call" => {
            let name = match item["namespace"].as_str() {
                None | Some("") => item["name"].clone(),
                Some(_) => flat_name(&item["namespace"], &item["name"])?,
            };
            let call = json!({
                "id": item["call_id"],
                "type": "function",
                "function": {"name": name, "arguments": item["arguments"]},
            });
            json!({"role": "assistant", "tool_calls": [call]})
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
            json!({"role": "assistant", "reasoning": text})
        }
        "function_call_output" => {
            let output = match &item["output"] {
                Value::Array(parts) => input_parts(parts)?,
                other => other.as_str()?.into(),
            };
            json!({"role": "tool", "content": output, "tool_call_id": item["call_id"]})
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::body::chat::converted;

    fn check(body: Value, want: Value) {
        assert_eq!(converted(&body, chat_of), want, "{body}");
    }

    #[test]
    fn second_text_of_the_assistant_begins_a_message() {
        let say = |text| json!({"role": "assistant", "content": text});
        let call = |id| json!({"type": "function_call", "call_id": id, "name": "f", "arguments": ""});
        let made = |id| json!({"id": id, "type": "function", "function": {"name": "f", "arguments": ""}});
        check(
            json!({"input": [call("1"), say("a"), call("2"), say("b"), call("3")]}),
            json!({"messages": [{"role": "assistant", "tool_calls": [made("1"), made("2")], "content": "a"},
                {"role": "assistant", "content": "b", "tool_calls": [made("3")]}]}),
        );
    }

    #[test]
    fn namespaces_are_flattened_and_built_in_tools_dropped() {
        let (search, custom) = (
            json!({"type": "web_search"}),
            json!({"type": "custom", "name": "patch"}),
        );
        let goals = json!({"type": "namespace", "name": "goals", "tools": [{"type": "function", "name": "get"}]});
        let call =
            json!({"type": "function_call", "call_id": "c", "namespace": "goals", "name": "get", "arguments": ""});
        let made = json!({"id": "c", "type": "function", "function": {"name": "goals__get", "arguments": ""}});
        check(
            json!({"input": [call], "tools": [goals, search]}),
            json!({"messages": [{"role": "assistant", "tool_calls": [made]}],
                "tools": [{"type": "function", "function": {"name": "goals__get"}}]}),
        );
        for tools in [
            json!([search]),
            json!([goals, custom]),
            json!([{"type": "namespace", "name": "n", "tools": [7]}]),
        ] {
            check(json!({"input": "hi", "tools": tools}), Value::Null);
        }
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
