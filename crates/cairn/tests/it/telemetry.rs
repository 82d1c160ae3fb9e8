//! The telemetry of single roles: traces, access log lines, reports, and no secrets in any output.

mod exports;
mod peer_fetch;
mod reports;
mod sampling;
mod secrets;
mod split_request;
mod targets;

use serde_json::{Value, json};

pub fn chat(text: &str, stream: bool) -> Value {
    json!({"model": "cairn-demo", "max_tokens": 4, "stream": stream, "messages": [{"role": "user", "content": text}]})
}
