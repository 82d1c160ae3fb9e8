//! The KV cache of an engine's ranks.

use crate::metrics::CpuReaders;
use crate::peer_fetch::Offloading;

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
    /// That cache's set-up, if the engine reports it.
    pub offloading: Option<Offloading>,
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
}
