//! The KV connectors and storage backends that keep an engine's blocks outside of its own caches.

/// What an engine shows of its connectors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Connectors {
    /// The name of a store that other engines can read.
    pub(crate) store: Option<String>,
    /// Whether only the engines of one host are known to share that store.
    pub(crate) is_of_host: bool,
    /// Whether a connector finds blocks by their tokens alone.
    pub(crate) ignores_salt: bool,
    /// Whether KV events announce the engine's writes to a store that all engines of the pool read.
    pub announces_writes: bool,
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
    ignores_salt: bool,
    announces_writes: bool,
}

const KNOWN: [Known; 4] = [
    Known {
        class: "LMCacheConnectorV1",
        metrics: "lmcache:",
        store: None,
        is_of_host: false,
        ignores_salt: true,
        announces_writes: false,
    },
    Known {
        class: "LMCacheMPConnector",
        metrics: "vllm:lmcache_mp_",
        store: Some("lmcache"),
        is_of_host: true,
        ignores_salt: false,
        announces_writes: false,
    },
    Known {
        class: "MooncakeStoreConnector",
        metrics: "vllm:mooncake_store_",
        store: Some("mooncake"),
        is_of_host: false,
        ignores_salt: false,
        announces_writes: true,
    },
    Known {
        class: "HF3FSKVConnector",
        metrics: "vllm:hf3fs_",
        store: Some("hf3fs"),
        is_of_host: false,
        ignores_salt: true,
        announces_writes: false,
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
            if let Some(store) = known.store.filter(|_| self.store.is_none() || self.is_of_host) {
                self.store = Some(store.to_owned());
                self.is_of_host = known.is_of_host;
            }
        }
    }
}
