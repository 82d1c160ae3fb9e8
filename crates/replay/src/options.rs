//! Options of a replay: the fleet, the engine model and the scenario.

use std::sync::Arc;

use cairn_fleet::{Network, SplitRule};
use cairn_index::Role;
use cairn_routing::TargetShare;
use serde::de::IntoDeserializer;
use serde::de::value::StrDeserializer;
use serde::{Deserialize, Serialize};

use crate::autoscaler::Autoscaler;
use crate::engine_kinds::Kinds;
use crate::stretch::Stretch;
use crate::trace::{Row, Trace};
use cairn_fleet::engine_model::{CpuStorePolicy, CpuTierConfig, Micros, ModelConfig, Timing, constants};

/// Maximum number of engines.
pub const ENGINES_MAX: u32 = 4_096;
/// Range of the default engine block size, which follows the trace's own: from vLLM's default on GPUs to the largest
/// that vLLM allows there.
const DEFAULT_BLOCK: (u32, u32) = (16, 128);
/// Maximum number of routers.
pub const ROUTERS_MAX: u32 = 64;

/// Which engine model the fleet runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Model {
    /// Chunked prefill with continuous batching, decode, and a paged KV cache.
    #[default]
    Default,
    /// Runs one prefill at a time, with a fixed cost formula and no decode. Simple, and comparable with published work.
    Reference,
}

/// What routers know of a shared store. Engines use the store and report its hits in any case.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StoreView {
    /// The index lists the store's blocks.
    #[default]
    Indexed,
    /// The store reports nothing, but the engines show that they have it. Routers infer its blocks.
    Inferred,
    /// Routers don't know that there is a store.
    Hidden,
}

/// A change of the fleet or the load during a replay.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scenario {
    /// No change.
    #[default]
    Steady,
    /// Every engine's cache is emptied halfway through the trace. Engines keep serving, since otherwise no engine would
    /// be left.
    Cold,
    /// A third more engines (at least one) start halfway through: 6 become 8.
    ScaleOut,
    /// A quarter of the engines (at least one) are drained halfway through: 8 become 6. Each stops when a real engine
    /// would.
    ScaleIn,
    /// One engine restarts halfway through. The engine is unavailable during the start, and returns with an empty
    /// cache.
    Restart,
    /// 40 % of all requests begin with the same prefix of 4,096 tokens.
    HotPrefix,
    /// One in a hundred event batches is lost and can't be recovered.
    LostEvents,
    /// Four times the request rate, with engines that reject requests once 32 are waiting.
    Overload,
}

impl Scenario {
    /// Names of all scenarios.
    pub const NAMES: [&'static str; 8] = [
        "steady",
        "cold",
        "scale-out",
        "scale-in",
        "restart",
        "hot-prefix",
        "lost-events",
        "overload",
    ];

    /// Returns the scenario with this name.
    #[must_use]
    pub fn by_name(name: &str) -> Option<Self> {
        let name: StrDeserializer<'_, serde::de::value::Error> = name.into_deserializer();
        Self::deserialize(name).ok()
    }

    /// Whether engines start, stop, restart or lose a cache halfway through the trace.
    #[must_use]
    pub fn changes_fleet(self) -> bool {
        match self {
            Self::Cold | Self::ScaleOut | Self::ScaleIn | Self::Restart => true,
            Self::Steady | Self::HotPrefix | Self::LostEvents | Self::Overload => false,
        }
    }

    /// Returns the trace with the scenario's changes.
    #[must_use]
    pub fn shape(self, trace: Trace) -> Trace {
        match self {
            Self::HotPrefix => trace.with_hot_prefix(HOT_PERCENT, HOT_TOKENS),
            Self::Overload => trace.faster(OVERLOAD_SPEED),
            Self::Steady | Self::Cold | Self::ScaleOut | Self::ScaleIn | Self::Restart | Self::LostEvents => trace,
        }
    }
}

/// Percentage of requests that get the hot prefix.
const HOT_PERCENT: u64 = 40;
/// Length of the hot prefix in tokens.
const HOT_TOKENS: u32 = 4_096;
/// Factor on the request rate of an overload.
const OVERLOAD_SPEED: f64 = 4.0;
/// Waiting requests at which an engine of an overloaded fleet rejects further requests: a few seconds of work.
const OVERLOAD_WAITING: u32 = 32;

