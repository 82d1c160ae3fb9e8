//! Results of a step: cache events as an engine publishes them, tokens, and transfers that the driver has to start.

use std::sync::Arc;

use cairn_blocks::Token;

use super::hash::EngineHash;
use super::pool::BlockId;
use super::request::RequestId;
use super::timing::Micros;

/// Which cache a copy of a block is in.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Medium {
    /// The worker's GPU cache.
    Gpu,
    /// The blocks of sliding-window layers in the worker's GPU cache. An event of stored blocks has the tokens of all
    /// blocks in the range, but only the hashes of the cached blocks.
    GpuWindow,
    /// The worker's own host-memory tier.
    Cpu,
}

/// A change of a worker's cache.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CacheEvent {
    /// Consecutive full blocks were stored.
    Stored {
        /// Hashes of the blocks, in chain order.
        hashes: Vec<EngineHash>,
        /// Hash of the preceding block; `None` at the start of a chain.
        parent: Option<EngineHash>,
        /// Tokens of all blocks; empty if the model is configured to omit tokens.
        tokens: Vec<Token>,
        /// The cache that stored the blocks.
        medium: Medium,
        /// LoRA adapter that the blocks were computed with.
        adapter: Option<Arc<str>>,
        /// Cache salt of the request, even if the blocks aren't at the start of the chain.
        salt: Option<Arc<str>>,
    },
    /// One copy of each block was removed.
    Removed {
        /// Hashes in the order of removal.
        hashes: Vec<EngineHash>,
        /// The cache that removed the blocks.
        medium: Medium,
    },
    /// All blocks were removed. Engines don't say from which cache.
    Cleared,
}

/// The events of one step, published together when the step ends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EventBatch {
    /// End of the step.
    pub at: Micros,
    /// Events in chronological order.
    pub events: Vec<CacheEvent>,
}

/// Why a request ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FinishReason {
    /// The output was complete.
    Stop,
    /// The output reached the length limit.
    Length,
    /// KV blocks that the request needed couldn't be transferred.
    TransferFailed,
}

/// Prompt tokens that didn't have to be computed, by the source of their KV.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CachedTokens {
    /// Found in the GPU cache.
    pub gpu: u32,
    /// Loaded from the host-memory tier.
    pub cpu: u32,
    /// Transferred from another engine.
    pub remote: u32,
}

impl CachedTokens {
    /// Sum over all sources.
    #[must_use]
    pub fn total(self) -> u32 {
        self.gpu + self.cpu + self.remote
    }
}

/// Statistics of a finished request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finish {
    /// Why the request ended.
    pub reason: FinishReason,
    /// Number of prompt tokens.
    pub prompt_tokens: u32,
    /// Number of generated tokens.
    pub output_tokens: u32,
    /// Number of steps that produced output. A stream has an event per step.
    pub output_steps: u32,
    /// Prompt tokens that were cached when the request was first scheduled.
    pub cached: CachedTokens,
    /// Time of submission.
    pub arrived: Micros,
    /// Time at which the request was first scheduled.
    pub scheduled: Micros,
    /// Time of the first token.
    pub first_token: Option<Micros>,
    /// Number of times that the request was preempted.
    pub preemptions: u32,
    /// Blocks held for a decode engine, in prompt order; empty unless the request has this option.
    pub held: Vec<BlockId>,
}

/// The tokens that a request has gained in one step, or the request's end.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Output {
    /// Id of the request.
    pub id: RequestId,
    /// End of the step that produced the output.
    pub at: Micros,
    /// The first token; `None` for requests that generate nothing, and for failed requests.
    pub token: Option<Token>,
    /// Further tokens of the same step; empty without speculative decoding.
    pub further: Vec<Token>,
    /// Statistics, on the last output only.
    pub finish: Option<Finish>,
}

impl Output {
    /// All tokens of the output.
    pub fn tokens(&self) -> impl Iterator<Item = Token> {
        self.token.into_iter().chain(self.further.iter().copied())
    }
}

/// A KV transfer that the driver has to carry out. The driver reports the result with `transfer_done`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TransferStart {
    /// Id of the request.
    pub id: RequestId,
    /// Time at which the destination blocks were allocated.
    pub at: Micros,
    /// Number of tokens to transfer.
    pub tokens: u32,
    /// The leading tokens that the engine has on the GPU or in its own CPU tier.
    pub own_end: u32,
    /// Duration of the transfer according to the timing model.
    pub span: Micros,
}

/// A peer fetch that the driver has to carry out. The driver reports the result with `fetch_done`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FetchStart {
    /// Id of the request.
    pub id: RequestId,
    /// Time at which the scheduler looked at the request.
    pub at: Micros,
    /// Number of leading blocks that the engine has itself.
    pub first: usize,
}

/// Everything that happened up to the time of the call.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StepOutcome {
    /// One batch for each completed step that changed the cache.
    pub batches: Vec<EventBatch>,
    /// Tokens and finished requests, in order.
    pub outputs: Vec<Output>,
    /// Transfers to start.
    pub transfers: Vec<TransferStart>,
    /// Peer fetches to start.
    pub fetches: Vec<FetchStart>,
    /// Latest time for the next call of `step`; `None` if the engine is idle.
    pub next_wakeup: Option<Micros>,
}
