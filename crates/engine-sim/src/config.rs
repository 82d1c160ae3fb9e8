//! Configuration of a simulated engine process.

mod default;
mod timing;

use std::net::SocketAddr;
use std::path::PathBuf;

use cairn_fleet::engine_model::{CpuStorePolicy, CpuTierConfig, InvalidModel, InvalidTiming, ModelConfig};
use cairn_net::security::{Security, SecurityError};
use cairn_telemetry::TelemetryConfig;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::events::{EventFormat, HashFormat};
pub use timing::TimingConfig;

/// Maximum number of data-parallel ranks. vLLM deployments use up to 64 in one process group.
pub const RANKS_MAX: u32 = 64;
/// Maximum number of the first rank.
pub const FIRST_RANK_MAX: u32 = 1024;
/// Maximum number of loaded LoRA adapters.
pub const ADAPTERS_MAX: usize = 1024;

/// GPU blocks of a profile without a cache size.
const GPU_BLOCKS: u32 = 8_193;

/// Value that stands for the built-in tokenizer where a model directory is expected.
const EMBEDDED_ROOT: &str = "cairn:embedded";

/// Accepted addresses of the transfer socket, whose protocol has neither TLS nor tokens.
const LOOPBACK_ONLY: &str = "a loopback address: this socket supports neither TLS nor tokens";
/// Accepted addresses of the event sockets, whose protocol is that of real engines.
const LOOPBACK_EVENTS: &str = "a loopback address: this socket supports neither TLS nor tokens; in a test cluster, set \
     allow_remote = true";
/// What `allow_remote` needs.
const KEY_FOR_REMOTE: &str = "false, or a key in [security] cluster_token_file that other hosts have to send";

/// Configuration of a simulated engine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Address of the OpenAI and control endpoints. Port 0 picks a free port.
    pub listen: SocketAddr,
    /// Whether the API and the event sockets may listen outside loopback without TLS, as those of real engines do. Other
    /// hosts need the key in `security.cluster_token_file`. Only for test clusters.
    pub allow_remote: bool,
    /// Model name that requests use.
    pub model: String,
    /// Further names of the model, as with several values of `--served-model-name`.
    pub other_names: Vec<String>,
    /// Text of a chat template that replaces the tokenizer's own; empty for none.
    pub chat_template: String,
    /// Directory with `tokenizer.json` and the other tokenizer files. Unset: a small built-in tokenizer.
    #[schemars(example = "/models/llama")]
    pub tokenizer: Option<PathBuf>,
    /// Whether `/v1/chat/completions/render` returns the token ids of chats (vLLM's `--enable-scale-out`).
    pub scale_out: bool,
    /// Maximum length of prompt plus output, in tokens.
    pub max_model_len: u32,
    /// Number of data-parallel ranks. Each has its own cache and event stream. Unset: the `ranks` of the costs in `[timing]`, or 1.
    #[schemars(example = 8)]
    pub ranks: Option<u32>,
    /// Whether the ranks make each step together, as in a mixture of experts (MoE). Unset: true if the costs have
    /// `ranks`, or if `events.event_format` is SGLang's.
    #[schemars(example = true)]
    pub lockstep: Option<bool>,
    /// Whether `/server_info` shows the parallel configuration, as in vLLM with `VLLM_SERVER_DEV_MODE=1`. SGLang always has that route.
    pub server_info: bool,
    /// Number of the first rank in events, metrics and ports. Behind an external or hybrid load balancer, each of vLLM's API servers
    /// has only some of the ranks.
    pub first_rank: u32,
    /// Seed of the block hashes. 0: a new random seed at every engine start, as in real engines.
    pub seed: u64,
    /// KV cache of each rank.
    pub cache: CacheConfig,
    /// Scheduler limits.
    pub scheduler: SchedulerConfig,
    /// Speed of the simulated hardware.
    pub timing: TimingConfig,
    /// Length and content of responses.
    pub responses: ResponsesConfig,
    /// KV event publishing.
    pub events: EventsConfig,
    /// KV transfers between prefill and decode engines.
    pub transfer: TransferConfig,
    /// LoRA adapters loaded at startup.
    pub adapters: Vec<AdapterConfig>,
    /// Token, certificate and key. Required if `listen` isn't a loopback address. Clients send the token as the engine's API
    /// key.
    pub security: Security,
    /// Log and trace settings.
    pub telemetry: TelemetryConfig,
}

