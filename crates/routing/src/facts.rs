//! Inputs of a routing decision: facts about the request and about the workers.

use cairn_blocks::BlockKey;
use cairn_index::{DegradedReason, Role, SyncState, WorkerId, WorkerOverlap};
use serde::{Deserialize, Serialize};

use crate::media::TEXT_ERROR_FACTOR;
use crate::units::Sequences;
use crate::{Fingerprint, Media};

/// The source of a request's block keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeySource {
    /// All token ids of the prompt.
    #[default]
    Exact,
    /// The token ids of the prompt's first part, because only the engine knows the others or the tokenizer reached its time
    /// limit.
    PartialTokens,
    /// The prompt's text, because there is no tokenizer. Such keys never match the index.
    Text,
}

/// Facts about one request. The slices are borrowed for the decision.
#[derive(Clone, Debug, Default)]
pub struct RequestFacts<'a> {
    /// Name of the pool that serves the requested model.
    pub pool: &'a str,
    /// Further pools that serve the same model name, and whose workers are candidates too.
    pub other_pools: &'a [String],
    /// The requested adapter (LoRA); empty for the base model.
    pub adapter: &'a str,
    /// Length of the prompt in tokens; an estimate unless `key_source` is exact.
    pub prompt_tokens: u32,
    /// The tokens of the prompt's text that have no ids, and are estimated from its bytes.
    pub estimated_tokens: u32,
    /// Length of the longest prompt in tokens, if the request has several; else 0.
    pub longest_prompt: u32,
    /// Number of prompts; 0 counts as 1.
    pub prompts: u32,
    /// Number of choices that the engine generates for each prompt; 0 counts as 1.
    pub choices: u32,
    /// Canonical block size of the pool, in tokens.
    pub block_tokens: u32,
    /// Keys of the prompt's full blocks.
    pub keys: &'a [BlockKey],
    /// The prompt's images and other media. With them, a key no longer stands for one block.
    pub media: Option<&'a Media>,
    /// Leading tokens that some cache has kept, even if no hit can end there; 0 unless the model has window or state layers.
    pub kept_tokens: u32,
    /// The source of the keys.
    pub key_source: KeySource,
    /// Affinity id: the `X-Amzn-SageMaker-Prefix-Aware-Id` header, `prompt_cache_key` or a session id; empty if there
    /// is none.
    pub affinity: &'a [u8],
    /// The beginning of the prompt's text, for policies that read it (see [`crate::PolicyConfig::reads_text`]).
    /// Otherwise, and for prompts of token ids, the slice may be empty.
    pub prefix: &'a [u8],
    /// Expected length of the response in tokens; 0 if unknown.
    pub expected_output: u32,
    /// The client's limit for the response in tokens; 0 if there is none.
    pub max_output: u32,
    /// Whether the response goes on until that limit (`ignore_eos`).
    pub ignores_eos: bool,
    /// Whether the response is streamed, so that its first token can be observed.
    pub streamed: bool,
    /// Priority: higher is more urgent, 0 is normal. This field is only recorded; the queue uses
    /// [`crate::Claim::class`].
    pub priority: i32,
    /// Workers that can't be chosen, such as those that failed this request before, in any order.
    pub excluded: &'a [WorkerId],
    /// Policy named by the request; `None` for the pool's policy.
    pub policy: Option<&'a str>,
    /// Whether this kind of request can be split into a prefill and a decode worker.
    pub may_split: bool,
    /// A hash that is equal for the request and its repetitions.
    pub fingerprint: Fingerprint,
    /// Whether the engine fetches a part of the prompt, such as an image, from another host. The request's time and its
    /// failures then say nothing about the engine.
    pub fetches: bool,
    /// Whether an engine's API server answers by itself, as with tokenization. Such a request needs no prefill/decode pair.
    pub is_light: bool,
    /// Whether a paused engine also serves the request, as with detokenization.
    pub ignores_pause: bool,
    /// Whether the rival of a trial routes the request. The pool's costs aren't learned meanwhile.
    pub is_rival: bool,
    /// The workers among `excluded` that a trial leaves unused.
    pub spare: &'a [WorkerId],
}

impl<'a> RequestFacts<'a> {
    /// The sequences that the engine generates.
    pub(crate) fn sequences(&self) -> Sequences {
        Sequences::new(self.prompts.max(1).saturating_mul(self.choices.max(1)))
    }

