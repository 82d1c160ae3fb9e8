//! Limits the length of the names in a request. The router hashes, copies or looks up a name for each prompt, pool or attempt.

use http::HeaderMap;
use serde_json::Value;

use crate::body::{ScannedBody, tree};
use crate::error::ApiError;

/// Longest name in bytes: twice the longest name of a model that engines may list.
const NAME_BYTES_MAX: usize = 1_024;

/// The members of a body that have a name, or a name for each prompt.
const MEMBERS: [&str; 11] = [
    "model",
    "lora_path",
    "cache_salt",
    "extra_key",
    "prompt_cache_key",
    "service_tier",
    "session_id",
    "routing_key",
    "rid",
    "request_id",
    "previous_response_id",
];

/// The headers that have a name.
const HEADERS: [&str; 12] = [
    "x-amzn-sagemaker-adapter-identifier",
    "x-session-id",
    "session-id",
    "x-claude-code-session-id",
    "x-dynamo-session-id",
    "x-smg-routing-key",
    "x-sgl-routing-key",
    "x-cairn-class",
    "x-llm-d-inference-objective",
    "x-gateway-inference-objective",
    "x-llm-d-inference-fairness-id",
    "x-gateway-inference-fairness-id",
];

/// Fails if a name is too long. All duplicates of a member or header count.
pub(crate) fn check(headers: &HeaderMap, body: &ScannedBody) -> Result<(), ApiError> {
    for (name, value) in headers {
        if value.len() > NAME_BYTES_MAX && HEADERS.contains(&name.as_str()) {
            return Err(too_long(name.as_str()));
        }
    }
    for member in body.members() {
        if member.value.len() > NAME_BYTES_MAX
            && let Some(key) = MEMBERS.into_iter().find(|key| *key == member.key)
            && tree(&body.strict()[member.value]).is_some_and(|value| has_long_name(&value))
        {
            return Err(too_long(key).at(key));
        }
    }
    Ok(())
}

/// The parser limits the depth of the recursion.
fn has_long_name(value: &Value) -> bool {
    match value {
        Value::String(name) => name.len() > NAME_BYTES_MAX,
        Value::Array(names) => names.iter().any(has_long_name),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => false,
    }
}

fn too_long(place: &str) -> ApiError {
    let message = format!("`{place}` has a name of more than {NAME_BYTES_MAX} bytes; send a shorter one");
    ApiError::invalid("invalid_value", message)
}
