//! Converts bodies of `/v1/messages` and `/v1/responses` to chat completion bodies, as SGLang 0.5.23 and 1.0.1 do before
//! rendering the prompt. [`super::convert`] and [`super::responses`] do so for vLLM.
//!
//! A body with anything else than texts, tools and tool calls gives `None`. The prompt isn't known then. The same goes
//! for reasoning in `/v1/messages`.

use cairn_facts::Settings;
use serde_json::{Map, Value, json};

use super::endpoint::Endpoint;
use super::responses::messages_of;

/// Marks the instructions of a developer, which SGLang gives to the model as a system message.
const DEVELOPER_LABEL: &str = "Developer instructions:\n";

/// The versions of SGLang that convert `/v1/messages` in different ways.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Release {
    /// 0.5.23 moves a system message to the start, unless the chat template takes it in place.
    V0,
    /// 1.0.1 adds such a message to the preceding one, and reports whether the template takes it.
    V1 { keeps_later_system: bool },
}

impl Release {
    /// The release of an engine with these settings.
    pub(crate) fn of(settings: &Settings) -> Self {
        (settings.supports_inline_system).map_or(Self::V0, |keeps_later_system| Self::V1 { keeps_later_system })
    }
}

/// The chat of a body of either endpoint, if all `releases` make the same. `template_keeps` tells whether the router's
/// copy of the chat template takes system messages in the middle of the conversation.
pub(crate) fn chat_of(
    endpoint: Endpoint,
    body: &Map<String, Value>,
    releases: &[Release],
    template_keeps: Option<bool>,
) -> Option<Value> {
    let convert = |release: &Release| {
        let keeps_later_system = match release {
            Release::V0 => template_keeps,
            Release::V1 { keeps_later_system } => Some(*keeps_later_system),
        };
        match endpoint {
            Endpoint::Messages => from_messages(body, *release, keeps_later_system),
            Endpoint::Responses => from_responses(body, keeps_later_system),
            _ => None,
        }
    };
    let (first, others) = releases.split_first().unwrap_or((&Release::V0, &[]));
    let chat = convert(first)?;
    let is_common = others.iter().all(|other| convert(other).as_ref() == Some(&chat));
    is_common.then_some(chat)
}

fn from_messages(body: &Map<String, Value>, release: Release, keeps_later_system: Option<bool>) -> Option<Value> {
    let is_v1 = release != Release::V0;
    let system: Vec<&str> = match body.get("system") {
        None | Some(Value::Null) => Vec::new(),
        Some(Value::String(text)) => Some(text.as_str())
            .filter(|text| !text.trim().is_empty())
            .into_iter()
            .collect(),
        Some(Value::Array(blocks)) => blocks.iter().map(text_of).collect::<Option<_>>()?,
        Some(Value::Bool(_) | Value::Number(_) | Value::Object(_)) => return None,
    };
    let mut system: Vec<&str> = system.into_iter().filter(|text| !text.is_empty()).collect();
    let mut messages = Vec::new();
    let sent = body.get("messages")?.as_array()?;
    let leading = sent.iter().take_while(|message| message["role"] == "system").count();
    let last_user = sent.iter().rposition(|message| message["role"] == "user");
    for (at, message) in sent.iter().enumerate() {
        let role = message["role"].as_str()?;
        if is_v1 && message["clear_at"] == "next_user_message" && Some(at) < last_user {
            continue;
        }
        match &message["content"] {
            content if role == "system" && !keeps_later_system? => {
                let texts = texts_of(content)?.into_iter().map(str::trim);
                let texts: Vec<&str> = texts.filter(|text| !text.is_empty()).collect();
                if !is_v1 || at < leading {
                    system.extend(texts);
                } else if !texts.is_empty() {
                    attach_system(&mut messages, &texts.join("\n"));
                }
            }
            Value::String(text) => messages.push(json!({"role": role, "content": text})),
            Value::Array(blocks) => push_blocks(&mut messages, role, blocks)?,
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => return None,
        }
    }
    if !system.is_empty() {
        messages.insert(0, json!({"role": "system", "content": system.join("\n")}));
    }
    let mut chat = json!({"messages": messages});
    let mut arguments = Map::new();
    if let Some(thinking) = body.get("thinking").filter(|thinking| !thinking.is_null()) {
        // SGLang sets only the variable that the template reads. Setting both has the same effect.
        for name in ["thinking", "enable_thinking"] {
            arguments.insert(name.into(), json!(thinking["type"] != "disabled"));
        }
    }
    match body
        .get("output_config")
        .map_or(&Value::Null, |config| &config["effort"])
    {
        Value::Null => {}
        effort => {
            let effort = if effort == "xhigh" {
                json!("max")
            } else {
                effort.clone()
            };
            arguments.insert("reasoning_effort".into(), effort);
        }
    }
    if !arguments.is_empty() {
        chat["chat_template_kwargs"] = arguments.into();
    }
    let tools = body.get("tools").and_then(Value::as_array).into_iter().flatten();
    // Tools of another type run on Anthropic's servers, and are left out.
    let tools = tools.filter(|tool| tool["type"].is_null() || tool["type"] == "custom");
    let tools: Vec<Value> = tools
        .map(|tool| {
            let description = tool["description"].as_str().or((!is_v1).then_some(""));
            let function = json!({"name": tool["name"], "description": description,
                "parameters": tool["input_schema"], "strict": tool["strict"]});
            json!({"type": "function", "function": function, "defer_loading": tool["defer_loading"]})
        })
        .collect();
    let choice = body.get("tool_choice").unwrap_or(&Value::Null);
    add_tools(
        &mut chat,
        tools,
        match choice["type"].as_str() {
            Some("none") => json!("none"),
            Some("tool") => json!({"type": "function", "function": {"name": choice["name"]}}),
            _ => Value::Null,
        },
    );
    Some(chat)
}

