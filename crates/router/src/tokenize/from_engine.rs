//! Token ids from an engine, which replace a missing tokenizer and verify a loaded tokenizer.

mod pace;
mod requests;

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use cairn_index::EngineType;
use cairn_tokens::{Cache, Digest, Scope};
use http::StatusCode;
use parking_lot::Mutex;
use serde::Deserialize;

use crate::fleet::engine_request::EngineRequest;
use crate::fleet::engines::{Engine, Health};
use crate::fleet::own_requests;
use crate::fleet::pool::Pool;
use crate::metrics::{Metrics, Reason};
use crate::tokenize::{Budget, EncodeInput};
use crate::upstream::Upstream;
use pace::Pace;
use requests::Question;
pub(crate) use requests::{Original, questions};

/// Maximum memory of the cached ids. A prompt of up to 260,000 tokens fits.
const CACHE_BYTES: usize = 32 << 20;
/// Maximum number of engines whose endpoints and speed are remembered.
const ENGINES_MAX: usize = 16_384;
/// Time after which an endpoint that an engine lacked is tried again: it may have restarted with other flags.
const MISSING_FOR: Duration = Duration::from_secs(300);
/// Number of healthy workers that are considered for one query.
const TRIED_MAX: usize = 32;
/// Start of each chat in the Harmony format: `<|start|>system<|message|>`.
const HARMONY_START: [u32; 3] = [200_006, 17_360, 200_008];

/// Queries engines for token ids, and caches the results.
pub(crate) struct EngineTokenizer {
    upstream: Upstream,
    metrics: Metrics,
    /// The ids of each prompt of an input.
    cache: Cache<Vec<Vec<u32>>>,
    /// By URL.
    engines: Mutex<HashMap<String, Known>>,
    /// Counts queries, so that engines take turns.
    turn: AtomicUsize,
}

/// The results of earlier queries to an engine.
#[derive(Default)]
struct Known {
    /// The paths that the engine lacks, and when that was noticed.
    missing: HashMap<&'static str, Instant>,
    pace: Pace,
}

