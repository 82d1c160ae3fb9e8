//! Answers requests: calls the handler of each path.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use http::{Method, Request, Response, StatusCode, header};
use hyper::body::{Body, Incoming};

use crate::body::{Endpoint, discard};
use crate::error::ApiError;
use crate::fleet::readiness::ready;
use crate::front::cors;
use crate::front::models;
use crate::front::origin_form::to_origin_form;
use crate::front::response::{self, ResponseBody};
use crate::front::routes::{Route, route};
use crate::metrics::{Reason, RequestLabels, status_class};
use crate::operator;
use crate::operator::adapters;
use crate::pipeline::prepare::RequestHead;
use crate::pipeline::send::headers::{REQUEST_ID, request_id};
use crate::proxy::attempts;
use crate::state::Router;

/// Answers one request.
pub(crate) async fn serve(router: Arc<Router>, request: Request<Incoming>, peer: SocketAddr) -> Response<ResponseBody> {
    let received = Instant::now();
    let (mut parts, mut body) = request.into_parts();
    to_origin_form(&mut parts);
    // Operator paths admit clients on this host without a token. A web page in a browser there must not use that.
    let for_clients = !parts.uri.path().starts_with("/cairn/") && parts.uri.path() != "/metrics";
    let allowed = for_clients.then_some(&router.config().cors_origins[..]);
    let origin = cors::allowed_origin(allowed.unwrap_or_default(), &parts.headers);
    let expects_continue = parts.headers.contains_key(header::EXPECT);
    let mut response = if parts.method == Method::OPTIONS {
        cors::options(&parts.headers, origin.as_ref())
    } else {
        dispatch(&router, parts, &mut body, peer, received).await
    };
    // The client may send its next request on this connection only if the whole body was read.
    let waits = expects_continue || response.status() == StatusCode::REQUEST_TIMEOUT;
    if !body.is_end_stream() && (waits || !discard(&mut body).await) {
        let close = http::HeaderValue::from_static("close");
        response.headers_mut().insert(header::CONNECTION, close);
    }
    if let Some(origin) = origin {
        cors::allow(response.headers_mut(), origin);
    }
    response
}

async fn dispatch(
    router: &Arc<Router>,
    mut parts: http::request::Parts,
    body: &mut Incoming,
    peer: SocketAddr,
    received: Instant,
) -> Response<ResponseBody> {
    let route = route(&parts.method, parts.uri.path());
    let endpoint = match route {
        Route::Engine(endpoint) => Some(endpoint),
        Route::Invocations => None,
        Route::AllEngines | Route::Own | Route::WrongMethod | Route::Unknown => {
            return serve_other(router, route, &parts, body, peer).await;
        }
    };
    let request_id = request_id(&mut parts.headers);
    let guard = router.in_flight().enter();
    let head = RequestHead {
        received,
        endpoint,
        method: parts.method,
        uri: parts.uri,
        headers: parts.headers,
        peer,
    };
    match attempts::serve(router, guard, head, body, &request_id).await {
        Ok(response) => response,
        Err(error) => {
            let mut response = reject(router, endpoint, &error);
            let headers = response.headers_mut();
            headers.insert(REQUEST_ID, request_id);
            if router.is_draining() {
                headers.insert(header::CONNECTION, http::HeaderValue::from_static("close"));
            }
            response
        }
    }
}

/// Counts and builds an error response.
fn reject(router: &Router, endpoint: Option<Endpoint>, error: &ApiError) -> Response<ResponseBody> {
    let endpoint = endpoint.map_or("invocations", Endpoint::label);
    let metrics = router.metrics();
    metrics.rejected.get_or_create(&Reason { reason: error.code }).inc();
    let labels = RequestLabels {
        endpoint,
        status: status_class(error.status),
    };
    metrics.requests.inc(&labels);
    router.recent().history.count_response(error.status);
    response::error(error)
}

/// Serves all paths except those that are forwarded to one engine.
async fn serve_other(
    router: &Router,
    route: Route,
    parts: &http::request::Parts,
    body: &mut Incoming,
    peer: SocketAddr,
) -> Response<ResponseBody> {
    const TEXT: &str = "text/plain; charset=utf-8";
    let path = parts.uri.path();
    let wrong_method = |message: String| {
        response::error(&ApiError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "invalid_request_error",
            "method_not_allowed",
            message,
        ))
    };
    if route == Route::WrongMethod {
        return wrong_method(format!("use POST on {path}"));
    }
    if route == Route::AllEngines {
        return adapters::serve(router, parts, body, peer).await;
    }
    if path.starts_with("/cairn/") {
        return operator::serve(router, parts, body, peer).await;
    }
    let own = route == Route::Own
        || matches!(
            path,
            "/livez" | "/live" | "/readyz" | "/ready" | "/ping" | "/health" | "/health_generate" | "/metrics"
        );
    let reads = parts.method == Method::GET || parts.method == Method::HEAD;
    // SageMaker's health check uses either method.
    if own && !reads && path != "/ping" {
        return wrong_method(format!("{} isn't allowed on {path}", parts.method));
    }
    match path {
        "/v1/models" => models::list(router),
        _ if route == Route::Own => models::get(router, path.trim_start_matches("/v1/models/")),
        "/livez" | "/live" => response::own(StatusCode::OK, TEXT, "live\n"),
        "/readyz" | "/ready" | "/ping" | "/health" | "/health_generate" => match ready(router) {
            Ok(()) => response::own(StatusCode::OK, TEXT, "ready\n"),
            Err(reason) => response::own(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{reason}\n")),
        },
        "/metrics" => operator::metrics(router, parts, peer),
        _ => response::error(&ApiError::new(
            StatusCode::NOT_FOUND,
            "invalid_request_error",
            "unknown_path",
            format!(
                "no such path: {path}; use /v1/chat/completions, /v1/completions, /v1/responses, /v1/messages, \
                 /v1/embeddings, /v1/models, /invocations, /ping, /livez, /readyz or /metrics"
            ),
        )),
    }
}
