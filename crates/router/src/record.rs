//! The messages of `POST /cairn/record`, with which `cairn record` collects the requests of a router.

use cairn_routing::{PolicyConfig, Speeds, TargetShare};
use serde::{Deserialize, Serialize};

/// The tokens per id that every release of `cairn replay` detects.
pub const BLOCK_SIZES: [u32; 4] = [16, 64, 128, 512];

/// Asks for the events since the last poll. The first poll with a key starts a recording.
#[derive(Serialize, Deserialize)]
pub struct Poll {
    /// The random key of the ids. The key also identifies the recording.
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

/// The events that a router records after a poll.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Then {
    /// All requests.
    Record,
    /// Only the ends of requests that have arrived.
    Finish,
    /// Nothing. The router forgets the key.
    Stop,
}

/// The response to a poll.
#[derive(Debug, Serialize, Deserialize)]
pub struct Page {
    /// Identifies this router's part of the recording. The value changes if the router has had to start again.
    pub part: u64,
    /// Time since the start of that part.
    pub now_us: u64,
    /// Totals since then.
    pub counts: Counts,
    /// New requests.
    pub arrivals: Vec<Arrival>,
    /// The requests of this or an earlier page that have ended.
    pub ends: Vec<(Stamp, Outcome)>,
    /// The course of each ended request.
    pub courses: Vec<(Stamp, Course)>,
    /// `None` while no engine takes requests.
    pub engines: Option<Engines>,
}

/// Numbers of requests.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Counts {
    /// Arrivals, including dropped requests.
    pub arrived: u64,
    /// Requests that have ended.
    pub ended: u64,
    /// Requests of any model that were rejected before the prompts were read.
    pub unread: u64,
    /// Requests with neither a prompt nor inputs for pooling, such as transcriptions.
    pub without_prompt: u64,
}

/// Identifies a request within a part.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Stamp {
    /// Arrival time in microseconds since the start of the part.
    pub at_us: u64,
    /// The request's serial number.
    pub number: u64,
}

/// A request.
#[derive(Debug, Serialize, Deserialize)]
pub struct Arrival {
    /// The request's arrival time and serial number.
    pub stamp: Stamp,
    /// The request's prompts; usually a single prompt.
    pub prompts: Vec<Prompt>,
    /// The number of inputs of a pooling request, such as an embedding. Such a request has no `prompts`.
    pub pooled_inputs: u32,
    /// Keyed hash of the client's affinity id.
    pub session: Option<u64>,
    /// The client's limit of the output.
    pub max_tokens: Option<u32>,
    /// Whether the router knew all token ids.
    pub is_exact: bool,
    /// Whether the request asks for several choices per prompt. `cairn record` of 0.10.0 requires the field.
    pub has_several_answers: bool,
    /// The number of choices.
    pub choices: u32,
    /// The request's tenant, priority class and SLOs.
    pub sender: Sender,
}

/// A request's tenant, priority class and SLOs.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Sender {
    /// Whether the client has asked for a stream.
    pub is_streamed: bool,
    /// The position of the request's priority class among the configured classes: 1 for the next above the default, -1
    /// for the next below.
    pub class: i32,
    /// Keyed hash of the tenant and the fairness id.
    pub tenant: u64,
    /// The tenant's weight.
    pub weight: u32,
    /// Keyed hash of the adapter's name.
    pub adapter: Option<u64>,
    /// The TTFT and TPOT SLO in ms that override the pool's. 0: no SLO.
    pub targets_ms: [Option<u64>; 2],
    /// Whether the request is rejected instead of waiting beyond the SLO.
    pub is_sheddable: bool,
}

/// The course of a request. Times are in microseconds since the arrival.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Course {
    /// The outcome for the client.
    pub fate: Fate,
    /// When the router had read the prompts.
    pub read_us: u64,
    /// The last attempt; `None` if the request got no worker.
    pub attempt: Option<Attempt>,
    /// When the prefill engine of a split was done.
    pub prefilled_us: Option<u64>,
    /// When the first token of a stream came.
    pub first_token_us: Option<u64>,
    /// When the request ended.
    pub end_us: u64,
    /// Cached prompt tokens, as reported by the engine.
    pub cached_tokens: Option<u64>,
    /// Tokens of all inputs of a pooling request, as reported by the engine.
    pub pooled_tokens: Option<u32>,
}

/// How a request has ended for the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fate {
    /// The client got all the output that it waited for.
    Served,
    /// The status was 429.
    Refused,
    /// The client left before any output.
    Left,
    /// The client got another error.
    #[default]
    Failed,
}

