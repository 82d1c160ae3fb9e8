//! Counters and gauges of one engine core, as in an engine's metrics.

/// Counters since the core was created.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counters {
    /// Completed steps, without dummy batches.
    pub steps: u64,
    /// Time spent in steps, in microseconds. In a pipeline, the time of one stage.
    pub busy_us: u64,
    /// Prompt tokens of scheduled requests.
    pub prompt_tokens: u64,
    /// Generated tokens.
    pub generation_tokens: u64,
    /// Number of times that a step verified the drafts of a sequence.
    pub draft_rounds: u64,
    /// Draft tokens that were verified.
    pub draft_tokens: u64,
    /// Draft tokens that were accepted.
    pub accepted_draft_tokens: u64,
    /// Prefill tokens that were computed, including recomputation after preemption.
    pub computed_tokens: u64,
    /// Tokens looked up in the GPU prefix cache.
    pub prefix_queries: u64,
    /// Tokens found in the GPU prefix cache.
    pub prefix_hits: u64,
    /// Tokens looked up in the host-memory tier or other engines after a miss on the GPU.
    pub external_queries: u64,
    /// Tokens loaded from the host-memory tier.
    pub cpu_hits: u64,
    /// Tokens transferred from other engines.
    pub remote_hits: u64,
    /// Number of times that a running request was preempted.
    pub preemptions: u64,
    /// Blocks stored in the host-memory tier.
    pub cpu_stored_blocks: u64,
    /// Blocks evicted from the host-memory tier.
    pub cpu_evicted_blocks: u64,
    /// Transfers from other engines that failed.
    pub transfers_failed: u64,
    /// Requests whose held blocks expired before the transfer to a decode engine.
    pub holds_expired: u64,
    /// Requests rejected because the waiting queue was full.
    pub rejected_queue_full: u64,
    /// Requests that completed the output.
    pub finished_stop: u64,
    /// Requests that ended at the length limit.
    pub finished_length: u64,
    /// Cancelled requests.
    pub finished_abort: u64,
}

/// Current state of one engine core.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Gauges {
    /// Requests in the running batch.
    pub running: usize,
    /// Requests in the waiting queue.
    pub waiting: usize,
    /// Requests whose KV blocks are being loaded or transferred.
    pub loading: usize,
    /// Share of usable blocks that are in use by requests.
    pub kv_usage: f64,
    /// Cached blocks, counting every copy.
    pub cached_blocks: usize,
    /// Blocks in the host-memory tier.
    pub cpu_blocks: usize,
    /// Finished requests whose blocks are held for a decode engine.
    pub held: usize,
}
