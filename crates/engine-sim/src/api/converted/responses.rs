//! Responses in the format of OpenAI's Responses API.

use serde_json::{Value, json};

use super::Progress;
use crate::api::generate::Generation;

pub(super) fn whole(generation: &Generation, text: &str) -> Value {
    let mut response = in_progress(generation);
    response["status"] = "completed".into();
    if generation.has_reached_limit() {
        response["status"] = "incomplete".into();
        response["incomplete_details"] = json!({"reason": "max_output_tokens"});
    }
    response["output"] = json!([item(generation, Some(text))]);

    let (input, output) = (generation.prompts[0].len(), generation.choices[0].tokens.len());
    response["usage"] = json!({
        "input_tokens": input, "input_tokens_details": {"cached_tokens": generation.reported_cached().unwrap_or(0)},
        "output_tokens": output, "output_tokens_details": {"reasoning_tokens": 0}, "total_tokens": input + output,
    });
    response
}

pub(super) fn events(generation: &Generation, progress: Progress<'_>) -> Vec<Value> {
    let of_response = |kind: &str, response: Value| json!({"type": kind, "response": response});
    let of_item = |kind: &str, text| json!({"type": kind, "output_index": 0, "item": item(generation, text)});
    let of_part = |kind: &str, key: &str, value: Value| json!({"type": kind, "item_id": item_id(generation), "output_index": 0, "content_index": 0, key: value});
    match progress {
        Progress::Accepted => ["response.created", "response.in_progress"]
            .map(|kind| of_response(kind, in_progress(generation)))
            .into(),
        Progress::Opened => vec![
            of_item("response.output_item.added", None),
            of_part("response.content_part.added", "part", part("")),
        ],
        Progress::Text(text) => vec![of_part("response.output_text.delta", "delta", text.into())],
        Progress::Ended(text) => vec![
            of_part("response.output_text.done", "text", text.into()),
            of_part("response.content_part.done", "part", part(text)),
            of_item("response.output_item.done", Some(text)),
            of_response("response.completed", whole(generation, text)),
        ],
    }
}

fn in_progress(generation: &Generation) -> Value {
    json!({
        "id": generation.id, "object": "response", "created_at": generation.created, "model": generation.params.model,
        "status": "in_progress", "incomplete_details": null, "output": [], "usage": null,
        "parallel_tool_calls": true, "tool_choice": "auto", "tools": [],
    })
}

/// The one message of the output; `text` is `None` until its end.
fn item(generation: &Generation, text: Option<&str>) -> Value {
    json!({
        "id": item_id(generation), "type": "message", "role": "assistant",
        "status": text.map_or("in_progress", |_| "completed"), "content": Vec::from_iter(text.map(part)),
    })
}

fn item_id(generation: &Generation) -> String {
    format!("msg_{:x}", generation.choices[0].engine_request)
}

fn part(text: &str) -> Value {
    json!({"type": "output_text", "text": text, "annotations": []})
}
