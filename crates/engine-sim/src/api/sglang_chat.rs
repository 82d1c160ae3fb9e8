//! The template variables of a chat, as SGLang 0.5.23 and 1.0.1 make them from a request.
//!
//! This module follows SGLang's `protocol.py` and `serving_chat.py` and shares no code with the router, so that tests
//! of the router find wrong assumptions about SGLang. `tests/dialects` compares it with both releases. Unlike those, it
//! never rewrites the JSON schema of a tool.

use cairn_tokens::ContentFormat;
use serde_json::{Map, Value, json};

use crate::http::ApiError;

/// Fields of a message that isn't a user's, in SGLang's declaration order.
const MESSAGE_FIELDS: [&str; 9] = [
    "role",
    "content",
    "tool_call_id",
    "name",
    "phase",
    "reasoning_content",
    "tool_calls",
    "tools",
    "prefix",
];

/// What the rendering depends on in addition to the request.
#[derive(Clone, Copy)]
pub(super) struct Rules {
    /// The content format of the chat template.
    pub format: ContentFormat,
    /// Whether the release is 1.0.1.
    pub is_v1: bool,
}

/// A chat that is ready to be rendered.
pub(super) struct Chat {
    /// Variables of the chat template.
    pub variables: Map<String, Value>,
    /// Text that is encoded separately and appended to the prompt.
    pub appended: String,
}

/// Prepares the chat of a body. `add_generation_prompt` is only set by `/tokenize`, which then leaves messages
/// unchanged.
pub(super) fn prepare(
    body: &Map<String, Value>,
    rules: Rules,
    add_generation_prompt: Option<bool>,
) -> Result<Chat, ApiError> {
    let messages = body.get("messages").and_then(Value::as_array);
    let messages = messages.filter(|messages| !messages.is_empty());
    let messages = messages.ok_or_else(|| ApiError::field("messages", "Messages cannot be empty."))?;
    let mut messages: Vec<Value> = messages.iter().map(|m| message(m, rules)).collect::<Result<_, _>>()?;
    let continues = body.get("continue_final_message") == Some(&json!(true));
    let mut appended = String::new();
    let ends_with_assistant = messages
        .last()
        .is_some_and(|last| last["role"] == "assistant" && last["content"].is_string());
    let keeps_reasoning = rules.is_v1
        && messages
            .last()
            .is_some_and(|last| last["reasoning_content"].is_string());
    if ends_with_assistant && (continues || (add_generation_prompt.is_none() && !keeps_reasoning)) {
        let content = messages
            .pop()
            .map(|mut last| last["content"].take())
            .unwrap_or_default();
        if continues {
            content.as_str().unwrap_or_default().clone_into(&mut appended);
        } else {
            messages.push(json!({"role": "user", "content": content}));
        }
    }
    let mut variables = template_arguments(body, rules);
    variables.insert("messages".into(), messages.into());
    variables.insert("tools".into(), tools(body, rules)?);
    variables.insert(
        "add_generation_prompt".into(),
        json!(add_generation_prompt != Some(false)),
    );
    variables.values_mut().for_each(shorten_integers);
    Ok(Chat { variables, appended })
}