/// The fleet to simulate.
#[derive(Clone, PartialEq, Debug)]
pub struct Options {
    /// Number of engines at the start. The ranks that [`Options::timing`] has in lockstep are one engine.
    pub engines: u32,
    /// How the engines differ from each other.
    pub kinds: Kinds,
    /// Capacity of each rank's GPU KV cache, in tokens.
    pub capacity_tokens: u64,
    /// Tokens per engine block. 0: the trace's own block size, limited to 16 to 128 for the default model.
    pub block_size: u32,
    /// Most requests that a rank of the default model runs at the same time.
    pub max_num_seqs: u32,
    /// Most tokens in a step of the default model; `None` for the recorded number, or else the model's default. Each running request
    /// takes a token, so the value also limits running requests.
    pub step_tokens: Option<u32>,
    /// Whether routers know these limits. SGLang reports them, and vLLM doesn't.
    pub slots_known: bool,
    /// Whether routers know which ranks step together.
    pub lockstep_known: bool,
    /// Whether routers know the number of pipeline stages.
    pub stages_known: bool,
    /// Whether ranks in lockstep batch prefills, like vLLM with `--enable-prefill-hold`.
    pub prefill_hold: bool,
    /// Whether responses are streamed. If not, routers see only the end.
    pub streamed: bool,
    /// Engine model.
    pub model: Model,
    /// Step costs of the default model. `None`: the costs that the trace describes, or else `assumed_timing`.
    pub timing: Option<Timing>,
    /// Step costs of engines that nothing describes.
    pub assumed_timing: Timing,
    /// Time that every response takes outside the engine's steps.
    pub request_overhead: Micros,
    /// Capacity of each rank's host-memory tier, in KV tokens; 0 for none.
    pub cpu_tokens: u64,
    /// Number of engines on each host. Several engines share one host-memory tier, with the sum of the engines' tier
    /// sizes.
    pub engines_per_host: u32,
    /// Number of routers. Each has its own reservations; requests are spread over them round-robin.
    pub routers: u32,
    /// Delay from an engine's cache event until the routers' view includes the event.
    pub index_lag: Micros,
    /// Interval between two load reports of an engine.
    pub load_period: Micros,
    /// Time from an engine's start to the first request. `None`: [`constants::ENGINE_START_S`] for the default model,
    /// and 0 for the reference model, because published work with that model has no start time.
    pub engine_start: Option<Micros>,
    /// The change of the fleet or the load during the replay.
    pub scenario: Scenario,
    /// Length of a reporting window.
    pub window: Micros,
    /// Whether engines can fetch blocks from each other's CPU tiers. An engine without a tier of its own gets one of the
    /// size of its GPU cache.
    pub peer_fetch: bool,
    /// Seconds that a token of a peer fetch takes on the links of both ranks.
    pub peer_token_s: f64,
    /// Whether routers choose by each engine's own caches, and then name any peer that has more, as llm-d does.
    pub fetches_after_routing: bool,
    /// Capacity of a shared KV store, in tokens; 0 for none. Every engine can read the store, and every block that an
    /// engine stores is written there.
    pub shared_tokens: u64,
    /// What routers know of that store.
    pub shared_view: StoreView,
    /// Number of prefill engines, which come first in the fleet. If above 0, all other engines only decode.
    pub prefill: u32,
    /// Most requests that a rank of a prefill engine runs at the same time; `None` for the other engines' limit.
    pub prefill_max_num_seqs: Option<u32>,
    /// Replaces `step_tokens` for decode engines.
    pub decode_step_tokens: Option<u32>,
    /// Which requests are split if there are prefill engines.
    pub split: SplitRule,
    /// Replaces `split` for other policies than `kv`.
    pub rival_split: Option<SplitRule>,
    /// Whether decode engines can also serve whole requests. vLLM's can, and SGLang's can't.
    pub decoders_serve_whole: bool,
    /// The paths between prefill and decode engines.
    pub network: Network,
    /// Whether routers know the engines' networks, and pair engines only inside each.
    pub networks_known: bool,
    /// Whether requests carry the session's name, for policies that use sessions.
    pub session_ids: bool,
    /// Whether the policy `kv` lets requests wait in the routers.
    pub queue: bool,
    /// Time to the first token by which the queue orders requests, and for which routers count the engines that are needed.
    pub target: Option<Micros>,
    /// The TPOT SLO for which routers count the needed engines.
    pub target_tpot: Option<Micros>,
    /// Share of the requests that has to be in time, for that count and for the search of a fixed fleet.
    pub target_share: TargetShare,
    /// Sets the number of engines by that count.
    pub autoscaler: Option<Autoscaler>,
    /// Time within which a request needs the first token, or is rejected by the queue.
    pub deadline: Option<Micros>,
    /// Time to the first token within which a request counts as served well.
    pub slo_ttft: Option<Micros>,
    /// The same for each output token. A request has to meet both.
    pub slo_tpot: Option<Micros>,
    /// Number of users who wait for each answer. 0: requests arrive at the recorded times.
    pub users: u32,
    /// Time for which the users send requests.
    pub duration: Micros,
    /// Whether the result has the times of each request.
    pub keeps_requests: bool,
    /// The part of the trace to simulate; `None` for all. A stretch needs requests that arrive at the recorded times.
    pub stretch: Option<Arc<Stretch>>,
    /// Whether the run may end early once the fleet can't reach `target_share`.
    pub gives_up: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            engines: 8,
            kinds: Kinds::default(),
            capacity_tokens: 3_000_000,
            block_size: 0,
            max_num_seqs: ModelConfig::default().max_num_seqs,
            step_tokens: None,
            slots_known: false,
            lockstep_known: true,
            stages_known: true,
            prefill_hold: false,
            streamed: true,
            model: Model::Default,
            timing: None,
            assumed_timing: Timing::llama_70b_8gpu(),
            request_overhead: Micros(0),
            cpu_tokens: 0,
            engines_per_host: 1,
            routers: 1,
            index_lag: Micros(50_000),
            load_period: Micros(1_000_000),
            engine_start: None,
            scenario: Scenario::Steady,
            window: Micros(60_000_000),
            peer_fetch: false,
            peer_token_s: constants::LLAMA_70B_KV_BYTES / constants::PEER_BYTES_PER_S,
            fetches_after_routing: false,
            shared_tokens: 0,
            shared_view: StoreView::Indexed,
            prefill: 0,
            prefill_max_num_seqs: None,
            decode_step_tokens: None,
            split: SplitRule::Auto,
            rival_split: None,
            decoders_serve_whole: true,
            network: Network::default(),
            networks_known: false,
            session_ids: false,
            queue: true,
            target: None,
            target_tpot: None,
            target_share: TargetShare::default(),
            autoscaler: None,
            deadline: None,
            slo_ttft: None,
            slo_tpot: None,
            users: 0,
            duration: Micros(3_600_000_000),
            keeps_requests: false,
            stretch: None,
            gives_up: false,
        }
    }
}