    /// The prompt tokens that each decode step reads. The choices of a prompt share blocks, but each reads the whole prompt.
    pub(crate) fn read_tokens(&self) -> u32 {
        let choices = self.sequences().get().div_ceil(self.prompts.max(1));
        self.prompt_tokens.saturating_mul(choices)
    }

    /// The blocks of the prompt that its first `depth` keys stand for.
    #[inline]
    pub(crate) fn blocks_at(&self, depth: u32) -> u32 {
        self.media.map_or(depth, |media| media.blocks_at(depth))
    }

    /// Whether the prompt has media of which nothing is known, not even a mean size.
    #[inline]
    pub(crate) fn has_assumed_size(&self) -> bool {
        self.media.is_some_and(|media| media.is_assumed)
    }

    /// The tokens that the prompt may not have: all of its media, and most of the text that has no ids. Even a learned size is a
    /// guess, since the content at a URL can change.
    ///
    /// Guessed tokens cause no rejection, and no wait next to a half-empty worker, because only the request's response can correct them.
    #[inline]
    pub(crate) fn guessed_tokens(&self) -> u32 {
        let text = self.media.map_or(self.prompt_tokens, Media::text_tokens);
        let estimated = self.estimated_tokens.min(text);
        let least = text - estimated + estimated / TEXT_ERROR_FACTOR;
        self.prompt_tokens.saturating_sub(least)
    }

    /// The number of keys that stand for the prompt's first `blocks`.
    #[inline]
    pub(crate) fn depth_of(&self, blocks: u32) -> u32 {
        self.media
            .map_or(blocks, |media| media.depth_of(blocks).min(self.keys.len() as u32))
    }

    /// The names of all pools that serve the request.
    pub(crate) fn pools(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        std::iter::once(self.pool).chain(self.other_pools.iter().map(String::as_str))
    }

    /// The same request with other `excluded` workers.
    pub(crate) fn without(&self, excluded: &'a [WorkerId]) -> Self {
        Self {
            excluded,
            ..self.clone()
        }
    }
}

/// Leading tokens of a request that a worker has cached, by tier. Each tier continues where the preceding tiers end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Reuse {
    /// In the worker's GPU memory.
    pub gpu: u32,
    /// In one CPU tier that the worker can read.
    pub cpu: u32,
    /// In the cache of a peer that the worker can fetch from.
    pub peer: u32,
    /// In one shared store.
    pub shared: u32,
}

impl Reuse {
    fn of(found: &WorkerOverlap) -> Self {
        Self {
            gpu: found.overlap.gpu,
            cpu: found.overlap.cpu,
            shared: found.overlap.shared,
            peer: 0,
        }
    }

    /// A token in another tier counts as three quarters, because it has to be fetched.
    fn worth(self) -> u32 {
        self.tokens() - (self.tokens() - self.gpu) / 4
    }

    /// The same with at least `gpu` tokens on the GPU, and `kept` tokens in all tiers. The tier of any further tokens is unknown, so they
    /// count as CPU memory.
    pub(crate) fn with_forecast(self, gpu: u32, kept: u32) -> Self {
        let gpu = gpu.max(self.gpu);
        if gpu == self.gpu && kept <= self.tokens() {
            return self;
        }
        Self {
            gpu,
            cpu: kept.max(self.tokens()).saturating_sub(gpu),
            peer: 0,
            shared: 0,
        }
    }

    /// The sum over all tiers.
    #[must_use]
    pub fn tokens(self) -> u32 {
        self.gpu
            .saturating_add(self.cpu)
            .saturating_add(self.shared)
            .saturating_add(self.peer)
    }
}

/// Looks up the cached tokens of the current request by worker.
pub trait ReuseByWorker {
    /// The worker's cached tokens; zero for an unknown worker.
    fn reuse(&self, worker: WorkerId) -> Reuse;

    /// For each of the sorted `workers`, the tokens on the GPU that are worth about as much as the worker's hit in all tiers.
    fn worth(&self, workers: &[WorkerId]) -> Vec<u32> {
        workers.iter().map(|worker| self.reuse(*worker).worth()).collect()
    }
}