/// SGLang's JSON parser reads integers beyond 64 bits as floats. `parse_json` keeps them in marked strings.
fn shorten_integers(value: &mut Value) {
    match value {
        Value::Array(list) => list.iter_mut().for_each(shorten_integers),
        Value::Object(object) => object.values_mut().for_each(shorten_integers),
        Value::String(text) if text.starts_with('\0') => {
            if let Ok(float) = cairn_tokens::json_text(value).parse::<f64>() {
                *value = float.into();
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

fn template_arguments(body: &Map<String, Value>, rules: Rules) -> Map<String, Value> {
    let mut arguments = body
        .get("chat_template_kwargs")
        .and_then(Value::as_object)
        .cloned()
        .unwrap_or_default();
    let config = body.get("thinking").filter(|config| rules.is_v1 && config.is_object());
    let efforts = [config.map(|config| &config["effort"]), body.get("reasoning_effort")];
    let effort = efforts.into_iter().flatten().find(|effort| !effort.is_null());
    let mut thinks = effort.map(|effort| effort != "none");
    if let Some(config) = config {
        thinks = config["type"]
            .as_str()
            .map(|kind| kind != "disabled")
            .or(thinks)
            .or(Some(true));
    }
    if let Some(thinks) = thinks {
        for name in ["thinking", "enable_thinking"] {
            arguments.entry(name).or_insert(json!(thinks));
        }
    }
    if let Some(effort) = effort {
        arguments.entry("reasoning_effort").or_insert(effort.clone());
    }
    arguments
}

fn message(message: &Value, Rules { format, is_v1 }: Rules) -> Result<Value, ApiError> {
    let wrong = |reason: &str| ApiError::field("messages", reason.to_owned());
    let fields = if message["role"] == "user" {
        &MESSAGE_FIELDS[..2]
    } else {
        &MESSAGE_FIELDS[..]
    };
    let mut out = Map::new();
    for field in fields {
        let value = message.get(*field).cloned().unwrap_or_default();
        match (*field, value) {
            ("content", Value::Null) => drop(out.insert("content".into(), json!(""))),
            ("reasoning_content", Value::Null) if is_v1 && message["role"] == "assistant" => {
                out.extend(reasoning_of(message).map(|text| ("reasoning_content".into(), text.into())));
            }
            (_, Value::Null) => {}
            ("tool_calls", Value::Array(calls)) => {
                let calls: Vec<Value> = calls.iter().map(tool_call).collect::<Result<_, _>>()?;
                out.insert("tool_calls".into(), calls.into());
            }
            (name, value) => drop(out.insert(name.into(), value)),
        }
    }
    if let Some(Value::Array(parts)) = out.get("content") {
        let mut texts = Vec::with_capacity(parts.len());
        for part in parts {
            match (part["type"].as_str(), part["text"].as_str()) {
                (Some("text"), Some(text)) => texts.push(text.to_owned()),
                (Some("thinking" | "reasoning"), _) => {}
                _ => return Err(wrong("Model only supports text input")),
            }
        }
        let is_tool = out.get("role") == Some(&json!("tool"));
        let content = if format == ContentFormat::String || is_tool {
            json!(texts.join(" "))
        } else {
            texts.iter().map(|text| json!({"type": "text", "text": text})).collect()
        };
        if format == ContentFormat::OpenAi {
            out.shift_remove("content");
        }
        out.insert("content".into(), content);
    }
    Ok(out.into())
}

/// The alias `reasoning`, or else the thinking parts of the content.
fn reasoning_of(message: &Value) -> Option<String> {
    if let Some(alias) = message["reasoning"].as_str() {
        return Some(alias.to_owned());
    }
    let mut reasoning: Option<String> = None;
    for part in message["content"].as_array()? {
        if matches!(part["type"].as_str(), Some("thinking" | "reasoning")) {
            let text = part["thinking"].as_str().or(part["text"].as_str())?;
            reasoning.get_or_insert_default().push_str(text);
        }
    }
    reasoning
}

fn tool_call(call: &Value) -> Result<Value, ApiError> {
    let arguments = match &call["function"]["arguments"] {
        Value::String(text) => match cairn_tokens::parse_json(text.as_bytes()) {
            Ok(arguments @ Value::Object(_)) => arguments,
            _ => {
                let reason = "Assistant tool call function.arguments must be a JSON object.";
                return Err(ApiError::field("messages", reason));
            }
        },
        other => other.clone(),
    };
    Ok(json!({
        "id": call["id"],
        "index": call["index"],
        "type": "function",
        "function": {"name": call["function"]["name"], "arguments": arguments},
    }))
}

/// The tools that `tool_choice` leaves, or null.
fn tools(body: &Map<String, Value>, rules: Rules) -> Result<Value, ApiError> {
    let choice = body.get("tool_choice").filter(|choice| !choice.is_null());
    let tools = body
        .get("tools")
        .and_then(Value::as_array)
        .filter(|tools| !tools.is_empty());
    let (Some(tools), false) = (tools, choice == Some(&json!("none"))) else {
        return Ok(Value::Null);
    };
    let named = choice
        .and_then(|choice| choice.get("function"))
        .map(|function| &function["name"]);
    let dumped: Vec<Value> = tools
        .iter()
        .filter(|tool| named.is_none_or(|name| tool["function"]["name"] == *name))
        .map(|sent| tool(sent, rules))
        .collect();
    if dumped.is_empty() {
        return Err(ApiError::field("tool_choice", "Tool not found in tools list."));
    }
    Ok(dumped.into())
}

/// A tool with its declared fields. The function's fields keep the client's order.
fn tool(tool: &Value, rules: Rules) -> Value {
    let sent = tool["function"].as_object().cloned().unwrap_or_default();
    let mut function = Map::new();
    for (name, value) in &sent {
        let optional = ["strict", "defer_loading"].contains(&name.as_str());
        let declared = optional || ["description", "name", "parameters"].contains(&name.as_str());
        if declared && !(optional && value.is_null()) {
            function.insert(name.clone(), value.clone());
        }
    }
    for name in ["description", "name", "parameters"] {
        function.entry(name).or_insert(Value::Null);
    }
    let deferred = &tool["defer_loading"];
    if !deferred.is_null() {
        function.entry("defer_loading").or_insert(deferred.clone());
    }
    let mut dumped = json!({
        "type": tool.get("type").cloned().unwrap_or_else(|| json!("function")),
        "function": function,
    });
    if !deferred.is_null() || !rules.is_v1 {
        dumped["defer_loading"] = deferred.clone();
    }
    dumped
}
