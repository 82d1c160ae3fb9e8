//! Tokenizes a request's prompts exactly as the pool's engines will.

use std::sync::Arc;
use std::time::Instant;

use cairn_facts::{ChatKind, ChatSettings};
use cairn_misses::Outline;
use cairn_tokens::{ChatRules, ModelTokens};
use serde_json::{Map, Value};
use tracing::Instrument;

use crate::api::{Conversation, Endpoint};
use crate::body::{Chat, Content, Fields, PromptInput, ScannedBody, sglang};
use crate::body::{earlier_turn, for_releases, has_later_system, merge_system, outline, parse_object};
use crate::error::ApiError;
use crate::fleet::chat_rules::or_default;
use crate::fleet::pool::Pool;
use crate::metrics::Metrics;
use crate::tokenize::from_engine::Original;
use crate::tokenize::pools::{Tokenizers, kind_of};
use crate::tokenize::{Degraded, EncodeInput, Tokens, chat_kind, start_of};

/// Number of tokens at the end of an earlier turn's prompt that later prompts may lack: the start of the answer.
const ANSWER_START_TOKENS: usize = 8;

/// The prompts of a request.
#[derive(Default)]
pub(super) struct Prompts {
    pub tokens: Tokens,
    /// The start of the prompts' text, if needed by a policy.
    pub text: Option<String>,
    /// The number of prompts, including prompts without tokens; 0 if unknown.
    pub count: usize,
    /// `None` unless the prompt is a chat.
    pub outline: Option<Arc<Outline>>,
}

/// Reads the prompts of one request for the engines of one pool.
pub(super) struct Reader<'a> {
    pub tokenizers: &'a Tokenizers,
    pub metrics: &'a Metrics,
    pub pool: &'a Arc<Pool>,
    pub endpoint: Endpoint,
    pub body: &'a ScannedBody,
    /// The name of the request's tenant.
    pub tenant: Option<&'a str>,
    /// Whether the request will probably wait, and so can leave the I/O thread to others.
    pub has_backlog: bool,
}

impl Reader<'_> {
    /// Tokenizes the prompts. Also returns the text if `needs_text` is set. Token ids from the client are used
    /// unchanged, and the input of embeddings isn't read.
    pub(super) async fn tokenize(
        &self,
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
        let had_inline_system = outline::has_inline_system(fields.chat.as_ref(), self.endpoint);
        let mut chat = fields.chat.take();
        if let Some(thinking) = fields.thinking
            && self.pool.chat_rules.reads_thinking()
        {
            chat = chat.map(|chat| chat.with_thinking(thinking));
        }
        let chat = chat.map(|chat| self.convert(chat, || parse_object(self.body.strict())));
        let outline = outline::of(chat.as_ref(), self.endpoint, had_inline_system);
        let mut text = None;
        let mut count = 1;
        let input = match (chat, fields.prompt) {
            (Some(Chat::Plain(turns)), _) => Some(EncodeInput::PlainChat(turns)),
            (Some(Chat::Full(chat)), _) => Some(EncodeInput::Chat(chat)),
            (Some(Chat::Unknown(conversation)), _) => {
                text = needs_text.then(|| start_of(&conversation).to_owned());
                None
            }
            (None, Some(prompt)) => match PromptInput::parse(prompt)? {
                PromptInput::Texts(texts) => {
                    count = texts.len();
                    let add_special = fields.add_special_tokens.unwrap_or(true);
                    Some(EncodeInput::Texts { texts, add_special })
                }
                PromptInput::Tokens(prompts) => {
                    let count = prompts.len();
                    let tokens = Tokens {
                        prompts: prompts.into_iter().map(|ids| truncated(ids, fields.truncate)).collect(),
                        ..Tokens::default()
                    };
                    return Ok(Prompts {
                        tokens,
                        text,
                        count,
                        outline,
                    });
                }
            },
            (None, None) => return Ok(Prompts::default()),
        };
        let original = Original::new(self.endpoint, self.body.strict());
        let is_converted = input.is_some();
        let kind = kind_of(input.as_ref(), original.as_ref());
        let mut tokens = Tokens::unknown(Degraded::Unsupported);
        if let Some(input) = input.map(Arc::new) {
            text = needs_text.then(|| input.text());

            let encoding =
                self.tokenizers
                    .encode(self.pool, &input, original.as_ref(), max_model_len, self.has_backlog);
            tokens = encoding.instrument(span.clone()).await?;
        }
        if tokens.degraded.is_some_and(|reason| reason != Degraded::Doubtful) {
            // Boxed, so that this rare path doesn't enlarge every request's future.
            let completing = Box::pin(self.complete(tokens, if is_converted { None } else { original }));
            tokens = completing.instrument(span.clone()).await;
        } else if fields.prompt.is_some() {
            for prompt in &mut tokens.prompts {
                *prompt = truncated(std::mem::take(prompt), fields.truncate);
            }
        }
        let is_doubted = match tokens.degraded {
            None => false,
            Some(Degraded::Doubtful) => true,
            // The ids of a prompt's start are no better than those of whole prompts.
            Some(_) => !tokens.prompts.is_empty() && self.tokenizers.doubts(self.pool, kind),
        };
        if is_doubted {
            let body = parse_object(self.body.strict()).unwrap_or_default();
            tokens.distrust(&self.content_of(&body));
        }
        // Engines count the prompts of these requests in several ways, or have read other values.
        tokens
            .check
            .take_if(|_| fields.truncates || fields.several_sequences || self.body.has_stand_ins());
        self.metrics.tokenize_seconds.observe(started.elapsed().as_secs_f64());
        span.record("tokens", tokens.total());
        if let Some(degraded) = tokens.degraded {
            span.record("degraded", degraded.as_str());
        }
        Ok(Prompts {
            tokens,
            text,
            count,
            outline,
        })
    }

    /// Adds what can be known of a prompt whose tokens are missing or incomplete. `unconverted` is a body that only an engine can
    /// make a chat of.
    async fn complete(&self, mut tokens: Tokens, unconverted: Option<Original>) -> Tokens {
        let body = parse_object(self.body.strict()).unwrap_or_default();
        let content = self.content_of(&body);
        if let Some(original) = unconverted
            && content.first_item.is_none()
            && let Some(rendered) = self.tokenizers.render(self.pool, &original).await
        {
            return rendered;
        }
        let mut known_bytes = None;
        if tokens.prompts.is_empty()
            && tokens.degraded != Some(Degraded::Budget)
            && let Some((ids, bytes)) = self.earlier_ids(body).await
        {
            (tokens.prompts, known_bytes) = (vec![ids], Some(bytes));
        }
        tokens.continue_with(&content, known_bytes);
        tokens
    }

    fn content_of(&self, body: &Map<String, Value>) -> Content {
        Content::of(body, self.tenant, self.pool.block_size.tokens())
    }

    /// The ids of the conversation's last turn that can be rendered, and the length of that turn's content in bytes.
    async fn earlier_ids(&self, mut body: Map<String, Value>) -> Option<(Vec<u32>, usize)> {
        let chat = earlier_turn(self.endpoint, &mut body)?;
        let Chat::Full(chat) = self.convert(Chat::Full(chat), || Some(body)) else {
            return None;
        };
        let input = Arc::new(EncodeInput::Chat(chat));
        let encoding = self.tokenizers.encode(self.pool, &input, None, None, self.has_backlog);
        let mut tokens = encoding.await.ok()?;
        let mut ids = tokens.prompts.pop()?;
        if tokens.degraded.is_some_and(|reason| reason != Degraded::Doubtful) {
            let bytes = ids.len() * crate::body::BYTES_PER_TOKEN;
            return Some((ids, bytes));
        }
        ids.truncate(ids.len().saturating_sub(ANSWER_START_TOKENS));
        Some((ids, input.byte_len()))
    }

    fn convert(&self, chat: Chat, body: impl FnOnce() -> Option<Map<String, Value>>) -> Chat {
        chat_for(self.tokenizers, self.pool, self.endpoint, body, chat)
    }
}

