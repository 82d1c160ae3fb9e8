//! Shortens a conversation to the last turn whose prompt the router can render.

use serde_json::{Map, Value};

use super::content::has_item;
use super::fields::CHAT_OPTIONS;
use super::vllm;
use crate::api::{Conversation, Endpoint};

/// Ends a body's conversation before the first message that only engines can render, and before the answer that
/// precedes this message. The remainder equals the client's request of an earlier turn, and so has that turn's block
/// keys.
///
/// Returns the remaining chat in vLLM's form; `None` if there is no such message, or no earlier turn.
pub(crate) fn earlier_turn(endpoint: Endpoint, body: &mut Map<String, Value>) -> Option<Value> {
    let conversation = endpoint.api().prompt.conversation();
    let name = conversation.map_or("messages", Conversation::member);
    let items = body.get_mut(name)?.as_array_mut()?;
    let first_unknown = items.iter().position(|item| match conversation {
        Some(conversation) => !vllm::converts(conversation, item),
        None => has_item(item),
    })?;
    let is_input =
        |item: &Value| item["role"] == "user" || item["role"] == "tool" || item["type"] == "function_call_output";
    let last_input = items[..first_unknown].iter().rposition(is_input)?;
    items.truncate(last_input + 1);

    if let Some(conversation) = conversation {
        return vllm::chat_of(conversation, body);
    }
    let is_read = |key: &str| key == "messages" || key == "thinking" || CHAT_OPTIONS.contains(&key);
    body.retain(|key, value| !value.is_null() && is_read(key));
    body.remove("continue_final_message");
    Some(Value::Object(std::mem::take(body)))
}
