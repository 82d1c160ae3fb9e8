//! Shortens a conversation to the last turn whose prompt the router can render.

use serde_json::{Map, Value};

use super::content::has_item;
use super::vllm;
use crate::api::{Conversation, Endpoint};

/// The number of items in a body's conversation before the first message that only engines can render, and before the answer
/// that precedes this message. These items equal the client's request of an earlier turn, and so have that turn's block keys.
///
/// `None` if there is no such message, or no earlier turn.
pub(crate) fn earlier_turn(endpoint: Endpoint, body: &Map<String, Value>) -> Option<usize> {
    let conversation = endpoint.api().prompt.conversation();
    let name = conversation.map_or("messages", Conversation::member);
    let items = body.get(name)?.as_array()?;
    let first_unknown = items.iter().position(|item| match conversation {
        Some(conversation) => !vllm::converts(conversation, item),
        None => has_item(item),
    })?;
    let is_input =
        |item: &Value| item["role"] == "user" || item["role"] == "tool" || item["type"] == "function_call_output";
    let last_input = items[..first_unknown].iter().rposition(is_input)?;
    Some(last_input + 1)
}