/// Adds a system message's text to the preceding message of the user or a tool, or else as a message of the user.
fn attach_system(messages: &mut Vec<Value>, text: &str) {
    let note = format!("<system>{text}</system>");
    let previous = messages.last_mut();
    let previous = previous.filter(|message| message["role"] == "user" || message["role"] == "tool");
    match previous.and_then(|message| message.get_mut("content")) {
        Some(Value::String(content)) if content.is_empty() => *content = note,
        Some(Value::String(content)) => content.extend(["\n\n", &note]),
        Some(Value::Array(parts)) => parts.push(json!({"type": "text", "text": note})),
        Some(_) | None => messages.push(json!({"role": "user", "content": note})),
    }
}

/// Adds the messages for a list of content blocks. A tool's result ends the preceding user message.
fn push_blocks(messages: &mut Vec<Value>, role: &str, blocks: &[Value]) -> Option<()> {
    let mut parts = Vec::new();
    let mut calls = Vec::new();
    for block in blocks {
        match block["type"].as_str()? {
            "text" => parts.push(block["text"].as_str()?),
            "tool_use" => calls.push(json!({"id": block["id"], "type": "function",
                "function": {"name": block["name"], "arguments": object_or_empty(&block["input"])}})),
            "tool_result" if role == "user" => {
                if !parts.is_empty() {
                    messages.push(json!({"role": "user", "content": content_of(&parts)}));
                    parts.clear();
                }
                let texts: Vec<&str> = match &block["content"] {
                    Value::Null => Vec::new(),
                    Value::String(text) => vec![text],
                    Value::Array(items) => items.iter().map(text_of).collect::<Option<_>>()?,
                    Value::Bool(_) | Value::Number(_) | Value::Object(_) => return None,
                };
                let texts: Vec<&str> = texts.into_iter().filter(|text| !text.is_empty()).collect();
                messages
                    .push(json!({"role": "tool", "tool_call_id": block["tool_use_id"], "content": content_of(&texts)}));
            }
            // Reasoning appears between marks that only the engine's reasoning parser knows.
            _ => return None,
        }
    }
    if parts.is_empty() && calls.is_empty() && role == "user" {
        return Some(());
    }
    let mut message = json!({"role": role});
    if !parts.is_empty() || calls.is_empty() {
        message["content"] = content_of(&parts);
    }
    if !calls.is_empty() {
        message["tool_calls"] = json!(calls);
    }
    messages.push(message);
    Some(())
}

