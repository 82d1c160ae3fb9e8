//! Converts bodies of `/v1/messages` and `/v1/responses` to chat completion bodies, as vLLM does before rendering the prompt.

pub(super) mod messages;
pub(super) mod responses;

use serde_json::Value;

use crate::api::Conversation;

pub(crate) use messages::{chat_of as chat_of_messages, has_later_system, merge_system};
pub(crate) use responses::chat_of as chat_of_responses;

/// Whether routers can convert this item of a conversation. They leave any other item to the engines, of whichever family.
pub(super) fn converts(conversation: Conversation, item: &Value) -> bool {
    match conversation {
        Conversation::Messages => messages::messages_of(item, false).is_some(),
        Conversation::Responses => responses::message_of(item).is_some(),
    }
}