/// [`ReuseByWorker::worth`] in one pass through the sorted `hits`.
fn worth_of<T>(hits: &[T], parts: impl Fn(&T) -> (WorkerId, Reuse), workers: &[WorkerId]) -> Vec<u32> {
    let mut rest = hits;
    let worth = |worker: &WorkerId| {
        while let [hit, later @ ..] = rest {
            let (id, reuse) = parts(hit);
            if id > *worker {
                break;
            }
            rest = later;
            if id == *worker {
                return reuse.worth();
            }
        }
        0
    };
    workers.iter().map(worth).collect()
}

/// Must be sorted by worker.
impl ReuseByWorker for [(WorkerId, Reuse)] {
    fn reuse(&self, worker: WorkerId) -> Reuse {
        self.binary_search_by_key(&worker, |(w, _)| *w)
            .map_or_else(|_| Reuse::default(), |at| self[at].1)
    }

    fn worth(&self, workers: &[WorkerId]) -> Vec<u32> {
        worth_of(self, |hit| *hit, workers)
    }
}

/// The result of the index, which is sorted by worker.
impl ReuseByWorker for [WorkerOverlap] {
    fn reuse(&self, worker: WorkerId) -> Reuse {
        let found = self.binary_search_by_key(&worker, |w| w.worker);
        found.map_or(Reuse::default(), |at| Reuse::of(&self[at]))
    }

    fn worth(&self, workers: &[WorkerId]) -> Vec<u32> {
        worth_of(self, |hit| (hit.worker, Reuse::of(hit)), workers)
    }
}

impl<T> ReuseByWorker for Vec<T>
where
    [T]: ReuseByWorker,
{
    fn reuse(&self, worker: WorkerId) -> Reuse {
        self.as_slice().reuse(worker)
    }

    fn worth(&self, workers: &[WorkerId]) -> Vec<u32> {
        self.as_slice().worth(workers)
    }
}

/// Makes a trait object of a slice.
pub(crate) struct Borrowed<'a, T: ?Sized>(pub(crate) &'a T);

impl<T: ReuseByWorker + ?Sized> ReuseByWorker for Borrowed<'_, T> {
    fn reuse(&self, worker: WorkerId) -> Reuse {
        self.0.reuse(worker)
    }

    fn worth(&self, workers: &[WorkerId]) -> Vec<u32> {
        self.0.worth(workers)
    }
}

impl<F: Fn(WorkerId) -> Reuse> ReuseByWorker for F {
    fn reuse(&self, worker: WorkerId) -> Reuse {
        self(worker)
    }
}

/// Facts about one worker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WorkerFacts {
    /// The worker's id.
    pub worker: WorkerId,
    /// The engine's id: equal on all routers, and for all ranks of an engine, which die together. A DP group is a
    /// single engine, even with several API servers.
    pub engine: u64,
    /// Whether the engine's ranks form a DP group, and so run each step together.
    pub lockstep: bool,
    /// Name of the worker's pool.
    pub pool: String,
    /// Whether the worker serves prefill, decode or both.
    pub role: Role,
    /// Whether a prefill or decode worker can also serve whole requests. vLLM can, SGLang in disaggregated mode can't. A prefill
    /// worker does so only while no decode worker is left.
    pub decode_serves_whole: bool,
    /// Whether the engine accepts connections and responds.
    pub healthy: bool,
    /// Whether the engine answers health checks late or with an error.
    pub fails_checks: bool,
    /// Whether the engine is asleep, and so has an empty cache.
    pub asleep: bool,
    /// Whether the worker is draining and takes no new requests.
    pub draining: bool,
    /// Whether the index knows the worker's cache exactly.
    pub sync_state: SyncState,
    /// The loaded adapters, in any order.
    pub adapters: Vec<String>,
    /// Maximum number of sequences that the engine runs at once; 0 if unknown.
    pub max_num_seqs: u32,
    /// Maximum number of tokens in a step; 0 if unknown.
    pub step_tokens: u32,
    /// Number of pipeline stages; 1 if unknown.
    pub stages: u32,
    /// Whether the engine reserves KV memory for the future tokens of running requests, as SGLang does.
    pub reserves_output: bool,
    /// KV cache capacity in tokens; 0 if unknown.
    pub capacity_tokens: u64,
    /// Whether the worker can load blocks from CPU memory or a store.
    pub has_tier: bool,
    /// A store that the worker loads blocks from, and that the index doesn't list. Workers with the same id and variant share it.
    pub unindexed_store: Option<u64>,
    /// Maximum length of prompt and response together, in tokens; 0 if unknown.
    pub max_model_len: u32,
    /// Requests in flight from all routers at which the worker becomes a last resort; 0 for no limit.
    pub max_in_flight: u32,
    /// Block size of the engine in tokens; 0 if unknown.
    pub engine_block_tokens: u32,
    /// Workers of the same variant tokenize prompts identically, and so can use each other's blocks.
    pub variant: u64,
    /// KV moves only between workers with the same number. 0 matches any.
    pub transfer_domain: u32,
}

