//! Sends a request to an engine and waits for the first bytes of the response. The relay handles the rest.

use bytes::Bytes;
use cairn_index::WorkerId;
use cairn_routing::{BodyEnd, Ending, Failure, Micros};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Body;

use crate::fleet::pool::Worker;
use crate::front::read_body::ReadError;
use crate::pipeline::send::engine_request::EngineRequest;
use crate::pipeline::send::headers::{forwarded, strip_response};
use crate::pipeline::track::opening::{Opening, is_event_stream, opening};
use crate::proxy::upload::Upload;
use crate::proxy::upstream::{EngineBody, RequestBody, Upstream, UpstreamError, error_chain};

/// Announcements and comments are held back for at most this time, which covers a stall, and up to these sizes. Later, the
/// client needs them as a sign of life.
const HELD_FOR: std::time::Duration = std::time::Duration::from_secs(5);
const HELD_BYTES_MAX: usize = 1 << 20;
const HELD_FRAMES_MAX: usize = 64;

/// What came of a request to an engine.
pub(crate) type Sent = Result<StartedResponse, UpstreamError>;

/// The result of an attempt.
pub(crate) struct Outcome {
    /// The worker that responded or failed.
    pub worker: WorkerId,
    /// Its response, or how it failed.
    pub sent: Sent,
    /// Whether to remove the usage event, because the client didn't request it.
    pub strip_usage: bool,
}

/// The outcome of a request to `worker`.
pub(crate) fn outcome(worker: &Worker, sent: Sent, strip_usage: bool) -> Outcome {
    Outcome {
        worker: worker.id,
        sent,
        strip_usage,
    }
}

/// The status of a response, or why there is none.
pub(crate) fn status_of(sent: &Sent) -> Result<u16, Failure> {
    let status = sent.as_ref().map(|response| response.head.status.as_u16());
    status.map_err(UpstreamError::failure)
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
    /// Whether the first bytes contain one of these texts.
    pub(crate) fn says(&self, texts: &[&str]) -> bool {
        let first = self.first.as_deref().unwrap_or_default();
        texts
            .iter()
            .any(|text| memchr::memmem::find(first, text.as_bytes()).is_some())
    }

    /// Holds a stream back until its first output, so that the request can still be retried. A stream that begins with an
    /// error becomes a response with that error's status.
    async fn read_opening(&mut self) -> Result<(), UpstreamError> {
        let mut deadline = None;
        for _ in 0..HELD_FRAMES_MAX {
            let Some(held) = &self.first else { break };
            match opening(held) {
                Opening::Undecided if held.len() < HELD_BYTES_MAX => {}
                Opening::Undecided | Opening::Output => break,
                Opening::Error(status, json) => {
                    let json = held.slice(json);
                    self.head.status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
                    self.head.headers.remove(header::CONTENT_LENGTH);
                    self.head
                        .headers
                        .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
                    (self.length, self.first) = (Some(json.len() as u64), Some(json));
                    break;
                }
            }
            let deadline = *deadline.get_or_insert_with(|| tokio::time::Instant::now() + HELD_FOR);
            // Boxed, because few requests need it and every request's future would have to hold it.
            match Box::pin(tokio::time::timeout_at(deadline, next_bytes(&mut self.rest))).await {
                Ok(Ok(Some(more))) => self.first = Some([&held[..], &more].concat().into()),
                Ok(Err(error)) => return Err(error),
                Ok(Ok(None)) | Err(_) => break,
            }
        }
        Ok(())
    }

    /// Whether the engine rejected the request without failing: it is invalid, or the engine is overloaded.
    pub(crate) fn is_rejection(&self) -> bool {
        let ending = BodyEnd::Complete.ending(self.head.status.as_u16(), None);
        matches!(ending, Ending::Refused | Ending::PushedBack { .. })
    }

    /// The time in the engine's `retry-after` header.
    pub(crate) fn retry_after(&self) -> Option<Micros> {
        let seconds = self.head.headers.get(header::RETRY_AFTER)?.to_str().ok()?.trim();
        Some(Micros(seconds.parse::<u64>().ok()?.saturating_mul(1_000_000)))
    }
}

/// Sends a request and waits for the first byte of the response body. `headers` are the client's, which the request edits.
/// Dropping the future cancels the request at the engine.
pub(crate) async fn send(upstream: &Upstream, mut request: EngineRequest, headers: &HeaderMap) -> Sent {
    let body = RequestBody::Whole(Full::new(std::mem::take(&mut request.body)));
    exchange(upstream, request, headers, body).await
}

/// Like [`send`], with `upload` as the body instead of the request's own. The outer error is the client's.
pub(crate) async fn send_upload(
    upstream: &Upstream,
    request: EngineRequest,
    headers: &HeaderMap,
    upload: &mut Upload<'_>,
) -> Result<Sent, ReadError> {
    let (body, feed) = upload.body();
    let sending = exchange(upstream, request, headers, RequestBody::Upload(body));
    upload.pass_on(feed, sending).await
}

async fn exchange(upstream: &Upstream, from: EngineRequest, headers: &HeaderMap, body: RequestBody) -> Sent {
    let mut request = Request::new(body);
    *request.method_mut() = from.method;
    *request.uri_mut() = from.path;
    *request.headers_mut() = forwarded(headers);
    for name in from.remove {
        request.headers_mut().remove(name);
    }
    request.headers_mut().extend(from.set);
    let response = upstream.send(&from.origin, request).await?;
    let (mut head, mut rest) = Response::into_parts(response);
    let length = rest.size_hint().exact();
    strip_response(&mut head.headers);
    let mut response = StartedResponse {
        first: next_bytes(&mut rest).await?,
        head,
        rest,
        length,
    };
    if response.head.status.is_success() && is_event_stream(&response.head.headers) {
        response.read_opening().await?;
    } else if response.head.status == StatusCode::BAD_REQUEST && response.says(&["\"message\":\"503: "]) {
        // SGLang's `/v1/responses` turns every error into status 400.
        response.head.status = StatusCode::SERVICE_UNAVAILABLE;
    }
    Ok(response)
}

async fn next_bytes(body: &mut EngineBody) -> Result<Option<Bytes>, UpstreamError> {
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| UpstreamError::Broken(error_chain(&error)))?;
        if let Some(data) = frame.into_data().ok().filter(|data| !data.is_empty()) {
            return Ok(Some(data));
        }
    }
    Ok(None)
}
