//! The KV cache of an engine's ranks.

use cairn_index::Caching;

use crate::connectors::Connectors;
use crate::metrics::{CpuReaders, EngineMetrics};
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
    /// The stores and further caches that the engine shows, including such a directory.
    pub connectors: Connectors,
}

impl CacheFacts {
    /// Only what vLLM's metrics page says about the reuse of blocks.
    #[must_use]
    pub fn of_reuse(metrics: &EngineMetrics) -> Self {
        Self {
            offloading: metrics.ranks.values().find_map(|rank| rank.offloading),
            prefix_caching: metrics.ranks.values().find_map(|rank| rank.prefix_caching),
            connectors: metrics.connectors.clone(),
            ..Self::default()
        }
    }

    /// Where an engine on `host` keeps blocks for later requests, as far as the engine shows it.
    #[must_use]
    pub fn caching(&self, host: &str) -> Caching {
        let connectors = &self.connectors;
        let readers = if connectors.is_of_host { host } else { "" };
        let has_connector = self.offloading.is_some() || *connectors != Connectors::default();
        Caching {
            is_off: self.prefix_caching == Some(false) && !has_connector,
            store: connectors.store.as_ref().map(|name| store_id(name, readers)),
            may_have_store: false,
            ignores_salt: connectors.ignores_salt,
        }
    }

    /// Whether a store of [`Self::caching`] is LMCache's server, which announces its blocks in KV events.
    #[must_use]
    pub fn has_events(store: u64, host: &str) -> bool {
        store == store_id("lmcache", host)
    }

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

/// `readers` is the host whose engines share the store; empty for all hosts.
fn store_id(name: &str, readers: &str) -> u64 {
    Caching::store_id(&format!("{name}@{readers}"))
}
