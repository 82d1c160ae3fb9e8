//! A pool's tokenizer: encodes prompts within a time budget, long prompts on a blocking thread.

mod audit;
mod budget;
mod checked;
pub(crate) mod conversion;
pub(crate) mod engine_check;
mod find;
pub(crate) mod from_engine;
mod input;
mod kinds;
pub(crate) mod pools;
mod run;
pub(crate) mod samples;
mod threads;
mod tokens;
mod verification;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use cairn_facts::{ChatKind, dialect};
use cairn_index::EngineType;
use cairn_tokens::{LoadOptions, ModelTokens, Pipeline, Scope, Shared};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::config::PoolConfig;
use crate::error::ApiError;
use crate::fleet::chat_rules::RuleSet;
use crate::model_files::Sources;

use crate::model_files::hub::Hub;
pub(crate) use audit::Check;
use audit::{Audit, Source};
pub(crate) use budget::Budget;
use find::{Place, load, locate, options_of};
pub(crate) use input::{EncodeInput, start_of};
pub(crate) use kinds::Kind;
use kinds::Kinds;
use run::{Encode, EncodeFailed};
pub(crate) use run::{Plan, ids};
use threads::EncoderThreads;
pub(crate) use tokens::{Degraded, Tokens};
pub(crate) use verification::{Verification, Verifications};

/// The fast encoder encodes new texts up to this length on the request's I/O thread: under 2 ms at 30 MB/s with cold
/// caches.
const INLINE_BYTES_FAST: usize = 48 * 1024;
/// The same limit for a client whose words enter no table, which can take six times as long.
const INLINE_BYTES_PRIVATE: usize = 8 * 1024;
/// The same limit for the reference encoder, which reaches 1 MB/s.
const INLINE_BYTES_REFERENCE: usize = 2 * 1024;
/// Maximum number of long encodes on other threads at once, per pool. Further encodes wait within the time budget.
const BLOCKING_MAX: usize = 4;
/// Time before a comparison with the engines that gave no result is repeated.
const VERIFY_INTERVAL: Duration = Duration::from_secs(5);
/// Time before a tokenizer that couldn't be loaded is searched again.
const LOAD_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// What the tokenizers of all pools share.
pub(crate) struct Encoders {
    shared: Arc<Shared>,
    threads: EncoderThreads,
}

/// For whom a prompt is encoded.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Job {
    /// Stands for the tenant and the cache salt. What the router has cached serves only the scope that it came from.
    pub scope: Scope,
    /// A prompt that must be longer than this is rejected, however it is tokenized.
    pub tokens_max: Option<u32>,
    /// Whether the request will probably wait, and so can leave the I/O thread to others.
    pub can_wait: bool,
}

/// The tokenizer of one pool, which may not be loaded yet.
pub(crate) struct PoolTokenizer {
    loaded: ArcSwapOption<ModelTokens>,
    /// Held while the tokenizer is downloaded and loaded.
    loading: tokio::sync::Mutex<()>,
    /// The comparison of the tokenizer's ids with responses.
    audit: Arc<Audit>,
    /// Whether the tokenizer's ids equal the engines'.
    verifications: Verifications,
    search: Mutex<Search>,
    /// Running mean of the encoding time in ns per KiB.
    ns_per_kib: AtomicU64,
    blocking: Arc<Semaphore>,
    encoders: Arc<Encoders>,
}

/// The last search for a tokenizer and the last comparison with the engines.
#[derive(Default)]
struct Search {
    /// The result, for operators.
    result: String,
    /// Whether a search has ended, with or without a tokenizer.
    has_ended: bool,
    sources: Sources,
    searched: Option<Instant>,
    compared: Option<Instant>,
    /// Whether the tokenizer was loaded for other engines of the pool.
    is_inherited: bool,
    /// Whether the engines have other ids than the tokenizer's class gives.
    ignores_class: bool,
}

impl Encoders {
    fn new(shared: Arc<Shared>) -> Arc<Self> {
        Arc::new(Self {
            shared,
            threads: EncoderThreads::default(),
        })
    }
}

impl PoolTokenizer {
    /// A tokenizer that isn't loaded yet.
    fn new(encoders: Arc<Encoders>) -> Self {
        Self {
            loaded: ArcSwapOption::empty(),
            loading: tokio::sync::Mutex::new(()),
            audit: Arc::default(),
            verifications: Verifications::default(),
            search: Mutex::new(Search::default()),
            ns_per_kib: AtomicU64::new(0),
            blocking: Arc::new(Semaphore::new(BLOCKING_MAX)),
            encoders,
        }
    }

