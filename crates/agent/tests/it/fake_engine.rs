//! A fake engine with an engine's HTTP routes and real ZeroMQ sockets. They use a library, not the agent's
//! implementation.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use cairn_net::HeldPort;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rmpv::Value;
use tokio_util::task::AbortOnDropHandle;
use zeromq::{PubSocket, RouterSocket, Socket, SocketRecv, SocketSend, ZmqMessage};

/// Format of events: maps with field names, or positional arrays.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    Maps,
    Arrays,
}

#[derive(Clone)]
pub struct Options {
    pub sglang: bool,
    /// SGLang has only the older route `/get_server_info`.
    pub old_server_info: bool,
    /// Whether the engine has the route `/kv_event_sources`.
    pub sources_route: bool,
    pub ranks: u32,
    /// Number of the first rank. Above 0 behind an external load balancer.
    pub first_rank: u32,
    /// Hosts of the ranks' event sockets; empty: 127.0.0.1.
    pub hosts: Vec<&'static str>,
    pub block_size: u32,
    pub replay: bool,
    /// Number of messages that the replay socket keeps.
    pub kept: usize,
    /// While this is set, replays don't end.
    pub endless_replays: Arc<AtomicBool>,
    pub topic: String,
    pub format: Format,
    /// Whether replayed messages have a topic frame.
    pub replay_topic: bool,
    /// The engine's event socket connects to this endpoint instead of listening.
    pub connect_to: Option<String>,
    /// Rank `r` publishes on the port of rank 0 plus `r`, as real engines do.
    pub adjacent_ports: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            sglang: false,
            old_server_info: false,
            sources_route: true,
            ranks: 1,
            first_rank: 0,
            hosts: Vec::new(),
            block_size: 16,
            replay: true,
            kept: 10_000,
            endless_replays: Arc::default(),
            topic: String::new(),
            format: Format::Maps,
            replay_topic: true,
            connect_to: None,
            adjacent_ports: false,
        }
    }
}

impl Options {
    pub fn without_replay() -> Self {
        Self {
            replay: false,
            ..Self::default()
        }
    }
}

/// What the HTTP routes return.
#[derive(Clone)]
pub struct HttpState {
    pub start_time: f64,
    pub queries: Vec<u64>,
    pub hits: Vec<u64>,
    /// Computed prompts.
    pub prompts: Vec<u64>,
    /// Paths that never respond, as while a scheduler step runs.
    pub stalled: Vec<&'static str>,
    pub running: u32,
    pub waiting: u32,
    pub asleep: bool,
    pub down: bool,
    pub unhealthy: bool,
    pub adapters: Vec<String>,
    pub event_ports: Vec<(u16, Option<u16>)>,
    pub requests: Vec<String>,
}

/// The ports of a rank. They stay reserved while the engine restarts.
struct Ports {
    live: Option<HeldPort>,
    replay: Option<HeldPort>,
}

impl Ports {
    fn free(options: &Options) -> Self {
        let hold = |wanted: bool| wanted.then(|| HeldPort::hold(0).unwrap());
        Self {
            live: hold(options.connect_to.is_none()),
            replay: hold(options.replay),
        }
    }

    /// The port numbers as the engine reports them; 0 if it doesn't listen.
    fn numbers(&self) -> (u16, Option<u16>) {
        let live = self.live.as_ref().map_or(0, HeldPort::port);
        (live, self.replay.as_ref().map(HeldPort::port))
    }
}

struct Rank {
    publisher: PubSocket,
    seq: u64,
    kept: Arc<Mutex<VecDeque<(u64, Bytes)>>>,
    replays: Arc<Mutex<Vec<u64>>>,
    ports: Ports,
    replay_task: Option<AbortOnDropHandle<()>>,
}

pub struct FakeEngine {
    pub http: SocketAddr,
    pub http_state: Arc<Mutex<HttpState>>,
    /// Rank that all messages name; `None` for the rank that publishes them.
    pub named_rank: Option<u64>,
    options: Options,
    ranks: Vec<Rank>,
    _http_task: AbortOnDropHandle<()>,
}

/// Reserves `count` consecutive ports.
fn adjacent(count: u32) -> Vec<HeldPort> {
    loop {
        let first = HeldPort::hold(0).unwrap();
        let port = |rank: u32| u16::try_from(u32::from(first.port()) + rank).ok();
        let others: Option<Vec<HeldPort>> = (1..count).map(|rank| HeldPort::hold(port(rank)?).ok()).collect();
        if let Some(others) = others {
            return std::iter::once(first).chain(others).collect();
        }
    }
}

