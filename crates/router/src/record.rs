//! The messages of `POST /cairn/record`, with which `cairn record` collects the requests of a router.

use cairn_routing::{PolicyConfig, Speeds};
use serde::{Deserialize, Serialize};

/// The tokens per id that every release of `cairn replay` detects.
pub const BLOCK_SIZES: [u32; 4] = [16, 64, 128, 512];

/// Asks for the events since the last poll. The first poll with a key starts a recording.
#[derive(Serialize, Deserialize)]
pub struct Poll {
    /// The random key of the ids. It also identifies the recording.
    pub key: [u8; 16],
    /// `None` for the router's only model.
    pub model: Option<String>,
    /// Tokens per id: one of [`BLOCK_SIZES`].
    pub block_size: u32,
    /// How the recording goes on.
    pub then: Then,
}

/// What a router records after a poll.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Then {
    /// All requests.
    Record,
    /// Only the ends of requests that have arrived.
    Finish,
    /// Nothing. It forgets the key.
    Stop,
}

/// The response to a poll.
#[derive(Debug, Serialize, Deserialize)]
pub struct Page {
    /// Identifies this router's part of the recording. It changes if the router has had to start again.
    pub part: u64,
    /// Time since the start of that part.
    pub now_us: u64,
    /// Totals since then.
    pub counts: Counts,
    /// New requests.
    pub arrivals: Vec<Arrival>,
    /// The requests of this or an earlier page that have ended.
    pub ends: Vec<(Stamp, Outcome)>,
    /// `None` while no engine takes requests.
    pub engines: Option<Engines>,
}

/// Numbers of requests.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Counts {
    /// Arrivals, also those that were dropped.
    pub arrived: u64,
    /// Those that have ended.
    pub ended: u64,
    /// Requests of any model that were refused before their prompts were read.
    pub unread: u64,
    /// Requests whose input routers never read, such as embeddings.
    pub without_prompt: u64,
}

/// Identifies a request within a part.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Stamp {
    /// Time of its arrival since the start of the part.
    pub at_us: u64,
    /// Its serial number.
    pub number: u64,
}

/// A request.
#[derive(Debug, Serialize, Deserialize)]
pub struct Arrival {
    /// Its time and number.
    pub stamp: Stamp,
    /// Usually one.
    pub prompts: Vec<Prompt>,
    /// Keyed hash of the client's affinity id.
    pub session: Option<u64>,
    /// The client's limit of the output.
    pub max_tokens: Option<u32>,
    /// Whether the router knew all its token ids.
    pub is_exact: bool,
    /// Whether it asks for several answers to one prompt.
    pub has_several_answers: bool,
    /// Their number; 0 from routers up to 0.4.0.
    #[serde(default)]
    pub choices: u32,
}

/// A prompt without its content.
#[derive(Debug, Serialize, Deserialize)]
pub struct Prompt {
    /// Its length.
    pub tokens: u32,
    /// One id for each full block.
    pub ids: Vec<u64>,
}

/// How a request ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The engine reported so many output tokens, for all prompts and choices together.
    Tokens(u64),
    /// Its stream had no usage, and about so many tokens.
    Events(u64),
    /// It was refused or has failed, or its response doesn't show its length.
    Unknown,
    /// No fleet would have served it.
    Invalid,
}

/// What a router knows of the workers that take the model's requests.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Engines {
    /// The name of their model.
    pub model: String,
    /// Equal on routers that give a prompt the same ids.
    pub namespace: u64,
    /// The router's policy.
    pub policy: PolicyConfig,
    /// Whether the router has latency targets for them.
    pub has_targets: bool,
    /// Their number.
    pub workers: u32,
    /// The learned speeds of the median worker.
    pub speeds: Speeds,
    /// Number of times that those were learned from.
    pub observations: u32,
    /// Whether those speeds fail to describe the workers.
    pub is_timing_unfit: bool,
    /// Their mean cache size.
    pub capacity_tokens: Option<u64>,
    /// Their fewest sequence slots.
    pub slots: Option<u32>,
    /// This router's requests on them, or on a sample of them.
    pub own_requests: u64,
    /// All known requests on the same workers.
    pub all_requests: u64,
    /// What these numbers leave out, as sentences.
    pub doubts: Vec<String>,
}
