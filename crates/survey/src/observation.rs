//! What a survey learns from engines.

use cairn_ingest::EventBatch;

/// One fact. The numbers identify workers.
#[derive(Debug)]
pub enum Observation {
    /// A worker exists. This observation precedes all other facts about the worker.
    Found(u32, Worker),
    /// The worker has published a message.
    Events(u32, EventBatch),
    /// The worker's counters have risen.
    Counted(u32, Counters),
    /// The worker has ended, and the cache is lost.
    Gone(u32),
    /// An engine or the Kubernetes API was asked, and hasn't answered yet.
    Asked(String),
    /// Nothing is known about the engines at this place, not even the model; with the cause and the remedy.
    Unreachable(String, String),
    /// An engine has responded, but the engine or a worker gives no events to compare; with the cause and the remedy.
    Problem(String, String),
    /// The place can be read again.
    Solved(String),
}

/// One data-parallel rank of an engine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Worker {
    /// Base URL of the engine.
    pub url: String,
    /// The worker's rank in the engine.
    pub rank: u32,
    /// Name of the model.
    pub model: String,
    /// `vllm` or `sglang`.
    pub engine: &'static str,
    /// Tokens in a block.
    pub block_tokens: u32,
    /// Size of the GPU cache in tokens; 0 if unknown.
    pub capacity_tokens: u64,
    /// Whether the model has states or windows that the events omit.
    pub hides_states: bool,
}

impl Worker {
    /// The name under which the worker's problems are listed.
    #[must_use]
    pub fn place(&self) -> String {
        format!("{}#{}", self.url, self.rank)
    }
}

/// What a worker has done between two readings of the metrics.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Counters {
    /// Time between the readings.
    pub seconds: f64,
    /// Whether the worker's events were received meanwhile.
    pub is_followed: bool,
    /// Number of prompts, or an upper bound.
    pub prompts: u64,
    /// Tokens of all prompts.
    pub prompt_tokens: u64,
    /// Prompt tokens that missed the worker's cache.
    pub computed_tokens: u64,
    /// The part of `computed_tokens` that the worker loaded from a tier or another engine instead.
    pub loaded_tokens: u64,
    /// Tokens of all outputs.
    pub generated_tokens: u64,
    /// Sum of the times that prompts took.
    pub prefill_s: f64,
}