/// Opens the sockets of a rank on the given ports, or on free ones.
async fn open_rank(options: &Options, number: usize, ports: Option<Ports>) -> Rank {
    let ports = ports.unwrap_or_else(|| Ports::free(options));
    let host = options.hosts.get(number).copied().unwrap_or("127.0.0.1");
    let mut publisher = PubSocket::new();
    let kept: Arc<Mutex<VecDeque<(u64, Bytes)>>> = Arc::default();
    let replays: Arc<Mutex<Vec<u64>>> = Arc::default();
    match (&options.connect_to, &ports.live) {
        (Some(endpoint), _) => publisher.connect(endpoint).await.unwrap(),
        (None, live) => bind(&mut publisher, host, live.as_ref().unwrap()).await,
    }
    let mut task = None;
    if let Some(port) = &ports.replay {
        let mut router = RouterSocket::new();
        bind(&mut router, host, port).await;
        let (kept, replays, endless) = (kept.clone(), replays.clone(), options.endless_replays.clone());
        let topic = options.replay_topic.then(|| Bytes::from(options.topic.clone()));
        task = Some(AbortOnDropHandle::new(tokio::spawn(serve_replay(
            router, kept, replays, topic, endless,
        ))));
    }
    Rank {
        publisher,
        seq: 0,
        kept,
        replays,
        ports,
        replay_task: task,
    }
}