/// KV cache of each rank.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct CacheConfig {
    /// Block size in tokens.
    pub block_size: u32,
    /// GPU blocks, including the null block. Unset: the cache size of the profile or file in `[timing]`, or 8193 if it has none.
    #[schemars(example = GPU_BLOCKS)]
    pub gpu_blocks: Option<u32>,
    /// Blocks of the host-memory tier. 0: no such tier.
    pub cpu_blocks: u32,
    /// When blocks are copied to the host-memory tier: `on-store`, `on-second-use` or `on-eviction`.
    #[schemars(with = "String")]
    pub cpu_store: CpuStorePolicy,
    /// Blocks that the host-memory tier stores and loads at once, like `blocks_per_chunk` of vLLM's offloading connector.
    pub cpu_chunk_blocks: u32,
    /// Directory in which the engine stores and finds the chunks of prompts, like `root_dir` of vLLM's `fs` tier. A file has 256 tokens in
    /// 4 KiB, and a load takes the time of `shared_load_token_s`.
    #[schemars(example = "/dev/shm/cairn-tier/POOL/v1")]
    pub directory: Option<PathBuf>,
    /// Whether requests reuse cached prefixes.
    pub prefix_caching: bool,
    /// Whether the engine speculates with EAGLE or MTP. The engine then computes the last block of every cached prefix
    /// again.
    pub eagle: bool,
    /// Window of the model's sliding-window layers in tokens; 0 if it has none.
    pub sliding_window: u32,
}

/// Scheduler limits.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct SchedulerConfig {
    /// Maximum number of tokens computed per step.
    pub max_batched_tokens: u32,
    /// Maximum number of sequences in the running batch.
    pub max_num_seqs: u32,
    /// Maximum number of LoRA adapters in the running batch (vLLM's `--max-loras`); 0 for no limit.
    pub max_loras: u32,
    /// Whether the ranks of a DP group hold prefills back until several can share a step (vLLM's `--enable-prefill-hold`).
    pub prefill_hold: bool,
}

/// Length and content of responses.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ResponsesConfig {
    /// Minimum output length in tokens.
    pub tokens_min: u32,
    /// Maximum output length in tokens. The prompt determines the length between both.
    pub tokens_max: u32,
    /// Whether responses include `usage.prompt_tokens_details`.
    pub prompt_tokens_details: bool,
    /// Whether streams have a usage event unless the request declines it (SGLang's `--stream-response-default-include-usage`).
    pub default_include_usage: bool,
    /// Least number of tokens in the events of a stream, except in the first and the last one (`--stream-interval`).
    pub stream_interval: u32,
}

/// KV event publishing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct EventsConfig {
    /// Whether the engine publishes KV events.
    pub enabled: bool,
    /// Engine version whose event format is used: `vllm-0.9`, `vllm-0.10.2`, `vllm-0.14`, `vllm-0.17`, `vllm-0.20`, `vllm-0.22`
    /// to `vllm-0.24`, `vllm-0.26`, `vllm-0.27`, `vllm-0.29` to `vllm-0.33`, `sglang-0.5.23`, `sglang-1.0.1` or `dynamo-1.6.1`.
    #[schemars(with = "String")]
    pub event_format: EventFormat,
    /// Encoding of block hashes: `int` (64 bits) or `bytes` (32 bytes).
    #[schemars(with = "String")]
    pub hashes: HashFormat,
    /// Endpoint on which rank 0 publishes. Rank r uses this port plus r. Port 0 picks a free port for each rank.
    pub endpoint: String,
    /// Whether the engine binds `endpoint`. If false, the subscriber binds it and the engine connects.
    pub bind: bool,
    /// Endpoint on which rank 0 serves replay requests. Empty: no replay.
    pub replay_endpoint: String,
    /// Number of batches kept for replay.
    pub buffer_steps: usize,
    /// Topic: the first frame of every message.
    pub topic: String,
    /// Whether events of the host-memory tier include token ids. If false, they have placeholders, as in real engines
    /// by default.
    pub self_describing: bool,
}

/// KV transfers between prefill and decode engines.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct TransferConfig {
    /// Whether requests with `kv_transfer_params` transfer KV blocks.
    pub enabled: bool,
    /// Address of the side channel on which decode engines pull blocks.
    pub listen: SocketAddr,
    /// Seconds that a prefill engine keeps blocks for a decode engine to pull.
    pub transfer_timeout_s: f64,
    /// Whether the engine computes the prompt after a failed transfer, like vLLM with `kv_load_failure_policy=recompute`. If not, it
    /// answers with status 500.
    pub recompute: bool,
}

/// A LoRA adapter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AdapterConfig {
    /// Model name that requests use for the adapter.
    #[schemars(example = &"sql")]
    pub name: String,
    /// Path of the adapter's weights. The simulator only reports the path.
    #[serde(default)]
    pub path: String,
}

