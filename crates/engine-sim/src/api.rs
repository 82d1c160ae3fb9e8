//! The HTTP endpoints: routing, authentication and shared types.

mod cache;
mod control;
pub(crate) mod converted;
mod embeddings;
mod fields;
mod generate;
mod health;
mod metrics;
mod models;
mod prompts;
mod request;
mod server_info;
mod sglang_chat;
pub(crate) mod stream;
mod tokenize;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode, header};
use serde_json::json;

use crate::engine::{Engine, Faults};
use crate::http::{ApiError, Reply, json_reply, ok, reply};

/// The engine stopped or restarted while serving the request. The connection is closed without a response.
#[derive(Debug, thiserror::Error)]
#[error("the engine stopped while it served the request")]
pub(crate) struct EngineStopped;

/// Why a request failed.
pub(crate) enum Failure {
    /// The client gets an error response.
    Api(ApiError),
    /// The connection is closed without a response.
    EngineStopped,
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Self::Api(error)
    }
}

impl From<crate::rank::RankStopped> for Failure {
    fn from(_: crate::rank::RankStopped) -> Self {
        Self::EngineStopped
    }
}

/// An HTTP request with its complete body.
pub(crate) struct Call {
    pub(crate) method: Method,
    pub(crate) path: String,
    pub(crate) query: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    pub(crate) peer: IpAddr,
}

impl Call {
    /// Whether a query parameter has the value `true` or `1`.
    fn query_flag(&self, name: &str) -> bool {
        self.query.split('&').any(|pair| match pair.split_once('=') {
            Some((key, value)) => key == name && matches!(value, "true" | "True" | "1"),
            None => false,
        })
    }
}

/// Counts a request in [`Engine::load`] until dropped.
pub(crate) struct LoadGuard(Arc<Engine>);

impl LoadGuard {
    fn new(engine: &Arc<Engine>) -> Self {
        engine.load.fetch_add(1, Ordering::Relaxed);
        Self(engine.clone())
    }
}

