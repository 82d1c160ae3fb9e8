//! Chat templates in the files of models.
#![no_main]

use std::sync::LazyLock;

use cairn_tokens::{ChatRequest, LoadOptions, ModelTokens};
use libfuzzer_sys::fuzz_target;
use serde_json::{Value, json};

static MODEL: LazyLock<ModelTokens> = LazyLock::new(|| {
    let options = LoadOptions {
        template_fuel: 10_000,
        ..LoadOptions::default()
    };
    ModelTokens::embedded_with(options).expect("the embedded tokenizer")
});

static BODY: LazyLock<Value> = LazyLock::new(|| {
    json!({
        "messages": [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "hi \u{1f642}"}],
        "tools": [{"type": "function", "function": {"name": "f", "parameters": {"a": [1, 2.5, null]}}}],
    })
});

fuzz_target!(|data: &[u8]| {
    let Ok(template) = std::str::from_utf8(data) else {
        return;
    };
    let request = ChatRequest::from_body(&BODY).expect("a valid request");
    let _ = MODEL.render_chat_with(template, &request);
});
