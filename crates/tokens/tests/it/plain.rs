//! Tests that conversations of nothing but roles and texts render like any other request.

use cairn_tokens::{ChatRequest, ChatRules, LoadOptions, ModelTokens, PlainMessage, SglangRelease};
use proptest::prelude::*;
use serde_json::{Value, json};
use std::path::Path;

const RULES: [ChatRules; 3] = [
    ChatRules::Vllm,
    ChatRules::Sglang(SglangRelease::V0_5),
    ChatRules::Sglang(SglangRelease::V1_0),
];

fn with_template(source: &str) -> ModelTokens {
    ModelTokens::embedded_with(LoadOptions {
        chat_template: Some(source.to_owned()),
        ..LoadOptions::default()
    })
    .unwrap()
}

fn recorded(name: &str) -> ModelTokens {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/real/templates");
    with_template(&std::fs::read_to_string(folder.join(name)).unwrap())
}

fn plain<'a>(messages: &'a [(String, String)]) -> Vec<PlainMessage<'a>> {
    messages
        .iter()
        .map(|(role, content)| PlainMessage {
            role: role.into(),
            content: content.into(),
        })
        .collect()
}

/// Renders messages as a whole request and as a plain conversation; errors are returned as text.
fn both(
    tokens: &ModelTokens,
    rules: ChatRules,
    messages: &[(String, String)],
) -> (Result<String, String>, Result<String, String>) {
    let list: Vec<Value> = messages
        .iter()
        .map(|(role, content)| json!({"role": role, "content": content}))
        .collect();
    let body = json!({"messages": list});
    let request = ChatRequest::from_body(&body).unwrap().with_rules(rules);
    let request_text = tokens.render_chat(&request).map(|r| r.text).map_err(|e| e.to_string());
    let plain_text = tokens.render_plain(rules, &plain(messages)).map_err(|e| e.to_string());
    (request_text, plain_text)
}

fn pairs(messages: &[(&str, &str)]) -> Vec<(String, String)> {
    messages
        .iter()
        .map(|(r, c)| ((*r).to_owned(), (*c).to_owned()))
        .collect()
}

#[test]
fn special_messages_render_like_in_full_requests() {
    let tokens = ModelTokens::embedded().unwrap();
    for messages in [
        &[("developer", "Be brief."), ("user", "hi")][..],
        &[("system", "x-anthropic-billing-header: 1\nBe brief."), ("user", "hi")],
        &[("user", "\u{10FFFC}0\u{10FFFC}"), ("user", "hi")],
        &[("user\n", "a"), ("\u{10FFFC}1\u{10FFFC}", "b")],
        &[("", "a"), ("tool", "b")],
    ] {
        let messages = pairs(messages);
        for rules in RULES {
            let (request_text, plain_text) = both(&tokens, rules, &messages);
            assert_eq!(request_text, plain_text, "{rules:?}: {messages:?}");
        }
    }
    assert!(RULES.iter().all(|rules| tokens.render_plain(*rules, &[]).is_err()));
}

fn conversations() -> impl Strategy<Value = Vec<(String, String)>> {
    let role = prop_oneof![
        4 => Just("user"), 3 => Just("assistant"), 2 => Just("system"), 1 => Just("tool"), 1 => Just("developer"), 1 => Just("stop"),
    ];
    let text = prop_oneof![
        4 => "[ -~]{0,40}",
        2 => "\\PC{0,20}",
        1 => Just("</think>".to_owned()),
        1 => Just("<tool_response>x</tool_response>".to_owned()),
        1 => Just(" \n".to_owned()),
    ];
    prop::collection::vec((role.prop_map(str::to_owned), text), 1..6)
}

#[test]
fn random_plain_chats_render_like_requests() {
    let mut models = vec![ModelTokens::embedded().unwrap()];
    for name in ["alternating", "flags", "headers", "lines", "macros", "namespaces"] {
        models.push(recorded(&format!("{name}.jinja")));
    }
    let mut runner = proptest::test_runner::TestRunner::new(ProptestConfig::with_cases(400));
    runner
        .run(&conversations(), |messages| {
            for (tokens, rules) in models.iter().flat_map(|tokens| RULES.map(|rules| (tokens, rules))) {
                let (request_text, plain_text) = both(tokens, rules, &messages);
                prop_assert_eq!(request_text, plain_text);
            }
            Ok(())
        })
        .unwrap();
}
