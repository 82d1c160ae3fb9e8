//! The state of all engines and sources, served as JSON on `/status`.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// State of one engine.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct EngineStatus {
    /// Engine type such as `vllm`; empty until discovery has succeeded.
    pub kind: String,
    /// URL at which routers reach the engine; `None` until discovery has succeeded.
    pub advertised: Option<String>,
    /// Whether the engine responds.
    pub up: bool,
    /// Whether the engine accepts no connection.
    #[serde(skip)]
    pub is_unreachable: bool,
    /// Whether the engine is in sleep mode.
    pub asleep: bool,
    /// Pool that the engine serves.
    pub pool: String,
    /// Names of the base model.
    pub models: Vec<String>,
    /// Number of data-parallel ranks.
    pub ranks: u32,
    /// The current problem; `None` if there is none.
    #[serde(rename = "trouble")]
    pub last_error: Option<String>,
}

/// State of one source.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct SourceStatus {
    /// `unregistered`, `registered`, `held`, `refused` or `fenced`.
    pub state: &'static str,
    /// Id that the index gave the source.
    pub source: Option<u32>,
    /// Incarnation of the source.
    pub incarnation: Option<u64>,
    /// Whether no event is missing, so that the index knows exactly which blocks the engine holds.
    pub exact: bool,
    /// Why the source isn't exact.
    pub reason: Option<&'static str>,
    /// Whether the event socket is connected.
    pub connected: bool,
    /// Endpoint of the event socket.
    pub events: Option<String>,
    /// Topic by which the agent recognizes the engine's messages. Only used where engines connect to the agent.
    pub topic: Option<String>,
    /// Sequence number of the last event message that was applied. This field and the next two are updated immediately,
    /// the others several times per second.
    pub engine_seq: Option<u64>,
    /// Upper bound of the changes that are in no batch yet.
    pub outbox: u64,
    /// Sequence number of the last batch of this incarnation. If `outbox` is 0, a view that has applied this batch is
    /// up to date.
    pub batch_seq: Option<u64>,
    /// Engine blocks that the agent tracks, over all tiers.
    pub blocks: u64,
    /// Batches that the index hasn't acknowledged yet.
    pub unacked: u64,
    /// The current problem; `None` if there is none.
    #[serde(rename = "trouble")]
    pub last_error: Option<String>,
}

/// State of one store of KV chunks.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct StoreStatus {
    /// Whether the store's changes arrive.
    pub up: bool,
    /// Number of the store's nodes: 1, or the primaries of a cluster.
    pub nodes: usize,
    /// The chunks by pool.
    pub pools: BTreeMap<String, StorePoolStatus>,
    /// Keys of chunks that no router can use: of unknown models, or only for requests with certain tags.
    pub ignored_keys: u64,
    /// Some of the models that no engine of this agent serves.
    pub unknown_models: Vec<String>,
    /// Connections of LMCache's native client, which only `cairn tier` counts.
    pub unsafe_clients: Option<UnsafeClients>,
    /// Only for a directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<DirectoryStatus>,
    /// The current problem; `None` if there is none.
    #[serde(rename = "trouble")]
    pub last_error: Option<String>,
}

/// State of a directory of KV files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DirectoryStatus {
    /// Whether this agent sweeps and reports the directory. The other fields are 0 otherwise.
    pub sweeps: bool,
    /// Number of KV files.
    pub files: u64,
    /// Size of these files.
    pub bytes: u64,
}

/// Connections to a tier from LMCache's native client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsafeClients {
    /// From engines with a `resp://` URL.
    pub resp_url: u64,
    /// From multiprocess servers with an L2 of the type `resp`.
    pub resp_adapter: u64,
}

/// State of the chunks that a store has for one pool.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct StorePoolStatus {
    /// As in [`SourceStatus`]. `held` means that another agent reports the chunks.
    pub state: &'static str,
    /// Whether the index knows exactly which chunks there are, apart from `pending` changes.
    pub exact: bool,
    /// Why the index isn't exact.
    pub reason: Option<&'static str>,
    /// Number of complete chunks.
    pub chunks: u64,
    /// Upper bound of the changes that are in no batch yet.
    pub pending: u64,
    /// Batches that the index hasn't acknowledged yet.
    pub unacked: u64,
    /// The current problem; `None` if there is none.
    #[serde(rename = "trouble")]
    pub last_error: Option<String>,
}

/// State of one Pod that matches the selectors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PodStatus {
    /// `ready`, `draining`, `not_ready`, `terminating` or `ended`. Only the engines of ready Pods get new conversations.
    pub state: &'static str,
    /// URL of the Pod's first engine.
    pub engine: Option<String>,
    /// URLs of all engines of the Pod.
    pub engines: Vec<String>,
    /// Advice if the Pod may have more engines.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// Why the engine can't be used; `None` if usable.
    #[serde(rename = "trouble")]
    pub last_error: Option<String>,
}

