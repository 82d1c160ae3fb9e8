//! Tokenizes a request's prompts exactly as the pool's engines will.

use std::sync::Arc;
use std::time::Instant;

use cairn_facts::ChatKind;
use cairn_misses::Outline;
use cairn_tokens::ModelTokens;
use serde_json::{Map, Value};
use tracing::Instrument;

use crate::api::{Conversation, Endpoint};
use crate::body::{Chat, Content, Fields, FullChat, PromptInput, ScannedBody, Source, earlier_turn};
use crate::error::ApiError;
use crate::fleet::pool::Pool;
use crate::metrics::Metrics;
use crate::pipeline::admit::reading_memory::Reserved;
use crate::tokenize::conversion::Converters;
use crate::tokenize::from_engine::Original;
use crate::tokenize::pools::{Tokenizers, kind_of};
use crate::tokenize::{Degraded, EncodeInput, Job, Tokens, chat_kind, start_of};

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
    /// Each chat shares it, because an encode can outlast its request.
    pub memory: Option<Arc<Reserved>>,
    pub job: Job,
}

impl Reader<'_> {
    /// Tokenizes the prompts. Also returns the text if `needs_text` is set. Token ids from the client are used
    /// unchanged, and the input of embeddings isn't read.
    pub(super) async fn tokenize(&self, fields: &mut Fields<'_>, needs_text: bool) -> Result<Prompts, ApiError> {
        let span = tracing::info_span!(
            "tokenize",
            tokens = tracing::field::Empty,
            degraded = tracing::field::Empty
        );
        let started = Instant::now();
        let mut outline = None;
        let mut text = None;
        let mut count = 1;
        let has_thinking = || self.pool.chat_rules.reads_thinking() && self.body.raw("thinking").is_some();
        let input = match (fields.chat.take(), fields.prompt) {
            (Some(Chat::Plain(turns)), _) if !has_thinking() => {
                outline = Some(Arc::new(turns.outline()));
                Some(EncodeInput::PlainChat(turns))
            }
            (Some(Chat::Plain(_) | Chat::Full), _) => {
                let chat = self.chat(usize::MAX);
                outline = chat.as_ref().map(|chat| Arc::new(chat.outline()));
                if chat.is_none() && needs_text {
                    text = Some(self.text_of_unknown_chat());
                }
                chat.map(|chat| EncodeInput::Chat(Box::new(chat)))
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

            let encoding = self.tokenizers.encode(self.pool, &input, original.as_ref(), self.job);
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
            tokens.distrust(&self.content_of(&Content::members(self.body)));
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
        let body = Content::members(self.body);
        let content = self.content_of(&body);
        let earlier_items = earlier_turn(self.endpoint, &body);
        drop(body);

        if let Some(original) = unconverted
            && content.first_item.is_none()
            && let Some(rendered) = self.tokenizers.render(self.pool, &original, self.job.scope).await
        {
            return rendered;
        }
        let mut known_bytes = None;
        if tokens.prompts.is_empty()
            && tokens.degraded != Some(Degraded::Budget)
            && let Some(items) = earlier_items
            && let Some((ids, bytes)) = self.earlier_ids(items).await
        {
            (tokens.prompts, known_bytes) = (vec![ids], Some(bytes));
        }
        tokens.continue_with(&content, known_bytes);
        tokens
    }

    fn content_of(&self, body: &Map<String, Value>) -> Content {
        Content::of(body, self.tenant, self.pool.block_size.tokens())
    }

    /// The ids of the turn with the first `items` of the conversation, and the length of that turn's content in bytes.
    async fn earlier_ids(&self, items: usize) -> Option<(Vec<u32>, usize)> {
        let mut chat = self.chat(items)?;
        chat.options.shift_remove("continue_final_message");
        let input = Arc::new(EncodeInput::Chat(Box::new(chat)));
        let job = Job {
            tokens_max: None,
            ..self.job
        };
        let encoding = self.tokenizers.encode(self.pool, &input, None, job);
        let mut tokens = encoding.await.ok()?;
        let mut ids = tokens.prompts.pop()?;
        if tokens.degraded.is_some_and(|reason| reason != Degraded::Doubtful) {
            let bytes = ids.len() * crate::body::BYTES_PER_TOKEN;
            return Some((ids, bytes));
        }
        ids.truncate(ids.len().saturating_sub(ANSWER_START_TOKENS));
        Some((ids, input.byte_len()))
    }

    /// The chat that the pool's engines derive from the first `items` of the conversation. `None` if only they can render it.
    fn chat(&self, items: usize) -> Option<FullChat> {
        let tokens = self.tokenizers.of(self.pool).get();
        let converters = Converters {
            kind: chat_kind(&self.pool.engine_types),
            settings: &self.pool.chat_settings,
            rules: self.pool.chat_rules,
            tokens: tokens.as_deref(),
        };
        let mut chat = converters.chat(self.endpoint, &self.source(&converters).up_to(items))?;
        chat.memory = self.memory.clone().map(|memory| memory as _);
        Some(chat)
    }

    fn source(&self, converters: &Converters<'_>) -> Source<'_> {
        // A part keeps one form for a template, so other templates and rules get parts of their own.
        let rendering = (converters.tokens.map(ModelTokens::fingerprint), converters.rules);
        Source::new(self.body, &self.tokenizers.parts, self.job.scope.within(&rendering))
    }

    /// The text that policies read of a chat that only the pool's engines can render: that of vLLM's form if there is one, and
    /// else the JSON text.
    fn text_of_unknown_chat(&self) -> String {
        let converters = Converters {
            kind: Some(ChatKind::Vllm),
            settings: &[],
            rules: self.pool.chat_rules,
            tokens: None,
        };
        if let Some(chat) = converters.chat(self.endpoint, &self.source(&converters)) {
            return EncodeInput::Chat(Box::new(chat)).text();
        }
        let conversation = self.endpoint.api().prompt.conversation();
        let json = self.body.raw(conversation.map_or("messages", Conversation::member));
        start_of(&String::from_utf8_lossy(json.unwrap_or_default())).to_owned()
    }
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
