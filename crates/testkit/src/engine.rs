//! A mock of vLLM and SGLang. The mock records requests, responds as the [`State`] says, and publishes the KV events
//! that a test supplies.

mod events;
mod generate;
pub mod payload;
mod rooms;
mod routes;

use std::net::SocketAddr;
use std::sync::Arc;

use cairn_net::HeldPort;
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::http::Response;

pub use events::{Options, hashes, tokens};

/// A running engine. The ports and connections close on drop.
pub struct Engine {
    pub addr: SocketAddr,
    pub state: Arc<Mutex<State>>,
    ranks: Vec<events::Rank>,
    server: AbortOnDropHandle<()>,
    /// Keeps the port reserved after the engine was killed.
    _port: HeldPort,
}

/// How the engine responds to inference requests.
#[derive(Clone, Debug, PartialEq)]
pub enum Mode {
    /// A successful response: `chunks` chunks and `[DONE]` if streamed.
    Respond { chunks: usize },
    /// An error response with this status.
    Status(u16),
    /// Breaks the connection after this many chunks.
    Break { after: usize },
    /// Never responds.
    Hang,
    /// Sends this many chunks, and the rest after [`Engine::release`].
    Hold { after: usize },
}

impl Default for Mode {
    fn default() -> Self {
        Self::Respond { chunks: 3 }
    }
}

/// A recorded inference request.
#[derive(Clone, Debug)]
pub struct Seen {
    pub path: String,
    /// The target in the request's first line.
    pub target: String,
    pub headers: HeaderMap,
    pub body: String,
}

impl Seen {
    /// The body; `null` if not JSON.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_default()
    }
}

/// The settings that a test may change while the engine runs, and the engine's records.
#[derive(Default)]
pub struct State {
    pub mode: Mode,
    /// Behaves like SGLang where the types differ.
    pub sglang: bool,
    /// The owner of the models, if the server is neither vLLM nor SGLang.
    pub owner: Option<&'static str>,
    /// As SGLang, reports this mode instead of `prefill`.
    pub disaggregation_mode: Option<&'static str>,
    /// Served names, with the parent of each adapter.
    pub models: Vec<(String, Option<String>)>,
    pub max_model_len: u32,
    pub root: Option<String>,
    /// `--api-key`.
    pub api_key: Option<String>,
    /// Paths that give 404, as in older versions.
    pub missing: Vec<&'static str>,
    /// Paths that never respond, as while a scheduler step runs.
    pub stalled: Vec<&'static str>,
    /// All paths give 503, as while the model loads.
    pub down: bool,
    pub healthy: bool,
    /// `None`: no path tells whether the engine is paused, as in vLLM outside of development mode.
    pub paused: Option<bool>,
    /// The token ids that `/tokenize` returns for every text. `None`: the route responds with 404.
    pub tokenize: Option<Vec<u32>>,
    pub cached_tokens: u64,
    /// Whether a model that isn't in `models` gives 404.
    pub checks_model: bool,
    /// `--enable-force-include-usage`.
    pub forces_usage: bool,
    /// Whether prefills return `kv_transfer_params`.
    pub transfers: bool,
    /// Seconds in the `retry-after` header of error responses.
    pub retry_after: Option<u32>,
    /// Whether streams begin with events that come before the prefill.
    pub announces: bool,
    /// Rank that all event messages name; `None` for the publishing rank.
    pub named_rank: Option<usize>,
    /// While this is set, replays of events don't end.
    pub endless_replays: bool,
    /// Bytes of request bodies that have arrived, also of incomplete bodies.
    pub received: usize,
    // Values on the metrics page. Lists have an entry for each rank.
    pub start_time: f64,
    pub running: usize,
    pub waiting: usize,
    pub asleep: bool,
    pub queries: Vec<u64>,
    pub hits: Vec<u64>,
    pub prompts: Vec<u64>,
    relay: Option<(SocketAddr, Arc<Edit>)>,
    options: Options,
    logs: Vec<events::Log>,
    paths: Vec<String>,
    seen: Vec<Seen>,
    cancelled: usize,
    released: watch::Sender<bool>,
}

type Edit = dyn Fn(&Seen, &mut Response) + Send + Sync;

impl Engine {
    /// Starts an engine without event sockets.
    pub async fn start(model: &str) -> Self {
        Self::start_at(0, model).await
    }

    pub async fn several<const N: usize>(model: &str) -> [Self; N] {
        let engines = futures::future::join_all([model; N].map(Self::start)).await;
        engines.try_into().ok().unwrap()
    }

    /// Starts an engine on the port of a killed engine; 0 for any port.
    pub async fn start_at(port: u16, model: &str) -> Self {
        let port = HeldPort::hold(port).unwrap();
        let listener = TcpListener::bind(port.address()).await.unwrap();
        let state = Arc::new(Mutex::new(State {
            models: vec![(model.to_owned(), None)],
            max_model_len: 4096,
            healthy: true,
            transfers: true,
            start_time: 1.7e9,
            ..State::default()
        }));
        Self {
            addr: port.address(),
            state: state.clone(),
            ranks: Vec::new(),
            server: crate::http::serve(listener, move |request| routes::respond(state.clone(), request)),
            _port: port,
        }
    }

    /// Starts an engine with the responses of the engine at `upstream`, as changed by `edit`.
    pub async fn relaying(upstream: SocketAddr, edit: impl Fn(&Seen, &mut Response) + Send + Sync + 'static) -> Self {
        let engine = Self::start("").await;
        engine.state.lock().relay = Some((upstream, Arc::new(edit)));
        engine
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.addr)
    }

    /// The name of a rank as a source and as a worker.
    pub fn source(&self, rank: usize) -> String {
        format!("{}#{rank}", self.url())
    }

    pub fn set(&self, mode: Mode) {
        self.state.lock().mode = mode;
    }

    pub fn seen(&self) -> Vec<Seen> {
        self.state.lock().seen.clone()
    }

    /// Number of requests for `path` so far.
    pub fn requests(&self, path: &str) -> usize {
        self.state.lock().paths.iter().filter(|known| *known == path).count()
    }

    /// Waits for `count` further requests for `path`.
    pub async fn polled(&self, path: &str, count: usize) {
        let before = self.requests(path);
        crate::eventually(path, async || self.requests(path) >= before + count).await;
    }

    /// Number of requests without a complete response whose client is still connected.
    pub fn running(&self) -> usize {
        self.state.lock().running
    }

    /// Number of requests whose client disconnected.
    pub fn cancelled(&self) -> usize {
        self.state.lock().cancelled
    }

    /// Lets held streams and later streams continue.
    pub fn release(&self) {
        self.state.lock().released.send_replace(true);
    }

    /// Holds later streams.
    pub fn hold(&self) {
        self.state.lock().released.send_replace(false);
    }

    /// Closes the HTTP port and all connections.
    pub fn kill(&self) {
        self.server.abort();
    }
}
