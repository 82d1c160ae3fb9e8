//! What the conversions of both endpoints share.

use cairn_facts::ReasoningParser;
use serde_json::{Value, json};

use super::release::Release;
use crate::body::chat::FullChat;
use crate::body::part::Parts;

/// What the conversion depends on in one engine. `None` is unknown, and only matters for a body that needs the fact.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Converter {
    pub release: Release,
    pub reasoning_parser: ReasoningParser,
    /// Whether the chat template takes system messages in the middle of a conversation.
    pub keeps_later_system: Option<bool>,
    /// Whether the chat template reads `reasoning_content`.
    pub reads_reasoning: Option<bool>,
}

pub(super) fn add_tools(chat: &mut FullChat, tools: Parts, choice: Value) {
    if !tools.0.is_empty() {
        chat.tools = Some(tools);
        if !choice.is_null() {
            chat.set("tool_choice", choice);
        }
    }
}

/// The texts of a message's content. `None` for any other content.
pub(super) fn texts_of(content: &Value) -> Option<Vec<&str>> {
    match content {
        Value::String(text) => Some(vec![text]),
        Value::Array(parts) => parts.iter().map(text_of).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => None,
    }
}

pub(super) fn text_of(part: &Value) -> Option<&str> {
    let is_text = ["text", "input_text", "output_text"]
        .iter()
        .any(|kind| part["type"] == *kind);
    is_text.then(|| part["text"].as_str()).flatten()
}

pub(super) fn parts_of(texts: &[impl AsRef<str>]) -> Value {
    texts
        .iter()
        .map(|text| json!({"type": "text", "text": text.as_ref()}))
        .collect()
}

pub(super) fn object_or_empty(value: &Value) -> Value {
    if value.is_object() { value.clone() } else { json!({}) }
}