/// Binds, after waiting until an earlier socket has released the port.
async fn bind<S: Socket>(socket: &mut S, host: &str, port: &HeldPort) {
    let started = std::time::Instant::now();
    while let Err(error) = socket.bind(&format!("tcp://{host}:{}", port.port())).await {
        assert!(started.elapsed() < crate::TIMEOUT, "{port:?} is still in use: {error}");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
}

async fn serve_replay(
    mut router: RouterSocket,
    kept: Arc<Mutex<VecDeque<(u64, Bytes)>>>,
    replays: Arc<Mutex<Vec<u64>>>,
    topic: Option<Bytes>,
    endless: Arc<AtomicBool>,
) {
    while let Ok(request) = router.recv().await {
        let frames = request.into_vec();
        let [client, _, from] = frames.as_slice() else { continue };
        let from = u64::from_be_bytes(from.as_ref().try_into().unwrap());
        replays.lock().push(from);
        let messages: Vec<(u64, Bytes)> = kept.lock().iter().filter(|(seq, _)| *seq >= from).cloned().collect();
        for (seq, payload) in messages {
            send_replayed(&mut router, client, topic.as_ref(), &seq.to_be_bytes(), payload).await;
        }
        while endless.load(Ordering::Relaxed) {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
        send_replayed(
            &mut router,
            client,
            topic.as_ref().map(|_| Bytes::new()).as_ref(),
            &[0xff; 8],
            Bytes::new(),
        )
        .await;
    }
}

async fn send_replayed(router: &mut RouterSocket, client: &Bytes, topic: Option<&Bytes>, seq: &[u8], payload: Bytes) {
    let mut message = ZmqMessage::from(client.clone());
    message.push_back(Bytes::new());
    if let Some(topic) = topic {
        message.push_back(topic.clone());
    }
    message.push_back(Bytes::copy_from_slice(seq));
    message.push_back(payload);
    let _ = router.send(message).await;
}

impl FakeEngine {
    pub async fn start(options: Options) -> Self {
        let mut adjacent_ports = Vec::new();
        if options.adjacent_ports {
            adjacent_ports = adjacent(options.ranks);
        }
        let mut adjacent_ports = adjacent_ports.into_iter();
        let mut ranks = Vec::new();
        for number in 0..options.ranks as usize {
            let mut ports = Ports::free(&options);
            ports.live = adjacent_ports.next().or(ports.live);
            ranks.push(open_rank(&options, number, Some(ports)).await);
        }
        let count = options.ranks as usize;
        let http_state = Arc::new(Mutex::new(HttpState {
            start_time: 1.7e9,
            queries: vec![0; count],
            hits: vec![0; count],
            prompts: vec![0; count],
            stalled: Vec::new(),
            running: 0,
            waiting: 0,
            asleep: false,
            down: false,
            unhealthy: false,
            adapters: Vec::new(),
            event_ports: ranks.iter().map(|r| r.ports.numbers()).collect(),
            requests: Vec::new(),
        }));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let http = listener.local_addr().unwrap();
        let task = tokio::spawn(serve_http(listener, options.clone(), http_state.clone()));
        Self {
            http,
            http_state,
            named_rank: None,
            options,
            ranks,
            _http_task: AbortOnDropHandle::new(task),
        }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.http)
    }

    pub fn source(&self, rank: usize) -> String {
        format!("{}#{rank}", self.url())
    }

    /// How often the agent has read the metrics.
    pub fn polls(&self) -> usize {
        let state = self.http_state.lock();
        state.requests.iter().filter(|path| *path == "/metrics").count()
    }

    /// Endpoint and replay endpoint of a rank.
    pub fn endpoints(&self, rank: usize) -> (String, Option<String>) {
        let (port, replay) = self.ranks[rank].ports.numbers();
        (
            format!("tcp://127.0.0.1:{port}"),
            replay.map(|port| format!("tcp://127.0.0.1:{port}")),
        )
    }

    /// First sequence numbers of all replay requests so far.
    pub fn replays(&self, rank: usize) -> Vec<u64> {
        self.ranks[rank].replays.lock().clone()
    }

    /// Publishes a message with these events.
    pub async fn publish(&mut self, rank: usize, events: Vec<Value>) {
        let (seq, payload) = self.keep(rank, events);
        self.send(rank, seq, payload).await;
    }

    /// Simulates a lost message: it is kept for replays and not published.
    pub fn lose(&mut self, rank: usize, events: Vec<Value>) {
        self.keep(rank, events);
    }

    /// Publishes a message with these frames.
    pub async fn send_raw(&mut self, rank: usize, frames: Vec<Bytes>) {
        let mut frames = frames.into_iter();
        let mut message = ZmqMessage::from(frames.next().unwrap());
        for frame in frames {
            message.push_back(frame);
        }
        self.ranks[rank].publisher.send(message).await.unwrap();
    }

    fn keep(&mut self, rank: usize, events: Vec<Value>) -> (u64, Bytes) {
        let max_kept = self.options.kept;
        let named = self
            .named_rank
            .unwrap_or(rank as u64 + u64::from(self.options.first_rank));
        let state = &mut self.ranks[rank];
        let seq = state.seq;
        state.seq += 1;
        let batch = Value::Array(vec![
            Value::F64(1.7e9 + seq as f64),
            Value::Array(events),
            Value::from(named),
        ]);
        let mut payload = Vec::new();
        rmpv::encode::write_value(&mut payload, &batch).unwrap();
        let payload = Bytes::from(payload);
        let mut kept = state.kept.lock();
        kept.push_back((seq, payload.clone()));
        while kept.len() > max_kept {
            kept.pop_front();
        }
        drop(kept);
        (seq, payload)
    }

    async fn send(&mut self, rank: usize, seq: u64, payload: Bytes) {
        let topic = Bytes::from(self.options.topic.clone());
        self.send_raw(rank, vec![topic, Bytes::copy_from_slice(&seq.to_be_bytes()), payload])
            .await;
    }

    /// Restarts the engine: its cache is empty, its ports stay the same, and its process start changes.
    pub async fn restart(&mut self) {
        self.restart_sockets().await;
        self.http_state.lock().start_time += 100.0;
    }

    /// Restarts the engine with event sockets on other ports, as with the endpoint `tcp://*:0`.
    pub async fn restart_elsewhere(&mut self) {
        for rank in 0..self.ranks.len() {
            self.ranks[rank] = open_rank(&self.options, rank, None).await;
        }
        let mut http_state = self.http_state.lock();
        http_state.event_ports = self.ranks.iter().map(|r| r.ports.numbers()).collect();
        http_state.start_time += 100.0;
    }

    /// Restarts only the sockets. The metrics don't show this restart.
    pub async fn restart_sockets(&mut self) {
        let ports: Vec<Ports> = self.ranks.drain(..).map(|rank| rank.ports).collect();
        for (rank, ports) in ports.into_iter().enumerate() {
            self.ranks.push(open_rank(&self.options, rank, Some(ports)).await);
        }
    }

    /// Closes the event connections without a restart: sequence numbers and kept messages stay.
    pub async fn close_events(&mut self, rank: usize) {
        let old = self.ranks.remove(rank);
        let (ports, seq) = (old.ports, old.seq);
        let kept = old.kept.lock().clone();
        drop((old.publisher, old.replay_task));
        let mut fresh = open_rank(&self.options, rank, Some(ports)).await;
        fresh.seq = seq;
        *fresh.kept.lock() = kept;
        self.ranks.insert(rank, fresh);
    }

    /// Closes the connections for live events, and accepts new ones.
    pub async fn close_live_events(&mut self, rank: usize) {
        let state = &mut self.ranks[rank];
        state.publisher = PubSocket::new();
        bind(&mut state.publisher, "127.0.0.1", state.ports.live.as_ref().unwrap()).await;
    }

    pub fn stored(&self, hashes: &[u64], parent: Option<u64>, tokens: &[u32]) -> Value {
        stored(self.options.format, hashes, parent, tokens, self.options.block_size)
    }

    pub fn removed(&self, hashes: &[u64]) -> Value {
        let hashes = Value::Array(hashes.iter().map(|h| Value::from(*h)).collect());
        match self.options.format {
            Format::Maps => map(vec![
                ("type", "BlockRemoved".into()),
                ("block_hashes", hashes),
                ("medium", "GPU".into()),
            ]),
            Format::Arrays => Value::Array(vec!["BlockRemoved".into(), hashes, "GPU".into()]),
        }
    }

    pub fn cleared(&self) -> Value {
        match self.options.format {
            Format::Maps => map(vec![("type", "AllBlocksCleared".into())]),
            Format::Arrays => Value::Array(vec!["AllBlocksCleared".into()]),
        }
    }
}

fn map(fields: Vec<(&str, Value)>) -> Value {
    Value::Map(fields.into_iter().map(|(k, v)| (Value::from(k), v)).collect())
}

fn stored(format: Format, hashes: &[u64], parent: Option<u64>, tokens: &[u32], block_size: u32) -> Value {
    let hashes = Value::Array(hashes.iter().map(|h| Value::from(*h)).collect());
    let parent = parent.map_or(Value::Nil, Value::from);
    let tokens = Value::Array(tokens.iter().map(|t| Value::from(*t)).collect());
    match format {
        Format::Maps => map(vec![
            ("type", "BlockStored".into()),
            ("block_hashes", hashes),
            ("parent_block_hash", parent),
            ("token_ids", tokens),
            ("block_size", block_size.into()),
            ("medium", "GPU".into()),
        ]),
        Format::Arrays => Value::Array(vec![
            "BlockStored".into(),
            hashes,
            parent,
            tokens,
            block_size.into(),
            Value::Nil,
            "GPU".into(),
        ]),
    }
}

async fn serve_http(listener: tokio::net::TcpListener, options: Options, http_state: Arc<Mutex<HttpState>>) {
    let mut tasks = tokio::task::JoinSet::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            return;
        };
        let (options, http_state) = (options.clone(), http_state.clone());
        tasks.spawn(async move {
            let service = service_fn(move |request: Request<Incoming>| {
                let stalled = http_state.lock().stalled.contains(&request.uri().path());
                let reply = respond(&options, &mut http_state.lock(), request.uri().path());
                async move {
                    if stalled {
                        std::future::pending::<()>().await;
                    }
                    Ok::<_, Infallible>(reply)
                }
            });
            let _ = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service)
                .await;
        });
    }
}