/// Where a request was sent, and the index's prediction.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Attempt {
    /// When the attempt was sent.
    pub sent_us: u64,
    /// The worker that computes the prompt.
    pub prefill: Place,
    /// The worker that generates the output, if different from the prefill worker.
    pub decode: Option<Place>,
    /// Prompt tokens in the caches of the prefill worker; `None` unless the index knows the caches exactly.
    pub predicted_tokens: Option<u32>,
    /// The predicted tokens that are outside of that worker's GPUs.
    pub loaded_tokens: u32,
    /// Prompt tokens that the second worker lacks.
    pub transferred_tokens: u32,
}

/// Identifies a worker on all routers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Place {
    /// Keyed hash of the worker's engine. Only ranks in lockstep share a hash.
    pub engine: u64,
    /// The worker's number among the ranks of that engine.
    pub rank: u32,
}

/// A prompt without its content.
#[derive(Debug, Serialize, Deserialize)]
pub struct Prompt {
    /// The prompt's length in tokens.
    pub tokens: u32,
    /// One id for each full block.
    pub ids: Vec<u64>,
}

/// How a request ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The number of output tokens that the engine reported, for all prompts and choices together.
    Tokens(u64),
    /// The estimated number of output tokens of a stream without usage.
    Events(u64),
    /// The request was rejected or has failed, or the response doesn't show the output length.
    Unknown,
    /// No fleet would have served the request.
    Invalid,
}

/// A router's summary of the workers that take the model's requests.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Engines {
    /// The name of the model.
    pub model: String,
    /// Equal on routers that give a prompt the same ids.
    pub namespace: u64,
    /// The router's policy.
    pub policy: PolicyConfig,
    /// Whether another router chooses the workers instead.
    pub passes_through: bool,
    /// Whether the router has SLOs for the model.
    pub has_targets: bool,
    /// The number of workers.
    pub workers: u32,
    /// The learned speeds of the median worker.
    pub speeds: Speeds,
    /// Number of timing observations from which the speeds were learned.
    pub observations: u32,
    /// Whether the speeds fail to describe the workers.
    pub is_timing_unfit: bool,
    /// The workers' mean cache size in tokens.
    pub capacity_tokens: Option<u64>,
    /// The fewest sequence slots of any worker that decodes.
    pub slots: Option<u32>,
    /// This router's requests on all workers, or on a sample.
    pub own_requests: u64,
    /// All known requests on the same workers.
    pub all_requests: u64,
    /// Caveats about the summary, as sentences.
    pub doubts: Vec<String>,
    /// The topic of each, as in the fleet file.
    pub doubt_codes: Vec<String>,
    /// The roster, if requested by the poll.
    pub roster: Option<Roster>,
}

/// Each worker, the shared resources, and the router's settings.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Roster {
    /// The workers that take requests.
    pub workers: Vec<Worker>,
    /// The most engines that share the CPU tier of a host; 0 if none do.
    pub engines_per_host: u32,
    /// Tokens in the stores that all can read.
    pub shared_tokens: u64,
    /// Whether requests can wait in the router.
    pub has_queue: bool,
    /// The router's TTFT and TPOT SLO in ms.
    pub targets_ms: [Option<u64>; 2],
    /// The share of requests that should meet the SLOs.
    pub target_share: TargetShare,
    /// Time in ms within which a request needs the first token, or is rejected.
    pub deadline_ms: Option<u64>,
    /// Whether the router may disaggregate requests.
    pub disaggregation: bool,
    /// Whether decode engines can serve whole requests.
    pub decoders_serve_whole: bool,
    /// Whether some workers lack an adapter that others have.
    pub adapters_differ: bool,
}

/// A worker's properties. Unknown values are `None`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Worker {
    /// The worker's engine and rank.
    pub place: Place,
    /// Whether the worker's role includes prefills.
    pub prefills: bool,
    /// Whether the worker's role includes decoding.
    pub decodes: bool,
    /// The worker's learned speeds.
    pub speeds: Speeds,
    /// The size of the GPU cache in tokens.
    pub capacity_tokens: Option<u64>,
    /// The tokens now in the worker's CPU tier, plus the worker's share of the host's tier.
    pub cpu_tokens: u64,
    /// The sequence slots, if reported by the engine or the agent.
    pub named_slots: Option<u32>,
    /// The slots that the router assumes, possibly learned from another worker.
    pub assumed_slots: Option<u32>,
    /// The most adapters that the worker runs at once.
    pub adapter_slots: Option<u32>,
    /// The most tokens in a step.
    pub step_tokens: Option<u32>,
}
