//! The requests that return the token ids of a prompt.

use bytes::Bytes;
use cairn_facts::{ChatRoute, Routes};
use cairn_tokens::{ChatRequest, json_text};
use serde_json::{Map, Value, json};

use crate::api::{Conversation, Endpoint};
use crate::body::ScannedBody;
use crate::fleet::engines::Engine;
use crate::fleet::pool::Pool;
use crate::tokenize::{EncodeInput, Kind};

/// vLLM's endpoint that renders a chat exactly as for a completion (`--enable-scale-out`).
const RENDER_PATH: &str = "/v1/chat/completions/render";
/// The members that determine the prompt of an [`Original`].
const PROMPT_MEMBERS: [&str; 12] = [
    "system",
    "messages",
    "instructions",
    "input",
    "tools",
    "tool_choice",
    "thinking",
    "reasoning",
    "output_config",
    "text",
    "truncation",
    "chat_template_kwargs",
];

/// Paths and bodies of the requests that return the ids of one prompt, the most exact first.
pub(crate) type Question = Vec<(&'static str, String)>;

/// A body of `/v1/messages` or `/v1/responses`.
#[derive(Clone)]
pub(crate) struct Original {
    pub kind: Kind,
    body: Bytes,
}

impl Original {
    /// `None` for other endpoints.
    pub(crate) fn new(endpoint: Endpoint, body: &Bytes) -> Option<Self> {
        let kind = match endpoint.api().prompt.conversation()? {
            Conversation::Messages => Kind::Messages,
            Conversation::Responses => Kind::Responses,
        };
        let body = body.clone();
        Some(Self { kind, body })
    }

    /// vLLM's endpoint that renders the body (`--enable-scale-out`).
    pub(super) fn path(&self) -> &'static str {
        if self.kind == Kind::Messages {
            "/v1/messages/render"
        } else {
            "/v1/responses/render"
        }
    }

    /// The body for that endpoint; `None` if the prompt depends on something that one engine has stored.
    fn question(&self, model: &str) -> Option<(&'static str, String)> {
        let sent = ScannedBody::new(self.body.clone()).ok()?;
        let stored = ["previous_response_id", "previous_input_messages", "prompt"];
        if stored.iter().any(|key| sent.raw(key).is_some()) {
            return None;
        }
        let mut body = sent.object(&PROMPT_MEMBERS);
        if self.kind == Kind::Messages {
            body.extend(sent.object(&["max_tokens"]));
        }
        body.insert("model".into(), json!(model));
        Some((self.path(), json_text(&Value::Object(body))))
    }
}

/// The paths that [`questions`] may use.
pub(super) fn paths(
    routes: &Routes,
    input: Option<&EncodeInput>,
    original: Option<&Original>,
) -> impl Iterator<Item = &'static str> {
    let renders = routes.tokenize_chat == Some(ChatRoute::Render);
    let is_chat = input.is_some_and(|input| !matches!(input, EncodeInput::Texts { .. }));
    let own = if renders { original.map(Original::path) } else { None };
    [
        own,
        (renders && is_chat).then_some(RENDER_PATH),
        (input.is_some() && (!is_chat || routes.tokenize_chat.is_some())).then_some(routes.tokenize),
    ]
    .into_iter()
    .flatten()
}

/// One question for each prompt of a request.
pub(crate) fn questions(
    pool: &Pool,
    engine: &Engine,
    input: Option<&EncodeInput>,
    original: Option<&Original>,
) -> Vec<Question> {
    let model = engine
        .model()
        .unwrap_or_else(|| pool.models.first().unwrap_or(&pool.name).clone());
    let routes = &engine.dialect().routes;
    let original = if routes.tokenize_chat == Some(ChatRoute::Render) {
        original
    } else {
        None
    };
    let mut question = Question::from_iter(original.and_then(|original| original.question(&model)));
    let Some(input) = input else {
        return vec![question];
    };
    let chat = match input {
        EncodeInput::Texts { texts, add_special } => {
            let body = |text| json!({"model": model, "prompt": text, "add_special_tokens": add_special});
            return texts
                .iter()
                .map(|text| vec![(routes.tokenize, body(text).to_string())])
                .collect();
        }
        EncodeInput::PlainChat(turns) => {
            let turns = turns.messages();
            let messages = turns.iter().map(|m| json!({"role": m.role, "content": m.content}));
            Map::from_iter([("messages".to_string(), messages.collect())])
        }
        EncodeInput::Chat(chat) => chat.to_body(),
    };
    let with_model = |mut chat: Map<String, Value>| {
        chat.insert("model".into(), json!(model));
        json_text(&Value::Object(chat))
    };
    match routes.tokenize_chat {
        Some(ChatRoute::Render) => {
            let tokenize = vllm_tokenize(&chat).map(|body| (routes.tokenize, with_model(body)));
            question.push((RENDER_PATH, with_model(chat)));
            question.extend(tokenize);
        }
        // The endpoint would rewrite the schemas.
        Some(ChatRoute::Tokenize) if chat.contains_key(ChatRequest::KEEPS_SCHEMAS) => {}
        Some(ChatRoute::Tokenize) => question.push((routes.tokenize, with_model(sglang_tokenize(chat)))),
        None => {}
    }
    vec![question]
}

/// The body for vLLM's `/tokenize`, which has fewer fields than a completion. The other fields that a completion passes
/// to the template are passed as the template's arguments instead. `None` if a field has no counterpart.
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
    // Only a completion knows the older name.
    let messages = body
        .get_mut("messages")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten();
    for message in messages.filter(|message| message["reasoning"].is_null() && !message["reasoning_content"].is_null())
    {
        message["reasoning"] = message["reasoning_content"].clone();
    }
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

/// The body for SGLang's `/tokenize`. The endpoint renders a chat as a completion does, unless given options that a
/// completion ignores.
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
    fn reasoning_gets_its_newer_name() {
        let chat = json!({"messages": [{"reasoning_content": "a"}, {"reasoning_content": "a", "reasoning": "b"}, 7]});
        let messages = &vllm_tokenize(&object(chat)).unwrap()["messages"];
        assert!(messages[0]["reasoning"] == "a" && messages[1]["reasoning"] == "b");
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
