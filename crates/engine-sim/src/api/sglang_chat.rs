//! The template variables of a chat, as SGLang 0.5.23 makes them from a request.
//!
//! This module follows SGLang's `protocol.py` and `serving_chat.py` and shares no code with the router, so that tests
//! of the router find wrong assumptions about SGLang.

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
    format: ContentFormat,
    add_generation_prompt: Option<bool>,
) -> Result<Chat, ApiError> {
    let messages = body.get("messages").and_then(Value::as_array);
    let messages = messages.filter(|messages| !messages.is_empty());
    let messages = messages.ok_or_else(|| ApiError::field("messages", "Messages cannot be empty."))?;
    let mut messages: Vec<Value> = messages.iter().map(|m| message(m, format)).collect::<Result<_, _>>()?;
    let continues = body.get("continue_final_message") == Some(&json!(true));
    let mut appended = String::new();
    let ends_with_assistant = messages
        .last()
        .is_some_and(|last| last["role"] == "assistant" && last["content"].is_string());
    if ends_with_assistant && (add_generation_prompt.is_none() || continues) {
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
    let mut variables = template_arguments(body);
    variables.insert("messages".into(), messages.into());
    variables.insert("tools".into(), tools(body)?);
    variables.insert(
        "add_generation_prompt".into(),
        json!(add_generation_prompt != Some(false)),
    );
    Ok(Chat { variables, appended })
}

fn template_arguments(body: &Map<String, Value>) -> Map<String, Value> {
    let mut arguments = body
        .get("chat_template_kwargs")
        .and_then(Value::as_object)
        .cloned()
        .unwrap_or_default();
    if let Some(effort) = body.get("reasoning_effort").filter(|effort| !effort.is_null()) {
        for name in ["thinking", "enable_thinking"] {
            arguments.entry(name).or_insert(json!(effort != "none"));
        }
        arguments.entry("reasoning_effort").or_insert(effort.clone());
    }
    arguments
}

fn message(message: &Value, format: ContentFormat) -> Result<Value, ApiError> {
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

fn tool_call(call: &Value) -> Result<Value, ApiError> {
    let arguments = match &call["function"]["arguments"] {
        Value::String(text) => match serde_json::from_str(text) {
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
fn tools(body: &Map<String, Value>) -> Result<Value, ApiError> {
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
        .map(tool)
        .collect();
    if dumped.is_empty() {
        return Err(ApiError::field("tool_choice", "Tool not found in tools list."));
    }
    Ok(dumped.into())
}

/// A tool with all declared fields. The function's fields keep the client's order.
fn tool(tool: &Value) -> Value {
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
    json!({
        "type": tool.get("type").cloned().unwrap_or_else(|| json!("function")),
        "function": function,
        "defer_loading": tool["defer_loading"],
    })
}
