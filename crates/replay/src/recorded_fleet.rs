//! The file that `cairn record` writes next to a trace: what the routers knew about the engines that served the trace.

use cairn_routing::{PolicyConfig, TargetShare};
use serde::{Deserialize, Serialize};

use crate::engine_kinds::EngineKind;
use cairn_fleet::engine_model::Timing;

/// The fleet of a recorded trace. Unknown values are `None`.
///
/// Without `kinds`, the fields describe one mean worker.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct RecordedFleet {
    /// Version of the format.
    pub version: u32,
    /// The model that the engines served.
    pub model: String,
    /// The policy of the routers.
    pub policy: PolicyConfig,
    /// Whether another router chose the engines instead, by a policy that is unknown.
    #[serde(default)]
    pub passes_through: bool,
    /// Whether the routers had latency targets.
    #[serde(default)]
    pub has_targets: bool,
    /// Number of workers: each data-parallel rank counts as an engine.
    pub engines: u32,
    /// Number of routers that were recorded.
    pub routers: u32,
    /// The costs of one engine.
    pub timing: Option<Timing>,
    /// Whether the engines differed much from these costs, or from each other.
    #[serde(default)]
    pub is_timing_unfit: bool,
    /// Seconds that a first token takes outside the steps of `timing`: the network, the API server, and steps that are planned ahead.
    #[serde(default)]
    pub request_overhead_s: f64,
    /// Size of one engine's GPU cache in KV tokens.
    pub capacity_tokens: Option<u64>,
    /// Number of requests that one engine runs at a time.
    pub slots: Option<u32>,
    /// Number of requests that are missing in the trace.
    pub dropped: u64,
    /// The estimated share of the engines' load that no recording router saw.
    #[serde(default)]
    pub unseen_share: f64,
    /// Guesses and gaps, as sentences that reports print next to the verdict.
    pub doubts: Vec<String>,
    /// The topic of each doubt. Replay leaves out the doubts that the options settle.
    #[serde(default)]
    pub doubt_codes: Vec<DoubtCode>,
    /// Each kind of engine, the slowest first; none in a file of release 0.4.0.
    #[serde(default)]
    pub kinds: Vec<EngineKind>,
    /// Number of engines that share the CPU tier of a host; 0 if none do.
    #[serde(default)]
    pub engines_per_host: u32,
    /// The most KV tokens that the shared stores have held.
    #[serde(default)]
    pub shared_tokens: u64,
    /// The further settings of the routers.
    #[serde(default)]
    pub routing: Option<RecordedRouting>,
}

/// The settings and facts by which the routers of a recording have routed.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct RecordedRouting {
    /// Whether requests could wait in the routers.
    pub queue: bool,
    /// The target for the first token.
    pub target_ttft_ms: Option<u64>,
    /// The target for each later token.
    pub target_tpot_ms: Option<u64>,
    /// The share of requests that should meet the SLOs.
    pub target_share: TargetShare,
    /// Time in ms within which a request needed the first token, or was rejected.
    pub deadline_ms: Option<u64>,
    /// Whether the routers could disaggregate requests.
    pub disaggregation: bool,
    /// Whether decode engines could serve whole requests.
    pub decoders_serve_whole: bool,
    /// Whether the engines have reported a slot count.
    pub slots_known: bool,
}

/// A guess or gap in a recording.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Doubt {
    /// The doubt's topic.
    pub code: DoubtCode,
    /// The doubt in words.
    pub sentence: String,
}

/// The topic of a doubt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DoubtCode {
    /// The costs of steps are missing or inexact.
    Timings,
    /// The costs of loads and transfers weren't measured.
    LoadTimes,
    /// The size of the GPU caches is unknown.
    CacheSize,
    /// A tier or store may be larger than the observed content.
    TierSize,
    /// Engines differ in speed, and the file has no kinds.
    UnequalSpeeds,
    /// The engines' caches differ, and the file has no kinds.
    UnequalCaches,
    /// The fleet is split, and the file has no kinds.
    Roles,
    /// The fleet has a tier or store, and the file has no kinds.
    Tier,
    /// Each data-parallel rank counts as an engine.
    Ranks,
    /// Requests are missing, or some facts are guessed.
    Requests,
    /// The engines may have had load that the recording lacks.
    Load,
    /// Anything else, also a topic of a later release.
    #[serde(other)]
    Other,
}

impl Doubt {
    /// A doubt about this topic.
    pub fn new(code: DoubtCode, sentence: impl Into<String>) -> Self {
        let sentence = sentence.into();
        Self { code, sentence }
    }

    /// Pairs sentences with codes. Release 0.4.0 has written no codes, but that release's sentences are known.
    #[must_use]
    pub fn list(sentences: &[String], codes: &[DoubtCode]) -> Vec<Self> {
        const OF_0_4: [(&str, DoubtCode); 8] = [
            ("differ in speed", DoubtCode::UnequalSpeeds),
            ("timings", DoubtCode::Timings),
            ("times to load or transfer", DoubtCode::LoadTimes),
            ("--capacity-tokens", DoubtCode::CacheSize),
            ("mean size was saved", DoubtCode::UnequalCaches),
            ("rank counts as one engine", DoubtCode::Ranks),
            ("--prefill and --decode", DoubtCode::Roles),
            ("--cpu-tokens or --shared-tokens", DoubtCode::Tier),
        ];
        let doubt = |(at, sentence): (usize, &String)| {
            let by_words = || {
                OF_0_4
                    .iter()
                    .find(|(words, _)| sentence.contains(words))
                    .map(|(_, code)| code)
            };
            let code = codes
                .get(at)
                .filter(|_| codes.len() == sentences.len())
                .or_else(by_words);
            Self::new(code.copied().unwrap_or(DoubtCode::Other), sentence)
        };
        sentences.iter().enumerate().map(doubt).collect()
    }
}

impl RecordedFleet {
    /// The version that this release writes.
    pub const VERSION: u32 = 1;
    /// The largest `unseen_share`.
    pub const UNSEEN_SHARE_MAX: f64 = 0.99;
    /// The file's name is that of the trace with this ending added.
    pub const SUFFIX: &str = ".fleet.json";

    /// Number of engines, counting ranks in lockstep as one engine.
    #[must_use]
    pub fn engine_count(&self) -> u32 {
        let counts = self.kinds.iter().map(|kind| kind.engines);
        counts.reduce(u32::saturating_add).unwrap_or(self.engines)
    }
}
