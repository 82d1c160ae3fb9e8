//! Default values.

use cairn_fleet::engine_model::{CpuStorePolicy, Profile, constants};
use cairn_telemetry::TelemetryConfig;

use super::{CacheConfig, Config, EventsConfig, ResponsesConfig, SchedulerConfig, TimingConfig, TransferConfig};
use crate::events::{EventFormat, HashFormat};

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: ([127, 0, 0, 1], 8000).into(),
            allow_remote: false,
            model: "cairn-tiny".into(),
            tokenizer: None,
            other_names: Vec::new(),
            chat_template: String::new(),
            scale_out: false,
            max_model_len: 32_768,
            ranks: None,
            lockstep: None,
            server_info: false,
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
            gpu_blocks: None,
            cpu_blocks: 0,
            cpu_store: CpuStorePolicy::OnStore,
            cpu_chunk_blocks: 1,
            directory: None,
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
            max_loras: 0,
            prefill_hold: false,
        }
    }
}

impl Default for TimingConfig {
    fn default() -> Self {
        Self {
            profile: Profile::default(),
            speed: 1.0,
            custom: None,
            file: None,
        }
    }
}

impl Default for ResponsesConfig {
    fn default() -> Self {
        Self {
            tokens_min: 24,
            tokens_max: 96,
            prompt_tokens_details: true,
            default_include_usage: false,
            stream_interval: 1,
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
            recompute: false,
        }
    }
}
