//! Checks engines periodically: whether they respond, whether they are paused, and which models they serve.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_index::EngineType;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use rand::Rng;
use serde::Deserialize;
use tokio::sync::Notify;

use crate::fleet::engines::{Engine, Engines, Health, Served};
use crate::proxy::upstream::{RequestBody, Upstream};

/// Longest time a check may take.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Shortest pause between two checks.
const RECHECK_PAUSE: Duration = Duration::from_millis(100);
/// `/v1/models` is read again after this many passed checks.
const MODELS_EVERY_CHECKS: u64 = 10;
/// Largest accepted response.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// SGLang's `/health` generates a token, and gives up after 20 s (`SGLANG_HEALTH_CHECK_TIMEOUT`).
const GENERATION_TIMEOUT: Duration = Duration::from_secs(25);
/// Pause between two such checks.
const GENERATION_INTERVAL: Duration = Duration::from_secs(10);

/// Checks one engine until it is removed. Notifies `changed` when its health or its models change.
pub(crate) async fn check_loop(
    engines: Arc<Engines>,
    engine: Arc<Engine>,
    upstream: Upstream,
    interval: Duration,
    changed: Arc<Notify>,
) {
    tokio::join!(
        check_server(&engines, &engine, &upstream, interval, &changed),
        check_scheduler(&engines, &engine, &upstream, &changed),
    );
}

async fn check_server(
    engines: &Engines,
    engine: &Arc<Engine>,
    upstream: &Upstream,
    interval: Duration,
    changed: &Notify,
) {
    let mut round: u64 = 0;
    // Whether the log says that the engine fails its checks.
    let mut is_reported = false;
    // Whether the engine has endpoints that show whether it is paused. vLLM has them in its development mode only.
    let mut shows_pause = true;
    while engines.contains(engine) {
        // The list of models also has the type, which determines the check.
        let mut has_changed = engine.served().is_none() && read_models(engine, upstream).await;
        let passed = responds(engine, upstream).await;
        let models_due = round.is_multiple_of(MODELS_EVERY_CHECKS);
        // Read before the engine is healthy again: it may have restarted with another model.
        if passed && !has_changed && (models_due || engine.models_are_outdated()) {
            has_changed |= read_models(engine, upstream).await;
        }
        if passed && (models_due || shows_pause) {
            let paused = is_paused(engine, upstream).await;
            shows_pause = paused.is_some();
            has_changed |= engine.set_paused(paused.unwrap_or(false));
        }
        has_changed |= engine.record_check(passed);
        match engine.health() {
            Health::Unhealthy if !is_reported => {
                is_reported = true;
                tracing::warn!(
                    engine = engine.url,
                    "the engine fails its health checks and gets no requests"
                );
            }
            Health::Healthy if is_reported => {
                is_reported = false;
                tracing::info!(engine = engine.url, "the engine passes its health checks again");
            }
            Health::Unknown | Health::Healthy | Health::Unhealthy => {}
        }
        round += u64::from(passed);
        if has_changed {
            changed.notify_one();
        }
        // Failed requests cause further checks, but not one each.
        tokio::time::sleep(RECHECK_PAUSE.min(interval / 10)).await;
        // Jitter, so that the checks of several routers don't synchronise.
        let pause = interval.mul_f64(rand::rng().random_range(0.75..1.05));
        let _ = tokio::time::timeout(pause, engine.wait_for_recheck()).await;
    }
}

/// Finds engines whose scheduler hangs though their server responds. The check lasts as long as the current scheduler step,
/// which can take many seconds under load, so it decides nothing before its end.
async fn check_scheduler(engines: &Engines, engine: &Arc<Engine>, upstream: &Upstream, changed: &Notify) {
    while engines.contains(engine) {
        tokio::time::sleep(GENERATION_INTERVAL).await;
        let generates = match engine.engine_type() {
            // It has no request for this.
            EngineType::Vllm => false,
            EngineType::Sglang => true,
        };
        // A paused engine generates nothing, and would consider itself unhealthy after the check.
        if !generates || engine.is_asleep() {
            continue;
        }
        let response = get(engine, upstream, "/health", GENERATION_TIMEOUT).await;
        // A refused connection is found by the other checks.
        let stuck = match response {
            Ok((status, _)) => status == StatusCode::SERVICE_UNAVAILABLE,
            Err(NoResponse::Timeout) => true,
            Err(NoResponse::Failed) => false,
        };
        if engine.set_stuck(stuck && !engine.is_asleep()) {
            changed.notify_one();
        }
    }
}

/// Why an engine gave no response.
enum NoResponse {
    Timeout,
    Failed,
}