/// State of the discovery of engines in Kubernetes.
#[derive(Default, Serialize)]
pub struct KubernetesStatus {
    /// Whether the Pods are known.
    pub listed: bool,
    /// The current problem with the API; `None` if there is none.
    #[serde(rename = "trouble")]
    pub last_error: Option<String>,
    /// The selectors that were used, if no Pod matches.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// Pods by namespace and name.
    pub pods: BTreeMap<String, PodStatus>,
}

#[derive(Default, Serialize)]
struct Board {
    agent: String,
    host: String,
    index_node: String,
    index_connected: bool,
    config_warnings: Vec<cairn_telemetry::ConfigWarning>,
    engines: BTreeMap<String, EngineStatus>,
    sources: BTreeMap<String, SourceStatus>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    stores: BTreeMap<String, StoreStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kubernetes: Option<KubernetesStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deletion_cost_trouble: Option<String>,
}

/// The state of the whole agent, updated by all tasks; cheap to clone.
#[derive(Clone, Default)]
pub struct StatusBoard(Arc<Mutex<Board>>);

impl StatusBoard {
    /// A board without engines and sources. With `kubernetes`, the agent isn't ready until the Pods are known.
    #[must_use]
    pub fn new(agent: &str, host: &str, kubernetes: bool) -> Self {
        let board = Board {
            agent: agent.to_owned(),
            host: host.to_owned(),
            kubernetes: kubernetes.then(KubernetesStatus::default),
            ..Board::default()
        };
        Self(Arc::new(Mutex::new(board)))
    }

    /// Updates the entry of an engine.
    pub fn engine(&self, url: &str, change: impl FnOnce(&mut EngineStatus)) {
        change(self.0.lock().engines.entry(url.to_owned()).or_default());
    }

    /// Removes an engine.
    pub fn drop_engine(&self, url: &str) {
        self.0.lock().engines.remove(url);
    }

    /// Replaces the state of the discovery in Kubernetes.
    pub fn pods(&self, status: KubernetesStatus) {
        self.0.lock().kubernetes = Some(status);
    }

    /// Records why the deletion costs of Pods can't be set; `None` clears the problem.
    pub fn deletion_cost_problem(&self, problem: Option<String>) {
        self.0.lock().deletion_cost_trouble = problem;
    }

    /// Updates the entry of a source.
    pub fn source(&self, name: &str, change: impl FnOnce(&mut SourceStatus)) {
        change(self.0.lock().sources.entry(name.to_owned()).or_default());
    }

    /// Number of event messages that these sources have received since the engine started.
    #[must_use]
    pub fn event_messages<'a>(&self, names: impl Iterator<Item = &'a str>) -> u64 {
        let board = self.0.lock();
        let last = names.filter_map(|name| board.sources.get(name)?.engine_seq);
        last.map(|seq| seq.saturating_add(1)).fold(0, u64::saturating_add)
    }

    /// Updates the entry of a store.
    pub fn store<T>(&self, url: &str, change: impl FnOnce(&mut StoreStatus) -> T) -> T {
        change(self.0.lock().stores.entry(url.to_owned()).or_default())
    }

    /// Removes a store.
    pub fn drop_store(&self, url: &str) {
        self.0.lock().stores.remove(url);
    }

    /// All stores by URL.
    #[must_use]
    pub fn stores(&self) -> BTreeMap<String, StoreStatus> {
        self.0.lock().stores.clone()
    }

    /// Removes a source.
    pub fn drop_source(&self, name: &str) {
        self.0.lock().sources.remove(name);
    }

    /// All sources by name.
    #[must_use]
    pub fn sources(&self) -> BTreeMap<String, SourceStatus> {
        self.0.lock().sources.clone()
    }

    /// All engines by URL.
    #[must_use]
    pub fn engines(&self) -> BTreeMap<String, EngineStatus> {
        self.0.lock().engines.clone()
    }

    /// Everything as JSON, with the state of the connection to the index.
    #[must_use]
    pub fn json(&self, index_node: String, index_connected: bool) -> String {
        let mut board = self.0.lock();
        board.config_warnings = cairn_telemetry::ConfigWarning::all();
        board.index_node = index_node;
        board.index_connected = index_connected;
        serde_json::to_string(&*board).unwrap_or_else(|error| format!("{{\"error\":\"{error}\"}}"))
    }

    /// Checks that the agent is connected to the index, knows the Pods, and every source is registered.
    ///
    /// # Errors
    /// Names the first condition that isn't met.
    pub fn ready(&self, index_connected: bool) -> Result<(), String> {
        if !index_connected {
            return Err("not connected to an index node".to_owned());
        }
        let board = self.0.lock();
        if let Some(kubernetes) = board.kubernetes.as_ref().filter(|kubernetes| !kubernetes.listed) {
            let reason = kubernetes
                .last_error
                .as_deref()
                .unwrap_or("waiting for the Kubernetes API");
            return Err(format!("the Pods aren't known yet: {reason}"));
        }
        match board.sources.iter().find(|(_, source)| source.state != "registered") {
            Some((name, source)) => Err(format!("source {name} is {}", source.state)),
            None => Ok(()),
        }
    }
}
