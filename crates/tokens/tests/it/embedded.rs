//! Tests the embedded tokenizer, which demos and simulated engines use.

use cairn_testkit::assert_contains;
use cairn_tokens::{ChatRequest, ModelTokens, Pipeline, PromptEnd};
use serde_json::json;

#[test]
fn embedded_tokenizer_uses_fast_encoder() {
    let tokens = ModelTokens::embedded().unwrap();
    assert_eq!(tokens.pipeline(), Pipeline::Fast);
    assert_eq!(tokens.vocab_size(), 4096);
}

#[test]
fn decoding_restores_the_text() {
    let tokens = ModelTokens::embedded().unwrap();
    for text in [
        "Hello, world!",
        "caf\u{e9} \u{4f60}\u{597d} \u{1f642} x\u{d7}y",
        "  a\n\n b\t c ",
        "",
    ] {
        let ids = tokens.encode_prompt(text, false).unwrap();
        assert_eq!(tokens.decode(&ids, true).unwrap(), text);
    }
}

#[test]
fn bos_token_is_added_exactly_once() {
    let tokens = ModelTokens::embedded().unwrap();
    let bos = tokens.bos_id().unwrap();
    let count = |ids: &[u32]| ids.iter().filter(|id| **id == bos).count();
    let ids = tokens.encode_prompt("Say hi", true).unwrap();
    assert_eq!((ids[0], count(&ids)), (bos, 1));
    assert_eq!(count(&tokens.encode_prompt("Say hi", false).unwrap()), 0);
    let body = json!({"messages": [{"role": "user", "content": "Say hi"}]});
    let prompt = tokens.encode_chat(&ChatRequest::from_body(&body).unwrap()).unwrap();
    assert_eq!(
        (prompt.ids[0], count(&prompt.ids), prompt.end),
        (bos, 1, PromptEnd::Whole)
    );
    assert_eq!(
        tokens.decode(&prompt.ids, false).unwrap(),
        "<|startoftext|><|im_start|>user\nSay hi<|im_end|>\n<|im_start|>assistant\n"
    );
}

#[test]
fn embedded_template_renders_tools_calls_and_results() {
    let tokens = ModelTokens::embedded().unwrap();
    let body = json!({
        "messages": [
            {"role": "system", "content": "Be brief."},
            {"role": "user", "content": "Weather?"},
            {"role": "assistant", "content": null, "tool_calls": [
                {"id": "c1", "type": "function", "function": {"name": "weather", "arguments": "{\"city\": \"Z\u{fc}rich\"}"}}]},
            {"role": "tool", "tool_call_id": "c1", "content": [{"type": "text", "text": "rain"}]},
        ],
        "tools": [{"type": "function", "function": {"name": "weather", "parameters": {"type": "object"}}}],
    });
    let text = tokens
        .render_chat(&ChatRequest::from_body(&body).unwrap())
        .unwrap()
        .text;
    assert_contains!(
        text,
        "{\"name\": \"weather\", \"arguments\": {\"city\": \"Z\u{fc}rich\"}}"
    );
    assert!(text.contains("<tool_response>\nrain\n</tool_response>"), "{text}");
    assert_contains!(
        text,
        "{\"type\": \"function\", \"function\": {\"name\": \"weather\", \"description\": null,"
    );
}
