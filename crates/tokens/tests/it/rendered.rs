//! Tests that renderings match the output of vLLM 0.32 for the same chats, recorded with `tests/real/test_tokens.py`.

use cairn_tokens::{ChatRequest, LoadOptions, ModelTokens, WallClock};
use serde_json::Value;
use std::path::Path;
use std::sync::Arc;

/// Minimum number of chats; fewer mean that the recording is incomplete.
const CHATS_MIN: usize = 100;
const TEMPLATES: usize = 6;

#[test]
fn renderings_match_recorded_vllm_renderings() {
    let mut lines = include_str!("../rendered.jsonl")
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let head = lines.next().unwrap();
    let day: chrono::NaiveDate = head["recorded_on"].as_str().unwrap().parse().unwrap();
    let now = day.and_hms_opt(12, 0, 0).unwrap();
    let options = LoadOptions {
        clock: WallClock(Arc::new(move || now)),
        ..LoadOptions::default()
    };
    let tokens = ModelTokens::embedded_with(options).unwrap();
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/real/templates");
    let mut seen = std::collections::HashSet::new();
    let mut chats = 0;
    for recorded in lines {
        let name = recorded["template"].as_str().unwrap().to_owned();
        let template = std::fs::read_to_string(folder.join(format!("{name}.jinja"))).unwrap();
        let request = ChatRequest::from_body(&recorded["body"]).unwrap();
        let text = tokens.render_chat_with(&template, &request).unwrap().text;
        // If the request asks for special tokens, the engine adds one more at the start.
        let special = if request.add_special_tokens {
            "<|startoftext|>"
        } else {
            ""
        };
        assert_eq!(
            format!("{special}{text}"),
            recorded["text"].as_str().unwrap(),
            "{name}: {}",
            recorded["body"]
        );
        seen.insert(name);
        chats += 1;
    }
    assert!(chats >= CHATS_MIN && seen.len() == TEMPLATES, "{chats} chats, {seen:?}");
}
