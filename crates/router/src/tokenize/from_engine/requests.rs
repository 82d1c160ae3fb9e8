//! The requests that return the token ids of a prompt.

use cairn_index::EngineType;
use serde_json::{Map, Value, json};

use crate::fleet::engines::Engine;
use crate::fleet::pool::Pool;
use crate::tokenize::EncodeInput;

/// vLLM's endpoint that renders a chat exactly as it does for a completion (`--enable-scale-out`).
pub(super) const RENDER_PATH: &str = "/v1/chat/completions/render";

/// The bodies of the requests that return the ids of one prompt, each `None` if it can't.
#[derive(Default)]
pub(crate) struct Question {
    /// For [`RENDER_PATH`].
    pub render: Option<String>,
    /// For `/tokenize`.
    pub tokenize: Option<String>,
}

/// One question for each prompt of an input.
pub(crate) fn questions(pool: &Pool, engine: &Engine, input: &EncodeInput) -> Vec<Question> {
    let model = engine
        .model()
        .unwrap_or_else(|| pool.models.first().unwrap_or(&pool.name).clone());
    let chat = match input {
        EncodeInput::Texts { texts, add_special } => {
            let question = |text| Question {
                render: None,
                tokenize: Some(json!({"model": model, "prompt": text, "add_special_tokens": add_special}).to_string()),
            };
            return texts.iter().map(question).collect();
        }
        EncodeInput::PlainChat(turns) => {
            let turns = turns.messages();
            let messages = turns.iter().map(|m| json!({"role": m.role, "content": m.content}));
            Map::from_iter([("messages".to_string(), messages.collect())])
        }
        EncodeInput::Chat(chat) => chat.as_object().cloned().unwrap_or_default(),
    };
    let with_model = |mut chat: Map<String, Value>| {
        chat.insert("model".into(), json!(model));
        Value::Object(chat).to_string()
    };
    vec![match engine.engine_type() {
        EngineType::Vllm => Question {
            tokenize: vllm_tokenize(&chat).map(with_model),
            render: Some(with_model(chat)),
        },
        EngineType::Sglang => Question {
            render: None,
            tokenize: Some(with_model(sglang_tokenize(chat))),
        },
    }]
}

/// The body for vLLM's `/tokenize`, which has fewer fields than a completion. What a completion passes to the template
/// from other fields is passed as the template's arguments instead. `None` if a field has no counterpart.
fn vllm_tokenize(chat: &Map<String, Value>) -> Option<Map<String, Value>> {
    const SAME: [&str; 6] = [
        "messages",
        "tools",
        "add_generation_prompt",
        "continue_final_message",
        "add_special_tokens",
        "chat_template",
    ];
    let set = |name: &str| chat.get(name).filter(|value| !value.is_null());
    // Whether the model sees the tools then depends on a flag of the engine.
    let hides_tools = set("tools").is_some() && set("tool_choice").is_some_and(|choice| choice == "none");
    if hides_tools || set("truncate_prompt_tokens").is_some() {
        return None;
    }
    let same = SAME
        .iter()
        .filter_map(|name| Some(((*name).to_string(), set(name)?.clone())));
    let mut body: Map<String, Value> = same.collect();
    let mut arguments = set("chat_template_kwargs")
        .and_then(Value::as_object)
        .cloned()
        .unwrap_or_default();
    if let Some(documents) = set("documents") {
        arguments.insert("documents".into(), documents.clone());
    }
    if let Some(effort) = set("reasoning_effort") {
        let thinks = json!(effort != "none");
        arguments.entry("enable_thinking").or_insert(thinks);
        arguments.insert("reasoning_effort".into(), effort.clone());
    }
    if !arguments.is_empty() {
        body.insert("chat_template_kwargs".into(), Value::Object(arguments));
    }
    Some(body)
}

/// The body for SGLang's `/tokenize`. It renders a chat as a completion does, unless it gets options that a completion
/// ignores.
fn sglang_tokenize(mut chat: Map<String, Value>) -> Map<String, Value> {
    for ignored in ["add_generation_prompt", "add_special_tokens"] {
        chat.remove(ignored);
    }
    chat
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(value: Value) -> Map<String, Value> {
        value.as_object().cloned().unwrap()
    }

    #[test]
    fn options_become_arguments_of_the_template() {
        let chat = json!({"messages": [], "documents": [{"text": "d"}], "reasoning_effort": "none",
            "chat_template_kwargs": {"a": 1}, "tool_choice": "auto"});
        let want = json!({"messages": [], "chat_template_kwargs":
            {"a": 1, "documents": [{"text": "d"}], "enable_thinking": false, "reasoning_effort": "none"}});
        assert_eq!(vllm_tokenize(&object(chat)), Some(object(want)));
        for unclear in [
            json!({"truncate_prompt_tokens": 5}),
            json!({"tools": [{}], "tool_choice": "none"}),
        ] {
            assert_eq!(vllm_tokenize(&object(unclear)), None);
        }
        let chat = json!({"messages": [], "add_generation_prompt": false, "tool_choice": "none"});
        let want = json!({"messages": [], "tool_choice": "none"});
        assert_eq!(sglang_tokenize(object(chat)), object(want));
    }
}
