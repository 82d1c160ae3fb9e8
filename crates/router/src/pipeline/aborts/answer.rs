//! The response to a request that was aborted before any output, in an engine's format.

use http::StatusCode;
use serde_json::{Value, json};

use crate::api::Endpoint;
use crate::body::{ScannedBody, lax};
use crate::error::ApiError;
use crate::metrics::exits::Left;

const MESSAGE: &str = "the request was aborted before it began";

/// Most answers in one response.
const ANSWERS_MAX: u64 = 4_096;

/// Trainers repeat a request after an error, so the response has status 200 in the APIs that can express an abort.
pub(crate) fn aborted(endpoint: Endpoint, body: &ScannedBody) -> ApiError {
    let is_streamed = lax::flag(body.value("stream").to_string().as_bytes()) == Some(true);
    let (status, text) = match answer(endpoint, body, is_streamed) {
        None => (StatusCode::CONFLICT, MESSAGE.to_owned()),
        Some(answer) if is_streamed => {
            let events = answer.as_array().map_or(std::slice::from_ref(&answer), Vec::as_slice);
            (
                StatusCode::OK,
                events
                    .iter()
                    .map(|event| format!("data: {event}\n\n"))
                    .collect::<String>()
                    + "data: [DONE]\n\n",
            )
        }
        Some(answer) => (StatusCode::OK, answer.to_string()),
    };
    ApiError {
        left: Some(Left::Aborted),
        ..ApiError::new(status, "invalid_request_error", "aborted", text)
    }
}

fn answer(endpoint: Endpoint, body: &ScannedBody, is_streamed: bool) -> Option<Value> {
    let batch = |key| {
        body.value(key)
            .as_array()
            .filter(|all| !all.iter().any(Value::is_number))
            .map(Vec::len)
    };
    let prompts = ["input_ids", "text", "prompt"].into_iter().find_map(batch);
    let samples = body.value("n").as_u64().or(body.value("sampling_params")["n"].as_u64());
    let count = samples
        .unwrap_or(1)
        .saturating_mul(prompts.unwrap_or(1) as u64)
        .clamp(1, ANSWERS_MAX);
    let own_id = |key| Some(body.value(key)).filter(|id| id.as_str().is_some_and(|id| id.len() <= 256));
    let id = own_id("rid")
        .or(own_id("request_id"))
        .unwrap_or_else(|| uuid::Uuid::new_v4().simple().to_string().into());
    let meta = json!({
        "id": id, "finish_reason": {"type": "abort", "message": MESSAGE},
        "prompt_tokens": 0, "completion_tokens": 0, "cached_tokens": 0, "output_token_logprobs": [],
    });
    let message = json!({"role": "assistant", "content": ""});
    let (object, mut choice) = match endpoint {
        Endpoint::Generate => {
            let one = |index| json!({"index": index, "text": "", "output_ids": [], "meta_info": meta});
            return Some(if prompts.is_some() || count > 1 {
                (0..count).map(one).collect()
            } else {
                one(0)
            });
        }
        Endpoint::Chat if is_streamed => ("chat.completion.chunk", json!({"delta": message})),
        Endpoint::Chat => ("chat.completion", json!({"message": message, "meta_info": meta})),
        Endpoint::Completions | Endpoint::Tokens => ("text_completion", json!({"text": ""})),
        Endpoint::Responses | Endpoint::Messages | Endpoint::Embeddings | Endpoint::Other => return None,
    };
    (choice["finish_reason"], choice["token_ids"], choice["logprobs"]) = (json!("abort"), json!([]), Value::Null);
    let choices: Value = (0..count)
        .map(|index| {
            choice["index"] = index.into();
            choice.clone()
        })
        .collect();
    Some(json!({
        "id": id, "request_id": id, "object": object, "created": crate::runtime::now_ms() / 1_000, "model": body.value("model"),
        "choices": choices, "usage": {"prompt_tokens": 0, "completion_tokens": 0, "total_tokens": 0},
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_to_aborted_requests_are_golden() {
        let body = ScannedBody::new(r#"{"model":"m","rid":"own"}"#.into()).unwrap();
        let mut text = String::new();
        for endpoint in Endpoint::named() {
            for is_streamed in [false, true] {
                let mut answer = answer(endpoint, &body, is_streamed).unwrap_or_default();
                if let Some(created) = answer.get_mut("created") {
                    *created = 0.into();
                }
                text += &format!("{endpoint:?}, streamed {is_streamed}\n  {answer}\n");
            }
        }
        cairn_testkit::golden("tests/golden/aborted.txt", text);
    }
}
