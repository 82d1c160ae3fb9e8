//! Token ids from an engine: they replace a missing tokenizer and verify a loaded one.

mod requests;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_index::EngineType;
use http::{HeaderMap, StatusCode};
use http_body_util::{BodyExt, Limited};
use parking_lot::Mutex;
use serde::Deserialize;

use crate::fleet::engines::{Engine, Health};
use crate::fleet::pool::Pool;
use crate::metrics::{Metrics, Reason};
use crate::pipeline::send::engine_request::EngineRequest;
use crate::proxy::forward;
use crate::proxy::upstream::Upstream;
use crate::tokenize::{EncodeInput, Tokens};
pub(crate) use requests::questions;
use requests::{Question, RENDER_PATH};

/// Largest accepted response: a million ids.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Maximum number of cached inputs.
const CACHED_INPUTS_MAX: usize = 4_096;
/// Maximum number of cached ids of all inputs together.
const CACHED_IDS_MAX: usize = 8 << 20;
/// Time without further requests after one has failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(30);
/// Start of each chat in the Harmony format: `<|start|>system<|message|>`.
const HARMONY_START: [u32; 3] = [200_006, 17_360, 200_008];

/// Queries engines for token ids, and caches these.
pub(crate) struct EngineTokenizer {
    upstream: Upstream,
    metrics: Metrics,
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    by_input: HashMap<u128, Arc<Vec<Vec<u32>>>>,
    /// Number of ids in `by_input`.
    ids: usize,
    /// Engines without vLLM's endpoint for rendered chats.
    no_render: HashSet<String>,
    /// Engines of these pools aren't queried before the given time.
    paused_until: HashMap<String, Instant>,
}

#[derive(Deserialize)]
struct TokenizeResponse {
    #[serde(alias = "token_ids")]
    tokens: Vec<u32>,
}

/// Why an engine returned no token ids.
pub(crate) enum TokenizeError {
    /// The engine has no endpoint that returns these ids.
    Unsupported,
    /// The engine rejects the prompt.
    Rejected,
    /// The engine is unreachable or failed.
    Failed,
}

impl EngineTokenizer {
    /// An empty cache.
    pub(crate) fn new(upstream: Upstream, metrics: Metrics) -> Self {
        Self {
            upstream,
            metrics,
            cache: Mutex::default(),
        }
    }

    /// Token ids of a request from the cache or from an engine of the pool. `None` if no engine returns them within
    /// `timeout`.
    pub(crate) async fn encode(&self, pool: &Pool, input: &EncodeInput, timeout: Duration) -> Option<Tokens> {
        if self.is_paused(&pool.name) {
            return None;
        }
        let engine = any_healthy(pool, None)?;
        let questions = questions(pool, engine, input);
        let key = cache_key(pool.variant, &questions);
        if let Some(found) = self.cache.lock().by_input.get(&key) {
            return Some(Tokens {
                prompts: found.as_ref().clone(),
                ..Tokens::default()
            });
        }
        if !questions.iter().all(|question| self.can_ask(engine, question)) {
            return None;
        }
        let query = async {
            let mut prompts = Vec::new();
            for question in &questions {
                prompts.push(self.token_ids(engine, question).await?);
            }
            Ok(prompts)
        };
        let prompts = match tokio::time::timeout(timeout, query).await {
            Ok(Ok(prompts)) => prompts,
            // The engine still knows the ids of other prompts.
            Ok(Err(TokenizeError::Rejected)) => return None,
            Ok(Err(TokenizeError::Unsupported | TokenizeError::Failed)) | Err(_) => {
                let until = Instant::now() + FAILURE_PAUSE;
                self.cache.lock().paused_until.insert(pool.name.clone(), until);
                return None;
            }
        };
        self.store(key, &prompts);
        Some(Tokens {
            prompts,
            ..Tokens::default()
        })
    }

    fn is_paused(&self, pool: &str) -> bool {
        let paused_until = self.cache.lock().paused_until.get(pool).copied();
        paused_until.is_some_and(|until| Instant::now() < until)
    }

    /// Whether the engine may have an endpoint that answers this question.
    fn can_ask(&self, engine: &Engine, question: &Question) -> bool {
        question.tokenize.is_some() || (question.render.is_some() && !self.cache.lock().no_render.contains(&engine.url))
    }