fn from_responses(body: &Map<String, Value>, keeps_later_system: Option<bool>) -> Option<Value> {
    let is_set = |key: &str| body.get(key).is_some_and(|value| !value.is_null());
    if is_set("previous_response_id") || is_set("prompt") {
        return None;
    }
    let mut messages = messages_of(body, push_item)?;
    let is_system = |message: &Value| message["role"] == "system";
    let is_usual = |(at, message): (usize, &Value)| !is_system(message) || (at == 0 && message["content"].is_string());
    if !messages.iter().enumerate().all(is_usual) && !keeps_later_system? {
        merge_system(&mut messages);
    }
    let mut chat = json!({"messages": messages});
    for (name, value) in [
        ("chat_template_kwargs", body.get("chat_template_kwargs")),
        (
            "reasoning_effort",
            body.get("reasoning").map(|reasoning| &reasoning["effort"]),
        ),
    ] {
        if let Some(value) = value.filter(|value| !value.is_null()) {
            chat[name] = value.clone();
        }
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
fn push_item(messages: &mut Vec<Value>, item: &Value) -> Option<()> {
    let mut message = match item.get("type").map_or(Some("message"), Value::as_str)? {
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
            json!({"role": role, "content": content})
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
                .and_then(|text| serde_json::from_str(text).ok());
            let function = json!({"name": item["name"], "arguments": object_or_empty(&arguments.unwrap_or_default())});
            json!({"role": "assistant", "tool_calls": [{"id": item["call_id"], "type": "function", "function": function}]})
        }
        "function_call_output" => {
            json!({"role": "tool", "tool_call_id": item["call_id"], "content": item["output"].as_str()?})
        }
        _ => return None,
    };
    match messages.last_mut() {
        Some(last) if last["role"] == "assistant" && message["role"] == "assistant" => {
            if let Some(calls) = message["tool_calls"].as_array_mut() {
                match last["tool_calls"].as_array_mut() {
                    Some(known) => known.append(calls),
                    None => last["tool_calls"] = message["tool_calls"].take(),
                }
            } else if let Some(reasoning) = message["reasoning_content"].as_str() {
                last["reasoning_content"] = match last["reasoning_content"].as_str() {
                    Some(before) => json!(format!("{before}\n{reasoning}")),
                    None => json!(reasoning),
                };
            } else if last.get("content").is_none() {
                last["content"] = message["content"].take();
            } else {
                // How two texts are joined depends on their forms.
                return None;
            }
        }
        _ => messages.push(message),
    }
    Some(())
}

fn add_tools(chat: &mut Value, tools: Vec<Value>, choice: Value) {
    if !tools.is_empty() {
        chat["tools"] = tools.into();
        if !choice.is_null() {
            chat["tool_choice"] = choice;
        }
    }
}

/// The texts of a message's content. `None` for any other content.
fn texts_of(content: &Value) -> Option<Vec<&str>> {
    match content {
        Value::String(text) => Some(vec![text]),
        Value::Array(parts) => parts.iter().map(text_of).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => None,
    }
}

fn text_of(part: &Value) -> Option<&str> {
    let is_text = ["text", "input_text", "output_text"]
        .iter()
        .any(|kind| part["type"] == *kind);
    is_text.then(|| part["text"].as_str()).flatten()
}

/// One text stays a text; several are a list of parts.
fn content_of(texts: &[&str]) -> Value {
    match texts {
        [] => json!(""),
        [text] => json!(text),
        _ => parts_of(texts),
    }
}

fn parts_of(texts: &[impl AsRef<str>]) -> Value {
    texts
        .iter()
        .map(|text| json!({"type": "text", "text": text.as_ref()}))
        .collect()
}

fn object_or_empty(value: &Value) -> Value {
    if value.is_object() { value.clone() } else { json!({}) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(endpoint: Endpoint, body: Value, want: Value) {
        let got = chat_of(endpoint, body.as_object().unwrap(), &[], None);
        assert_eq!(got.unwrap_or_default(), want, "{body}");
    }

    #[test]
    fn anthropic_messages_become_chat_messages() {
        let text = json!({"type": "text", "text": "Hello"});
        let call = json!({"type": "tool_use", "id": "t", "name": "f", "input": {"b": 1}});
        let result = json!({"type": "tool_result", "tool_use_id": "t", "content": [text, text]});
        let system =
            json!([{"type": "text", "text": "x-anthropic-billing-header: 1"}, {"type": "text", "text": "Be brief."}]);
        check(
            Endpoint::Messages,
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
            ], "tools": [{"type": "function", "function": {"name": "f", "description": "", "parameters": {}, "strict": null},
                "defer_loading": null}]}),
        );
        // Only the engine knows the marks around reasoning.
        let thinking = json!([{"type": "thinking", "thinking": "hm", "signature": ""}]);
        check(
            Endpoint::Messages,
            json!({"messages": [{"role": "assistant", "content": thinking}]}),
            Value::Null,
        );
    }

    #[test]
    fn responses_input_becomes_chat_messages() {
        let call = json!({"type": "function_call", "call_id": "c", "name": "f", "arguments": "{\"b\": 1}"});
        let function = json!({"name": "f", "arguments": {"b": 1}});
        check(
            Endpoint::Responses,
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
        check(Endpoint::Responses, continued, Value::Null);
        let thought =
            json!({"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": "Hm."}]});
        let answer = json!({"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "4"}]});
        check(
            Endpoint::Responses,
            json!({"input": [{"role": "user", "content": "2 + 2?"}, thought, answer]}),
            json!({"messages": [{"role": "user", "content": "2 + 2?"},
                {"role": "assistant", "reasoning_content": "Hm.", "content": [{"type": "text", "text": "4"}]}]}),
        );
    }

    const ATTACHES: Release = Release::V1 {
        keeps_later_system: false,
    };

    fn say(role: &str, content: impl Into<Value>) -> Value {
        json!({"role": role, "content": content.into()})
    }

    /// The engine's report counts, not the router's copy of the template.
    fn messages_at(releases: &[Release], messages: &[Value]) -> Value {
        let body = json!({"messages": messages});
        let chat = chat_of(Endpoint::Messages, body.as_object().unwrap(), releases, Some(true));
        chat.unwrap_or_default()["messages"].take()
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
        let chat = chat_of(Endpoint::Messages, body.as_object().unwrap(), &[ATTACHES], None);
        assert!(chat.unwrap()["tools"][0]["function"]["description"].is_null());
    }

    #[test]
    fn mixed_releases_give_only_chats_that_all_agree_on() {
        let (both, user) = ([Release::V0, ATTACHES], say("user", "Hello"));
        assert_eq!(messages_at(&both, std::slice::from_ref(&user)), json!([user]));
        assert_eq!(messages_at(&both, &[user, say("system", "a")]), Value::Null);
    }

    #[test]
    fn later_system_messages_stay_or_move_to_the_start() {
        let system = |text: &str| json!({"role": "system", "content": text});
        let user = json!({"role": "user", "content": "Hello"});
        let check = |endpoint, body: &Value, keeps, want: Value| {
            let chat = chat_of(endpoint, body.as_object().unwrap(), &[Release::V0], keeps);
            assert_eq!(chat.unwrap_or_default()["messages"], want, "{keeps:?}");
        };
        let messages = json!({"system": "Be brief.", "messages": [user, system(" Now in French. "), user]});
        let kept = json!([system("Be brief."), user, system(" Now in French. "), user]);
        check(Endpoint::Messages, &messages, Some(true), kept);
        let moved = json!([system("Be brief.\nNow in French."), user, user]);
        check(Endpoint::Messages, &messages, Some(false), moved);
        check(Endpoint::Messages, &messages, None, Value::Null);
        let developer = json!({"role": "developer", "content": [{"type": "input_text", "text": "Use tabs."}]});
        let responses = json!({"instructions": "Be brief.", "input": [developer, user]});
        let labelled = "Developer instructions:\nUse tabs.";
        let part = json!({"role": "system", "content": [{"type": "text", "text": labelled}]});
        check(
            Endpoint::Responses,
            &responses,
            Some(true),
            json!([system("Be brief."), part, user]),
        );
        let moved = json!([system(&format!("Be brief.\n\n{labelled}")), user]);
        check(Endpoint::Responses, &responses, Some(false), moved);
        check(Endpoint::Responses, &responses, None, Value::Null);
    }
}