/// An option that is out of range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("--{} is {value}; give {range}", field.replace('_', "-"))]
pub struct InvalidOptions {
    /// Name of the option.
    pub field: &'static str,
    /// The given value.
    pub value: u64,
    /// The accepted values.
    pub range: &'static str,
}

impl Options {
    /// Checks that all options are in range.
    pub fn validate(&self) -> Result<(), InvalidOptions> {
        let check = |field, value: u64, low: u64, high: u64, range| {
            if (low..=high).contains(&value) {
                Ok(())
            } else {
                Err(InvalidOptions { field, value, range })
            }
        };
        check("engines", self.engines.into(), 1, ENGINES_MAX.into(), "1 to 4096")?;
        check("users", self.users.into(), 0, 1_000_000, "1 to 1000000, or 0")?;
        check("routers", self.routers.into(), 1, ROUTERS_MAX.into(), "1 to 64")?;
        check("block_size", self.block_size.into(), 0, 4_096, "1 to 4096 tokens, or 0")?;
        check("max_num_seqs", self.max_num_seqs.into(), 1, 1 << 20, "1 to 1048576")?;
        for (field, value) in [
            ("prefill_max_num_seqs", self.prefill_max_num_seqs),
            ("step_tokens", self.step_tokens),
            ("decode_step_tokens", self.decode_step_tokens),
        ] {
            check(field, value.unwrap_or(1).into(), 1, 1 << 20, "1 to 1048576")?;
        }
        if self.prefill > 0 {
            let most = u64::from(self.engines) - 1;
            check(
                "prefill",
                self.prefill.into(),
                1,
                most,
                "0, or a number below `engines` so that some engines are left to decode",
            )?;
            if self.scenario.changes_fleet() {
                let field = "prefill";
                let (value, range) = (self.prefill.into(), "0, because the scenario changes the fleet");
                return Err(InvalidOptions { field, value, range });
            }
        }
        check(
            "engines_per_host",
            self.engines_per_host.into(),
            1,
            if self.scenario.changes_fleet() || self.autoscaler.is_some() {
                1
            } else {
                self.engines.into()
            },
            "1 to the number of engines, and 1 if the scenario changes the fleet or with --autoscale",
        )?;
        if let Some(rule) = self.autoscaler {
            let (least, most) = (rule.engines_min.into(), rule.engines_max.into());
            let range = "MIN..MAX with 1 <= MIN <= MAX <= 4096";
            check("autoscale", most, 1, ENGINES_MAX.into(), range)?;
            check("autoscale", least, 1, most, range)?;
            check("autoscale_period", rule.period.0 / 1_000_000, 1, u64::MAX, "1s or more")?;
            if self.scenario.changes_fleet() {
                let (field, range) = ("autoscale", "it only with a scenario that leaves the fleet as it is");
                return Err(InvalidOptions {
                    field,
                    value: most,
                    range,
                });
            }
        }
        let least = u64::from(self.block_size.max(1));
        if self.shared_tokens > 0 {
            check(
                "shared_tokens",
                self.shared_tokens,
                least,
                u64::MAX,
                "one block or more, or 0",
            )?;
        }
        let most = u64::from(ModelConfig::BLOCKS_MAX - 1) * least;
        check(
            "capacity_tokens",
            self.capacity_tokens,
            least,
            most,
            "one block to 16 million blocks",
        )
    }