/// The status and body of a response to the router's own request.
async fn get(
    engine: &Engine,
    upstream: &Upstream,
    path: &'static str,
    timeout: Duration,
) -> Result<(StatusCode, Bytes), NoResponse> {
    let mut request = Request::new(Full::default());
    *request.method_mut() = Method::GET;
    *request.uri_mut() = http::Uri::from_static(path);
    if let Some(key) = engine.key.header() {
        request.headers_mut().insert(header::AUTHORIZATION, key);
    }
    let exchange = async {
        let response = upstream
            .send(&engine.origin, request.map(RequestBody::Whole))
            .await
            .ok()?;
        let status = response.status();
        // Reads the body, so that the connection can be reused.
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX)
            .collect()
            .await
            .ok()?;
        Some((status, body.to_bytes()))
    };
    match tokio::time::timeout(timeout, exchange).await {
        Ok(response) => response.ok_or(NoResponse::Failed),
        Err(_) => Err(NoResponse::Timeout),
    }
}

/// Whether the engine's server is up and its model loaded.
async fn responds(engine: &Engine, upstream: &Upstream) -> bool {
    match engine.engine_type() {
        EngineType::Vllm => {
            let response = get(engine, upstream, "/health", CHECK_TIMEOUT).await;
            response.is_ok_and(|(status, _)| status == StatusCode::OK)
        }
        // SGLang's `/health` takes at least a second, and longer if the scheduler is busy. `/ping` responds at once.
        EngineType::Sglang => {
            let response = get(engine, upstream, "/ping", CHECK_TIMEOUT).await;
            response.is_ok_and(|(status, _)| !status.is_server_error())
        }
    }
}

/// Whether the engine is paused or asleep; `None` if it has no endpoint for that.
async fn is_paused(engine: &Engine, upstream: &Upstream) -> Option<bool> {
    match engine.engine_type() {
        EngineType::Vllm => {
            let mut paused = None;
            for (path, key) in [("/is_sleeping", "is_sleeping"), ("/is_paused", "is_paused")] {
                let Ok((StatusCode::OK, body)) = get(engine, upstream, path, CHECK_TIMEOUT).await else {
                    continue;
                };
                let state: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
                if let Some(is) = state[key].as_bool() {
                    paused = Some(is || paused == Some(true));
                }
            }
            paused
        }
        // The engine is healthy here, so it isn't ready only while it is paused.
        EngineType::Sglang => match get(engine, upstream, "/ready", CHECK_TIMEOUT).await {
            Ok((StatusCode::OK, _)) => Some(false),
            Ok((StatusCode::SERVICE_UNAVAILABLE, _)) => Some(true),
            Ok(_) | Err(_) => None,
        },
    }
}

#[derive(Deserialize)]
struct ModelList {
    data: Vec<ModelCard>,
}

#[derive(Deserialize)]
struct ModelCard {
    id: String,
    #[serde(default)]
    owned_by: Option<String>,
    #[serde(default)]
    root: Option<String>,
    #[serde(default)]
    parent: Option<String>,
    #[serde(default)]
    max_model_len: Option<u32>,
}

/// SGLang's `/model_info`, which older versions lack.
#[derive(Deserialize)]
struct ModelInfo {
    model_path: String,
}

/// Reads `/v1/models`. Returns whether the models changed.
async fn read_models(engine: &Engine, upstream: &Upstream) -> bool {
    let Ok((status, body)) = get(engine, upstream, "/v1/models", CHECK_TIMEOUT).await else {
        return false;
    };
    let refused = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
    if engine.set_refuses_key(refused) {
        tracing::warn!(
            engine = engine.url,
            "the engine rejects the router's requests; set `api_key_file` under its [[engine]], or `engine_api_key_file`"
        );
    }
    if status != StatusCode::OK {
        return false;
    }
    let Ok(list) = serde_json::from_slice::<ModelList>(&body) else {
        tracing::debug!(
            engine = engine.url,
            "the engine's /v1/models isn't a valid list of models"
        );
        return false;
    };
    let mut served = Served::default();
    for card in list.data {
        if card.parent.is_some() {
            served.adapters.push(card.id);
        } else {
            let owner = card.owned_by.unwrap_or_default();
            if let Some(known) = EngineType::ALL.into_iter().find(|known| known.as_str() == owner) {
                engine.set_type(known);
            }
            served.root = served.root.or(card.root);
            served.max_model_len = served.max_model_len.or(card.max_model_len);
            served.models.push(card.id);
        }
    }
    if engine.engine_type() == EngineType::Sglang {
        // In SGLang's list, the root is the served name.
        match get(engine, upstream, "/model_info", CHECK_TIMEOUT).await {
            Ok((StatusCode::OK, body)) => {
                if let Ok(ModelInfo { model_path }) = serde_json::from_slice(&body) {
                    served.root = Some(model_path);
                }
            }
            Ok((status, _)) if status.is_client_error() => {}
            // What is known stays until the engine responds again.
            Ok(_) | Err(_) if engine.served().is_some() => return false,
            Ok(_) | Err(_) => {}
        }
    }
    engine.set_served(served)
}