impl Known {
    fn may_have(&self, path: &str) -> bool {
        self.missing.get(path).is_none_or(|at| at.elapsed() > MISSING_FOR)
    }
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
            cache: Cache::new(CACHE_BYTES),
            engines: Mutex::default(),
            turn: AtomicUsize::new(0),
        }
    }

    /// Token ids of each prompt of a request, from the cache or from an engine of the pool. `None` if the engine
    /// doesn't respond in time. `original` is preferred to the converted `input`. Cached ids serve only their own `scope`.
    pub(crate) async fn encode(
        &self,
        pool: &Pool,
        input: Option<&EncodeInput>,
        original: Option<&Original>,
        scope: Scope,
        budget: Budget,
    ) -> Option<Vec<Vec<u32>>> {
        // Engines of different types may return different ids, so no engine speaks for the pool. The ids of an image
        // don't identify the image, and the engine would load the image twice.
        if pool.engine_types.len() > 1 || input.is_some_and(EncodeInput::has_items) {
            return None;
        }
        let engine = self.next_engine(pool, input, original)?;
        let original = original.filter(|original| self.with_known(engine, |known| known.may_have(original.path())));
        let questions = questions(pool, engine, input, original);
        let key = cache_key(scope, pool.variant, &questions);
        if let Some(found) = self.cache.read(key, Vec::clone) {
            return Some(found);
        }
        let query = async {
            let mut prompts = Vec::new();
            for question in &questions {
                prompts.push(self.token_ids(engine, question).await?);
            }
            Ok::<_, TokenizeError>(prompts)
        };
        let bodies = questions.iter().filter_map(|question| question.first());
        let usual = pace::usual(budget, bodies.map(|(_, body)| body.len()).sum());
        let started = Instant::now();
        let limit = self.with_known(engine, |known| known.pace.limit(budget, usual));
        let Ok(answer) = tokio::time::timeout(limit, query).await else {
            self.with_known(engine, |known| known.pace.timed_out(Instant::now()));
            return None;
        };
        let prompts = answer.ok()?;
        self.with_known(engine, |known| known.pace.answered(usual, started.elapsed()));
        self.store(scope, key, &prompts);
        Some(prompts)
    }

    /// The next healthy engine in turn that may have an endpoint for the request.
    fn next_engine<'p>(
        &self,
        pool: &'p Pool,
        input: Option<&EncodeInput>,
        original: Option<&Original>,
    ) -> Option<&'p Engine> {
        let start = self
            .turn
            .fetch_add(1, Ordering::Relaxed)
            .checked_rem(pool.workers.len())?;
        let (before, after) = pool.workers.split_at(start);
        let known = self.engines.lock();
        let now = Instant::now();
        // If some engines in a row can't answer, the others are unlikely to.
        let engines = after.iter().chain(before).map(|worker| &*worker.engine);
        let mut healthy = engines
            .filter(|engine| engine.health() == Health::Healthy)
            .take(TRIED_MAX);
        healthy.find(|engine| {
            let known = known.get(&engine.url);
            let mut paths = requests::paths(&engine.dialect().routes, input, original);
            paths.any(|path| known.is_none_or(|known| known.may_have(path) && !known.pace.is_resting(now)))
        })
    }

    fn with_known<T>(&self, engine: &Engine, read: impl FnOnce(&mut Known) -> T) -> T {
        let mut engines = self.engines.lock();
        if engines.len() >= ENGINES_MAX {
            engines.clear();
        }
        read(engines.entry(engine.url.clone()).or_default())
    }

    fn store(&self, scope: Scope, key: Digest, prompts: &[Vec<u32>]) {
        let ids_bytes: usize = prompts.iter().map(|ids| size_of_val(&ids[..])).sum();
        if self
            .cache
            .insert(scope, key, prompts.to_vec(), size_of_val(prompts) + ids_bytes)
        {
            let reason = "asked_tokens";
            self.metrics.bounded.get_or_create(&Reason { reason }).inc();
        }
    }

    /// The token ids of one prompt, from the first endpoint that returns ids.
    pub(crate) async fn token_ids(&self, engine: &Engine, question: &Question) -> Result<Vec<u32>, TokenizeError> {
        let mut failure = TokenizeError::Unsupported;
        for (path, body) in question {
            if !self.with_known(engine, |known| known.may_have(path)) {
                continue;
            }
            match self.query(engine, path, body).await {
                // vLLM answers here with the chat template, which isn't used for chats in the Harmony format.
                Ok(ids)
                    if *path == engine.dialect().routes.tokenize
                        && question.len() > 1
                        && ids.starts_with(&HARMONY_START) =>
                {
                    return Err(TokenizeError::Unsupported);
                }
                // The engine may reject only options of the generation, such as tool calls without a parser.
                Err(TokenizeError::Rejected) => failure = TokenizeError::Rejected,
                Err(TokenizeError::Unsupported) => {}
                answered @ (Ok(_) | Err(TokenizeError::Failed)) => return answered,
            }
        }
        Err(failure)
    }

    async fn query(&self, engine: &Engine, path: &'static str, body: &str) -> Result<Vec<u32>, TokenizeError> {
        let request = EngineRequest::own(engine, path, body.to_owned().into());
        // The caller limits the time.
        let sent = own_requests::send(&self.upstream, request, Duration::MAX).await;
        let (status, bytes) = sent.map_err(|_| TokenizeError::Failed)?;
        match status {
            StatusCode::OK => {}
            StatusCode::BAD_REQUEST => return Err(TokenizeError::Rejected),
            StatusCode::UNAUTHORIZED
            | StatusCode::FORBIDDEN
            | StatusCode::NOT_FOUND
            | StatusCode::METHOD_NOT_ALLOWED
            | StatusCode::NOT_IMPLEMENTED => return Err(self.lacks(engine, path)),
            StatusCode::INTERNAL_SERVER_ERROR => return Err(TokenizeError::Unsupported),
            status if status.is_client_error() => return Err(TokenizeError::Unsupported),
            _ => return Err(TokenizeError::Failed),
        }
        let response: TokenizeResponse = serde_json::from_slice(&bytes).map_err(|_| self.lacks(engine, path))?;
        // llama.cpp's route has the same path, but other fields. The route returns no ids, whatever the prompt is.
        if response.tokens.is_empty() && engine.served().is_some_and(|served| served.owner.is_none()) {
            return Err(self.lacks(engine, path));
        }
        Ok(response.tokens)
    }

    fn lacks(&self, engine: &Engine, path: &'static str) -> TokenizeError {
        self.with_known(engine, |known| known.missing.insert(path, Instant::now()));
        TokenizeError::Unsupported
    }
}

/// A healthy engine of the pool, limited to `engine_type` if set.
pub(crate) fn any_healthy(pool: &Pool, engine_type: Option<EngineType>) -> Option<&Engine> {
    let worker = pool.workers.iter().find(|worker| {
        worker.engine.health() == Health::Healthy && engine_type.is_none_or(|wanted| worker.protocols() == wanted)
    })?;
    Some(&worker.engine)
}

fn cache_key(scope: Scope, variant: u64, questions: &[Question]) -> Digest {
    let mut key = scope.digest().then_value(&variant);
    for (path, body) in questions.iter().filter_map(|question| question.first()) {
        key = key.then(path.as_bytes()).then(body.as_bytes());
    }
    key
}