/// Why a configuration was rejected.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The text isn't TOML, or a field is unknown or has the wrong type.
    #[error("the configuration isn't valid: {0}; `cairn engine --print-config` prints every field")]
    Parse(#[from] Box<toml::de::Error>),
    /// A field has a value outside its range.
    #[error("{field} is {value}; expected {range}")]
    Field {
        /// Path of the field.
        field: &'static str,
        /// The rejected value.
        value: String,
        /// Accepted values.
        range: &'static str,
    },
    /// The cache and scheduler settings contradict each other.
    #[error("[cache] or [scheduler]: {0}")]
    Model(#[from] InvalidModel),
    /// The costs describe no possible engine.
    #[error("timing.custom: {0}")]
    Timing(#[from] InvalidTiming),
    /// The file with the costs is unreadable or invalid.
    #[error("can't use the costs in timing.file, {}: {source}", path.display())]
    CostsFile {
        /// The configured path.
        path: PathBuf,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A non-loopback listener has no protection, or the TLS settings are incomplete.
    #[error(transparent)]
    Security(#[from] SecurityError),
}

fn field(field: &'static str, value: impl ToString, range: &'static str) -> ConfigError {
    ConfigError::Field {
        field,
        value: value.to_string(),
        range,
    }
}

impl Config {
    /// Parses and validates TOML. Missing fields get default values.
    pub fn from_toml(text: &str) -> Result<Self, ConfigError> {
        let config: Self = toml::from_str(text).map_err(Box::new)?;
        config.validate()?;
        Ok(config)
    }

    /// Checks value ranges, listener addresses, and that the longest request fits into the cache.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.model.is_empty() || self.model.len() > 256 {
            return Err(field("model", &self.model, "a name of 1 to 256 bytes"));
        }
        if self.first_rank > FIRST_RANK_MAX {
            return Err(field("first_rank", self.first_rank, "0 to 1024"));
        }
        if self.adapters.len() > ADAPTERS_MAX {
            return Err(field("adapters", self.adapters.len(), "at most 1024 adapters"));
        }
        if self.responses.stream_interval == 0 {
            return Err(field("responses.stream_interval", 0, "1 or more tokens"));
        }
        let (low, high) = (self.responses.tokens_min, self.responses.tokens_max);
        if low == 0 || low > high || high > 1 << 20 {
            return Err(field(
                "responses.tokens_min",
                low,
                "1 to responses.tokens_max, which is at most 1048576",
            ));
        }
        if self.cache.sliding_window > 0 && !self.events.event_format.has_window_groups() {
            return Err(field(
                "events.event_format",
                "an older format or another engine's",
                "\"vllm-0.22\" or later with cache.sliding_window",
            ));
        }
        if !(1..=1_000_000).contains(&self.events.buffer_steps) {
            return Err(field(
                "events.buffer_steps",
                self.events.buffer_steps,
                "1 to 1000000 batches",
            ));
        }
        if self.events.topic.len() > 1024 {
            return Err(field("events.topic", self.events.topic.len(), "at most 1024 bytes"));
        }
        if !self.transfer.transfer_timeout_s.is_finite() || self.transfer.transfer_timeout_s <= 0.0 {
            return Err(field(
                "transfer.transfer_timeout_s",
                self.transfer.transfer_timeout_s,
                "a positive number of seconds",
            ));
        }
        self.security.validate()?;
        if !self.allow_remote {
            self.security.check_bind(self.listen)?;
        } else if self.security.cluster_token_file.is_none() && self.security.operator_token_file.is_none() {
            return Err(field("allow_remote", true, KEY_FOR_REMOTE));
        }
        if self.transfer.enabled && !self.transfer.listen.ip().is_loopback() {
            return Err(field("transfer.listen", self.transfer.listen, LOOPBACK_ONLY));
        }
        if self.events.enabled {
            self.check_endpoint("events.endpoint", &self.events.endpoint, self.events.bind)?;
            if !self.events.replay_endpoint.is_empty() {
                self.check_endpoint("events.replay_endpoint", &self.events.replay_endpoint, true)?;
            }
        }
        self.check_model()
    }

    fn check_endpoint(&self, name: &'static str, endpoint: &str, bind: bool) -> Result<(), ConfigError> {
        let range =
            "tcp://ADDRESS:PORT, such as tcp://127.0.0.1:5557 (port 0 picks a free port if events.bind is true)";
        let bad = || ConfigError::Field {
            field: name,
            value: endpoint.to_owned(),
            range,
        };
        let rest = endpoint.strip_prefix("tcp://").ok_or_else(bad)?;
        let (host, port) = rest.rsplit_once(':').ok_or_else(bad)?;
        let port: u16 = port.parse().map_err(|_| bad())?;
        if bind {
            let host = if host == "*" { "0.0.0.0" } else { host };
            let ip = host.trim_matches(['[', ']']).parse().map_err(|_| bad())?;
            if !self.allow_remote && !SocketAddr::new(ip, port).ip().is_loopback() {
                return Err(ConfigError::Field {
                    field: name,
                    value: endpoint.to_owned(),
                    range: LOOPBACK_EVENTS,
                });
            }
        } else if port == 0 || host.is_empty() {
            return Err(bad());
        }
        Ok(())
    }

    /// Path of the model directory, as reported by engines. For the built-in tokenizer this is a name that routers
    /// know.
    #[must_use]
    pub fn model_root(&self) -> String {
        self.tokenizer
            .as_ref()
            .map_or_else(|| EMBEDDED_ROOT.into(), |path| path.display().to_string())
    }

    /// GPU blocks of each rank, including the null block.
    #[must_use]
    pub fn gpu_blocks(&self) -> u32 {
        let of_profile = self.blocks_for(self.timing.profile.capacity_tokens);
        self.cache.gpu_blocks.or(of_profile).unwrap_or(GPU_BLOCKS)
    }

    /// The blocks of a cache of this size, with the null block.
    fn blocks_for(&self, tokens: Option<u64>) -> Option<u32> {
        let usable = tokens?.checked_div(self.cache.block_size.into())?;
        Some(u32::try_from(usable).unwrap_or(u32::MAX).saturating_add(1))
    }

    /// Configuration of the engine model for one rank.
    #[must_use]
    pub fn model_config(&self, hash_seed: u64) -> ModelConfig {
        let timing = self.timing.costs();
        let timing = if self.timing.speed == 0.0 {
            timing.faster(f64::INFINITY)
        } else {
            timing
        };
        ModelConfig {
            block_size: self.cache.block_size,
            gpu_blocks: self.gpu_blocks(),
            max_model_len: self.max_model_len,
            max_batched_tokens: self.scheduler.max_batched_tokens,
            max_num_seqs: self.scheduler.max_num_seqs,
            max_loras: self.scheduler.max_loras,
            waiting_max: cairn_fleet::engine_model::constants::WAITING_MAX,
            prefix_caching: self.cache.prefix_caching,
            cpu: (self.cache.cpu_blocks > 0).then_some(CpuTierConfig {
                blocks: self.cache.cpu_blocks,
                store: self.cache.cpu_store,
            }),
            cpu_chunk: self.cache.cpu_chunk_blocks,
            eagle: self.cache.eagle,
            sliding_window: self.cache.sliding_window,
            timing,
            prefill_hold: self.scheduler.prefill_hold,
            tokens_in_events: true,
            every_token: true,
            hash_seed,
            hold_s: self.transfer.transfer_timeout_s,
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_fleet::engine_model::Profile;

    use super::*;

    #[test]
    fn other_hosts_are_served_only_with_a_key() {
        let text = |allowed: bool, security: &str| {
            format!(
                "allow_remote = {allowed}\nlisten = \"0.0.0.0:8000\"\n[events]\nendpoint = \"tcp://*:5557\"\n\
                 replay_endpoint = \"tcp://*:5558\"\n{security}"
            )
        };
        let key = "[security]\ncluster_token_file = \"/key\"";
        Config::from_toml(&text(true, key)).unwrap();
        assert!(Config::from_toml(&text(false, key)).is_err());
        let message = Config::from_toml(&text(true, "")).unwrap_err().to_string();
        assert!(message.contains("cluster_token_file"), "{message}");
        let events_only = "[events]\nendpoint = \"tcp://*:5557\"";
        let message = Config::from_toml(events_only).unwrap_err().to_string();
        assert!(message.contains("allow_remote"), "{message}");
    }

    #[test]
    fn profile_sets_the_cache_size_unless_it_is_given() {
        let model = |profile: &str, cache: &str| {
            let text = format!("[timing]\nprofile = \"{profile}\"\n[cache]\n{cache}");
            Config::from_toml(&text).map(|config| config.model_config(1))
        };
        for (profile, cache, blocks) in [
            ("llama-8b-h100", "", 8_193),
            ("llama-70b-8gpu", "block_size = 64", 8_193),
            ("llama-8b-bf16-1xh100", "", 432_992 / 16 + 1),
            ("llama-8b-bf16-1xh100", "block_size = 64", 432_992 / 64 + 1),
            ("llama-8b-bf16-1xh100", "gpu_blocks = 8193", 8_193),
        ] {
            assert_eq!(model(profile, cache).unwrap().gpu_blocks, blocks, "{profile} {cache}");
        }
        for profile in Profile::all() {
            let expected = if *profile == Profile::default() {
                profile.bare()
            } else {
                *profile
            };
            assert_eq!(model(profile.name, "").unwrap().timing, expected.timing);
        }
        let error = |profile, cache| model(profile, cache).unwrap_err().to_string();
        assert!(error("llama", "").contains("llama-70b-fp8-4xh100"));
        assert!(error("llama-8b-bf16-1xh100", "block_size = 0").contains("block_size is 0"));
    }
}
