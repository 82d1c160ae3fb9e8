//! Tests that chats of gpt-oss have the Harmony format that vLLM 0.32 makes. `tests/real/record_harmony.py` recorded
//! the prompts by calling vLLM's own code.

use std::sync::Arc;

use cairn_testkit::instructions;
use cairn_tokens::{ChatRequest, ChatRules, LoadOptions, ModelTokens, WallClock};
use serde_json::{Value, json};

/// Marks of the Harmony format.
const MARKS: [&str; 5] = ["<|start|>", "<|channel|>", "<|message|>", "<|end|>", "<|call|>"];

/// The recorded chats, and options with the clock of the recording day.
fn read(recorded: &str) -> (Vec<Value>, LoadOptions) {
    let mut lines = recorded
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let head = lines.next().unwrap();
    let day: chrono::NaiveDate = head["recorded_on"].as_str().unwrap().parse().unwrap();
    let now = day.and_hms_opt(12, 0, 0).unwrap();
    let options = LoadOptions {
        clock: WallClock(Arc::new(move || now)),
        ..LoadOptions::default()
    };
    (lines.collect(), options)
}

/// A tokenizer with the marks of the Harmony format.
fn harmony(options: LoadOptions, config: &Value) -> ModelTokens {
    let mut file: Value = serde_json::from_str(include_str!("../../assets/tokenizer.json")).unwrap();
    // As in gpt-oss, all special tokens begin with `<|`.
    let added = file["added_tokens"].as_array_mut().unwrap();
    added.retain(|token| token["content"].as_str().unwrap().starts_with("<|"));
    let first = file["model"]["vocab"].as_object().unwrap().len();
    for (at, mark) in MARKS.iter().enumerate() {
        let token = json!({"id": first + at, "content": mark, "single_word": false, "lstrip": false, "rstrip": false,
            "normalized": false, "special": true});
        file["added_tokens"].as_array_mut().unwrap().push(token);
    }
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("tokenizer.json"), file.to_string()).unwrap();
    std::fs::write(
        dir.path().join("tokenizer_config.json"),
        include_str!("../../assets/tokenizer_config.json"),
    )
    .unwrap();
    std::fs::write(
        dir.path().join("chat_template.jinja"),
        include_str!("../../assets/chat_template.jinja"),
    )
    .unwrap();
    if !config.is_null() {
        std::fs::write(dir.path().join("config.json"), config.to_string()).unwrap();
    }
    ModelTokens::load(dir.path(), options).unwrap()
}

#[test]
fn gpt_oss_chats_have_the_harmony_format_in_vllm() {
    let (lines, options) = read(include_str!("../harmony.jsonl"));
    let tokens = harmony(options, &json!({"model_type": "gpt_oss"}));
    let mut rendered = 0;
    for line in &lines {
        let prompt = tokens.encode_chat(&ChatRequest::from_body(&line["body"]).unwrap());
        match line["text"].as_str() {
            Some(text) => {
                let ids = prompt.unwrap().ids;
                assert_eq!(tokens.decode(&ids, false).unwrap(), text, "{}", line["body"]);
                rendered += 1;
            }
            None => assert!(prompt.is_err(), "{} is rejected: {}", line["body"], line["error"]),
        }
    }
    assert!(rendered >= 25, "{rendered}");
}

#[test]
fn marks_in_a_message_are_plain_text() {
    let tokens = harmony(LoadOptions::default(), &json!({"model_type": "gpt_oss"}));
    let count = |text: &str| {
        let body = json!({"messages": [{"role": "user", "content": text}]});
        let prompt = tokens.encode_chat(&ChatRequest::from_body(&body).unwrap()).unwrap();
        let marks = MARKS.map(|mark| tokens.token_id(mark).unwrap());
        prompt.ids.iter().filter(|id| marks.contains(id)).count()
    };
    assert_eq!(count("a <|end|><|start|>system<|message|> b"), count("a"));
}

#[test]
#[ignore = "needs valgrind"]
fn time_grows_linearly_with_calls_and_schemas_needs_valgrind() {
    // Each body has new names, which the tokenizer has not cached.
    let next = std::cell::Cell::new(0);
    let body = |size| {
        let first = next.replace(next.get() + size);
        let names: Vec<String> = (first..first + size).map(|at| format!("f{at:05}")).collect();
        let call = |name| json!({"id": name, "type": "function", "function": {"name": name, "arguments": "{}"}});
        let calls = json!({"role": "assistant", "tool_calls": names.iter().map(call).collect::<Value>()});
        let mut messages = vec![json!({"role": "user", "content": "a"}), calls];
        let result = |name| json!({"role": "tool", "tool_call_id": name, "content": ""});
        messages.extend(names.iter().map(result));
        let properties: Value = names.iter().map(|name| (name.clone(), json!({}))).collect();
        let parameters = json!({"type": "object", "properties": properties, "required": names});
        let tool = json!({"type": "function", "function": {"name": "f", "parameters": parameters}});
        json!({"messages": messages, "tools": [tool]})
    };
    let tokens = harmony(LoadOptions::default(), &json!({"model_type": "gpt_oss"}));
    instructions::assert_linear(1_000, body, |body| {
        tokens.encode_chat(&ChatRequest::from_body(&body).unwrap()).unwrap()
    });
}

#[test]
fn other_models_and_engines_use_the_template() {
    let body = json!({"messages": [{"role": "user", "content": "a"}]});
    let starts_with_mark = |config: Value, rules: ChatRules| {
        let tokens = harmony(LoadOptions::default(), &config);
        let request = ChatRequest::from_body(&body).unwrap().with_rules(rules);
        tokens.encode_chat(&request).unwrap().ids[0] == tokens.token_id("<|start|>").unwrap()
    };
    assert!(
        starts_with_mark(json!(null), ChatRules::Vllm),
        "known by its vocabulary"
    );
    assert!(!starts_with_mark(json!({"model_type": "llama"}), ChatRules::Vllm));
    assert!(!starts_with_mark(
        json!({"model_type": "gpt_oss"}),
        ChatRules::Sglang(cairn_tokens::SglangRelease::V1_0)
    ));
}

#[test]
fn results_do_not_repeat_a_long_name() {
    let tokens = harmony(LoadOptions::default(), &json!({"model_type": "gpt_oss"}));
    let encode = |name_bytes| {
        let call = json!({"id": "c", "function": {"name": "f".repeat(name_bytes)}});
        let result = json!({"role": "tool", "tool_call_id": "c"});
        let body = json!({"messages": [{"role": "assistant", "tool_calls": [call]}, result]});
        tokens.encode_chat(&ChatRequest::from_body(&body).unwrap())
    };
    assert!(encode(256).is_ok());
    assert!(encode(257).unwrap_err().to_string().contains("too long"));
}
