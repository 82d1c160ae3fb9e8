//! SGLang's conversion of `/v1/responses` (`entrypoints/openai/serving_responses.py`).

use cairn_tokens::{parse_json, sglang_rewrites_schema};
use serde_json::{Value, json};

use super::converter::{Converter, add_tools, object_or_empty, parts_of, texts_of};
use super::release::Release;
use crate::api::Conversation;
use crate::body::chat::FullChat;
use crate::body::part::Parts;
use crate::body::source::{Conversion, Source};
use crate::body::vllm::converts;
use crate::body::vllm::responses::{are_answers, is_built_in, messages_of};

/// Marks the instructions of a developer, which SGLang gives to the model as a system message.
const DEVELOPER_LABEL: &str = "Developer instructions:\n";

/// The chat of a body. Also says whether the model sees a schema that SGLang would change at other paths.
pub(super) fn chat_of(source: &Source<'_>, converter: Converter) -> Option<(FullChat, bool)> {
    let release = converter.release;
    let step = source.message_step("sglang responses", release);
    let messages = messages_of(source, &step, |item| messages_of_item(&item, release))?;
    let step = source.message_step("sglang answer", release);
    let mut messages = step.combine_runs(messages, are_answers, |answers| joined(answers, release));
    let had_inline_system = messages.has_inline_system();
    let mut system = messages.0.iter().enumerate().filter(|(_, message)| message.is_system());
    let is_usual = system.all(|(at, message)| at == 0 && message.json["content"].is_string());
    if !is_usual && !converter.keeps_later_system? {
        messages = with_merged_system(source, messages);
    }

    let mut chat = FullChat {
        messages,
        had_inline_system,
        options: source.body.object(&["chat_template_kwargs"]),
        ..FullChat::default()
    };
    if let Value::Object(reasoning) = source.body.value("reasoning")
        && release >= Release::EFFORT
    {
        let effort = reasoning.get("effort").cloned().unwrap_or_else(|| json!("medium"));
        chat.set("reasoning_effort", effort);
    }
    let has_kept_schema = read_tools(source, &mut chat, release)?;
    Some((chat, has_kept_schema))
}

/// Adds the tools to a chat. Returns whether the model sees a schema that SGLang would change at other paths.
fn read_tools(source: &Source<'_>, chat: &mut FullChat, release: Release) -> Option<bool> {
    let sent = source.body.value("tool_choice");
    let choice = match sent.get("name").or_else(|| sent["function"].get("name")) {
        Some(name) if sent["type"] == "function" => json!({"type": "function", "function": {"name": name}}),
        _ if sent == "none" => json!("none"),
        _ => Value::Null,
    };
    let chosen = choice["function"]["name"].as_str();
    let is_shown = |tool: &Value| choice.is_null() || tool["function"]["name"].as_str() == chosen;

    let convert = |tool: Value| {
        let converted = json!({"type": "function", "function": {"name": tool["name"], "description": tool["description"],
            "parameters": tool["parameters"], "strict": tool["strict"] == true}});
        // SGLang shows namespaces only for a few models. The check of the ids finds those.
        let is_hidden = is_built_in(&tool) || tool["type"] == "namespace";
        Conversion {
            values: (tool["type"] == "function")
                .then(|| vec![converted])
                .or(is_hidden.then(Vec::new)),
            is_marked: sglang_rewrites_schema(&tool["parameters"], release.chat_rules()),
        }
    };
    let step = source.tool_step("sglang responses", release);
    let mut tools = Parts::default();
    let mut has_kept_schema = false;
    for item in source.tools()? {
        let converted = step.convert(item, convert);
        for tool in converted.parts? {
            has_kept_schema |= converted.is_marked && is_shown(&tool.json);
            tools.0.push(tool);
        }
    }
    add_tools(chat, tools, choice);
    Some(has_kept_schema)
}

/// Moves the texts of all system messages into one message at the start.
fn with_merged_system(source: &Source<'_>, messages: Parts) -> Parts {
    let (system, others): (Vec<_>, Vec<_>) = messages.0.into_iter().partition(|message| message.is_system());
    let merged = source
        .message_step("sglang merged system", ())
        .combine(&system, |system| {
            let texts = system.iter().filter_map(|message| texts_of(&message["content"]));
            vec![json!({"role": "system", "content": Vec::from_iter(texts.flatten()).join("\n\n")})]
        });
    Parts(merged.chain(others).collect())
}

/// What an input item becomes on its own.
fn messages_of_item(item: &Value, release: Release) -> Option<Vec<Value>> {
    if !converts(Conversation::Responses, item) {
        return None;
    }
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
                None => return Some(Vec::new()),
            }
        }
        "function_call" => {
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
    Some(vec![message])
}

/// Joins consecutive messages of the assistant that are one answer.
fn joined(messages: Vec<Value>, release: Release) -> Vec<Value> {
    let mut answers = Vec::new();
    for message in messages {
        match answers.last_mut() {
            Some(last) if continues(last, &message, release) => merge(last, message),
            Some(_) | None => answers.push(message),
        }
    }
    answers
}

/// Whether two consecutive messages of the assistant are one answer.
fn continues(last: &Value, next: &Value, release: Release) -> bool {
    let has_only = |message: &Value, member| {
        message
            .as_object()
            .is_some_and(|all| all.len() == 2 && all.contains_key(member))
    };
    let calls_after_commentary = last["phase"] == "commentary" && has_only(next, "tool_calls");
    last["phase"] == next["phase"]
        || (has_only(last, "reasoning_content") && release >= Release::V0_5_23)
        || (calls_after_commentary && release >= Release::V1)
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