    /// The tokenizer's state, as text for operators.
    pub(crate) fn status(&self, engines: &[EngineType]) -> String {
        let mut text = self.search.lock().result.clone();
        let own = self.audit.doubted(Source::Router);
        let asked = self.audit.doubted(Source::Engine);
        if own.is_empty() {
            text.push_str(&self.verifications.describe(engines));
        } else {
            text.push_str("; responses show that its token ids differ from the engine's for ");
            text.push_str(&self.differing(engines).join(", "));
        }
        if !asked.is_empty() {
            text.push_str("; responses show that the engine's endpoint for token ids is wrong for ");
            text.push_str(&asked.join(", "));
        }
        text
    }

    /// A copy of the tokenizer for engines that haven't been compared yet; `None` if not loaded.
    pub(crate) fn inherited(&self) -> Option<Self> {
        let search = Search {
            result: self.search.lock().result.clone(),
            is_inherited: true,
            ..Search::default()
        };
        Some(Self {
            loaded: ArcSwapOption::new(Some(self.get()?)),
            search: Mutex::new(search),
            ..Self::new(Arc::clone(&self.encoders))
        })
    }

    /// The same tokenizer with the template settings of `pool`. `None` if it isn't loaded, or the settings are invalid.
    fn with_settings(&self, pool: &PoolConfig) -> Option<Self> {
        let tokens = self.get()?.with_options(options_of(pool).ok()?).ok()?;
        let own = self.search.lock();
        let search = Search {
            result: own.result.clone(),
            is_inherited: own.is_inherited,
            ignores_class: own.ignores_class,
            ..Search::default()
        };
        Some(Self {
            loaded: ArcSwapOption::from_pointee(tokens),
            search: Mutex::new(search),
            ..Self::new(Arc::clone(&self.encoders))
        })
    }

    /// Drops a tokenizer that differs from the engines if another tokenizer might match. After an update, engines may
    /// have other files than an inherited tokenizer; and not all engines follow the tokenizer's class. Returns whether
    /// the tokenizer was dropped.
    pub(crate) fn drop_if_replaceable(&self, engines: &[EngineType]) -> bool {
        let differing = self.differing(engines);
        let follows_class = self.get().is_some_and(|tokens| tokens.follows_class());
        let mut search = self.search.lock();
        let is_wrong = match search.is_inherited {
            true => !differing.is_empty(),
            false => follows_class && differing.contains(&Kind::Text.as_str()),
        };
        if is_wrong {
            *search = Search {
                ignores_class: !search.is_inherited,
                ..Search::default()
            };
            self.audit.clear();
            self.loaded.store(None);
            self.verifications.clear();
        }
        is_wrong
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.loaded.load().is_some()
    }

    /// Whether a search has ended without a tokenizer. Until its first search ends, a tokenizer is only loading.
    pub(crate) fn is_missing(&self) -> bool {
        self.search.lock().has_ended && !self.is_loaded()
    }