    fn store(&self, key: u128, prompts: &[Vec<u32>]) {
        let ids: usize = prompts.iter().map(Vec::len).sum();
        let mut cache = self.cache.lock();
        if cache.by_input.len() >= CACHED_INPUTS_MAX || cache.ids + ids > CACHED_IDS_MAX {
            // Clearing everything is simple, and costs one more query for each input that is still in use.
            cache.by_input.clear();
            cache.ids = 0;
            let reason = "asked_tokens";
            self.metrics.bounded.get_or_create(&Reason { reason }).inc();
        }
        cache.ids += ids;
        cache.by_input.insert(key, Arc::new(prompts.to_vec()));
    }

    /// The token ids of one prompt. vLLM renders a chat if it can; otherwise, this uses `/tokenize`.
    pub(crate) async fn token_ids(&self, engine: &Engine, question: &Question) -> Result<Vec<u32>, TokenizeError> {
        let mut failure = TokenizeError::Unsupported;
        if let Some(body) = &question.render
            && !self.cache.lock().no_render.contains(&engine.url)
        {
            match self.query(engine, RENDER_PATH, body).await {
                // The engine may reject only options of the generation, such as tool calls without a parser.
                Err(TokenizeError::Rejected) => failure = TokenizeError::Rejected,
                Err(TokenizeError::Unsupported) => {
                    self.cache.lock().no_render.insert(engine.url.clone());
                }
                answered => return answered,
            }
        }
        let body = question.tokenize.as_ref().ok_or(failure)?;
        let ids = self.query(engine, "/tokenize", body).await?;
        // vLLM answers here with the chat template, which it doesn't use for chats in the Harmony format.
        if question.render.is_some() && ids.starts_with(&HARMONY_START) {
            return Err(TokenizeError::Unsupported);
        }
        Ok(ids)
    }

    async fn query(&self, engine: &Engine, path: &'static str, body: &str) -> Result<Vec<u32>, TokenizeError> {
        let request = EngineRequest::own(engine, path, body.to_owned().into());
        let response = forward::send(&self.upstream, request, &HeaderMap::new())
            .await
            .map_err(|_| TokenizeError::Failed)?;
        match response.head.status {
            StatusCode::OK => {}
            StatusCode::BAD_REQUEST => return Err(TokenizeError::Rejected),
            StatusCode::INTERNAL_SERVER_ERROR | StatusCode::NOT_IMPLEMENTED => return Err(TokenizeError::Unsupported),
            status if status.is_client_error() => return Err(TokenizeError::Unsupported),
            _ => return Err(TokenizeError::Failed),
        }
        let mut bytes = bytes::BytesMut::from(&response.first.unwrap_or_default()[..]);
        let rest = Limited::new(response.rest, RESPONSE_BYTES_MAX)
            .collect()
            .await
            .map_err(|_| TokenizeError::Failed)?;
        bytes.extend_from_slice(&rest.to_bytes());
        let response: TokenizeResponse = serde_json::from_slice(&bytes).map_err(|_| TokenizeError::Unsupported)?;
        Ok(response.tokens)
    }
}

/// A healthy engine of the pool, if `engine_type` is set one of that type.
pub(crate) fn any_healthy(pool: &Pool, engine_type: Option<EngineType>) -> Option<&Engine> {
    let mut engines = pool.workers.iter().map(|worker| &*worker.engine);
    engines.find(|engine| {
        engine.health() == Health::Healthy && engine_type.is_none_or(|wanted| engine.engine_type() == wanted)
    })
}

fn cache_key(variant: u64, questions: &[Question]) -> u128 {
    use sha2::{Digest, Sha256};
    let mut hash = Sha256::new();
    hash.update(variant.to_le_bytes());
    for body in questions
        .iter()
        .flat_map(|question| [&question.render, &question.tokenize])
    {
        hash.update(body.as_deref().unwrap_or_default().as_bytes());
        hash.update([0]);
    }
    let bytes: [u8; 32] = hash.finalize().into();
    let mut half = [0; 16];
    half.copy_from_slice(&bytes[..16]);
    u128::from_le_bytes(half)
}
