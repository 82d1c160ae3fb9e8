//! JSON bodies of client requests: the fields that routing reads, and the edits for engines.
#![no_main]

use bytes::Bytes;
use cairn_fuzz::{choice, memory_for, within};
use cairn_router::testing::{edited_body, request_fields, strict_body};
use libfuzzer_sys::fuzz_target;
use serde_json::{Map, Value};

const ENDPOINTS: [&str; 6] = ["chat", "completions", "responses", "messages", "generate", "other"];

fuzz_target!(|data: &[u8]| {
    let (which, rest) = choice(data);
    let body = Bytes::copy_from_slice(rest);
    let fields = within(memory_for(data), || {
        request_fields(ENDPOINTS[which % ENDPOINTS.len()], &body)
    });
    if fields.is_err() {
        return;
    }
    if let Ok(edited) = edited_body(&body, "m", which >= 128) {
        let strict = strict_body(&edited).expect("an edited body is valid");
        let edited: Map<String, Value> = serde_json::from_slice(&strict).expect("serde_json reads a strict text");
        assert_eq!(edited["model"], "m");
    }
});
