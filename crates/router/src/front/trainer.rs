//! The routes that trainers call: sglang-router's for workers and aborts, and vllm-router's for sessions.

mod workers;

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use http::{Method, Response, StatusCode, header, request::Parts};
use serde_json::{Value, json};

use super::Front;
use crate::access::operator_auth::is_proxied;
use crate::body::ScannedBody;
use crate::error::ApiError;
use crate::fleet::engine_request::EngineRequest;
use crate::fleet::engines::Engine;
use crate::fleet::own_requests::{self, NoResponse};
use crate::pipeline::aborts::Aborts;
use crate::proxy::client_body::ClientBody;
use crate::proxy::response::{self, ResponseBody};
use workers::forbidden;

/// Time for an engine to accept an abort.
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Largest body of a trainer route, in bytes.
const BODY_BYTES_MAX: usize = 64 << 10;

pub(super) fn has_path(path: &str) -> bool {
    matches!(path, "/workers" | "/abort_request" | "/finish_session") || path.starts_with("/workers/")
}

/// Serves the trainer routes, and rejects hosts that aren't the trainer's. `None` for all other requests.
pub(super) async fn serve(
    front: &Front,
    aborts: &Aborts,
    parts: &Parts,
    body: &mut ClientBody,
    peer: SocketAddr,
) -> Option<Response<ResponseBody>> {
    let address = peer.ip().to_canonical();
    let forbidden = |message| Err(forbidden("not_a_caller", message));
    let is_caller = front.config.training.is_caller(address);
    let answer = if !has_path(parts.uri.path()) && (is_caller || address.is_loopback()) {
        return None;
    } else if !is_caller {
        forbidden(format!(
            "{address} isn't in a network of the trainer; add it with --caller-network"
        ))
    } else if is_proxied(&parts.headers) || parts.headers.contains_key(header::ORIGIN) {
        forbidden("anybody may be behind a proxy or a web page; call this path directly".into())
    } else {
        answer(front, aborts, parts, body).await
    };
    Some(match answer {
        Ok(value) => response::json(StatusCode::OK, value.to_string()),
        Err(error) => response::error(&error),
    })
}

async fn answer(front: &Front, aborts: &Aborts, parts: &Parts, body: &mut ClientBody) -> Result<Value, ApiError> {
    let held = front.bodies.read(body, false).await?;
    if held.bytes.len() > BODY_BYTES_MAX {
        return Err(ApiError::invalid(
            "body_too_large",
            format!("the body of this path may have {BODY_BYTES_MAX} bytes"),
        ));
    }
    let body = || ScannedBody::new(held.bytes.clone());
    let path = parts.uri.path();
    match (&parts.method, path, path.strip_prefix("/workers/")) {
        (&Method::GET, "/workers", _) => Ok(workers::list(front)),
        (&Method::POST, "/workers", _) => workers::register(front, &parts.headers, &body()?).await,
        (&Method::GET, _, Some(id)) => workers::get(front, id),
        (&Method::DELETE, _, Some(id)) => workers::remove(front, id).await,
        (&Method::POST, "/abort_request", _) => abort(front, aborts, &body()?).await,
        // Conversations are tracked by token prefix, so a session holds nothing that could be freed.
        (&Method::POST, "/finish_session", _) => Ok(json!({"status": "ok"})),
        (method, ..) => Err(ApiError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "invalid_request_error",
            "method_not_allowed",
            format!("{method} isn't allowed on {path}"),
        )),
    }
}

/// Aborts the requests whose ids begin with `rid`, or all, in the queue and on the engines.
async fn abort(front: &Front, aborts: &Aborts, body: &ScannedBody) -> Result<Value, ApiError> {
    let id = body.value("rid");
    let id = match id.as_str().filter(|id| !id.is_empty()) {
        _ if body.value("abort_all") == true => None,
        None => {
            return Err(
                ApiError::invalid("invalid_value", "send a request's id as `rid`, or `abort_all`: true").at("rid"),
            );
        }
        id => id,
    };
    aborts.abort(id);
    let fleet = front.cluster.fleet();
    let engines = workers::engines(&fleet)
        .map(|worker| &worker.engine)
        .filter(|engine| !engine.is_down());
    let sent: Vec<_> = engines.map(|engine| abort_at(front, engine, id)).collect();
    // The trainer may have stopped a removed engine, so a failure there is no problem.
    let leaving = front.cluster.leaving_engines();
    let also: Vec<_> = leaving.iter().map(|engine| abort_at(front, engine, id)).collect();
    let (results, _) = tokio::join!(join_all(sent), join_all(also));
    let problems: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    // A given request runs on only one engine, so another engine's failure doesn't matter.
    let problem = if id.is_none() { problems.first() } else { None };
    match problem {
        Some(first) => Err(ApiError::bad_gateway(
            "engine_failed",
            format!(
                "the waiting requests were aborted, but the abort failed on {} of the engines; {first}",
                problems.len()
            ),
        )),
        None => Ok(json!({"problems": problems})),
    }
}

async fn abort_at(front: &Front, engine: &Engine, id: Option<&str>) -> Result<(), String> {
    let Some(route) = &engine.dialect().routes.abort else {
        return Err(format!("{} has no route that aborts requests", engine.url));
    };
    let Some(body) = (route.body)(id) else { return Ok(()) };
    let path = route.path;
    let key = if route.needs_admin_key {
        &engine.admin_key
    } else {
        &engine.key
    };
    let mut request = EngineRequest::own(engine, path, body.to_string().into());
    request.set.extend(key.header().map(|key| (header::AUTHORIZATION, key)));
    let problem = match own_requests::send(&front.proxy.upstream, request, ABORT_TIMEOUT).await {
        Ok((status, _)) if status.is_success() => return Ok(()),
        Ok((status, _)) => match (status, route.remedy) {
            (StatusCode::NOT_FOUND | StatusCode::BAD_REQUEST, Some(remedy)) => {
                return Err(format!("{} can't abort all requests: {remedy}", engine.url));
            }
            _ => format!("status {}", status.as_u16()),
        },
        Err(NoResponse::Silence(why) | NoResponse::Refusal(why)) => why,
    };
    Err(format!(
        "{}{path}: {problem}; repeat the abort, or send it to the engine directly",
        engine.url
    ))
}