    /// Fills in what the trace determines: the block size, and the costs of the trace's engines.
    #[must_use]
    pub fn for_trace(&self, trace: &Trace) -> Self {
        let block_size = match (self.block_size, self.model) {
            (0, Model::Default) => trace.block.clamp(DEFAULT_BLOCK.0, DEFAULT_BLOCK.1),
            (0, Model::Reference) => trace.block,
            (given, _) => given,
        };
        Self {
            block_size,
            timing: self.timing.or(trace.timing),
            ..self.clone()
        }
    }

    /// Step costs of the default model.
    #[must_use]
    pub fn default_timing(&self) -> Timing {
        self.timing.unwrap_or(self.assumed_timing)
    }

    /// Number of ranks in each engine.
    #[must_use]
    pub fn ranks(&self) -> u32 {
        match self.model {
            Model::Default => self.default_timing().ranks,
            Model::Reference => 1,
        }
    }

    /// Number of ranks on each host.
    #[must_use]
    pub fn ranks_per_host(&self) -> u64 {
        u64::from(self.engines_per_host) * u64::from(self.ranks())
    }

    /// Role of an engine.
    #[must_use]
    pub fn role(&self, engine: usize) -> Role {
        match self.prefill as usize {
            0 => Role::Both,
            prefill if engine < prefill => Role::Prefill,
            _ => Role::Decode,
        }
    }

    /// Capacity of a host-memory tier that several engines share, in KV tokens; `None` if each has its own or none.
    pub(crate) fn host_tier_tokens(&self) -> Option<u64> {
        let tokens = self.cpu_tokens.saturating_mul(self.ranks_per_host());
        (tokens > 0 && self.engines_per_host > 1).then_some(tokens)
    }

    /// Capacity of each rank's own host-memory tier, in KV tokens. Peer fetch needs one.
    fn own_tier_tokens(&self) -> Option<u64> {
        match self.has_own_tier() {
            true => Some(self.cpu_tokens),
            false => self.peer_fetch.then_some(self.capacity_tokens),
        }
    }

    /// Whether `cpu_tokens` gives each rank a tier of its own.
    #[must_use]
    pub fn has_own_tier(&self) -> bool {
        self.cpu_tokens > 0 && self.engines_per_host == 1
    }

