//! The KV cache of an engine's ranks.

use cairn_index::Caching;

use crate::connector_test::AnyConnector;
use crate::connectors::{Connectors, StoreKeys};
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
    /// Whether it may have further ones.
    pub(crate) any_connector: AnyConnector,
    /// What else the engine shows of the bytes of a stored block, such as their order and the parallelism. Engines that differ in
    /// this can still form a P/D pair.
    pub page_layout: String,
}

impl CacheFacts {
    /// Only what vLLM's metrics page, and the text of its `kv_transfer_config`, say about the reuse of blocks.
    #[must_use]
    pub fn of_reuse(metrics: &EngineMetrics, kv_transfer: &str) -> Self {
        let ranks = || metrics.ranks.values();
        let offloading = ranks().find_map(|rank| rank.offloading);
        let mut connectors = metrics.connectors.clone();
        connectors.add_by_config(kv_transfer);

        // The Python front end doesn't know the order that its scheduler has chosen.
        let is_chosen = connectors.chooses_layout || offloading.is_some();
        let order = ranks().find_map(|rank| rank.page_order.as_deref());
        let order = order.or(is_chosen.then_some("connector")).unwrap_or_default();
        let layer_types = ranks().next().map_or("", |rank| &rank.layer_types);
        Self {
            offloading,
            prefix_caching: ranks().find_map(|rank| rank.prefix_caching),
            layout: ranks().find_map(|rank| rank.kv_layout.clone()).unwrap_or_default(),
            page_layout: format!("{layer_types}{order}"),
            connectors,
            any_connector: AnyConnector::of(metrics),
            ..Self::default()
        }
    }

    /// Where an engine on `host` keeps blocks for later requests, as far as the engine shows it. `is_declared`: a setting says that
    /// the engine has a store.
    #[must_use]
    pub fn caching(&self, host: &str, is_declared: bool) -> Caching {
        let connectors = &self.connectors;
        let readers = if connectors.is_of_host { host } else { "" };
        let keeps_blocks = self.offloading.is_some() || connectors.store.is_some() || connectors.ignores_salt;
        Caching {
            is_off: self.prefix_caching == Some(false) && !keeps_blocks,
            store: connectors.store.as_ref().map(|name| store_id(name, readers)),
            layout: self.stored_layout(is_declared),
            ignores_salt: connectors.ignores_salt,
            ..Caching::default()
        }
    }

    /// Whether the engine may have a store that it doesn't show. `moves_kv`: its role or its peers need a connector.
    #[must_use]
    pub fn may_hide_store(&self, moves_kv: bool) -> bool {
        let shows_all_stores = self.has_directory.is_some();
        !shows_all_stores && (moves_kv || self.any_connector != AnyConnector::Absent)
    }

    /// See [`Caching::layout`].
    fn stored_layout(&self, is_declared: bool) -> Option<u64> {
        let is_chosen = !self.page_layout.is_empty();
        let text = match self.connectors.store.as_ref().map(|_| self.connectors.keys) {
            // Under the revision's salt alone, such a store may have blocks of any layout. `revision_only` hides the data type.
            Some(StoreKeys::Bare) => format!("{} {}", self.layout, self.page_layout),
            Some(StoreKeys::HaveParallelism) if is_chosen => self.page_layout.clone(),
            // LMCache in the engine's process has complete keys.
            None if is_declared && is_chosen && !self.connectors.ignores_salt => self.page_layout.clone(),
            Some(StoreKeys::HaveParallelism | StoreKeys::Complete) | None => return None,
        };
        Some(Caching::store_id(&text))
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
