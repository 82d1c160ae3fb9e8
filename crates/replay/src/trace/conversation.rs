//! Reads recorded conversations, such as ShareGPT: every answer of the assistant becomes a request with all preceding
//! messages. The files have no times, so times are made up.

use serde_json::{Value, json};

use super::clock::Arrival;
use super::error::{TraceError, invalid};
use super::prompt::Prompt;
use super::reading::{Facts, Reading};

/// Adds the requests of one conversation: `conversations` as in ShareGPT, or `messages` as in OpenAI's API.
pub(super) fn read(
    line: usize,
    value: &Value,
    model: Option<&str>,
    reading: &mut Reading<'_>,
) -> Result<(), TraceError> {
    let list = value
        .get("conversations")
        .or(value.get("messages"))
        .and_then(Value::as_array);
    let list = list.ok_or_else(|| invalid(line, "conversations", "has to be a list"))?;
    if value.get("conversations").is_some() {
        reading.origin.set_format("ShareGPT conversations");
    }
    let id = value
        .get("id")
        .and_then(Value::as_str)
        .map_or_else(|| format!("line {line}"), str::to_owned);
    // All requests read the messages from one body, because a copy per request would take quadratic time.
    let (mut body, mut is_first) = (json!({ "messages": [] }), true);
    for turn in list {
        let role = turn
            .get("from")
            .or(turn.get("role"))
            .and_then(Value::as_str)
            .unwrap_or_default();
        let content = turn.get("value").or(turn.get("content")).unwrap_or(&Value::Null);
        let role = match role {
            "human" | "user" => "user",
            "gpt" | "chatgpt" | "assistant" | "bing" | "bard" => "assistant",
            "system" | "developer" | "tool" => role,
            other => {
                let problem = format!("has a turn from {other:?}; known are human, gpt and system");
                return Err(invalid(line, "conversations", problem));
            }
        };
        if role == "assistant" && body["messages"] != json!([]) {
            let facts = Facts {
                request_ids: Vec::new(),
                arrival: if is_first { Arrival::Unknown } else { Arrival::NextTurn },
                input: None,
                output: None,
                output_text: content.as_str(),
                ids: Vec::new(),
                prompt: Some(Prompt::Chat(&body)),
                session: &id,
                model: model.or(value["model"].as_str()).unwrap_or_default(),
                salt: "",
                class: "",
            };
            reading.request(line, facts)?;
            is_first = false;
        }
        if let Some(messages) = body["messages"].as_array_mut() {
            messages.push(json!({"role": role, "content": content}));
        }
    }
    Ok(())
}
