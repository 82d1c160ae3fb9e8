//! Finds errors and aborts in responses with status 200. Engines send that status before knowing whether a request can
//! be served.

use bytes::Bytes;
use cairn_routing::Cause;
use memchr::memmem;
use serde_json::{Value, json};

use super::marks::Marks;
use crate::error::ApiError;

/// Parts of the messages with which engines reject a request that is too long.
const TOO_LONG: [&str; 4] = ["context length", "model length", "max_model_len", "too long"];
/// Parts of the messages with which SGLang ends requests for lack of capacity. At `/v1/responses`, nothing else says
/// so.
const OVERLOADED: [&str; 3] = ["queue is full", "higher priority request", "waiting timeout"];
/// TGI's error events always have status 422. But the request isn't at fault if the message begins like this.
const OTHER_STATUS_OF_TGI: [(&str, u64); 4] = [
    ("Model is overloaded", 429),
    ("Request failed during generation", 500),
    ("Incomplete generation", 500),
    ("Stream event serialization error", 500),
];
/// Parts of Envoy's own responses if nothing was sent to the engine.
const NOT_CONNECTED: [&str; 3] = ["connection failure", "connection timeout", "no healthy upstream"];

/// An error or an abort.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Fault {
    /// The status that the error would have had before the head was sent.
    pub status: u16,
    /// The body that the error would have had; `None` if only the finish reason shows the fault.
    pub body: Option<Bytes>,
}

impl Fault {
    /// An abort, which has the status of a success.
    pub(crate) const ABORT: Self = Self {
        status: 200,
        body: None,
    };

    /// The error that takes the place of an early end which only the finish reason shows. SDKs raise nothing for that.
    pub(crate) fn unfinished() -> Self {
        let message = "the engine ended the request before the end of the response; retry the request";
        let error = ApiError::bad_gateway("engine_aborted", message);
        Self {
            status: error.status.as_u16(),
            body: Some(error.json().into()),
        }
    }

    /// The fault that a finish reason or the status of a response stands for.
    pub(super) fn of_reason(reason: &[u8]) -> Option<Self> {
        match reason {
            b"abort" | b"cancelled" => Some(Self::ABORT),
            b"error" | b"failed" => Some(Self {
                status: 500,
                body: None,
            }),
            _ => None,
        }
    }

    /// The fault in an event or in a whole response.
    pub(crate) fn find(json: &[u8]) -> Option<Self> {
        let value: Value = Marks::of(json).fault.then(|| serde_json::from_slice(json).ok())??;
        let Some(error) = error_in(&value) else {
            return early_end(&value);
        };
        let message = error["message"].as_str().unwrap_or_default();
        let of_tgi = error["http_status_code"].as_u64().map(|status| {
            let other = OTHER_STATUS_OF_TGI.iter().find(|(start, _)| message.starts_with(start));
            other.map_or(status, |(_, status)| *status)
        });
        let code = error["code"].as_u64().or(error["status_code"].as_u64()).or(of_tgi);
        let status = match (code, error["type"].as_str().unwrap_or_default()) {
            (Some(code @ 400..600), _) => code as u16,
            (_, "overloaded_error" | "ServiceUnavailableError") => 503,
            (_, "rate_limit_error") => 429,
            (_, "invalid_request_error" | "BadRequestError") => 400,
            _ if OVERLOADED.iter().any(|part| message.contains(part)) => 503,
            _ => 500,
        };
        let body = match value["error"].is_null() {
            true => json!({ "error": error }).to_string().into(),
            false => Bytes::copy_from_slice(json),
        };
        Some(Self {
            status,
            body: Some(body),
        })
    }
}

/// The error in a body or an event of any API: an object, or the message alone.
pub(super) fn error_in(value: &Value) -> Option<&Value> {
    let abort = &value["meta_info"]["finish_reason"];
    let mut errors = [&value["error"], &value["response"]["error"]].into_iter();
    let nested = errors.find(|error| match error {
        Value::Object(members) => !members.is_empty(),
        Value::String(text) => !text.is_empty(),
        _ => false,
    });
    let flat = (value["object"] == "error" || value["type"] == "error").then_some(value);
    nested.or(flat).or(abort["status_code"].is_number().then_some(abort))
}

fn early_end(value: &Value) -> Option<Fault> {
    // SGLang answers a batch with a list.
    if let Some(batch) = value.as_array() {
        return batch.iter().find_map(early_end);
    }
    let choices = value["choices"].as_array().into_iter().flatten();
    let others = [
        &value["meta_info"]["finish_reason"]["type"],
        &value["delta"]["stop_reason"],
        &value["stop_reason"],
        &value["response"]["status"],
        &value["status"],
    ];
    let mut reasons = choices.map(|choice| &choice["finish_reason"]).chain(others);
    reasons.find_map(|reason| Fault::of_reason(reason.as_str()?.as_bytes()))
}

/// The cause that an error's body gives in addition to the status.
pub(super) fn cause_in(body: &[u8]) -> Option<Cause> {
    let says = |part: &&str| memmem::find(body, part.as_bytes()).is_some();
    // An engine's own message may quote any host that a client has named.
    let is_of_envoy = body.starts_with(b"upstream connect error") || body.starts_with(b"no healthy upstream");
    if is_of_envoy && NOT_CONNECTED.iter().any(says) {
        Some(Cause::NoConnection)
    } else if says(&"Generation is paused") {
        Some(Cause::Pause)
    } else if says(&"\"message\":\"503: ") {
        // SGLang's `/v1/responses` turns every error into status 400.
        Some(Cause::Overload)
    } else {
        TOO_LONG.iter().any(says).then_some(Cause::TooLong)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_event_of_tgi_says_whose_fault_it_is() {
        for (message, status) in [
            ("Input validation error: `inputs` must have less than 1024 tokens", 422),
            ("Template error: syntax error", 422),
            ("Model is overloaded", 429),
            ("Request failed during generation: CUDA out of memory", 500),
        ] {
            let event = json!({"error": {"message": message, "http_status_code": 422}}).to_string();
            assert_eq!(Fault::find(event.as_bytes()).unwrap().status, status, "{event}");
        }
    }
}
