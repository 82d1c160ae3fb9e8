//! The KV cache of an engine's ranks.

use cairn_index::Revision;
use serde_json::Value;

use crate::metrics::{CpuReaders, EngineMetrics};
use crate::server_info::{ServerInfo, count};

/// The KV cache of each rank.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CacheFacts {
    /// Block (or page) size in tokens; 0 if unknown.
    pub block_size: u32,
    /// GPU blocks of that size; 0 if unknown.
    pub blocks: u64,
    /// Whether `blocks` is vLLM's own count, because vLLM reports no size in tokens. All cache groups share these
    /// blocks.
    pub counts_blocks: bool,
    /// Data type and layout, if different from the engine's defaults.
    pub layout: String,
    /// Who can read the CPU cache of the engine's KV connector.
    pub cpu_readers: CpuReaders,
    /// Whether requests reuse cached prefixes.
    pub prefix_caching: Option<bool>,
    /// Algorithm of the block hashes.
    pub hash_algorithm: Option<String>,
    /// Whether SGLang's model has layers with Mamba states, which SGLang's events don't describe. vLLM's events do.
    pub has_states: bool,
    /// Like `has_states`, for layers with a sliding window.
    pub has_windows: bool,
    /// Whether SGLang stores pages in a directory. vLLM doesn't say.
    pub has_directory: Option<bool>,
}

impl CacheFacts {
    /// Capacity of the cache in tokens; 0 if unknown.
    #[must_use]
    pub fn capacity_tokens(&self) -> u64 {
        self.blocks.saturating_mul(self.block_size.into())
    }

    /// Whether the engine's hits depend on something that the events omit.
    #[must_use]
    pub fn hides_states(&self) -> bool {
        self.has_states || self.has_windows
    }

    pub(crate) fn of_vllm(metrics: &EngineMetrics) -> Self {
        let ranks = || metrics.ranks.values();
        Self {
            block_size: ranks().find_map(|rank| rank.block_size).unwrap_or(0),
            blocks: ranks().find_map(|rank| rank.blocks).unwrap_or(0),
            counts_blocks: ranks().any(|rank| rank.blocks.is_some() && rank.capacity_tokens.unwrap_or(0) == 0),
            layout: ranks().find_map(|rank| rank.kv_layout.clone()).unwrap_or_default(),
            cpu_readers: ranks().map(|rank| rank.cpu_readers).max().unwrap_or_default(),
            prefix_caching: ranks().find_map(|rank| rank.prefix_caching),
            hash_algorithm: ranks().find_map(|rank| rank.hash_algorithm.clone()),
            ..Self::default()
        }
    }

    /// Older versions show states and windows only in the metrics, and only while the cache holds some.
    pub(crate) fn of_sglang(info: &ServerInfo, metrics: &EngineMetrics) -> Self {
        let (memory, ranks) = (info.get("memory_usage"), || metrics.ranks.values());
        let has_windows = match &memory["token_capacity_window"] {
            Value::Array(windows) if !windows.is_empty() => true,
            Value::Object(windows) if !windows.is_empty() => true,
            _ => memory["token_capacity_swa"].as_u64() > Some(0),
        };
        let page = info.count("page_size");
        // With decode context parallelism, a block in the events has several pages.
        let block_size = count(&info.get("kv_events")["block_size"]).or(page).unwrap_or(1);
        let page = page.map(|size| format!("page {size}"));
        Self {
            block_size,
            blocks: info.get("max_total_num_tokens").as_u64().unwrap_or(0) / u64::from(block_size),
            // A decode engine rejects a prefill engine that differs in one of these settings.
            layout: Revision::chosen([info.text("kv_cache_dtype"), page.as_deref()]),
            prefix_caching: info.get("disable_radix_cache").as_bool().map(|disabled| !disabled),
            has_states: info.get("uses_mamba_radix_cache") == true || ranks().any(|rank| rank.holds_states),
            has_windows: has_windows || ranks().any(|rank| rank.holds_windows),
            has_directory: Some(matches!(
                info.live("hicache_storage_backend").as_str(),
                Some("file" | "fast_file")
            )),
            ..Self::default()
        }
    }
}
