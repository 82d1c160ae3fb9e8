//! A scripted engine: it records all requests and responds as its [`Mode`] says.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use cairn_net::HeldPort;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody, combinators::BoxBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinHandle};

/// How the engine responds.
#[derive(Clone, Debug, PartialEq)]
pub enum Mode {
    /// A successful response: this many chunks and `[DONE]` if it is streamed.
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

/// A recorded request.
#[derive(Clone, Debug)]
pub struct Seen {
    pub path: String,
    /// The target in the request's first line.
    pub target: String,
    pub headers: HeaderMap,
    pub body: String,
}

pub struct State {
    pub mode: Mode,
    pub seen: Vec<Seen>,
    /// Bytes of request bodies that have arrived, also of incomplete ones.
    pub received: usize,
    pub cached_tokens: u64,
    pub models: Vec<(String, Option<String>)>,
    pub max_model_len: u32,
    pub root: Option<String>,
    pub healthy: bool,
    /// The token ids that `/tokenize` returns for every text. `None`: it responds with 404.
    pub tokenize: Option<Vec<u32>>,
    /// Behaves like SGLang where the types differ.
    pub sglang: bool,
    /// `--api-key`.
    pub api_key: Option<String>,
    /// Whether the engine is paused. `None`: it has no endpoints that tell, like vLLM outside of its development mode.
    pub paused: Option<bool>,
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
}

impl State {
    /// Whether a request has the engine's key. vLLM requires it below these paths, SGLang for all but its probes.
    fn authorizes(&self, path: &str, headers: &HeaderMap) -> bool {
        let Some(key) = &self.api_key else { return true };
        let guarded = match self.sglang {
            true => !["/health", "/ready", "/metrics"]
                .iter()
                .any(|free| path.starts_with(free)),
            false => path.starts_with("/v1") || path.starts_with("/v2") || path.starts_with("/inference"),
        };
        !guarded
            || headers
                .get("authorization")
                .is_some_and(|sent| *sent == format!("Bearer {key}"))
    }
}

/// A running engine.
pub struct Engine {
    pub addr: SocketAddr,
    pub state: Arc<Mutex<State>>,
    /// Number of requests without a complete response whose client is still connected.
    pub running: Arc<AtomicUsize>,
    /// Number of requests whose client disconnected.
    pub cancelled: Arc<AtomicUsize>,
    go_on: watch::Sender<bool>,
    task: JoinHandle<()>,
    connections: Arc<Mutex<Vec<AbortHandle>>>,
    /// Keeps the port reserved after the engine was killed.
    _port: HeldPort,
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.kill();
    }
}

type Body = BoxBody<Bytes, std::io::Error>;

fn whole(status: StatusCode, body: String) -> Response<Body> {
    let full = http_body_util::Full::new(Bytes::from(body)).map_err(|never| match never {});
    Response::builder()
        .status(status)
        .header("content-type", "application/json")
        .body(full.boxed())
        .unwrap()
}

struct Running {
    running: Arc<AtomicUsize>,
    cancelled: Arc<AtomicUsize>,
    finished: bool,
}

impl Running {
    fn finish(&mut self) {
        self.finished = true;
    }

    fn new(running: &Arc<AtomicUsize>, cancelled: &Arc<AtomicUsize>) -> Self {
        running.fetch_add(1, Ordering::SeqCst);
        Self {
            running: running.clone(),
            cancelled: cancelled.clone(),
            finished: false,
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.running.fetch_sub(1, Ordering::SeqCst);
        if !self.finished {
            self.cancelled.fetch_add(1, Ordering::SeqCst);
        }
    }
}

impl Engine {
    pub async fn start(model: &str) -> Self {
        Self::start_at(0, model).await
    }

    /// Starts an engine on the port of a killed one; 0 for any port.
    pub async fn start_at(port: u16, model: &str) -> Self {
        let held = HeldPort::hold(port).unwrap();
        let addr = held.address();
        let listener = TcpListener::bind(addr).await.unwrap();
        let state = Arc::new(Mutex::new(State {
            mode: Mode::Respond { chunks: 3 },
            seen: Vec::new(),
            received: 0,
            cached_tokens: 0,
            models: vec![(model.to_string(), None)],
            max_model_len: 4096,
            root: None,
            healthy: true,
            tokenize: None,
            sglang: false,
            api_key: None,
            paused: None,
            checks_model: false,
            forces_usage: false,
            transfers: true,
            retry_after: None,
            announces: false,
        }));
        let running = Arc::new(AtomicUsize::new(0));
        let cancelled = Arc::new(AtomicUsize::new(0));
        let (go_on, gone_on) = watch::channel(false);
        let connections = Arc::new(Mutex::new(Vec::new()));
        let task = tokio::spawn({
            let (state, running, cancelled, connections) =
                (state.clone(), running.clone(), cancelled.clone(), connections.clone());
            async move {
                loop {
                    let Ok((stream, _)) = listener.accept().await else {
                        return;
                    };
                    stream.set_nodelay(true).unwrap();
                    let (state, running, cancelled, gone_on) =
                        (state.clone(), running.clone(), cancelled.clone(), gone_on.clone());
                    let connection = tokio::spawn(async move {
                        let service = service_fn(move |request| {
                            let (state, running, cancelled, gone_on) =
                                (state.clone(), running.clone(), cancelled.clone(), gone_on.clone());
                            async move { Ok::<_, Infallible>(response(state, running, cancelled, gone_on, request).await) }
                        });
                        let _ = hyper::server::conn::http1::Builder::new()
                            .serve_connection(TokioIo::new(stream), service)
                            .await;
                    });
                    connections.lock().push(connection.abort_handle());
                }
            }
        });
        Self {
            addr,
            state,
            running,
            cancelled,
            go_on,
            task,
            connections,
            _port: held,
        }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.addr)
    }