fn respond(options: &Options, http_state: &mut HttpState, path: &str) -> Response<Full<Bytes>> {
    let reply = |status: StatusCode, body: String| {
        let mut response = Response::new(Full::new(Bytes::from(body)));
        *response.status_mut() = status;
        response
    };
    http_state.requests.push(path.to_owned());
    if http_state.down {
        return reply(StatusCode::SERVICE_UNAVAILABLE, "loading".into());
    }
    let (status, body) = match path {
        "/v1/models" => (StatusCode::OK, models(options, http_state)),
        "/metrics" => (StatusCode::OK, metrics(options, http_state)),
        "/health" if http_state.unhealthy => (StatusCode::SERVICE_UNAVAILABLE, String::new()),
        "/health" => (StatusCode::OK, String::new()),
        "/kv_event_sources" if options.sources_route && !options.sglang => {
            (StatusCode::OK, sources(options, http_state))
        }
        "/server_info" if options.sglang && !options.old_server_info => {
            (StatusCode::OK, server_info(options, http_state))
        }
        "/get_server_info" if options.sglang => (StatusCode::OK, server_info(options, http_state)),
        _ => (StatusCode::NOT_FOUND, "{\"detail\":\"Not Found\"}".into()),
    };
    reply(status, body)
}

fn models(options: &Options, http_state: &HttpState) -> String {
    let (owner, root) = if options.sglang {
        ("sglang", "tiny")
    } else {
        ("vllm", "/models/tiny")
    };
    let mut data = vec![
        serde_json::json!({"id": "tiny", "object": "model", "owned_by": owner, "root": root, "parent": null, "max_model_len": 8192}),
    ];
    for adapter in &http_state.adapters {
        data.push(
            serde_json::json!({"id": adapter, "object": "model", "owned_by": owner, "root": "/x", "parent": "tiny"}),
        );
    }
    serde_json::json!({"object": "list", "data": data}).to_string()
}

