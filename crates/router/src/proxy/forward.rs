//! Sends a request to an engine and waits for the first bytes of the response. The relay handles the rest.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Body;

use crate::body::ReadError;
use crate::fleet::engines::Engine;
use crate::pipeline::send::headers::{DATA_PARALLEL_RANK, strip_response};
use crate::proxy::upload::Upload;
use crate::proxy::upstream::{EngineBody, RequestBody, Upstream, UpstreamError, error_chain};

/// Content type of a stream of server-sent events.
const EVENT_STREAM: &str = "text/event-stream";

/// A request to one engine.
pub(crate) struct EngineRequest<'a> {
    /// The engine.
    pub engine: &'a Engine,
    /// The data-parallel rank, if the engine has several.
    pub rank: Option<u32>,
    /// The method.
    pub method: Method,
    /// The path on the engine.
    pub path: Uri,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub body: Bytes,
}

/// A response whose first bytes have arrived.
pub(crate) struct StartedResponse {
    /// Status and headers, without the headers that apply to the engine's connection only.
    pub head: http::response::Parts,
    /// The first bytes of the body; `None` if it is empty.
    pub first: Option<Bytes>,
    /// The rest of the body.
    pub rest: EngineBody,
    /// Length of the whole body, if the engine sent it.
    pub length: Option<u64>,
}

impl StartedResponse {
    /// Whether it is a stream of server-sent events.
    pub(crate) fn is_event_stream(&self) -> bool {
        self.head
            .headers
            .get(header::CONTENT_TYPE)
            .and_then(|v| v.to_str().ok())
            .and_then(|kind| kind.trim_start().get(..EVENT_STREAM.len()))
            .is_some_and(|kind| kind.eq_ignore_ascii_case(EVENT_STREAM))
    }

    /// Whether the engine rejected the request because it is overloaded (503 or 429).
    pub(crate) fn is_overloaded(&self) -> bool {
        matches!(
            self.head.status,
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS
        )
    }

    /// Seconds in the engine's `retry-after` header.
    pub(crate) fn retry_after(&self) -> Option<u64> {
        self.head
            .headers
            .get(header::RETRY_AFTER)?
            .to_str()
            .ok()?
            .trim()
            .parse()
            .ok()
    }
}

/// Sends a request and waits for the first byte of the response body. Dropping the future cancels the request at the
/// engine.
pub(crate) async fn send(
    upstream: &Upstream,
    mut request: EngineRequest<'_>,
) -> Result<StartedResponse, UpstreamError> {
    let body = RequestBody::Whole(Full::new(std::mem::take(&mut request.body)));
    exchange(upstream, request, body).await
}

/// Like [`send`], with `upload` as the body instead of the request's own. The outer error is the client's.
pub(crate) async fn send_upload(
    upstream: &Upstream,
    request: EngineRequest<'_>,
    upload: &mut Upload<'_>,
) -> Result<Result<StartedResponse, UpstreamError>, ReadError> {
    let (body, feed) = upload.body();
    let sending = exchange(upstream, request, RequestBody::Upload(body));
    upload.pass_on(feed, sending).await
}

async fn exchange(
    upstream: &Upstream,
    request: EngineRequest<'_>,
    body: RequestBody,
) -> Result<StartedResponse, UpstreamError> {
    let engine = request.engine;
    let response = upstream.send(&engine.origin, build(request, body)).await?;
    let (mut head, mut rest) = Response::into_parts(response);
    let length = rest.size_hint().exact();
    strip_response(&mut head.headers);
    let first = loop {
        match rest.frame().await {
            None => break None,
            Some(Err(error)) => return Err(UpstreamError::Broken(error_chain(&error))),
            Some(Ok(frame)) => {
                if let Ok(data) = frame.into_data()
                    && !data.is_empty()
                {
                    break Some(data);
                }
            }
        }
    };
    Ok(StartedResponse {
        head,
        first,
        rest,
        length,
    })
}

fn build(from: EngineRequest<'_>, body: RequestBody) -> Request<RequestBody> {
    let mut request = Request::new(body);
    *request.method_mut() = from.method;
    *request.uri_mut() = from.path;
    *request.headers_mut() = from.headers;
    if let Some(rank) = from.rank {
        request
            .headers_mut()
            .insert(DATA_PARALLEL_RANK, HeaderValue::from(rank));
    }
    request
}
