//! Answers requests: calls the handler of each path.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use cairn_net::listeners::CLIENT_PORT;
use http::{Method, Request, Response, StatusCode, header};
use hyper::body::Body;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use super::models_of_engines;
use crate::access::operator_auth::{is_from_foreign_page, needs_no_preflight};
use crate::api::Endpoint;
use crate::api::routes::{CHECKS, Resolved, Route, resolve};
use crate::body::{form, may_be_object};
use crate::config::QueueConfig;
use crate::error::ApiError;
use crate::fleet::other_routers::duties::Duty;
use crate::front::Front;
use crate::front::cors;
use crate::front::long_wait::{self, Begun};
use crate::front::models;
use crate::front::origin_form::to_origin_form;
use crate::front::websocket;
use crate::headers::{REQUEST_ID, add_forwarded_for, forwarded_for, repeat_request_id, request_id};
use crate::operator::readiness::{ready, ready_without_engines};
use crate::operator::{adapters, console, endpoints};
use crate::pipeline::admit::ConnectionPortion;
use crate::pipeline::admit::rejections::SHARE_EXCEEDED;
use crate::pipeline::prepare::RequestHead;
use crate::pipeline::track::Exchange;
use crate::pipeline::track::journal::RequestSummary;
use crate::pipeline::waiting_room::Entered;
use crate::proxy::client_body::ClientBody;
use crate::proxy::pass_through::Server;
use crate::proxy::read_body::{Delivery, discard};
use crate::proxy::response::{self, ResponseBody};
use crate::proxy::upload::Upload;
use crate::proxy::upload_memory::UploadMemory;

/// State shared by the requests of a connection.
pub(crate) struct Client {
    pub front: Arc<Front>,
    peer: SocketAddr,
    forwarded_for: http::HeaderValue,
    portion: ConnectionPortion,
    /// The open requests of an HTTP/2 connection. Once this is closed, the connection ends when it is idle, so a gateway's
    /// other users keep it. HTTP/1 has a header for that.
    pub requests: TaskTracker,
}

impl Client {
    pub(crate) fn new(front: Arc<Front>, peer: SocketAddr) -> Arc<Self> {
        Arc::new(Self {
            front,
            peer,
            forwarded_for: forwarded_for(peer.ip()),
            portion: ConnectionPortion::default(),
            requests: TaskTracker::new(),
        })
    }
}

/// The rest of a request's body, which the response didn't need.
pub(crate) struct UnreadBody {
    body: ClientBody,
    /// Whether the client may not be sending: it waits for status 100, or has stalled.
    waits: bool,
}

impl UnreadBody {
    /// The client may send the next request on this connection only if the whole body was read.
    pub(crate) async fn discard(mut self, response: &mut Response<ResponseBody>) {
        if self.waits || !discard(&mut self.body).await {
            let close = http::HeaderValue::from_static("close");
            response.headers_mut().insert(header::CONNECTION, close);
        }
    }
}

/// Answers one request.
pub(crate) async fn serve(client: Arc<Client>, request: Request<ClientBody>) -> Response<ResponseBody> {
    let (mut response, unread) = respond(&client, request).await;
    if let Some(unread) = unread {
        unread.discard(&mut response).await;
    }
    response
}

/// Like [`serve`], but leaves the rest of the body to the caller.
pub(crate) async fn respond(
    client: &Client,
    request: Request<ClientBody>,
) -> (Response<ResponseBody>, Option<UnreadBody>) {
    let front = &client.front;
    let received = Instant::now();
    let (mut parts, mut body) = request.into_parts();
    to_origin_form(&mut parts);
    super::read_buffer::detach(&mut parts);
    let resolved = resolve(&parts.method, &parts.uri);
    parts.uri = resolved.plain.clone();
    // `cors_origins` opens no operator path.
    let for_clients = !parts.uri.path().starts_with("/cairn/") && parts.uri.path() != "/metrics";
    let allowed = for_clients.then_some(&front.config.cors_origins[..]);
    let origin = cors::allowed_origin(allowed.unwrap_or_default(), &parts.headers);
    if let Some(page) = parts.headers.get(header::ORIGIN)
        && for_clients
        && origin.is_none()
    {
        front
            .proxy
            .note_turned_down(Duty::MayAllowOrigin, page.to_str().unwrap_or_default());
    }
    let expects_continue = parts.headers.contains_key(header::EXPECT);
    let target = parts.uri.clone();
    let mut response = if parts.method == Method::OPTIONS {
        cors::options(&parts.headers, origin.as_ref())
    } else {
        dispatch(client, parts, resolved, &mut body, received).await
    };
    repeat_request_id(target.path(), response.headers_mut());
    let waits = expects_continue || response.status() == StatusCode::REQUEST_TIMEOUT;
    if let Some(origin) = origin {
        cors::allow(response.headers_mut(), origin);
    }
    (response, (!body.is_end_stream()).then_some(UnreadBody { body, waits }))
}