impl Drop for LoadGuard {
    fn drop(&mut self) {
        self.0.load.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Handles a request.
pub(crate) async fn handle(engine: &Arc<Engine>, call: Call) -> Result<Reply, EngineStopped> {
    match route(engine, &call).await {
        Ok(reply) => Ok(reply),
        Err(Failure::Api(error)) if call.path.starts_with("/v1/messages") => {
            Ok(json_reply(error.status, &converted::messages::error(&error)))
        }
        Err(Failure::Api(error)) => Ok(error.into_reply()),
        Err(Failure::EngineStopped) => Err(EngineStopped),
    }
}

async fn route(engine: &Arc<Engine>, call: &Call) -> Result<Reply, Failure> {
    if call.path.starts_with("/sim/") {
        return control::handle(engine, call).await;
    }
    authenticate(engine, call)?;
    let computes = matches!(
        call.path.as_str(),
        "/v1/chat/completions" | "/v1/completions" | "/v1/messages" | "/v1/responses" | "/v1/embeddings" | "/health"
    );
    if computes && Faults::consume(&engine.faults.unavailable) {
        return Err(ApiError::status(
            StatusCode::SERVICE_UNAVAILABLE,
            "this engine simulates being unavailable",
        )
        .into());
    }
    if call.path.ends_with("/completions") && Faults::consume(&engine.faults.queue_full) {
        return Ok(queue_full(call));
    }
    let delay_ms = engine.faults.health_delay_ms.load(Ordering::Relaxed);
    if delay_ms > 0 && matches!(call.path.as_str(), "/health" | "/ping") {
        tokio::time::sleep(std::time::Duration::from_millis(delay_ms as u64)).await;
    }
    let (get, post) = (call.method == Method::GET, call.method == Method::POST);
    match call.path.as_str() {
        "/v1/chat/completions" if post => generate::chat(engine, call).await,
        "/v1/completions" if post => generate::text(engine, call).await,
        "/v1/messages" if post => converted::generate(engine, call, converted::Api::Messages).await,
        "/v1/responses" if post => converted::generate(engine, call, converted::Api::Responses).await,
        "/v1/messages/count_tokens" if post => Ok(converted::count_tokens(engine, call)?),
        "/v1/embeddings" if post => embeddings::embeddings(engine, call).await,
        "/v1/models" if get => Ok(models::list(engine)),
        "/model_info" if get && engine.config.events.event_format.is_sglang() => Ok(models::info(engine)),
        "/v1/load_lora_adapter" if post => Ok(models::load(engine, call)?),
        "/v1/unload_lora_adapter" if post => Ok(models::unload(engine, call)?),
        "/v1/chat/completions/render" if post && !engine.config.events.event_format.is_sglang() => {
            Ok(tokenize::render(engine, call)?)
        }
        "/tokenize" if post => Ok(tokenize::tokenize(engine, call)?),
        "/detokenize" if post => Ok(tokenize::detokenize(engine, call)?),
        "/health" | "/health_generate" if get && engine.config.events.event_format.is_sglang() => {
            Ok(health::generate_one_token(engine).await)
        }
        "/health" | "/health_generate" | "/livez" if get => Ok(ok()),
        "/readyz" | "/ready" if get => Ok(health::ready(engine)),
        "/ping" if get || post => Ok(ok()),
        "/version" if get => {
            let mut body = json!({"version": engine.config.events.event_format.engine_version()});
            let warnings = cairn_telemetry::ConfigWarning::all();
            if !warnings.is_empty() {
                body["config_warnings"] = json!(warnings);
            }
            Ok(json_reply(StatusCode::OK, &body))
        }
        "/load" if get => {
            let load = engine.load.load(Ordering::Relaxed);
            Ok(json_reply(StatusCode::OK, &json!({"server_load": load})))
        }
        "/metrics" if get => Ok(reply(
            StatusCode::OK,
            "text/plain; version=0.0.4; charset=utf-8",
            metrics::page(engine).await?,
        )),
        "/kv_event_sources" if get && engine.config.events.event_format.has_event_sources() => {
            Ok(cache::sources(engine))
        }
        "/server_info" | "/get_server_info" if get && engine.config.events.event_format.is_sglang() => {
            Ok(server_info::sglang(engine).await)
        }
        "/server_info" if get && engine.config.server_info => Ok(server_info::vllm(engine, call)),
        "/reset_prefix_cache" | "/flush_cache" if post => cache::reset(engine, call).await,
        "/sleep" if post => cache::sleep(engine, true).await,
        "/wake_up" if post => cache::sleep(engine, false).await,
        "/is_sleeping" if get => {
            let asleep = engine.sleeping.load(Ordering::Relaxed);
            Ok(json_reply(StatusCode::OK, &json!({"is_sleeping": asleep})))
        }
        "/pause" | "/pause_generation" if post => Ok(health::pause(engine, true).await),
        "/resume" | "/continue_generation" if post => Ok(health::pause(engine, false).await),
        "/is_paused" if get => {
            let paused = engine.paused.load(Ordering::Relaxed);
            Ok(json_reply(StatusCode::OK, &json!({"is_paused": paused})))
        }
        _ => Ok(unknown(call)),
    }
}

/// SGLang's response when the queue is full. A stream has status 200 by then.
fn queue_full(call: &Call) -> Reply {
    let error = json!({"object": "error", "message": "The request queue is full.", "type": "SERVICE_UNAVAILABLE",
        "param": null, "code": 503});
    if serde_json::from_slice::<serde_json::Value>(&call.body).is_ok_and(|body| body["stream"] == true) {
        let events = format!("data: {}\n\ndata: [DONE]\n\n", json!({"error": error}));
        return reply(StatusCode::OK, "text/event-stream; charset=utf-8", events);
    }
    json_reply(StatusCode::SERVICE_UNAVAILABLE, &error)
}

fn unknown(call: &Call) -> Reply {
    const KNOWN: [&str; 8] = [
        "/v1/chat/completions",
        "/v1/completions",
        "/v1/messages",
        "/v1/responses",
        "/v1/embeddings",
        "/v1/models",
        "/tokenize",
        "/health",
    ];
    if KNOWN.contains(&call.path.as_str()) {
        return json_reply(StatusCode::METHOD_NOT_ALLOWED, &json!({"detail": "Method Not Allowed"}));
    }
    json_reply(StatusCode::NOT_FOUND, &json!({"detail": "Not Found"}))
}

/// Checks the engine's key, if set. vLLM requires the key for the API, and SGLang for everything except health checks
/// and metrics. In a test cluster, other hosts need the key for metrics, too.
fn authenticate(engine: &Engine, call: &Call) -> Result<(), ApiError> {
    const HEALTH: [&str; 6] = ["/health", "/health_generate", "/livez", "/readyz", "/ready", "/ping"];
    let sent = call
        .headers
        .get(header::AUTHORIZATION)
        .map(header::HeaderValue::as_bytes);
    match engine.credentials.admits_operator(sent) {
        None => return Ok(()),
        Some(true) => {
            engine.hosts.admit(call.peer);
            return Ok(());
        }
        Some(false) => {}
    }
    let is_remote = engine.config.allow_remote && !call.peer.to_canonical().is_loopback();
    let starts_with = |prefixes: &[&str]| prefixes.iter().any(|prefix| call.path.starts_with(prefix));
    let is_guarded = match engine.config.events.event_format.is_sglang() {
        true => !starts_with(&["/health", "/ready", "/metrics"]),
        false => starts_with(&["/v1", "/v2", "/inference"]),
    };
    let needs_key = is_guarded || (is_remote && !HEALTH.contains(&call.path.as_str()));
    if !needs_key {
        return Ok(());
    }
    Err(ApiError::status(
        StatusCode::UNAUTHORIZED,
        "send the engine's key (`cluster_token_file`) as `Authorization: Bearer KEY`",
    ))
}
