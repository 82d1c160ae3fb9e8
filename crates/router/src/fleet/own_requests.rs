//! The router's own requests to engines, with fully buffered responses.

use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Full, Limited};

use crate::fleet::engine_request::EngineRequest;
use crate::fleet::engines::Engine;
use crate::upstream::{RequestBody, Upstream, UpstreamError};

/// Largest accepted response: a million token ids.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Parts of the messages of connections that fail because nothing answers.
const SILENT_CONNECTIONS: [&str; 4] = ["timed out", "deadline", "No route", "unreachable"];

/// Why an engine gave no response, in words.
pub(crate) enum NoResponse {
    /// Nothing answered.
    Silence(String),
    /// The connection was refused or closed. An engine that shuts down does that while finishing open requests.
    Refusal(String),
}

/// Sends `GET path`.
pub(crate) async fn get(
    engine: &Engine,
    upstream: &Upstream,
    path: &'static str,
    timeout: Duration,
) -> Result<(StatusCode, Bytes), NoResponse> {
    let mut request = EngineRequest::own(engine, path, Bytes::new());
    request.method = Method::GET;
    request.set.remove(http::header::CONTENT_TYPE);
    send(upstream, request, timeout).await
}

/// Sends a request. Returns the status and the body of the response.
pub(crate) async fn send(
    upstream: &Upstream,
    from: EngineRequest,
    timeout: Duration,
) -> Result<(StatusCode, Bytes), NoResponse> {
    let (head, body) = exchange(upstream, from, timeout).await?;
    Ok((head.status, body))
}

/// Like [`send`], with the whole head.
pub(crate) async fn exchange(
    upstream: &Upstream,
    from: EngineRequest,
    timeout: Duration,
) -> Result<(http::response::Parts, Bytes), NoResponse> {
    let mut request = Request::new(RequestBody::Whole(Full::new(from.body)));
    (*request.method_mut(), *request.uri_mut()) = (from.method, from.path);
    *request.headers_mut() = from.set;
    let exchange = async {
        let response = upstream
            .send(&from.origin, request)
            .await
            .map_err(|error| match error {
                UpstreamError::Connect(reason) if SILENT_CONNECTIONS.iter().any(|part| reason.contains(part)) => {
                    NoResponse::Silence(reason)
                }
                other => NoResponse::Refusal(other.reason().to_owned()),
            })?;
        let (head, body) = response.into_parts();
        // Reads the body, so that the connection can be reused.
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
        Ok((
            head,
            body.map_err(|error| NoResponse::Refusal(error.to_string()))?.to_bytes(),
        ))
    };
    let late = |_| {
        Err(NoResponse::Silence(format!(
            "no response within {} s",
            timeout.as_secs()
        )))
    };
    tokio::time::timeout(timeout, exchange).await.unwrap_or_else(late)
}
