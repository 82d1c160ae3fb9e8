//! What a survey learns from engines.

use cairn_ingest::EventBatch;

/// One fact. The numbers identify workers.
#[derive(Debug)]
pub enum Observation {
    /// A worker exists. This precedes all other facts about it.
    Found(u32, Worker),
    /// It has published a message.
    Events(u32, EventBatch),
    /// Its counters have risen.
    Counted(u32, Counters),
    /// It has ended, and its cache with it.
    Gone(u32),
    /// An engine or the Kubernetes API was asked, and hasn't answered yet.
    Asked(String),
    /// Nothing is known about the engines at this place, not even their model; with the cause and its remedy.
    Unreachable(String, String),
    /// An engine has answered, but it or one of its workers gives no events to compare; with the cause and its remedy.
    Problem(String, String),
    /// It can be read again.
    Solved(String),
}

/// One data-parallel rank of an engine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Worker {
    /// Base URL of its engine.
    pub url: String,
    /// Its rank in that engine.
    pub rank: u32,
    /// Name of its model.
    pub model: String,
    /// `vllm` or `sglang`.
    pub engine: &'static str,
    /// Tokens in a block.
    pub block_tokens: u32,
    /// Size of its GPU cache; 0 if it is unknown.
    pub capacity_tokens: u64,
    /// Whether its model has states or windows that its events lack.
    pub hides_states: bool,
}

impl Worker {
    /// The place of its own problems.
    #[must_use]
    pub fn place(&self) -> String {
        format!("{}#{}", self.url, self.rank)
    }
}

/// What a worker has done between two readings of its metrics.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Counters {
    /// Time between the readings.
    pub seconds: f64,
    /// Whether its events were received meanwhile.
    pub is_followed: bool,
    /// Number of prompts, or an upper bound.
    pub prompts: u64,
    /// Tokens of all prompts.
    pub prompt_tokens: u64,
    /// Those that its cache didn't have.
    pub computed_tokens: u64,
    /// Those of `computed_tokens` that it loaded from a tier or another engine instead.
    pub loaded_tokens: u64,
    /// Tokens of all outputs.
    pub generated_tokens: u64,
    /// Sum of the times that prompts took.
    pub prefill_s: f64,
}
