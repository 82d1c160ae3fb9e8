//! Default values, and the commented configuration file that documents them.

use cairn_replay::engine_model::{CpuStorePolicy, constants};
use cairn_telemetry::TelemetryConfig;

use super::{
    CacheConfig, Config, EventsConfig, Profile, ResponsesConfig, SchedulerConfig, TimingConfig, TransferConfig,
};
use crate::events::{EventFormat, HashFormat};

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: ([127, 0, 0, 1], 8000).into(),
            allow_remote: false,
            model: "cairn-tiny".into(),
            tokenizer: None,
            scale_out: false,
            max_model_len: 32_768,
            ranks: 1,
            first_rank: 0,
            seed: 0,
            cache: CacheConfig::default(),
            scheduler: SchedulerConfig::default(),
            timing: TimingConfig::default(),
            responses: ResponsesConfig::default(),
            events: EventsConfig::default(),
            transfer: TransferConfig::default(),
            adapters: Vec::new(),
            security: cairn_net::security::Security::default(),
            telemetry: TelemetryConfig::default(),
        }
    }
}

impl Default for CacheConfig {
    fn default() -> Self {
        Self {
            block_size: 16,
            gpu_blocks: 8_193,
            cpu_blocks: 0,
            cpu_store: CpuStorePolicy::OnStore,
            cpu_chunk_blocks: 1,
            prefix_caching: true,
            eagle: false,
            sliding_window: 0,
        }
    }
}

impl Default for SchedulerConfig {
    fn default() -> Self {
        Self {
            max_batched_tokens: 8_192,
            max_num_seqs: 256,
        }
    }
}

impl Default for TimingConfig {
    fn default() -> Self {
        Self {
            profile: Profile::default(),
            speed: 1.0,
            custom: None,
        }
    }
}

impl Default for ResponsesConfig {
    fn default() -> Self {
        Self {
            tokens_min: 24,
            tokens_max: 96,
            prompt_tokens_details: true,
        }
    }
}

impl Default for EventsConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            event_format: EventFormat::default(),
            hashes: HashFormat::Int,
            endpoint: "tcp://127.0.0.1:0".into(),
            bind: true,
            replay_endpoint: "tcp://127.0.0.1:0".into(),
            buffer_steps: 10_000,
            topic: String::new(),
            self_describing: false,
        }
    }
}

impl Default for TransferConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            listen: ([127, 0, 0, 1], 0).into(),
            transfer_timeout_s: constants::HELD_BLOCKS_EXPIRY_S,
        }
    }
}

/// The default configuration as a commented TOML file.
pub(super) fn commented() -> String {
    format!("{HEAD}\n{}", TelemetryConfig::COMMENTED)
}

const HEAD: &str = r#"# One simulated engine: vLLM-compatible endpoints and KV events over a simulated cache.

# Address of the OpenAI and control endpoints. Port 0 picks a free port.
listen = "127.0.0.1:8000"
# Whether the API and the event sockets may listen outside loopback without TLS, as those of real engines do. Other hosts need
# the key in `cluster_token_file` below. Only for test clusters.
allow_remote = false
# Model name that requests use.
model = "cairn-tiny"
# Directory with tokenizer.json and the other tokenizer files. Unset: a small built-in tokenizer.
# tokenizer = "/models/llama"
# Whether /v1/chat/completions/render returns the token ids of chats (vLLM's --enable-scale-out).
scale_out = false
# Maximum length of prompt plus output, in tokens.
max_model_len = 32768
# Number of data-parallel ranks. Each has its own cache and event stream.
ranks = 1
# Number of the first rank. Behind an external or hybrid load balancer, each of vLLM's API servers has only some of the ranks.
first_rank = 0
# Seed of the block hashes. 0: a new random seed at every engine start, as in real engines.
seed = 0
# LoRA adapters loaded at startup.
adapters = [] # [{ name = "sql", path = "/adapters/sql" }]