async fn dispatch(
    client: &Client,
    mut parts: http::request::Parts,
    resolved: Resolved,
    body: &mut ClientBody,
    received: Instant,
) -> Response<ResponseBody> {
    let front = &*client.front;
    let peer = client.peer;
    if let Some(error) = websocket::decline(&parts.method, &parts.headers) {
        return response::error_at(parts.uri.path(), &error);
    }
    if let Some(aborts) = &front.waiting_room.aborts
        && let Some(answer) = Box::pin(super::trainer::serve(front, aborts, &parts, body, peer)).await
    {
        return answer;
    }
    let Resolved { plain: uri, route, .. } = resolved;
    parts.uri = resolved.for_engines;
    if let Some(error) = reject_foreign_page(front, route, &parts) {
        return response::error_at(parts.uri.path(), &error);
    }
    let passed = || {
        front
            .proxy
            .passes_path(route, uri.path())
            .then_some(Some(Endpoint::Other))
    };
    let Some(endpoint) = forwarded_to(front, route, parts.uri.path()).or_else(passed) else {
        return Box::pin(serve_other(front, route, &parts, body, peer)).await;
    };
    let request_id = request_id(&mut parts.headers, front.config.training.enabled);
    let debug = endpoints::wants_debug_headers(&front.operator, &parts.headers, peer);
    add_forwarded_for(&mut parts.headers, &client.forwarded_for);
    let delivery = Delivery::of(&parts);
    let head = RequestHead {
        received,
        endpoint,
        method: parts.method,
        uri: parts.uri,
        headers: parts.headers,
        is_http10: parts.version == http::Version::HTTP_10,
        gateway: None,
        queue: front.cluster.live.queue(),
        clearance: Default::default(),
        passes_unknown_names: false,
        party: Default::default(),
    };
    let (mut exchange, span) = front.proxy.tracker.begin(&head, request_id, debug);
    // The future is pinned first. Instrumented by value, the large future would be copied.
    let served = pin!(forward(client, (route, &uri), head, (body, delivery), &mut exchange))
        .instrument(span.clone())
        .await;
    let request_id = exchange.request_id.clone();
    let begun = match served {
        Ok(Forwarded::Response(response)) => return response,
        Ok(Forwarded::MayTakeLong(entered, queue)) => {
            long_wait::begin(&front.proxy, (entered, &queue), (received, endpoint), exchange, span).await
        }
        Err(error) => {
            front.proxy.tracker.reject(&mut exchange, endpoint, &error);
            Begun::Failed(error)
        }
    };
    let exceeds_share = matches!(&begun, Begun::Failed(error) if error.code == SHARE_EXCEEDED);
    if exceeds_share {
        client.requests.close();
    }
    let mut response = match begun {
        Begun::Response(response) => return response,
        Begun::Failed(error) => response::error_at(uri.path(), &error),
        Begun::KeepAlive(response) => response,
    };
    let headers = response.headers_mut();
    headers.insert(REQUEST_ID, request_id);
    if exceeds_share || front.admission.is_draining() {
        headers.insert(header::CONNECTION, http::HeaderValue::from_static("close"));
    }
    response
}

/// The error for a web page that isn't the router's own, at a path that may administer something. A browser sends such a
/// page's `text/plain` POST without asking, and with its user's place in the network.
fn reject_foreign_page(front: &Front, route: Route, parts: &http::request::Parts) -> Option<ApiError> {
    let path = parts.uri.path();
    // Browsers send `Origin` for the console's scripts. Behind a proxy without TLS, nothing shows that it is the page's own.
    if !is_from_foreign_page(&parts.headers) || (parts.method == Method::GET && console::has_asset(path)) {
        return None;
    }

    let is_for_operators = route == Route::AllEngines || path.starts_with("/cairn/") || path == "/metrics";
    let is_allowed = || cors::allowed_origin(&front.config.cors_origins, &parts.headers).is_some();
    let message = if is_for_operators {
        "web pages of other origins may not use operators' paths; send the request without `Origin`"
    } else if route == Route::Unlisted && needs_no_preflight(&parts.method, &parts.headers) && !is_allowed() {
        "this path may administer an engine, so only the web pages in `cors_origins` may use it"
    } else {
        return None;
    };
    Some(ApiError::new(
        StatusCode::FORBIDDEN,
        "permission_error",
        "foreign_origin",
        message,
    ))
}

