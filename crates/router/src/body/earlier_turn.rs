//! Shortens a conversation to the last turn whose prompt the router can render.

use serde_json::{Map, Value};

use super::content::has_item;
use super::endpoint::Endpoint;
use super::fields::CHAT_OPTIONS;
use super::{convert, responses};

/// Ends a body's conversation before the first message that only engines can render, and before the answer that
/// precedes this message. The remainder equals the client's request of an earlier turn, and so has that turn's block
/// keys.
///
/// Returns the remaining chat in vLLM's form; `None` if there is no such message, or no earlier turn.
pub(crate) fn earlier_turn(endpoint: Endpoint, body: &mut Map<String, Value>) -> Option<Value> {
    let name = if endpoint == Endpoint::Responses {
        "input"
    } else {
        "messages"
    };
    let items = body.get_mut(name)?.as_array_mut()?;
    let first_unknown = items.iter().position(|item| match endpoint {
        Endpoint::Messages => {
            convert::push_message(&mut Vec::new(), item, &mut convert::References::default()).is_none()
        }
        Endpoint::Responses => responses::push_item(&mut Vec::new(), item).is_none(),
        Endpoint::Chat
        | Endpoint::Completions
        | Endpoint::Generate
        | Endpoint::Tokens
        | Endpoint::Embeddings
        | Endpoint::Other => has_item(item),
    })?;
    let is_input =
        |item: &Value| item["role"] == "user" || item["role"] == "tool" || item["type"] == "function_call_output";
    let last_input = items[..first_unknown].iter().rposition(is_input)?;
    items.truncate(last_input + 1);
    match endpoint {
        Endpoint::Messages => convert::from_messages(body),
        Endpoint::Responses => responses::from_responses(body),
        Endpoint::Chat
        | Endpoint::Completions
        | Endpoint::Generate
        | Endpoint::Tokens
        | Endpoint::Embeddings
        | Endpoint::Other => {
            let is_read = |key: &str| key == "messages" || key == "thinking" || CHAT_OPTIONS.contains(&key);
            body.retain(|key, value| !value.is_null() && is_read(key));
            body.remove("continue_final_message");
            Some(Value::Object(std::mem::take(body)))
        }
    }
}
