//! The KV connectors and storage backends that keep an engine's blocks outside of its own caches.

/// What an engine shows of its connectors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Connectors {
    /// The name of a store that other engines can read.
    pub(crate) store: Option<String>,
    /// Whether only the engines of one host are known to share that store.
    pub(crate) is_of_host: bool,
    /// What that store's keys say about the bytes of a block.
    pub(crate) keys: StoreKeys,
    /// Whether a connector makes vLLM arrange its pages in another way than the attention kernel prefers.
    pub(crate) chooses_layout: bool,
    /// Whether a connector finds blocks by their tokens alone.
    pub(crate) ignores_salt: bool,
    /// Whether KV events announce the engine's writes to a store that all engines of the pool read.
    pub announces_writes: bool,
}

/// What a store's keys say about the bytes of a block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum StoreKeys {
    /// They have at most the rank.
    #[default]
    Bare,
    /// They have the number of ranks and the data type.
    HaveParallelism,
    /// They have the number of ranks, and the store has a layout of its own.
    Complete,
}

/// One of vLLM's connectors.
struct Known {
    /// The class in `--kv-transfer-config`.
    class: &'static str,
    /// The start of the names of its metrics.
    metrics: &'static str,
    /// `None` if the connector may have only a cache of its own.
    store: Option<&'static str>,
    is_of_host: bool,
    keys: StoreKeys,
    chooses_layout: bool,
    ignores_salt: bool,
    announces_writes: bool,
}

/// A connector of which nothing else is known.
const fn plain(class: &'static str, metrics: &'static str) -> Known {
    Known {
        class,
        metrics,
        store: None,
        is_of_host: false,
        keys: StoreKeys::Bare,
        chooses_layout: false,
        ignores_salt: false,
        announces_writes: false,
    }
}

const KNOWN: [Known; 6] = [
    Known {
        ignores_salt: true,
        ..plain("LMCacheConnectorV1", "lmcache:")
    },
    Known {
        store: Some("lmcache"),
        is_of_host: true,
        keys: StoreKeys::Complete,
        ..plain("LMCacheMPConnector", "vllm:lmcache_mp_")
    },
    Known {
        store: Some("mooncake"),
        announces_writes: true,
        ..plain("MooncakeStoreConnector", "vllm:mooncake_store_")
    },
    Known {
        store: Some("hf3fs"),
        ignores_salt: true,
        ..plain("HF3FSKVConnector", "vllm:hf3fs_")
    },
    Known {
        chooses_layout: true,
        ..plain("NixlConnector", "vllm:nixl_")
    },
    Known {
        chooses_layout: true,
        ..plain("MooncakeConnector", "vllm:mooncake_xfer_")
    },
];

impl Connectors {
    /// The starts of the metric names that show a connector.
    pub(crate) fn metric_prefixes() -> [&'static str; KNOWN.len()] {
        KNOWN.map(|known| known.metrics)
    }

    /// Adds the connector whose metrics have this prefix.
    pub(crate) fn add_by_prefix(&mut self, prefix: &str) {
        self.add_where(|known| known.metrics == prefix);
    }

    /// Adds the connectors in the text of vLLM's `kv_transfer_config`, also those inside a `MultiConnector`.
    pub(crate) fn add_by_config(&mut self, config: &str) {
        self.add_where(|known| config.contains(known.class));
    }

    fn add_where(&mut self, is_shown: impl Fn(&Known) -> bool) {
        for known in KNOWN.iter().filter(|known| is_shown(known)) {
            self.ignores_salt |= known.ignores_salt;
            self.announces_writes |= known.announces_writes;
            self.chooses_layout |= known.chooses_layout;
            if let Some(store) = known.store.filter(|_| self.store.is_none() || self.is_of_host) {
                self.store = Some(store.to_owned());
                self.is_of_host = known.is_of_host;
                self.keys = known.keys;
            }
        }
    }
}