/// The endpoint of a request that goes to one engine, as in [`RequestHead`].
pub(crate) fn forwarded_to(front: &Front, route: Route, path: &str) -> Option<Option<Endpoint>> {
    let is_named = || {
        let path = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
        front.config.is_tenant_path(&path)
    };
    match route {
        Route::Engine(endpoint) => Some(Some(endpoint)),
        Route::Invocations => Some(None),
        // Without tenants, clients send the engines' key themselves.
        Route::Unlisted if !front.proxy.preparer.tenants.are_required() || is_named() => Some(Some(Endpoint::Other)),
        Route::Unlisted | Route::AllEngines | Route::Own | Route::WrongMethod | Route::Unknown => None,
    }
}

/// How far a request has come.
enum Forwarded {
    Response(Response<ResponseBody>),
    /// The client may need a keep-alive before an engine responds.
    MayTakeLong(Box<Entered>, Arc<QueueConfig>),
}

/// Admits, reads and prepares a request, and calls the proxy. `target` is the client's original path and query.
async fn forward(
    client: &Client,
    (route, target): (Route, &http::Uri),
    mut head: RequestHead,
    (body, delivery): (&mut ClientBody, Delivery),
    exchange: &mut Exchange,
) -> Result<Forwarded, ApiError> {
    let front = &*client.front;
    let preparer = &front.proxy.preparer;
    preparer.tenants.check_known()?;
    exchange.journal.sender(&preparer.tenants, &head.headers);
    // Only the body can tell whether the other router decides about this client.
    let may_be_approved = !front.cluster.other_routers.is_empty() && preparer.other_router_checks_keys();
    if !may_be_approved {
        preparer.check_engine_key(&head.headers)?;
    }
    exchange.admitted = Some(front.admission.admit(&client.portion)?);
    let announced = preparer.expect_body(&head)?;
    // The model has to be known to choose an engine. The rest of a large form is streamed to the engine, and thus
    // without edits. So the form must not also be JSON.
    let has_model = |start: &[u8]| {
        head.endpoint == Some(Endpoint::Other)
            && !may_be_object(start)
            && form::field(&head.headers, start, "model").is_some()
    };
    let mut held = front.bodies.read_until(body, delivery, has_model).await?;
    held.portion = announced;
    let mut memory = UploadMemory::take(front.bodies.streams(), &held, body)?;
    let mut upload = Upload::of(&front.bodies, &held, body, delivery);
    if !front.cluster.other_routers.is_empty() {
        head.passes_unknown_names = front.proxy.passes_unknown_names();
        // Boxed, so that this rare path doesn't enlarge every request's future.
        let passing = Box::pin(
            front
                .proxy
                .pass_through((&head, target), &held, upload.as_mut(), exchange),
        );
        let server = memory.during(passing).await?;
        match server {
            Server::OtherRouter(response) => return Ok(Forwarded::Response(response.map(ResponseBody::Passed))),
            Server::Cairn(clearance) if route.reaches_an_engine() => head.clearance = clearance,
            Server::Cairn(_) => {
                let approvers = Box::pin(front.proxy.approvers_of(route, &head.headers)).await;
                let response = answer(front, route, &head.method, &head.uri, &head.headers, Some(&approvers));
                exchange.journal.end(RequestSummary {
                    status: response.status().as_u16(),
                    ..RequestSummary::default()
                });
                return Ok(Forwarded::Response(response));
            }
        }
    }
    if may_be_approved && !head.clearance.is_of_other_router() {
        preparer.check_engine_key(&head.headers)?;
    }
    let room = &front.waiting_room;
    let queue = Arc::clone(&head.queue);
    // Each stage is boxed, so that a request has only the memory of its present stage.
    let entered = memory.during(Box::pin(room.enter(head, held, exchange))).await?;
    if upload.is_none() && long_wait::needs_keep_alive(&entered, &queue) {
        return Ok(Forwarded::MayTakeLong(Box::new(entered), queue));
    }
    let (mut request, chosen) = match entered {
        Entered::Chosen(request, chosen) => (request, chosen),
        Entered::Waiting(waiting) => memory.during(Box::pin(room.wait(waiting, exchange))).await?,
    };
    let serving = Box::pin(front.proxy.serve(&mut request, chosen, upload, exchange));
    let response = memory.during(serving).await?;
    Ok(Forwarded::Response(response.map(ResponseBody::Relay)))
}