    pub fn set(&self, mode: Mode) {
        self.state.lock().mode = mode;
    }

    pub fn seen(&self) -> Vec<Seen> {
        self.state.lock().seen.clone()
    }

    /// Lets held streams and later ones continue.
    pub fn release(&self) {
        self.go_on.send_replace(true);
    }

    /// Holds later streams.
    pub fn hold(&self) {
        self.go_on.send_replace(false);
    }

    /// Closes the port and all connections.
    pub fn kill(&self) {
        self.task.abort();
        for connection in self.connections.lock().drain(..) {
            connection.abort();
        }
    }
}

async fn response(
    state: Arc<Mutex<State>>,
    running: Arc<AtomicUsize>,
    cancelled: Arc<AtomicUsize>,
    gone_on: watch::Receiver<bool>,
    request: Request<Incoming>,
) -> Response<Body> {
    let (parts, mut body) = request.into_parts();
    if !state.lock().authorizes(parts.uri.path(), &parts.headers) {
        return whole(StatusCode::UNAUTHORIZED, r#"{"error":"Unauthorized"}"#.into());
    }
    match parts.uri.path() {
        // A busy scheduler: no step ends within the time of a health check.
        "/health" if state.lock().sglang => std::future::pending().await,
        "/is_sleeping" | "/is_paused" | "/ready" => {
            let state = state.lock();
            return match state.paused {
                Some(true) if state.sglang => whole(StatusCode::SERVICE_UNAVAILABLE, String::new()),
                Some(paused) => {
                    let key = parts.uri.path().trim_start_matches('/');
                    whole(StatusCode::OK, serde_json::json!({ key: paused }).to_string())
                }
                None => whole(StatusCode::NOT_FOUND, r#"{"detail":"Not Found"}"#.into()),
            };
        }
        "/health" | "/ping" => {
            let status = if state.lock().healthy {
                StatusCode::OK
            } else {
                StatusCode::SERVICE_UNAVAILABLE
            };
            return whole(status, String::new());
        }
        "/v1/models" => {
            let state = state.lock();
            let owner = if state.sglang { "sglang" } else { "vllm" };
            let root = |name: &str| {
                if state.sglang {
                    Some(name.to_owned())
                } else {
                    state.root.clone()
                }
            };
            let data: Vec<_> = state
                .models
                .iter()
                .map(|(id, parent)| {
                    serde_json::json!({"id": id, "owned_by": owner, "parent": parent, "root": root(id),
                                       "max_model_len": state.max_model_len})
                })
                .collect();
            return whole(StatusCode::OK, serde_json::json!({"data": data}).to_string());
        }
        "/model_info" => {
            let root = state.lock().root.clone();
            return whole(StatusCode::OK, serde_json::json!({"model_path": root}).to_string());
        }
        // As in vLLM without `--enable-scale-out`.
        "/v1/chat/completions/render" => return whole(StatusCode::FORBIDDEN, "{}".into()),
        "/tokenize" => {
            return match state.lock().tokenize.clone() {
                Some(tokens) => whole(StatusCode::OK, serde_json::json!({"tokens": tokens}).to_string()),
                None => whole(StatusCode::NOT_FOUND, "{}".into()),
            };
        }
        _ => {}
    }
    let mut bytes = Vec::new();
    while let Some(Ok(frame)) = body.frame().await {
        let data = frame.into_data().unwrap_or_default();
        state.lock().received += data.len();
        bytes.extend_from_slice(&data);
    }
    let text = String::from_utf8_lossy(&bytes).into_owned();
    let mut guard = Running::new(&running, &cancelled);
    let json: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
    let (mode, cached, forces_usage, transfers, retry_after, announces) = {
        let mut state = state.lock();
        state.seen.push(Seen {
            path: parts.uri.path().into(),
            target: parts.uri.to_string(),
            headers: parts.headers.clone(),
            body: text.clone(),
        });
        if state.checks_model
            && let Some(model) = json["model"].as_str()
            && !state.models.iter().any(|(known, _)| known == model)
        {
            guard.finish();
            let message = format!("The model `{model}` does not exist.");
            let error = serde_json::json!({"error": {"message": message, "type": "NotFoundError", "code": 404}});
            return whole(StatusCode::NOT_FOUND, error.to_string());
        }
        (
            state.mode.clone(),
            state.cached_tokens,
            state.forces_usage,
            state.transfers,
            state.retry_after,
            state.announces,
        )
    };
    let usage = serde_json::json!({
        "prompt_tokens": 100, "completion_tokens": 3, "prompt_tokens_details": {"cached_tokens": cached}
    });
    match mode {
        Mode::Status(status) => {
            guard.finish();
            let mut response = whole(
                StatusCode::from_u16(status).unwrap(),
                r#"{"error":{"message":"scripted error"}}"#.into(),
            );
            if let Some(seconds) = retry_after {
                response.headers_mut().insert("retry-after", seconds.into());
            }
            return response;
        }
        Mode::Hang => {
            std::future::pending::<()>().await;
        }
        _ => {}
    }
    if json["kv_transfer_params"]["do_remote_decode"] == true {
        guard.finish();
        // vLLM's beam search ignores the parameters, and so does an engine without a connector.
        let params = (transfers && json["use_beam_search"] != true).then(|| {
            serde_json::json!({"do_remote_prefill": true, "do_remote_decode": false, "remote_engine_id": "p1",
                               "remote_block_ids": [[1, 2]]})
        });
        let reply = serde_json::json!({"choices": [{"text": "x"}], "usage": usage, "kv_transfer_params": params});
        return whole(StatusCode::OK, reply.to_string());
    }
    if json["kv_transfer_params"]["do_remote_prefill"] == true
        && (json["n"].as_u64() > Some(1) || json["prompt"][0].is_array())
    {
        // The first sequence fetches the blocks, and the prefill engine frees them. The others fail.
        guard.finish();
        let error = r#"{"error":{"message":"KV load failed","code":500}}"#;
        return whole(StatusCode::INTERNAL_SERVER_ERROR, error.into());
    }
    if json["stream"] != true {
        guard.finish();
        if let Mode::Break { .. } = mode {
            let (send, frames) = mpsc::channel(1);
            send.send(Err(std::io::Error::other("cut"))).await.unwrap();
            let body = StreamBody::new(tokio_stream::wrappers::ReceiverStream::new(frames));
            return Response::new(BodyExt::boxed(body));
        }
        return whole(
            StatusCode::OK,
            serde_json::json!({"choices": [{"text": "hello"}], "usage": usage, "model": json["model"]}).to_string(),
        );
    }
    let with_usage = forces_usage || json["stream_options"]["include_usage"] == true;
    stream(mode, (with_usage, forces_usage), announces, usage, guard, gone_on)
}

fn stream(
    mode: Mode,
    (with_usage, in_every_chunk): (bool, bool),
    announces: bool,
    usage: serde_json::Value,
    mut guard: Running,
    mut gone_on: watch::Receiver<bool>,
) -> Response<Body> {
    let (send, frames) = mpsc::channel::<Result<Frame<Bytes>, std::io::Error>>(1);
    let (chunks, cut, hold) = match mode {
        Mode::Break { after } => (after, true, false),
        Mode::Hold { after } => (after, false, true),
        Mode::Respond { chunks } => (chunks, false, false),
        Mode::Status(_) | Mode::Hang => (0, false, false),
    };
    tokio::spawn(async move {
        let event = |json: serde_json::Value| Ok(Frame::data(Bytes::from(format!("data: {json}\n\n"))));
        if announces {
            let created = "event: response.created\ndata: {\"type\":\"response.created\"}\n\n: keep-alive\n\n";
            if send.send(Ok(Frame::data(Bytes::from(created)))).await.is_err() {
                return;
            }
        }
        for i in 0..chunks {
            let mut json = serde_json::json!({"choices": [{"delta": {"content": format!("t{i}")}}]});
            if in_every_chunk {
                json["usage"] = usage.clone();
            }
            if send.send(event(json)).await.is_err() {
                return;
            }
        }
        if cut {
            guard.finish();
            let _ = send.send(Err(std::io::Error::other("cut"))).await;
            return;
        }
        if hold {
            tokio::select! {
                _ = gone_on.wait_for(|go| *go) => {}
                () = send.closed() => return,
            }
        }
        if with_usage
            && send
                .send(event(serde_json::json!({"choices": [], "usage": usage})))
                .await
                .is_err()
        {
            return;
        }
        let _ = send
            .send(Ok(Frame::data(Bytes::from_static(b"data: [DONE]\n\n"))))
            .await;
        guard.finish();
    });
    let body = StreamBody::new(tokio_stream::wrappers::ReceiverStream::new(frames));
    Response::builder()
        .header("content-type", "text/event-stream; charset=utf-8")
        .body(BodyExt::boxed(body))
        .unwrap()
}