    /// Time from an engine's start to the first request.
    #[must_use]
    pub fn engine_start(&self) -> Micros {
        self.engine_start.unwrap_or(match self.model {
            Model::Default => Micros::from_seconds(constants::ENGINE_START_S),
            Model::Reference => Micros(0),
        })
    }

    /// Number of output tokens that the model generates for a row.
    #[must_use]
    pub fn output_tokens(&self, row: &Row) -> u32 {
        match self.model {
            Model::Default => row.output,
            Model::Reference => 1,
        }
    }

    /// Configuration of the engine core. The block size has to be set already (see [`Options::for_trace`]). `longest`
    /// is the greatest sum of prompt and output tokens in the trace.
    #[must_use]
    pub fn model_config(&self, longest: u32) -> ModelConfig {
        let usable = (self.capacity_tokens / u64::from(self.block_size)) as u32;
        // The cache is enlarged if needed so that the longest request can run.
        let blocks = usable.max(longest.div_ceil(self.block_size)) + 1;
        let base = ModelConfig {
            block_size: self.block_size,
            gpu_blocks: blocks,
            max_model_len: longest.max(2),
            max_num_seqs: self.max_num_seqs,
            cpu: self.own_tier_tokens().map(|tokens| CpuTierConfig {
                blocks: (tokens / u64::from(self.block_size)).try_into().unwrap_or(u32::MAX),
                store: CpuStorePolicy::default(),
            }),
            timing: self.default_timing(),
            prefill_hold: self.prefill_hold,
            waiting_max: match self.scenario {
                Scenario::Overload => OVERLOAD_WAITING,
                _ => constants::WAITING_MAX,
            },
            tokens_in_events: false,
            every_token: false,
            hash_seed: 1,
            ..ModelConfig::default()
        };
        match self.model {
            Model::Default => base,
            Model::Reference => ModelConfig {
                timing: reference_timing(),
                max_batched_tokens: 1 << 24,
                max_num_seqs: 1,
                ..base
            },
        }
    }
}

/// The reference model expressed as step costs of the engine core: a step runs one prefill and nothing else.
#[must_use]
pub fn reference_timing() -> Timing {
    Timing {
        step_base_s: constants::REFERENCE_BASE_S,
        prefill_token_s: constants::REFERENCE_FLOPS_PER_TOKEN / constants::REFERENCE_FLOPS,
        prefill_pair_s: constants::REFERENCE_FLOPS_PER_PAIR / constants::REFERENCE_FLOPS,
        decode_sequence_s: 0.0,
        decode_context_s: 0.0,
        host_load_base_s: 0.0,
        host_load_token_s: constants::LLAMA_70B_KV_BYTES / constants::HOST_LINK_BYTES_PER_S,
        transfer_base_s: 0.0,
        transfer_token_s: constants::LLAMA_70B_KV_BYTES / constants::HOST_LINK_BYTES_PER_S,
        shared_load_base_s: 0.0,
        shared_load_token_s: constants::LLAMA_70B_KV_BYTES / constants::HOST_LINK_BYTES_PER_S,
        ..Timing::PLAIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_timing_matches_published_formula() {
        let timing = reference_timing();
        let seconds = |cached: f64, new: f64| (1.4e11 * new + 2.62e6 * new * (cached + new / 2.0)) / 2e15 + 0.02;
        for (cached, new) in [(0, 8_000), (64_000, 512), (4_096, 1)] {
            let ours = timing.step_base_s + timing.prefill_s(cached, new);
            assert!((ours - seconds(cached as f64, new as f64)).abs() < 1e-9);
        }
    }

    #[test]
    fn host_memory_capacity_is_independent_of_block_size() {
        for block_size in [16, 128, 512] {
            let options = Options {
                block_size,
                cpu_tokens: 1_024_000,
                ..Options::default()
            };
            let blocks = options.model_config(1_000).cpu.map(|cpu| cpu.blocks);
            assert_eq!(blocks, Some(1_024_000 / block_size));
        }
        assert_eq!(
            Options {
                block_size: 16,
                ..Options::default()
            }
            .model_config(1_000)
            .cpu,
            None
        );
    }

    #[test]
    fn invalid_option_is_named() {
        let options = Options {
            engines: 0,
            ..Options::default()
        };
        assert_eq!(options.validate().unwrap_err().field, "engines");
        assert!(Options::default().validate().is_ok());
    }
}