/// Serves all paths except the paths that are forwarded to one engine.
async fn serve_other(
    front: &Front,
    route: Route,
    parts: &http::request::Parts,
    body: &mut ClientBody,
    peer: SocketAddr,
) -> Response<ResponseBody> {
    let method = &parts.method;
    let path = parts.uri.path();
    if route == Route::AllEngines {
        adapters::serve(&front.operator, parts, body, peer).await
    } else if path.starts_with("/cairn/") {
        endpoints::serve(&front.operator, parts, body, peer).await
    } else if path == "/metrics" && (method == Method::GET || method == Method::HEAD) {
        endpoints::metrics(&front.operator, parts, peer).await
    } else if route == Route::Own
        && (method == Method::GET || method == Method::HEAD)
        && models_of_engines::decide(front)
    {
        models_of_engines::serve(front, path, &parts.headers).await
    } else {
        let approvers = front.proxy.approvers_of(route, &parts.headers).await;
        let first = answer(front, route, method, &parts.uri, &parts.headers, Some(&approvers));
        if route == Route::Unknown && first.status() == StatusCode::NOT_FOUND && !matches!(path, "/" | "/favicon.ico") {
            front.proxy.note_turned_down(Duty::MayServePath, path);
        }
        if route != Route::Own || first.status() != StatusCode::NOT_FOUND {
            return first;
        }
        // The search can take seconds, in which an HTTP/2 client may fill the window of a body.
        let has_window = Delivery::of(parts).is_http2 && !body.is_end_stream();
        let window = has_window.then(|| front.bodies.streams().take_window(&CLIENT_PORT, usize::MAX));
        let _window = match window.transpose() {
            Ok(window) => window,
            Err(error) => return response::error_at(path, &error.into()),
        };
        front.cluster.look_for(&models::name_in(path).unwrap_or_default()).await;
        answer(front, route, method, &parts.uri, &parts.headers, Some(&approvers))
    }
}

/// The router's own response to any client. `approvers` are as in [`models::serve`].
pub(crate) fn answer(
    front: &Front,
    route: Route,
    method: &Method,
    uri: &http::Uri,
    headers: &http::HeaderMap,
    approvers: Option<&[u64]>,
) -> Response<ResponseBody> {
    const TEXT: &str = "text/plain; charset=utf-8";
    let path = uri.path();
    if let Some(error) = websocket::decline(method, headers) {
        return response::error_at(path, &error);
    }
    let wrong_method = |message: String| {
        response::error_at(
            path,
            &ApiError::new(
                StatusCode::METHOD_NOT_ALLOWED,
                "invalid_request_error",
                "method_not_allowed",
                message,
            ),
        )
    };
    if route == Route::WrongMethod {
        return wrong_method(format!("use POST on {path}"));
    }
    let forbidden = |message| {
        let status = StatusCode::FORBIDDEN;
        response::error(&ApiError::new(status, "permission_error", "operators_only", message))
    };
    if route == Route::Unlisted {
        if let Err(error) = front.proxy.preparer.tenants.salt(headers, None) {
            return response::error_at(path, &error);
        }
        return forbidden(
            "routers don't know this path, and an engine may keep the requests of all clients there; an operator can open \
             it to tenants with `tenant_paths`, and must then set ignored_salt = \"accept\" if tenants share the model",
        );
    }
    if route == Route::AllEngines {
        return forbidden("operators load and unload adapters at the router's own port");
    }
    let own = route == Route::Own || CHECKS.contains(&path);
    let reads = method == Method::GET || method == Method::HEAD;
    // SageMaker's health check uses either method.
    if own && !reads && path != "/ping" {
        return wrong_method(format!("{method} isn't allowed on {path}"));
    }
    match path {
        _ if route == Route::Own => models::serve(&front.proxy.preparer, path, headers, approvers),
        "/livez" => response::own(StatusCode::OK, TEXT, "live\n"),
        "/readyz" | "/ping" | "/health" | "/health_generate" => {
            let readiness = match uri.query() {
                Some(cairn_telemetry::WITHOUT_ENGINES) => ready_without_engines(&front.admission, &front.cluster),
                Some(_) | None => ready(&front.proxy.preparer.config, &front.admission, &front.cluster),
            };
            match readiness {
                Ok(()) => response::own(StatusCode::OK, TEXT, "ready\n"),
                Err(reason) => response::own(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{reason}\n")),
            }
        }
        _ if super::trainer::has_path(path) => response::error(&ApiError::new(
            StatusCode::NOT_FOUND,
            "invalid_request_error",
            "unknown_path",
            format!("no such path: {path}; for a training job, start the router with --training"),
        )),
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