/// The chat that the pool's engines derive from a request's body. Engine types convert `/v1/messages` and
/// `/v1/responses` in different ways.
fn chat_for(
    tokenizers: &Tokenizers,
    pool: &Pool,
    endpoint: Endpoint,
    body: impl FnOnce() -> Option<Map<String, Value>>,
    chat: Chat,
) -> Chat {
    let Chat::Full(mut full) = chat else { return chat };
    let Some(conversation) = endpoint.api().prompt.conversation() else {
        return Chat::Full(full);
    };
    let is_responses = match conversation {
        Conversation::Responses => true,
        Conversation::Messages => false,
    };

    // For `/v1/responses`, both engines have further rules for models with the Harmony format.
    let tokens = tokenizers.of(pool).get();
    let known = !is_responses || !tokens.as_ref().is_some_and(|tokens| tokens.is_harmony_model());
    let tokens = tokens.as_deref();
    let converted = match chat_kind(&pool.engine_types) {
        _ if !known => None,
        Some(ChatKind::Vllm) if is_responses => {
            // Here vLLM adds the special tokens again that the chat template has already added.
            full["add_special_tokens"] = true.into();
            return Chat::Full(full);
        }
        Some(ChatKind::Vllm) => {
            if for_releases(&mut full, body, &pool.chat_settings).is_none() {
                return Chat::Unknown(EncodeInput::Chat(full).text());
            }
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
        Some(ChatKind::Sglang) => body().and_then(|body| {
            let converters = or_default(&pool.chat_settings).map(|settings| sglang_converter(settings, tokens));
            sglang::chat_of(conversation, &body, &Vec::from_iter(converters))
        }),
        None => None,
    };
    converted.map_or_else(|| Chat::Unknown(EncodeInput::Chat(full).text()), Chat::Full)
}

/// How an SGLang engine with these settings converts bodies.
fn sglang_converter(settings: ChatSettings, tokens: Option<&ModelTokens>) -> sglang::Converter {
    let release = sglang::Release::of(&settings);
    let of_template = || keeps_later_system(tokens, ChatRules::Sglang(release.chat_rules()));
    sglang::Converter {
        release,
        reasoning_parser: settings.reasoning_parser,
        keeps_later_system: settings.supports_inline_system.or_else(of_template),
        reads_reasoning: tokens.and_then(|tokens| tokens.reads_reasoning().ok()),
    }
}

/// Whether engines leave system messages in the middle of a conversation in place. `None` without the chat template.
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
