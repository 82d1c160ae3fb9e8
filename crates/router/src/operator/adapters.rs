//! Loads and unloads adapters on all engines of a pool. Only operators may do so.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_index::EngineType;
use http::{HeaderMap, Response, StatusCode, Uri};
use hyper::body::Incoming;
use serde::Deserialize;
use serde_json::json;

use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::engines::Engine;
use crate::fleet::pool::Pool;
use crate::front::response::{self, ResponseBody};
use crate::operator::Operator;
use crate::operator::endpoints;
use crate::pipeline::send::engine_request::EngineRequest;
use crate::proxy::forward;
use crate::proxy::upstream::Upstream;

/// Maximum time for one engine to load an adapter.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The fields that both engine types have.
#[derive(Deserialize)]
struct AdapterRequest {
    lora_name: String,
}

/// Serves a request to load or unload an adapter.
pub(crate) async fn serve(
    operator: &Operator,
    parts: &http::request::Parts,
    body: &mut Incoming,
    peer: SocketAddr,
) -> Response<ResponseBody> {
    if !operator.auth.allows(&parts.headers, peer) {
        return endpoints::not_allowed();
    }
    let served = serve_operator(operator, &parts.uri, body).await;
    served.unwrap_or_else(|error| response::error(&error))
}

async fn serve_operator(
    operator: &Operator,
    uri: &Uri,
    body: &mut Incoming,
) -> Result<Response<ResponseBody>, ApiError> {
    let held = operator.bodies.read(body, false).await?;
    let request: AdapterRequest = serde_json::from_slice(&held.bytes).map_err(|_| {
        ApiError::invalid(
            "invalid_value",
            "the body must be a JSON object with the adapter's name",
        )
        .at("lora_name")
    })?;
    let fleet = operator.cluster.fleet();
    let unload = uri.path().contains("unload");
    let pool = pool_of(
        &fleet,
        uri.query().unwrap_or_default(),
        unload.then_some(&request.lora_name),
    )?;
    // One request for each engine, not for each of its ranks.
    let engines: BTreeMap<&str, &Arc<Engine>> = pool
        .workers
        .iter()
        .map(|worker| (worker.engine.url.as_str(), &worker.engine))
        .collect();
    let sent = engines
        .values()
        .map(|engine| send(&operator.upstream, engine, unload, held.bytes.clone()));
    let results = futures::future::join_all(sent).await;
    let failed = results.iter().filter(|result| result.is_err()).count();
    let rows: Vec<_> = engines
        .keys()
        .zip(&results)
        .map(|(url, result)| json!({"engine": url, "ok": result.is_ok(), "problem": result.as_ref().err()}))
        .collect();
    if failed == 0 {
        return Ok(response::json(StatusCode::OK, json!({"engines": rows}).to_string()));
    }
    let message = format!(
        "{failed} of {} engines failed; correct the cause and repeat the request",
        rows.len()
    );
    let error = json!({"error": {"message": message, "type": "upstream_error", "param": null, "code": "engine_failed"},
        "engines": rows});
    Ok(response::json(StatusCode::BAD_GATEWAY, error.to_string()))
}

/// The pool in the query, the only one, or the one that has the adapter to unload.
fn pool_of<'a>(fleet: &'a Fleet, query: &str, unloaded: Option<&String>) -> Result<&'a Arc<Pool>, ApiError> {
    if let Some((_, name)) = url::form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == "pool") {
        return fleet.pools.iter().find(|pool| pool.name == *name).ok_or_else(|| {
            ApiError::invalid("unknown_pool", "there is no such pool; `cairn status` lists them").at("pool")
        });
    }
    let with_adapter = unloaded.and_then(|name| fleet.pools.iter().find(|pool| pool.adapter(name).is_some()));
    with_adapter.or(fleet.only_pool()).ok_or_else(|| {
        ApiError::invalid("pool_missing", "there are several pools; add `?pool=NAME` to the path").at("pool")
    })
}

/// Sends the request to one engine. The error says what went wrong.
async fn send(upstream: &Upstream, engine: &Engine, unload: bool, body: Bytes) -> Result<(), String> {
    let path = match (engine.engine_type(), unload) {
        (EngineType::Vllm, false) => "/v1/load_lora_adapter",
        (EngineType::Vllm, true) => "/v1/unload_lora_adapter",
        (EngineType::Sglang, false) => "/load_lora_adapter",
        (EngineType::Sglang, true) => "/unload_lora_adapter",
    };
    let request = EngineRequest::own(engine, path, body);
    let sent = tokio::time::timeout(TIMEOUT, forward::send(upstream, request, &HeaderMap::new())).await;
    // The next check reads the engine's adapters, so that requests can use them.
    engine.check_now();
    match sent {
        Ok(Ok(response)) if response.head.status.is_success() => Ok(()),
        Ok(Ok(response)) if response.head.status == StatusCode::NOT_FOUND && !unload => Err(
            "status 404: the engine doesn't load adapters at run time; for vLLM, set VLLM_ALLOW_RUNTIME_LORA_UPDATING=1"
                .into(),
        ),
        Ok(Ok(response)) => {
            let said = response.first.unwrap_or_default();
            let said: String = String::from_utf8_lossy(&said).chars().take(500).collect();
            Err(format!("status {}: {said}", response.head.status.as_u16()))
        }
        Ok(Err(error)) => Err(error.reason().to_string()),
        Err(_) => Err(format!("no response within {} s", TIMEOUT.as_secs())),
    }
}
