//! Ten times the chat or text takes about ten times the work.

use cairn_testkit::instructions::counting;
use cairn_tokens::{ChatRequest, ChatRules, LoadOptions, ModelTokens, SglangRelease, Shared};
use serde_json::{Value, json};

fn without_cache() -> ModelTokens {
    let options = LoadOptions {
        shared: Shared::new(0),
        ..LoadOptions::default()
    };
    ModelTokens::embedded_with(options).unwrap()
}

fn named(size: usize, value: &Value) -> Value {
    (0..size).map(|at| (format!("k{at:05}"), value.clone())).collect()
}

fn with_schema(schema: &Value) -> Value {
    let tool = json!({"type": "function", "function": {"name": "f", "parameters": schema}});
    json!({"messages": [{"role": "user", "content": "a"}], "tools": [tool]})
}

type Shape = fn(usize) -> Value;

const CHATS: [(&str, Shape); 6] = [
    ("messages", |size| {
        let roles = ["user", "developer", "assistant", "system"]
            .into_iter()
            .cycle()
            .take(size);
        json!({"messages": Vec::from_iter(roles.map(|role| json!({"role": role, "content": "some words"})))})
    }),
    ("parts", |size| {
        let part = json!({"type": "text", "text": "some words ".repeat(10)});
        json!({"messages": [{"role": "user", "content": vec![part; size]}]})
    }),
    ("calls", |size| {
        let call = json!({"id": "c", "function": {"name": "f", "arguments": "{\"a\":0.5}"}});
        json!({"messages": [{"role": "assistant", "content": [], "tool_calls": vec![call; size]}]})
    }),
    (
        "arguments of the template",
        |size| json!({"messages": [{"role": "user", "content": "a"}], "chat_template_kwargs": named(size, &json!(1))}),
    ),
    ("properties", |size| {
        with_schema(&json!({"properties": named(size, &json!({"type": "int32"}))}))
    }),
    ("nested definitions", |size| {
        let references = Vec::from_iter((0..size).map(|at| json!({"$ref": format!("#/$defs/k{at:05}")})));
        with_schema(&json!({"items": {"$defs": named(size, &json!({})), "anyOf": references}}))
    }),
];

#[test]
#[ignore = "needs valgrind"]
fn chats_are_rendered_in_linear_time_needs_valgrind() {
    counting(|counter| {
        let tokens = without_cache();
        for (name, chat) in CHATS {
            for rules in [ChatRules::Vllm, ChatRules::Sglang(SglangRelease::V1_0)] {
                counter.assert_tenfold(&format!("{name}, {rules:?}"), 150, chat, |chat| {
                    let request = ChatRequest::from_body(chat).unwrap().with_rules(rules);
                    tokens.render_chat(&request).unwrap()
                });
            }
        }
    });
}

#[test]
#[ignore = "needs valgrind"]
fn texts_are_encoded_in_linear_time_needs_valgrind() {
    counting(|counter| {
        let tokens = without_cache();
        for piece in [
            "a",
            "the",
            " ",
            "\n",
            " \n",
            "1",
            "!",
            "\u{4f60}",
            "\u{301}",
            "<|",
            "<|im_end|>",
            "a ",
        ] {
            let text = |size| piece.repeat(size);
            counter.assert_tenfold(&format!("{piece:?}"), 1_500, text, |text| {
                tokens.encode_prompt(text, false).unwrap()
            });
        }
    });
}