fn sources(options: &Options, http_state: &HttpState) -> String {
    let mut all = serde_json::Map::new();
    for (rank, (port, replay)) in http_state.event_ports.iter().enumerate() {
        all.insert(
            (rank + options.first_rank as usize).to_string(),
            serde_json::json!({
                "endpoint": format!("tcp://*:{port}"),
                "replay_endpoint": replay.map(|port| format!("tcp://*:{port}")),
                "topic": options.topic,
            }),
        );
    }
    serde_json::Value::Object(all).to_string()
}

fn server_info(options: &Options, http_state: &HttpState) -> String {
    let (port, replay) = http_state.event_ports[0];
    let events = serde_json::json!({
        "publisher": "zmq", "endpoint": format!("tcp://*:{port}"),
        "replay_endpoint": replay.map(|port| format!("tcp://*:{port}")), "topic": options.topic,
    });
    serde_json::json!({
        "model_path": "/models/tiny", "page_size": options.block_size, "dp_size": options.ranks,
        "kv_events_config": events.to_string(), "max_total_num_tokens": 4096, "max_running_requests": 32,
        "chunked_prefill_size": 2048, "disaggregation_mode": "prefill", "disaggregation_bootstrap_port": 8998,
        "internal_states": [{}],
    })
    .to_string()
}

fn metrics(options: &Options, http_state: &HttpState) -> String {
    use std::fmt::Write;
    let mut page = format!("process_start_time_seconds {}\n", http_state.start_time);
    for rank in 0..options.ranks as usize {
        let (queries, hits) = (http_state.queries[rank], http_state.hits[rank]);
        let (running, waiting, asleep) = (http_state.running, http_state.waiting, i32::from(http_state.asleep));
        if options.sglang {
            let labels = format!("{{model_name=\"tiny\",dp_rank=\"{rank}\"}}");
            write!(
                page,
                "sglang:num_running_reqs{labels} {running}\nsglang:num_queue_reqs{labels} {waiting}\n\
                 sglang:token_usage{labels} 0.5\nsglang:prompt_tokens_total{labels} {queries}\n\
                 sglang:cached_tokens_total{labels} {hits}\n"
            )
            .unwrap();
            continue;
        }
        let (engine, prompts) = (rank + options.first_rank as usize, http_state.prompts[rank]);
        let labels = format!("{{engine=\"{engine}\",model_name=\"tiny\"}}");
        write!(
            page,
            "vllm:num_requests_running{labels} {running}\nvllm:num_requests_waiting{labels} {waiting}\n\
             vllm:kv_cache_usage_perc{labels} 0.5\nvllm:num_preemptions_total{labels} 3\n\
             vllm:prefix_cache_queries_total{labels} {queries}\nvllm:prefix_cache_hits_total{labels} {hits}\n\
             vllm:time_to_first_token_seconds_count{labels} {prompts}\n\
             vllm:engine_sleep_state{{engine=\"{engine}\",sleep_state=\"awake\"}} {}\n\
             vllm:engine_sleep_state{{engine=\"{engine}\",sleep_state=\"discard_all\"}} {asleep}\n\
             vllm:cache_config_info{{block_size=\"{}\",engine=\"{engine}\",num_gpu_blocks=\"{}\"}} 1.0\n",
            1 - asleep,
            options.block_size,
            // An API server adds up the blocks of its ranks.
            256 * options.ranks
        )
        .unwrap();
    }
    page
}
