//! Errors as events, for a client that has status 200 already, in the shape of each API.

use bytes::Bytes;
use http::StatusCode;
use serde_json::{Value, json};

use super::fault::error_in;
use crate::api::StreamFormat;
use crate::error::anthropic_type;

/// The event for an error with this status and body. The event keeps the type, the message and the parameter. `number`
/// is the event's place in a stream of `/v1/responses`.
pub(crate) fn error_event(format: StreamFormat, number: u64, status: StatusCode, body: &[u8]) -> Bytes {
    let whole: Value = serde_json::from_slice(body).unwrap_or_default();
    let found = error_in(&whole).unwrap_or(&whole["detail"]);
    let mut error = json!({"type": anthropic_type(status, ""), "param": null, "code": status.as_u16()});
    for (key, value) in found.as_object().into_iter().flatten() {
        error[key] = value.clone();
    }
    if !error["message"].is_string() {
        let text = String::from_utf8_lossy(body);
        let whole = || format!("the engine answered with status {}: {text}", status.as_u16());
        error["message"] = found.as_str().map_or_else(whole, str::to_owned).into();
    }
    Bytes::from(match format {
        StreamFormat::Chunks | StreamFormat::Unknown => format!("data: {}\n\n", json!({ "error": error })),
        StreamFormat::Messages => {
            error["type"] = anthropic_type(status, error["type"].as_str().unwrap_or_default()).into();
            format!("event: error\ndata: {}\n\n", json!({"type": "error", "error": error}))
        }
        StreamFormat::Responses => {
            let code = error["code"].as_str().or(error["type"].as_str());
            // The API has the members at the top. OpenAI's SDKs raise an exception only if there is `error`.
            let event = json!({"type": "error", "code": code, "message": error["message"], "param": error["param"],
                "sequence_number": number, "error": error});
            format!("event: error\ndata: {event}\n\n")
        }
    })
}