[cache]
# Block size in tokens.
block_size = 16
# GPU blocks of each rank, including the null block.
gpu_blocks = 8193
# Blocks of the host-memory tier. 0: no such tier.
cpu_blocks = 0
# When blocks are copied to the host-memory tier: "on-store", "on-second-use" or "on-eviction".
cpu_store = "on-store"
# Blocks that the host-memory tier stores and loads at once, as vLLM's offloading connector does with `blocks_per_chunk`.
cpu_chunk_blocks = 1
# Whether requests reuse cached prefixes.
prefix_caching = true
# Whether the engine speculates with EAGLE or MTP. It then computes the last block of every cached prefix again.
eagle = false
# Window of the model's sliding-window layers in tokens. Their blocks are cached separately. 0: no such layers.
sliding_window = 0

[scheduler]
# Maximum number of tokens computed per step.
max_batched_tokens = 8192
# Maximum number of sequences in the running batch.
max_num_seqs = 256

[timing]
# Hardware to simulate: "llama-8b-h100" or "llama-70b-8gpu".
profile = "llama-8b-h100"
# Speed relative to that hardware. 0: responses take no time.
speed = 1.0
# Costs in seconds that replace those of the profile:
# custom = { step_base_s = 0.008, prefill_token_s = 3.6e-5, prefill_pair_s = 1.2e-9, decode_sequence_s = 6e-6, decode_context_s = 5.2e-8, host_load_base_s = 0.001, host_load_token_s = 6.6e-6, transfer_base_s = 0.003, transfer_token_s = 3.3e-6 }

[responses]
# Range of output lengths in tokens. The prompt determines the length within it.
tokens_min = 24
tokens_max = 96
# Whether responses include usage.prompt_tokens_details.cached_tokens.
prompt_tokens_details = true

[events]
# Whether the engine publishes KV events.
enabled = true
# Engine version whose event format is used: "vllm-0.9", "vllm-0.10.2", "vllm-0.14", "vllm-0.17", "vllm-0.20",
# "vllm-0.22" .. "vllm-0.24", "vllm-0.26", "vllm-0.27", "vllm-0.29" .. "vllm-0.33", "sglang-0.5.23" or "dynamo-1.6.1".
event_format = "vllm-0.32"
# Encoding of block hashes: "int" (64 bits) or "bytes" (32 bytes).
hashes = "int"
# Endpoint on which rank 0 publishes. Rank r uses this port plus r. Port 0 picks a free port for each rank.
endpoint = "tcp://127.0.0.1:0"
# true: the engine binds the endpoint. false: the subscriber binds it and the engine connects.
bind = true
# Endpoint on which rank 0 serves replay requests; other ranks as above. Empty: no replay.
replay_endpoint = "tcp://127.0.0.1:0"
# Number of batches kept for replay.
buffer_steps = 10000
# Topic: the first frame of every message.
topic = ""
# Whether events of the host-memory tier include token ids. false: placeholders, as in real engines by default.
self_describing = false

[transfer]
# Whether requests with kv_transfer_params transfer KV blocks between engines.
enabled = true
# Address of the side channel on which decode engines pull blocks. Port 0 picks a free port.
listen = "127.0.0.1:0"
# Seconds that a prefill engine keeps blocks for a decode engine to pull. It frees them afterwards.
transfer_timeout_s = 480.0

[security]
# Required when `listen` is not a loopback address: token, certificate and key. Clients send the token as the engine's API key. The
# files are read again when they change.
# cluster_token_file = "/etc/cairn/token"
# tls_cert_file = "/etc/cairn/tls.pem"
# tls_key_file = "/etc/cairn/tls.key"
# tls_ca_file = "/etc/cairn/ca.pem"
"#;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commented_file_equals_default() {
        let read = Config::from_toml(&Config::commented_default()).expect("the printed default is valid");
        assert_eq!(read, Config::default());
    }
}
