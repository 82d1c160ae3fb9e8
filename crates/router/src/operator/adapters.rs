//! Loads and unloads adapters on all engines of a pool, and reloads missing adapters. Only operators may do so.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairn_proto::v1::KeptAdapter;
use futures::StreamExt;
use http::{Response, StatusCode, Uri, header};
use serde::Deserialize;
use serde_json::json;

use crate::body::{ScannedBody, tree};
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::adapter_versions::{Kept, Version};
use crate::fleet::cluster::read;
use crate::fleet::engine_request::EngineRequest;
use crate::fleet::engines::{Engine, Health};
use crate::fleet::own_requests::{self, NoResponse};
use crate::fleet::pool::Pool;
use crate::operator::Operator;
use crate::operator::{endpoints, findings};
use crate::proxy::client_body::ClientBody;
use crate::proxy::response::{self, ResponseBody};
use crate::upstream::Upstream;

/// Maximum time for one engine to load an adapter.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Time between two looks for engines that lack an adapter.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time before an engine that failed to load an adapter is asked again.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Number of engines that load an adapter at once.
const ENGINES_AT_ONCE: usize = 32;

/// The fields that routers read.
#[derive(Deserialize)]
struct AdapterRequest {
    lora_name: String,
    /// Only vLLM has it.
    #[serde(default)]
    load_inplace: serde_json::Value,
}

/// Serves a request to load or unload an adapter.
pub(crate) async fn serve(
    operator: &Operator,
    parts: &http::request::Parts,
    body: &mut ClientBody,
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
    body: &mut ClientBody,
) -> Result<Response<ResponseBody>, ApiError> {
    let held = operator.bodies.read(body, false).await?;
    let invalid = || {
        ApiError::invalid(
            "invalid_value",
            "the body must be a JSON object with the adapter's name",
        )
        .at("lora_name")
    };
    let body = ScannedBody::new(held.bytes.clone()).map_err(|_| invalid())?;
    // Through a map, so that the last of several duplicates counts.
    let members = body.members().into_iter();
    let members = members.filter_map(|member| Some((member.key.into_owned(), tree(&body.strict()[member.value])?)));
    let members = serde_json::Map::from_iter(members);
    let request: AdapterRequest = serde_json::from_value(members.into()).map_err(|_| invalid())?;
    let fleet = operator.cluster.fleet();
    let unload = percent_encoding::percent_decode_str(uri.path())
        .decode_utf8_lossy()
        .contains("unload");
    let pool = pool_of(
        &fleet,
        uri.query().unwrap_or_default(),
        unload.then_some(&request.lora_name),
    )?;
    let is_reload = pool.adapter(&request.lora_name).is_some();
    let keep = |body: &[u8]| {
        let is_kept = operator.cluster.memory.set_adapter(KeptAdapter {
            pool: pool.name.clone(),
            name: request.lora_name.clone(),
            request: String::from_utf8_lossy(body).into_owned(),
            at_ms: crate::runtime::now_ms(),
            is_reload,
        });
        operator.load_sync.send_notes(findings::notes(operator));
        operator.cluster.rebuild();
        is_kept
    };
    if unload {
        // Record the unload first, so that no router loads the adapter again.
        keep(b"");
    } else if is_reload && request.load_inplace == true {
        // The engines change at different times, so the earlier blocks end now.
        let mut known = operator.cluster.memory.adapters().into_iter();
        let known = known.find(|known| known.pool == pool.name && known.name == request.lora_name);
        keep(known.unwrap_or_default().request.as_bytes());
        operator.cluster.rebuilt().await;
    }
    let engines = engines_of(pool);
    let sent = engines
        .values()
        .map(|engine| send(&operator.upstream, engine, unload, body.bytes().clone()));
    let results = futures::future::join_all(sent).await;
    let failed = results.iter().filter(|result| result.is_err()).count();
    for (engine, result) in engines.values().zip(&results) {
        let mut missed = engine.missed_loads.lock();
        if result.is_ok() {
            missed.remove(&request.lora_name);
        } else if !unload && failed < results.len() {
            missed.insert(request.lora_name.clone());
        }
    }
    // Each record gives the adapter a new salt. Until now, engines may have computed blocks with the earlier adapter.
    let is_kept = failed < results.len() && keep(if unload { b"" } else { body.bytes() }) && !unload;
    operator.cluster.rebuilt().await;
    let rows: Vec<_> = engines
        .keys()
        .zip(&results)
        .map(|(url, result)| json!({"engine": url, "ok": result.is_ok(), "problem": result.as_ref().err()}))
        .collect();
    if failed == 0 {
        return Ok(response::json(
            StatusCode::OK,
            json!({"engines": rows, "kept_loaded": is_kept}).to_string(),
        ));
    }
    let message = format!(
        "{failed} of {} engines failed; correct the cause and repeat the request",
        rows.len()
    );
    let error = json!({"error": {"message": message, "type": "upstream_error", "param": null, "code": "engine_failed"},
        "engines": rows});
    Ok(response::json(StatusCode::BAD_GATEWAY, error.to_string()))
}

/// The distinct engines of a pool by URL.
fn engines_of(pool: &Pool) -> BTreeMap<&str, &Arc<Engine>> {
    let workers = pool.workers.iter();
    workers
        .map(|worker| (worker.engine.url.as_str(), &worker.engine))
        .collect()
}

