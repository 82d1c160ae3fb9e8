//! Converts the prompts of a request body to token ids.

use cairn_blocks::Token;
use cairn_tokens::{ChatRequest, ChatRules, PromptEnd, SglangRelease};
use serde_json::{Map, Value};

use super::fields::Fields;
use super::request::CHOICES_MAX;
use super::sglang_chat::{self, Rules};
use crate::engine::Engine;
use crate::events::EventFormat;
use crate::http::ApiError;

/// The prompt of a chat completion, rendered with the model's chat template.
pub(crate) fn chat(engine: &Engine, body: Map<String, Value>) -> Result<Vec<Token>, ApiError> {
    if engine.config.events.event_format.is_sglang() {
        return sglang_chat(engine, &body, None);
    }
    vllm_chat(engine, body)
}

/// The prompt of a chat that `/tokenize` gets.
pub(crate) fn tokenized_chat(engine: &Engine, mut body: Map<String, Value>) -> Result<Vec<Token>, ApiError> {
    if engine.config.events.event_format.is_sglang() {
        let add_generation_prompt = body.get("add_generation_prompt").and_then(Value::as_bool);
        return sglang_chat(engine, &body, add_generation_prompt);
    }
    // vLLM's `/tokenize` has no such fields.
    for ignored in ["tool_choice", "documents", "reasoning_effort", "truncate_prompt_tokens"] {
        body.remove(ignored);
    }
    vllm_chat(engine, body)
}

fn sglang_chat(
    engine: &Engine,
    body: &Map<String, Value>,
    add_generation_prompt: Option<bool>,
) -> Result<Vec<Token>, ApiError> {
    let tokens = &engine.tokens;
    let failed = |error: String| ApiError::bad(error);
    // Both releases find the content format in the same way.
    let format = tokens
        .content_format(ChatRules::Sglang(SglangRelease::V1_0))
        .map_err(|e| failed(e.to_string()))?;
    let is_v1 = engine.config.events.event_format == EventFormat::Sglang1_0_1;
    let chat = sglang_chat::prepare(body, Rules { format, is_v1 }, add_generation_prompt)?;
    let mut ids = tokens
        .encode_template(&chat.variables)
        .map_err(|e| failed(e.to_string()))?;
    ids.extend(
        tokens
            .encode_prompt(&chat.appended, false)
            .map_err(|e| failed(e.to_string()))?,
    );
    Ok(ids)
}

/// `cairn-tokens` renders chats for vLLM. That crate's tests compare the results with recordings of vLLM.
fn vllm_chat(engine: &Engine, body: Map<String, Value>) -> Result<Vec<Token>, ApiError> {
    let body = Value::Object(body);
    let request = ChatRequest::from_body(&body).map_err(|error| ApiError::bad(error.to_string()))?;
    let prompt = engine
        .tokens
        .encode_chat(&request)
        .map_err(|error| ApiError::bad(error.to_string()))?;
    match prompt.end {
        PromptEnd::Whole => Ok(prompt.ids),
        PromptEnd::Media | PromptEnd::Budget | PromptEnd::Difference => Err(ApiError::field(
            "messages",
            "this model accepts text only; remove images, audio and video",
        )),
    }
}

/// The prompts of a text completion. `prompt` is a string, a list of token ids, or a list of either.
pub(crate) fn text(engine: &Engine, fields: &Fields<'_>) -> Result<Vec<Vec<Token>>, ApiError> {
    let prompt = fields
        .get("prompt")
        .ok_or_else(|| ApiError::field("prompt", "is missing"))?;
    list(engine, "prompt", prompt, add_special(fields)?)
}

/// The inputs of an embedding request. `input` has the same forms as `prompt` in [`text`].
pub(crate) fn embedding(engine: &Engine, fields: &Fields<'_>) -> Result<Vec<Vec<Token>>, ApiError> {
    let input = fields
        .get("input")
        .ok_or_else(|| ApiError::field("input", "is missing"))?;
    list(engine, "input", input, add_special(fields)?)
}

fn add_special(fields: &Fields<'_>) -> Result<bool, ApiError> {
    match fields.get("add_special_tokens") {
        None => Ok(true),
        Some(_) => fields.flag("add_special_tokens"),
    }
}

fn list(engine: &Engine, field: &'static str, value: &Value, special: bool) -> Result<Vec<Vec<Token>>, ApiError> {
    let forms = "expected a string, a list of token ids, or a list of either";
    let encode = |text: &str| {
        engine
            .tokens
            .encode_prompt(text, special)
            .map_err(|error| ApiError::field(field, error))
    };
    let Value::Array(items) = value else {
        let text = value.as_str().ok_or_else(|| ApiError::field(field, forms))?;
        return Ok(vec![encode(text)?]);
    };
    match items.first() {
        None => Err(ApiError::field(field, "the list is empty")),
        Some(Value::Number(_)) => Ok(vec![token_ids(engine, field, items)?]),
        Some(_) if items.len() > CHOICES_MAX => Err(ApiError::field(
            field,
            format!("{} prompts exceed the limit of {CHOICES_MAX}", items.len()),
        )),
        Some(_) => items
            .iter()
            .map(|item| match item {
                Value::String(text) => encode(text),
                Value::Array(tokens) => token_ids(engine, field, tokens),
                Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => {
                    Err(ApiError::field(field, forms))
                }
            })
            .collect(),
    }
}

/// Parses a list of token ids.
pub(crate) fn token_ids(engine: &Engine, field: &'static str, items: &[Value]) -> Result<Vec<Token>, ApiError> {
    let size = engine.tokens.vocab_size() as u64;
    let mut tokens = Vec::with_capacity(items.len());
    for (at, item) in items.iter().enumerate() {
        match item
            .as_u64()
            .filter(|id| *id < size)
            .and_then(|id| Token::try_from(id).ok())
        {
            Some(id) => tokens.push(id),
            None => {
                return Err(ApiError::field(
                    field,
                    format!("item {at} is not a token id below {size}"),
                ));
            }
        }
    }
    Ok(tokens)
}
