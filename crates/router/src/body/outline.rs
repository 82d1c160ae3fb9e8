//! The outline of a chat, from which a router tells which part of a prompt has changed between turns.

use std::sync::Arc;

use cairn_misses::Outline;

use super::fields::Chat;
use crate::api::Endpoint;

/// The outline of the chat that engines derive from a body. `had_inline_system` is [`has_inline_system`] of the client's chat.
pub(crate) fn of(chat: Option<&Chat>, endpoint: Endpoint, had_inline_system: bool) -> Option<Arc<Outline>> {
    let outline = match chat? {
        Chat::Plain(turns) => Outline::of_plain(turns.raw()),
        Chat::Full(full) => Outline::of_chat(full),
        Chat::Unknown(_) => return None,
    };
    let has_moved = had_inline_system && !has_inline_system(chat, endpoint);
    Some(Arc::new(if has_moved {
        outline.with_moved_messages()
    } else {
        outline
    }))
}

/// Whether a system message follows other messages, at an endpoint whose engines may move it to the top.
pub(crate) fn has_inline_system(chat: Option<&Chat>, endpoint: Endpoint) -> bool {
    let (Some(Chat::Full(chat)), Some(_)) = (chat, endpoint.api().prompt.conversation()) else {
        return false;
    };
    let messages = chat["messages"].as_array().into_iter().flatten();
    let is_system = messages.map(|message| matches!(message["role"].as_str(), Some("system" | "developer")));
    is_system.skip_while(|is_system| *is_system).any(|is_system| is_system)
}
