//! Damaged chat requests and chat templates give an error or a text, never a panic, in limited memory.

use cairn_testkit::heap;

use cairn_testkit::damage::each_damaged;
use cairn_tokens::{ChatRequest, LoadOptions, ModelTokens};
use serde_json::json;
use std::path::Path;

#[test]
fn damaged_chats_give_an_error_or_token_ids() {
    let tokens = ModelTokens::embedded().unwrap();
    let tools = json!({
        "messages": [
            {"role": "system", "content": "x-anthropic-billing-header: 1\nBe brief."},
            {"role": "assistant", "content": null, "reasoning": "r", "tool_calls": [
                {"id": "c", "type": "function", "function": {"name": "f", "arguments": "{\"a\": [1, 2.5]}"}}]},
            {"role": "tool", "tool_call_id": "c", "content": [{"type": "text", "text": "\u{1f642}"}]},
        ],
        "tools": [{"type": "function", "function": {"name": "f", "parameters": {"type": "object"}}}],
        "tool_choice": "none", "reasoning_effort": "low", "documents": [{"title": "t"}],
    });
    let media = json!({
        "messages": [
            {"role": "developer", "content": "d"},
            {"role": "user", "content": [{"type": "text", "text": "\u{d7}"}, {"type": "image_url", "image_url": {"url": "x"}}]},
            {"role": "assistant", "content": "b "},
        ],
        "add_generation_prompt": false, "continue_final_message": true,
        "truncate_prompt_tokens": 3, "truncation_side": "right", "chat_template_kwargs": {"enable_thinking": false},
    });
    let (tools, media) = (tools.to_string(), media.to_string());
    let mut rendered = 0;
    each_damaged(&[tools.as_bytes(), media.as_bytes()], 4_000, |bytes| {
        let Ok(body) = serde_json::from_slice(bytes) else {
            return;
        };
        let Ok(request) = ChatRequest::from_body(&body) else {
            return;
        };
        let found = heap::within(4 << 20, || tokens.render_chat(&request));
        if let Ok(found) = found {
            assert!(found.known_bytes.is_none_or(|end| found.text.is_char_boundary(end)));
            tokens.encode_chat(&request).unwrap();
            rendered += 1;
        }
    });
    assert!(rendered > 100, "{rendered}");
}

#[test]
fn damaged_templates_give_an_error_or_a_text() {
    let options = LoadOptions {
        template_fuel: 100_000,
        ..LoadOptions::default()
    };
    let tokens = ModelTokens::embedded_with(options).unwrap();
    let body = json!({"messages": [{"role": "system", "content": "a"}, {"role": "user", "content": "\u{1f642}"}]});
    let render = |template: &str| {
        let request = ChatRequest::from_body(&body).unwrap();
        tokens
            .render_chat_with(template, &request)
            .map(|rendered| rendered.text)
    };
    // The percent sign belongs to one of the brackets only.
    assert!(render("{%}").is_err());
    assert!(render("{%}{% generation %}%}").is_err());
    assert_eq!(render("{%- generation -%} a {%- endgeneration %}").unwrap(), "a");
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/real/templates");
    let names = ["alternating", "flags", "headers", "lines", "macros", "namespaces"];
    let templates = names.map(|name| std::fs::read(folder.join(format!("{name}.jinja"))).unwrap());
    let mut rendered = 0;
    each_damaged(&templates.each_ref().map(Vec::as_slice), 300, |bytes| {
        rendered += u32::from(heap::within(64 << 20, || render(&String::from_utf8_lossy(bytes))).is_ok());
    });
    assert!(rendered > 100, "{rendered}");
}
