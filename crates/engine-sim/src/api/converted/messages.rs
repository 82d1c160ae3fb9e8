//! Responses in the format of Anthropic's Messages API.

use http::StatusCode;
use serde_json::{Value, json};

use super::Progress;
use crate::api::generate::Generation;
use crate::http::ApiError;

pub(super) fn whole(generation: &Generation, text: &str) -> Value {
    let mut message = empty(generation);
    message["content"] = json!([{"type": "text", "text": text}]);
    message["stop_reason"] = stop_reason(generation).into();
    message["usage"] = usage(generation);
    message
}

pub(super) fn events(generation: &Generation, progress: Progress<'_>) -> Vec<Value> {
    match progress {
        Progress::Accepted => Vec::new(),
        Progress::Opened => vec![
            json!({"type": "message_start", "message": empty(generation)}),
            json!({"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}}),
        ],
        Progress::Text(text) => {
            vec![json!({"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": text}})]
        }
        Progress::Ended(_) => vec![
            json!({"type": "content_block_stop", "index": 0}),
            json!({"type": "message_delta", "delta": {"stop_reason": stop_reason(generation)}, "usage": usage(generation)}),
            json!({"type": "message_stop"}),
        ],
    }
}

/// The body of an error, or its event.
pub(crate) fn error(error: &ApiError) -> Value {
    let kind = match error.status {
        StatusCode::UNAUTHORIZED => "authentication_error",
        StatusCode::NOT_FOUND => "not_found_error",
        status if status.is_client_error() => "invalid_request_error",
        _ => "api_error",
    };
    json!({"type": "error", "error": {"type": kind, "message": error.message}})
}

fn empty(generation: &Generation) -> Value {
    json!({
        "id": generation.id, "type": "message", "role": "assistant", "content": [], "model": generation.params.model,
        "stop_reason": null, "stop_sequence": null, "usage": {"input_tokens": generation.prompts[0].len(), "output_tokens": 0},
    })
}

fn stop_reason(generation: &Generation) -> &'static str {
    if generation.has_reached_limit() {
        "max_tokens"
    } else {
        "end_turn"
    }
}

/// `input_tokens` doesn't include the cached tokens here.
fn usage(generation: &Generation) -> Value {
    let cached = generation.reported_cached();
    let computed = (generation.prompts[0].len() as u64).saturating_sub(cached.unwrap_or(0));
    let mut usage = json!({"input_tokens": computed, "output_tokens": generation.choices[0].tokens.len()});
    if let Some(cached) = cached {
        usage["cache_read_input_tokens"] = cached.into();
    }
    usage
}
