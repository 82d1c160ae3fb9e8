//! The messages of `POST /cairn/record`, with which `cairn record` collects the requests of a router.

use cairn_routing::{PolicyConfig, Speeds, TargetShare};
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
    /// Whether the response should describe each worker, which is much in a large fleet.
    #[serde(default)]
    pub wants_workers: bool,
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
    /// What has happened to those. Routers up to 0.4.0 send none.
    #[serde(default)]
    pub courses: Vec<(Stamp, Course)>,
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
    /// `None` from routers up to 0.4.0.
    #[serde(default)]
    pub sender: Option<Sender>,
}

/// Who has sent a request, and what it may expect.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Sender {
    /// Whether it has asked for a stream.
    pub is_streamed: bool,
    /// The place of its class among the configured ones: 1 for the next above the default, -1 for the next below it.
    pub class: i32,
    /// Keyed hash of its tenant and its fairness id.
    pub tenant: u64,
    /// The tenant's weight.
    pub weight: u32,
    /// Keyed hash of its adapter's name.
    pub adapter: Option<u64>,
    /// The targets for the first token and for each later one that replace those of its pool. 0: no target.
    pub targets_ms: [Option<u64>; 2],
    /// Whether it is refused instead of waiting beyond its target.
    pub is_sheddable: bool,
}

/// What has happened to a request. Times count from its arrival.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Course {
    /// How it has ended for its client.
    pub fate: Fate,
    /// When the router had read its prompts.
    pub read_us: u64,
    /// Its last attempt; `None` if it got no worker.
    pub attempt: Option<Attempt>,
    /// When the prefill engine of a split was done.
    pub prefilled_us: Option<u64>,
    /// When the first token of a stream came.
    pub first_token_us: Option<u64>,
    /// When it has ended.
    pub end_us: u64,
    /// Cached prompt tokens, as the engine reported them.
    pub cached_tokens: Option<u64>,
}

/// How a request has ended for its client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fate {
    /// It got all the output that it has waited for.
    Served,
    /// Its status was 429.
    Refused,
    /// It left before any output.
    Left,
    /// It got another error.
    #[default]
    Failed,
}

/// Where a request was sent, and what the index said about it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Attempt {
    /// When it was sent.
    pub sent_us: u64,
    /// The worker that computes the prompt.
    pub prefill: Place,
    /// The worker that generates the output, if that is another one.
    pub decode: Option<Place>,
    /// Prompt tokens in the caches of the first; `None` unless the index knows them exactly.
    pub predicted_tokens: Option<u32>,
    /// The part of them that is outside its GPUs.
    pub loaded_tokens: u32,
    /// Prompt tokens that the second worker lacks.
    pub transferred_tokens: u32,
}

/// Identifies a worker on all routers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Place {
    /// Keyed hash of its engine. Only ranks in lockstep have the same.
    pub engine: u64,
    /// Its number among the ranks of that engine.
    pub rank: u32,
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
    /// Whether another router chooses the workers instead. Routers up to 0.5.0 don't say.
    #[serde(default)]
    pub passes_through: bool,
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
    /// The fewest sequence slots of those that decode.
    pub slots: Option<u32>,
    /// This router's requests on them, or on a sample of them.
    pub own_requests: u64,
    /// All known requests on the same workers.
    pub all_requests: u64,
    /// What these numbers leave out, as sentences.
    pub doubts: Vec<String>,
    /// The topic of each, as in the fleet file. Routers up to 0.4.0 send none.
    #[serde(default)]
    pub doubt_codes: Vec<String>,
    /// Only if the poll has asked for it. Routers up to 0.4.0 send none.
    #[serde(default)]
    pub roster: Option<Roster>,
}

/// Each worker, what they share, and how the router treats them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Roster {
    /// Those that take requests.
    pub workers: Vec<Worker>,
    /// The most engines that share the CPU tier of a host; 0 if none do.
    pub engines_per_host: u32,
    /// Tokens in the stores that all can read.
    pub shared_tokens: u64,
    /// Whether requests can wait in the router.
    pub has_queue: bool,
    /// Its targets for the first token and for each later one.
    pub targets_ms: [Option<u64>; 2],
    /// The share of requests that should meet them.
    pub target_share: TargetShare,
    /// Time within which a request needs its first token, or is refused.
    pub deadline_ms: Option<u64>,
    /// Whether it may split requests.
    pub disaggregation: bool,
    /// Whether decode engines can serve whole requests.
    pub decoders_serve_whole: bool,
    /// Whether some workers lack an adapter that others have.
    pub adapters_differ: bool,
}

/// One worker. What the router doesn't know is `None`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Worker {
    /// Its identity.
    pub place: Place,
    /// Whether its role includes prefills.
    pub prefills: bool,
    /// Whether its role includes decoding.
    pub decodes: bool,
    /// Its learned speeds.
    pub speeds: Speeds,
    /// The size of its GPU cache.
    pub capacity_tokens: Option<u64>,
    /// The tokens in its CPU tier at the moment, with its part of its host's.
    pub cpu_tokens: u64,
    /// Its sequence slots, if it or its agent has named them.
    pub named_slots: Option<u32>,
    /// The slots that the router assumes. It may have learned them from another worker.
    pub assumed_slots: Option<u32>,
    /// The most adapters that it runs at once.
    pub adapter_slots: Option<u32>,
    /// The most tokens in one of its steps.
    pub step_tokens: Option<u32>,
}
