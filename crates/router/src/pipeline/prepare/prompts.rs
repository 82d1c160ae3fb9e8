//! The tokens of a request's prompts, as the engines of its pool will compute them.

use std::sync::Arc;
use std::time::Instant;

use cairn_index::EngineType;
use cairn_tokens::{ChatRules, ModelTokens};
use tracing::Instrument;

use crate::body::{Chat, Endpoint, Fields, PromptInput, ScannedBody, has_later_system, merge_system, sglang};
use crate::error::ApiError;
use crate::fleet::pool::Pool;
use crate::metrics::Metrics;
use crate::tokenize::pools::Tokenizers;
use crate::tokenize::{Degraded, EncodeInput, Tokens};

/// The prompts of a request.
#[derive(Default)]
pub(super) struct Prompts {
    pub tokens: Tokens,
    /// The start of their text, if a policy reads it.
    pub text: Option<String>,
    /// Their number, including those without tokens; 0 if it isn't known.
    pub count: usize,
}

impl Prompts {
    fn new(tokens: Tokens, count: usize) -> Self {
        Self {
            tokens,
            text: None,
            count,
        }
    }
}

/// Tokenizes the prompts. Also returns their text if `needs_text` is set. Token ids from the client are used unchanged,
/// and the input of embeddings isn't read.
pub(super) async fn tokenize(
    tokenizers: &Tokenizers,
    metrics: &Metrics,
    pool: &Pool,
    fields: &mut Fields<'_>,
    max_model_len: Option<u32>,
    needs_text: bool,
) -> Result<Prompts, ApiError> {
    let span = tracing::info_span!(
        "tokenize",
        tokens = tracing::field::Empty,
        degraded = tracing::field::Empty
    );
    let started = Instant::now();
    let input = match (fields.chat.take(), fields.prompt) {
        (Some(Chat::Plain(turns)), _) => EncodeInput::PlainChat(turns),
        (Some(Chat::Full(chat)), _) => EncodeInput::Chat(chat),
        (Some(Chat::Unknown(text)), _) => return Ok(Prompts::new(Tokens::of_text(&text, Degraded::Unsupported), 1)),
        (None, Some(prompt)) => match PromptInput::parse(prompt)? {
            PromptInput::Texts(texts) => EncodeInput::Texts {
                texts,
                add_special: fields.add_special_tokens.unwrap_or(true),
            },
            PromptInput::Tokens(prompts) => {
                let count = prompts.len();
                let truncate = fields.truncate;
                let prompts = prompts.into_iter().map(|ids| truncated(ids, truncate)).collect();
                let tokens = Tokens {
                    prompts,
                    ..Tokens::default()
                };
                return Ok(Prompts::new(tokens, count));
            }
        },
        (None, None) => return Ok(Prompts::default()),
    };
    let count = match &input {
        EncodeInput::Texts { texts, .. } => texts.len(),
        EncodeInput::PlainChat(_) | EncodeInput::Chat(_) => 1,
    };
    let input = Arc::new(input);
    let text = needs_text.then(|| input.text());
    let max = max_model_len.filter(|_| !fields.truncates);
    let encoding = tokenizers.encode(pool, &input, max);
    let mut tokens = encoding.instrument(span.clone()).await?;
    if fields.prompt.is_some() && tokens.degraded.is_none() {
        for prompt in &mut tokens.prompts {
            *prompt = truncated(std::mem::take(prompt), fields.truncate);
        }
    }
    metrics.tokenize_seconds.observe(started.elapsed().as_secs_f64());
    span.record("tokens", tokens.total());
    if let Some(degraded) = tokens.degraded {
        span.record("degraded", degraded.as_str());
    }
    Ok(Prompts { tokens, text, count })
}

/// The chat of a request as the pool's engines make it of the body. Their types convert `/v1/messages` and `/v1/responses`
/// in different ways.
pub(super) fn chat_for(
    tokenizers: &Tokenizers,
    pool: &Pool,
    endpoint: Endpoint,
    body: &ScannedBody,
    chat: Chat,
) -> Chat {
    let Chat::Full(mut full) = chat else { return chat };
    if !matches!(endpoint, Endpoint::Messages | Endpoint::Responses) {
        return Chat::Full(full);
    }
    let is_responses = endpoint == Endpoint::Responses;
    // For `/v1/responses`, both engines have further rules for models with the Harmony format.
    let tokens = tokenizers.of(pool).get();
    let known = !is_responses || !tokens.as_ref().is_some_and(|tokens| tokens.is_harmony_model());
    let tokens = tokens.as_deref();
    let converted = match pool.engine_types.as_slice() {
        _ if !known => None,
        [] | [EngineType::Vllm] if is_responses => {
            // Here vLLM adds the special tokens again that the chat template has already added.
            full["add_special_tokens"] = true.into();
            return Chat::Full(full);
        }
        [] | [EngineType::Vllm] => {
            if full["reasoning_effort"] == "none"
                && let Some(tokens) = tokens
            {
                full["reasoning_effort"] = tokens.effort_without_thinking().into();
            }
            let keeps_later_system = if has_later_system(&full) {
                keeps_later_system(tokens, ChatRules::Vllm)
            } else {
                Some(true)
            };
            if keeps_later_system == Some(false) {
                merge_system(&mut full);
            }
            if keeps_later_system.is_some() {
                return Chat::Full(full);
            }
            None
        }
        [EngineType::Sglang] => serde_json::from_slice(body.bytes()).ok().and_then(|body| {
            let keeps_later_system = keeps_later_system(tokens, ChatRules::Sglang);
            sglang::chat_of(endpoint, &body, keeps_later_system)
        }),
        [_, _, ..] => None,
    };
    converted.map_or_else(|| Chat::Unknown(EncodeInput::Chat(full).text()), Chat::Full)
}

/// Whether engines leave system messages in the middle of a conversation where they are. `None` without the chat template.
fn keeps_later_system(tokens: Option<&ModelTokens>, rules: ChatRules) -> Option<bool> {
    tokens?.keeps_later_system(rules).ok()
}

/// The part of a prompt that the engine keeps if the client requested truncation.
fn truncated(mut ids: Vec<u32>, truncate: Option<cairn_tokens::Truncate>) -> Vec<u32> {
    if let Some(truncate) = truncate {
        if truncate.from_left {
            ids.drain(..ids.len().saturating_sub(truncate.keep));
        } else {
            ids.truncate(truncate.keep);
        }
    }
    ids
}