/// Loads the operators' adapters wherever missing or outdated, for as long as the router runs.
pub(crate) async fn keep_loaded(operator: Arc<Operator>) {
    let failures = &operator.recent.adapter_failures;
    // The last fleet without differences. Each change of an engine or of the kept adapters brings a new fleet.
    let mut complete = Weak::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let fleet = Arc::downgrade(&operator.cluster.fleet());
        if fleet.ptr_eq(&complete) {
            continue;
        }
        let due = || {
            let (mut found, mut failures) = (differences(&operator), failures.lock());
            failures.retain(|key, _| found.contains_key(key));
            found.retain(|key, _| failures.get(key).is_none_or(|(at, _)| at.elapsed() > RETRY_INTERVAL));
            found
        };
        let mut engines = Vec::from_iter(due().into_values().map(|(engine, ..)| engine));
        engines.dedup();
        if engines.is_empty() {
            if failures.lock().is_empty() {
                complete = fleet;
            }
            continue;
        }
        // Another router may have corrected the differences.
        read(&engines).await;
        let was_read: HashSet<u64> = engines.iter().map(|engine| engine.tag).collect();
        let operator = &operator;
        let correct = |(key, difference)| async move {
            if let Err(why) = correct(operator, difference).await {
                failures.lock().insert(key, (Instant::now(), why));
            }
        };
        let mut differences = due();
        differences.retain(|_, (engine, ..)| was_read.contains(&engine.tag));
        futures::stream::iter(differences)
            .for_each_concurrent(ENGINES_AT_ONCE, correct)
            .await;
    }
}

/// An engine, the engine's version of a kept adapter, and that adapter.
type Difference = (Arc<Engine>, Version, KeptAdapter);

/// By the engine's URL and the adapter's name.
fn differences(operator: &Operator) -> BTreeMap<(String, String), Difference> {
    let (fleet, adapters) = (operator.cluster.fleet(), operator.cluster.memory.adapters());
    let (kept, mut found) = (Kept::of(&adapters), BTreeMap::new());
    let engines: BTreeMap<_, _> = fleet.pools.iter().map(|pool| (&pool.name, engines_of(pool))).collect();
    for adapter in adapters.iter().filter(|kept| !kept.request.is_empty()) {
        for (&url, &engine) in engines.get(&adapter.pool).into_iter().flatten() {
            let version = kept.version(&adapter.pool, &adapter.name, engine);
            if version != Version::Same && engine.health() == Health::Healthy && !engine.is_asleep() {
                found.insert(
                    (url.to_owned(), adapter.name.clone()),
                    (Arc::clone(engine), version, adapter.clone()),
                );
            }
        }
    }
    found
}

async fn correct(operator: &Operator, (engine, version, mut adapter): Difference) -> Result<(), String> {
    let request = std::mem::take(&mut adapter.request);
    if version == Version::Newer {
        tracing::info!(
            engine = engine.url,
            adapter = adapter.name,
            "an adapter was replaced on an engine; routers no longer keep it loaded"
        );
        // The entry keeps nearly the old time, and so can't undo an operator's later call.
        adapter.at_ms = adapter.at_ms.saturating_add(1);
        operator.cluster.memory.merge(vec![adapter]);
        return Ok(());
    }
    if version == Version::Older {
        let name = json!({"lora_name": adapter.name}).to_string();
        send(&operator.upstream, &engine, true, name.into()).await?;
    }
    send(&operator.upstream, &engine, false, request.into()).await?;
    if engine.missed_loads.lock().remove(&adapter.name) {
        operator.cluster.rebuild();
    }
    Ok(())
}

/// The pool in the query, the only pool, or the pool that has the adapter to unload.
fn pool_of<'a>(fleet: &'a Fleet, query: &str, unloaded: Option<&String>) -> Result<&'a Arc<Pool>, ApiError> {
    if let Some((_, name)) = url::form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == "pool") {
        return fleet.pool_called(&name).ok_or_else(|| {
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
    let title = engine.dialect().title;
    let Some(routes) = &engine.dialect().routes.adapters else {
        return Err(format!("{title} has no route that loads or unloads adapters"));
    };
    let path = if unload { routes.unload } else { routes.load };
    let mut request = EngineRequest::own(engine, path, body);
    if routes.needs_admin_key
        && let Some(key) = engine.admin_key.header()
    {
        request.set.insert(header::AUTHORIZATION, key);
    }
    let sent = own_requests::send(upstream, request, TIMEOUT).await;
    // The next check reads the engine's adapters, so that requests can use the change.
    engine.check_now();
    match sent {
        Ok((status, _)) if status.is_success() => Ok(()),
        Ok((status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), _)) if routes.needs_admin_key => Err(format!(
            "status {}: start {title} with --admin-api-key, and give the router that key in `engine_admin_key_file`",
            status.as_u16()
        )),
        Ok((StatusCode::NOT_FOUND, _)) if !unload => Err(
            "status 404: the engine doesn't load adapters at run time; for vLLM, set VLLM_ALLOW_RUNTIME_LORA_UPDATING=1"
                .into(),
        ),
        Ok((status, said)) => {
            let said: String = String::from_utf8_lossy(&said).chars().take(500).collect();
            Err(format!("status {}: {said}", status.as_u16()))
        }
        Err(NoResponse::Silence(why) | NoResponse::Refusal(why)) => Err(why),
    }
}