    /// The kinds of prompts for which the given engine types have other token ids.
    pub(crate) fn differing(&self, engines: &[EngineType]) -> Vec<&'static str> {
        let all = Kind::ALL
            .into_iter()
            .fold(Kinds::default(), |all, kind| all.with(kind, true));
        let differing = self.verifications.differing(engines, all);
        let differs = |kind: &Kind| {
            differing.contains(*kind)
                || self.audit.doubts(Source::Router, *kind)
                || self.audit.doubts(Source::Engine, *kind)
        };
        Kind::ALL.into_iter().filter(differs).map(Kind::as_str).collect()
    }

    /// The results of comparing the tokenizer's ids with the engines'.
    pub(crate) fn verifications(&self) -> &Verifications {
        &self.verifications
    }

    /// Whether to compare the tokenizer with these types of engines now. Returns `true` once per [`VERIFY_INTERVAL`]
    /// until there is a result for each, by the pool's present `rules`.
    pub(crate) fn verification_is_due(&self, engines: &[EngineType], rules: RuleSet) -> bool {
        let mut search = self.search.lock();
        let due = engines
            .iter()
            .any(|engine| !self.verifications.is_current(*engine, rules))
            && search.compared.is_none_or(|at| at.elapsed() > VERIFY_INTERVAL);
        if due {
            search.compared = Some(Instant::now());
        }
        due
    }

    /// How to encode `input` for these types of engines and their `rules`. `None` if the router's token ids can't be used at all.
    pub(crate) fn plan(&self, input: &EncodeInput, engines: &[EngineType], rules: RuleSet) -> Option<Plan> {
        self.loaded.load().as_ref()?;
        let doubtful = self.verifications.differing(engines, input.kinds());
        let usable = !doubtful.contains(Kind::Text) && !doubtful.contains(Kind::Chat);
        usable.then_some(Plan { rules, doubtful })
    }

    /// Whether to search the tokenizer at `sources` now. Returns `true` once per [`LOAD_RETRY_INTERVAL`] and after each
    /// change of the sources until the tokenizer is loaded.
    pub(crate) fn load_is_due(&self, sources: &Sources) -> bool {
        if self.loaded.load().is_some() || self.loading.try_lock().is_err() {
            return false;
        }
        let mut search = self.search.lock();
        let due = search.sources != *sources || search.searched.is_none_or(|at| at.elapsed() > LOAD_RETRY_INTERVAL);
        if due {
            search.searched = Some(Instant::now());
            search.sources.clone_from(sources);
        }
        due
    }

    /// Finds, downloads if necessary, and loads the tokenizer, with the engine options in `pool`.
    pub(crate) async fn load(self: Arc<Self>, sources: Sources, pool: PoolConfig, hub: Arc<Hub>) {
        let _loading = self.loading.lock().await;
        if self.loaded.load().is_some() {
            return;
        }
        let caches = Arc::clone(&hub);
        let located =
            tokio::task::spawn_blocking(move || locate(&sources.0, sources.1.as_deref(), &sources.2, &caches));
        let place = match located.await {
            Ok(Ok(place)) => Ok(place),
            Ok(Err(repositories)) => {
                if let Some(repository) = repositories.first()
                    && self.search.lock().result.is_empty()
                {
                    self.search.lock().result = format!("downloading the tokenizer of {repository}");
                }
                find::download(&repositories, &hub).await
            }
            Err(_) => Err("searching the tokenizer failed".into()),
        };
        let this = Arc::clone(&self);
        if tokio::task::spawn_blocking(move || this.load_from(place, &pool))
            .await
            .is_err()
        {
            tracing::error!("loading a tokenizer panicked");
            self.search.lock().result = "loading the tokenizer panicked; see the router's log".into();
        }
        self.search.lock().has_ended = true;
    }

    /// Blocks on files.
    fn load_from(&self, place: Result<Place, String>, pool: &PoolConfig) {
        let by_class = !self.search.lock().ignores_class;
        let loaded = place.and_then(|place| {
            let options = LoadOptions {
                by_class,
                shared: Arc::clone(&self.encoders.shared),
                ..options_of(pool)?
            };
            Ok((load(&place, options)?, place.description))
        });
        let result = match loaded {
            Ok((tokens, source)) => {
                let description = match tokens.pipeline() {
                    Pipeline::Fast => format!("{source}, fast"),
                    Pipeline::Reference { reason } => format!("{source}, reference encoder: {reason}"),
                };
                self.loaded.store(Some(Arc::new(tokens)));
                tracing::info!(tokenizer = description, "tokenizer loaded");
                description
            }
            Err(reason) => {
                tracing::warn!(
                    reason,
                    "no tokenizer; requesting the token ids of prompts from the engines, or comparing their content"
                );
                reason
            }
        };
        self.search.lock().result = result;
    }

    /// The tokenizer, if loaded.
    pub(crate) fn get(&self) -> Option<Arc<ModelTokens>> {
        self.loaded.load_full()
    }

    fn limit_for(&self, bytes: usize, budget: Budget) -> Duration {
        let measured = Duration::from_nanos(self.ns_per_kib.load(Ordering::Relaxed) * 2);
        let kib = u32::try_from(bytes / 1024).unwrap_or(u32::MAX);
        budget.cap(
            budget
                .base
                .saturating_add(budget.per_kib.max(measured).saturating_mul(kib)),
        )
    }

    /// Records the duration of a complete encode.
    fn record_speed(&self, bytes: usize, took: Duration) {
        if bytes >= 4096 {
            let now = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX) / (bytes as u64 / 1024).max(1);
            let mean = self.ns_per_kib.load(Ordering::Relaxed);
            // Not an atomic update: losing an update barely changes a running mean.
            self.ns_per_kib
                .store(if mean == 0 { now } else { (mean * 7 + now) / 8 }, Ordering::Relaxed);
        }
    }

    /// Encodes `input` within `budget`, by a plan of [`Self::plan`].
    pub(crate) async fn encode(
        &self,
        input: &Arc<EncodeInput>,
        plan: Option<Plan>,
        budget: Budget,
        job: Job,
    ) -> Result<Tokens, ApiError> {
        let Some(tokens) = self.get() else {
            return Ok(Tokens::unknown(Degraded::NoTokenizer));
        };
        let Some(plan) = plan else {
            return Ok(Tokens::unknown(Degraded::Mismatch));
        };
        let bytes = input.byte_len();
        if let Some(max) = job.tokens_max
            && bytes > tokens.chars_max(max as usize)
            && input.surely_longer_than(&tokens, max as usize)
        {
            let least = bytes / (tokens.chars_max(1)).max(1);
            return Err(too_long(max, &format!("at least {least}")));
        }
        let started = Instant::now();
        let encode = Encode {
            tokens,
            input: Arc::clone(input),
            plan,
            scope: job.scope,
            deadline: started + self.limit_for(bytes, budget),
        };
        let inline_max = inline_bytes(&encode.tokens, job.scope);
        let mut is_long = job.can_wait || input.new_bytes() > inline_max || input.has_many_parts();
        let mut encoded = None;
        // Only the fast encoder has tables for each thread.
        if !is_long && (encode.tokens.pipeline() != Pipeline::Fast || self.encoders.threads.include_current()) {
            // The ids of a known text may have left the cache, and a template may have changed that text.
            encoded = encode.up_to(if bytes > inline_max { 2 * inline_max } else { usize::MAX });
            is_long = true;
        }
        let encoded = match encoded {
            Some(encoded) => encoded,
            None => {
                let encoded = Box::pin(self.encode_elsewhere(encode, is_long)).await;
                encoded.unwrap_or_else(|| Ok(Tokens::unknown(Degraded::Budget)))
            }
        };
        match encoded {
            Ok(found) => {
                if found.degraded.is_none() {
                    self.record_speed(bytes, started.elapsed());
                }
                Ok(found)
            }
            Err(EncodeFailed) => Ok(Tokens::unknown(Degraded::Failed)),
        }
    }

    /// Encodes on another thread. `None` if that exceeds the deadline; the encode then continues and fills the caches.
    async fn encode_elsewhere(&self, encode: Encode, is_long: bool) -> Option<Result<Tokens, EncodeFailed>> {
        // The encoder checks the deadline between two pieces of the text. The timeout bounds a single slow piece.
        let time = encode.deadline.saturating_duration_since(Instant::now()) + Duration::from_millis(10);
        let work = async {
            let permit = match is_long {
                true => Some(Arc::clone(&self.blocking).acquire_owned().await.ok()?),
                false => None,
            };
            let encoding = self.encoders.threads.run(is_long, move || {
                let encoded = encode.up_to(usize::MAX);
                drop(permit);
                encoded
            });
            encoding.await?
        };
        tokio::time::timeout(time, work).await.ok().flatten()
    }
}

/// The longest new text that is encoded on an I/O thread.
fn inline_bytes(tokens: &ModelTokens, scope: Scope) -> usize {
    match tokens.pipeline() {
        Pipeline::Fast if scope == Scope::default() => INLINE_BYTES_FAST,
        Pipeline::Fast => INLINE_BYTES_PRIVATE,
        Pipeline::Reference { .. } => INLINE_BYTES_REFERENCE,
    }
}

/// The error for a prompt that is longer than the model allows. `length` is the prompt's length in tokens, as text.
pub(crate) fn too_long(max: u32, length: &str) -> ApiError {
    ApiError::invalid(
        "context_length_exceeded",
        format!(
            "this model's maximum context length is {max} tokens, but the prompt has {length} tokens; shorten the prompt"
        ),
    )
}

/// `None` if these types of engines make prompts in different ways.
pub(crate) fn chat_kind(engines: &[EngineType]) -> Option<ChatKind> {
    let (first, others) = engines.split_first().unwrap_or((&EngineType::FALLBACK, &[]));
    let kind = dialect(*first).chat;
    others.iter().all(|other| dialect(*other).chat == kind).then_some(kind)
}

#[cfg(test)]
mod tests;