impl WorkerFacts {
    /// Whether the worker ever computes a prompt, so that its cache can spare a prefill.
    pub(crate) fn computes_prompts(&self) -> bool {
        self.role != Role::Decode || self.decode_serves_whole
    }

    /// A healthy worker that serves whole requests of the base model.
    #[must_use]
    pub fn new(worker: WorkerId, pool: &str) -> Self {
        Self {
            worker,
            engine: worker.0.into(),
            lockstep: false,
            pool: pool.to_owned(),
            role: Role::Both,
            decode_serves_whole: true,
            healthy: true,
            fails_checks: false,
            asleep: false,
            draining: false,
            sync_state: SyncState::Exact,
            adapters: Vec::new(),
            max_num_seqs: 0,
            step_tokens: 0,
            stages: 1,
            reserves_output: false,
            capacity_tokens: 0,
            has_tier: false,
            unindexed_store: None,
            max_model_len: 0,
            max_in_flight: 0,
            engine_block_tokens: 0,
            variant: 0,
            transfer_domain: 0,
        }
    }

    /// The worker's effective role. `lacks_decoders` means that no worker is left to generate responses.
    pub(crate) fn acting_role(&self, lacks_decoders: bool) -> Role {
        match self.role {
            Role::Prefill if lacks_decoders && self.decode_serves_whole => Role::Both,
            role => role,
        }
    }

    /// Whether the worker can run the prefill and the decode of a request, in that order.
    pub(crate) fn parts(&self, may_split: bool, lacks_decoders: bool) -> (bool, bool) {
        match self.acting_role(lacks_decoders) {
            Role::Both => (true, true),
            Role::Prefill => (may_split, false),
            Role::Decode => (self.decode_serves_whole, may_split || self.decode_serves_whole),
            Role::Store => (false, false),
        }
    }

    /// Whether the worker can serve a request without a partner. Any API server answers a light request. But stored responses are on the
    /// workers that generate, so a prefill worker answers only in their absence.
    pub(crate) fn serves_alone(&self, request: &RequestFacts<'_>, lacks_decoders: bool) -> bool {
        match self.role {
            Role::Decode if request.is_light => true,
            Role::Prefill if request.is_light => lacks_decoders,
            Role::Both | Role::Decode | Role::Prefill | Role::Store => self.parts(false, lacks_decoders).0,
        }
    }

    /// Whether the worker's cache is estimated from the requests sent to it, because its KV events are missing or
    /// unusable.
    #[must_use]
    pub fn is_approximate(&self) -> bool {
        matches!(
            self.sync_state,
            SyncState::Degraded(DegradedReason::Silent | DegradedReason::NoEvents | DegradedReason::Mismatch)
        )
    }
}

/// Why a worker can't be chosen, or only as a last resort.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum IneligibleReason {
    /// The engine accepts no connections, or answers nothing.
    Unhealthy,
    /// The engine is asleep.
    Asleep,
    /// The worker is draining.
    Draining,
    /// The requested adapter isn't loaded.
    AdapterMissing,
    /// The prompt is too long for the engine.
    TooLong,
    /// The request failed there before, or the caller excluded the worker.
    Excluded,
    /// The worker's role doesn't fit the request.
    Role,
    /// The circuit breaker is open after repeated faults (last resort).
    BreakerOpen,
    /// The engine recently responded with status 503 or 429 (last resort).
    Backpressure,
    /// The worker has reached its limit of requests in flight (last resort).
    AtLimit,
    /// KV transfers of all pairs with this worker fail (last resort).
    TransfersFail,
    /// The worker has requests and makes no progress (last resort).
    Stalled,
    /// The engine answers health checks late or with an error (last resort).
    FailsChecks,
    /// The request is background, and higher classes need the worker (last resort).
    NotLent,
}

impl IneligibleReason {
    /// The name in logs, metrics and JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
