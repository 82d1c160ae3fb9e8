//! The messages of a chat in the Harmony format.

use super::{Mark, Pieces};
use crate::error::ChatError;
use crate::request::invalid;
use serde_json::Value as Json;
use std::collections::HashMap;

/// Longest name of a function with results. Each result repeats the name. OpenAI allows 64 characters.
const FUNCTION_NAME_BYTES_MAX: usize = 256;

/// Splits off the text of a system or developer message at the start.
pub(super) fn split_instructions<'a>(messages: &'a [&'a Json]) -> Result<(Option<String>, &'a [&'a Json]), ChatError> {
    match messages.split_first() {
        None => Err(invalid("messages", "must contain at least one message")),
        Some((first, rest)) if is_instruction(first) => Ok((joined_text(&first["content"]), rest)),
        Some(_) => Ok((None, messages)),
    }
}

pub(super) fn instructions_text(text: &str) -> String {
    format!("# Instructions\n\n{text}")
}

fn is_instruction(message: &Json) -> bool {
    message["role"] == "system" || message["role"] == "developer"
}

/// The texts of a content field, joined without a separator. `None` if the field has no text.
fn joined_text(content: &Json) -> Option<String> {
    match content {
        Json::String(text) => Some(text.clone()),
        Json::Array(parts) => {
            let texts = parts
                .iter()
                .filter_map(|part| part.as_str().or_else(|| part["text"].as_str()));
            let texts: Vec<&str> = texts.collect();
            (!texts.is_empty()).then(|| texts.concat())
        }
        _ => None,
    }
}

/// The texts of a content field, each of which is encoded separately.
fn texts(content: &Json) -> Result<Vec<&str>, ChatError> {
    match content {
        Json::Null => Ok(vec![""]),
        Json::String(text) => Ok(vec![text]),
        Json::Array(parts) => Ok(parts
            .iter()
            .map(|part| part["text"].as_str().unwrap_or_default())
            .collect()),
        _ => Err(invalid(
            "messages",
            "content must be a string, a list of parts, or null",
        )),
    }
}

/// Renders messages. All reasoning before the text of the assistant's last final message is left out.
pub(super) fn render(messages: &[&Json], out: &mut Pieces) -> Result<(), ChatError> {
    let last_final = messages.iter().rposition(|message| has_final_text(message));
    let functions = called_functions(messages);
    for (at, message) in messages.iter().enumerate() {
        let role = message["role"].as_str();
        let role = role.ok_or_else(|| invalid("messages", "every message must have a role, as a string"))?;
        match role {
            "assistant" => {
                let reasoning = [&message["reasoning"], &message["reasoning_content"]];
                let reasoning = reasoning.into_iter().find(|value| !value.is_null());
                let reasoning = reasoning
                    .and_then(Json::as_str)
                    .filter(|_| last_final.is_none_or(|last| at > last));
                assistant(message, reasoning.unwrap_or_default(), out)?;
            }
            "tool" => {
                let function = functions.get(&message["tool_call_id"].as_str());
                let function = function.copied().unwrap_or_default();
                if function.len() > FUNCTION_NAME_BYTES_MAX {
                    return Err(invalid("messages", "the name of a called function is too long"));
                }
                let author = format!("functions.{function}");
                let text = joined_text(&message["content"]).unwrap_or_default();
                out.whole(&author, Some("commentary to=assistant"), &[&text], Mark::End);
            }
            "system" | "developer" => {
                if let Some(text) = joined_text(&message["content"]) {
                    out.message("developer", &instructions_text(&text));
                }
            }
            "user" => out.whole("user", None, &texts(&message["content"])?, Mark::End),
            _ => return Err(invalid("messages", "a message has a role that this model doesn't know")),
        }
    }
    Ok(())
}

fn tool_calls(message: &Json) -> &[Json] {
    message["tool_calls"].as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Whether this message appears in the assistant's final channel.
fn has_final_text(message: &Json) -> bool {
    let has_text = || texts(&message["content"]).is_ok_and(|texts| texts.first().is_some_and(|text| !text.is_empty()));
    message["role"] == "assistant" && tool_calls(message).is_empty() && has_text()
}

fn assistant(message: &Json, reasoning: &str, out: &mut Pieces) -> Result<(), ChatError> {
    let mut say = |channel: &str, texts: &[&str]| out.whole("assistant", Some(channel), texts, Mark::End);
    let calls = tool_calls(message);
    if calls.is_empty() {
        if !reasoning.is_empty() {
            say("analysis", &[reasoning]);
        }
        if has_final_text(message) {
            say("final", &texts(&message["content"])?);
        }
        return Ok(());
    }
    let text = joined_text(&message["content"]).unwrap_or_default();
    if !text.is_empty() {
        say("commentary", &[&text]);
    }
    if !reasoning.is_empty() {
        say("analysis", &[reasoning]);
    }
    for call in calls {
        let function = &call["function"];
        let author = format!(
            "assistant to=functions.{}",
            function["name"].as_str().unwrap_or_default()
        );
        let arguments = function["arguments"].as_str().unwrap_or_default();
        out.whole(&author, Some("commentary json"), &[arguments], Mark::Call);
    }
    Ok(())
}

/// The names of the called functions by the ids of the calls. The last of several calls with the same id counts.
fn called_functions<'a>(messages: &[&'a Json]) -> HashMap<Option<&'a str>, &'a str> {
    let calls = messages.iter().copied().flat_map(tool_calls);
    calls
        .map(|call| {
            (
                call["id"].as_str(),
                call["function"]["name"].as_str().unwrap_or_default(),
            )
        })
        .collect()
}
