//! Converts bodies of `/v1/messages` and `/v1/responses` to chat completion bodies, as vLLM does before rendering the prompt.

pub(super) mod messages;
pub(super) mod responses;

use serde_json::{Map, Value};

use crate::api::Conversation;

/// The chat of a body; `None` if only an engine can render the body.
pub(super) fn chat_of(conversation: Conversation, body: &Map<String, Value>) -> Option<Value> {
    match conversation {
        Conversation::Messages => messages::from_messages(body),
        Conversation::Responses => responses::from_responses(body),
    }
}

/// Whether routers can convert this item of a conversation.
pub(super) fn converts(conversation: Conversation, item: &Value) -> bool {
    let pushed = match conversation {
        Conversation::Messages => messages::push_message(&mut Vec::new(), item, &mut messages::References::default()),
        Conversation::Responses => responses::push_item(&mut Vec::new(), item),
    };
    pushed.is_some()
}
