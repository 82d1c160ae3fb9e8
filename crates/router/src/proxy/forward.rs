//! Sends a request to an engine and waits for the first bytes of the response. The relay handles the rest.

use std::time::Duration;

use bytes::Bytes;
use cairn_index::WorkerId;
use cairn_routing::{AttemptResult, ExchangeEnd, Failure};
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Body;
use tokio::time::Instant;

use crate::error::ApiError;
use crate::fleet::engine_request::EngineRequest;
use crate::fleet::pool::Worker;
use crate::headers::{forwarded, strip_response};
use crate::output::reader::{Expected, ResponseReader};
use crate::output::sse::{Pieces, Stage, TOKEN_FOLLOWS_WITHIN};
use crate::pipeline::choose::reservation::Reservation;
use crate::pipeline::track::decode_span::DecodeSpan;
use crate::proxy::upload::Upload;
use crate::upstream::{EngineBody, FrameFilter, RequestBody, Upstream, UpstreamError, error_chain};

/// Announcements and comments are held back for this time. Later, the client needs the events as a keep-alive.
const HELD_FOR: Duration = Duration::from_secs(5);
/// While the worker shows no progress, the events are held for up to this multiple of `HELD_FOR`, so that the request
/// can still move.
const HELD_ROUNDS_MAX: u32 = 4;
const HELD_BYTES_MAX: usize = 1 << 20;

/// The result of a request to an engine.
pub(crate) type Sent = Result<StartedResponse, UpstreamError>;

/// The result of an attempt.
pub(crate) struct Outcome {
    /// The worker that responded or failed.
    pub worker: WorkerId,
    /// The engine's response, or the error.
    pub sent: Sent,
    /// `None` unless `worker` has the decode half of a disaggregated request.
    pub decode_span: Option<Box<DecodeSpan>>,
}

/// The outcome of a request to `worker`.
pub(crate) fn outcome(worker: &Worker, sent: Sent) -> Outcome {
    Outcome {
        worker: worker.id,
        sent,
        decode_span: None,
    }
}

/// How an attempt ends, if the start of the response shows that.
pub(crate) fn ending_of(sent: &Sent) -> Option<AttemptResult> {
    match sent {
        Ok(response) => response.reader.observed().ending(),
        Err(error) => error.observed().ending(),
    }
}

/// The status of a response, or why there is none.
pub(crate) fn status_of(sent: &Sent) -> Result<u16, Failure> {
    match sent {
        Ok(response) => Ok(response.head.status.as_u16()),
        Err(_) => Err(ending_of(sent)
            .and_then(AttemptResult::failure)
            .unwrap_or(Failure::Broken)),
    }
}

/// Whether an engine took a request on and then failed, as opposed to rejecting the request or not being reached.
pub(crate) fn has_broken(sent: &Sent) -> bool {
    let failure = ending_of(sent).and_then(AttemptResult::failure);
    matches!(failure, Some(Failure::Broken | Failure::Errored | Failure::Empty))
}

/// Whom an engine's response is for.
#[derive(Clone, Copy)]
pub(crate) struct Recipient<'a> {
    /// The client's headers, which the request edits.
    pub headers: &'a HeaderMap,
    pub expected: Expected,
    pub reservation: Option<&'a Reservation>,
    /// Whether the stream's token ids are recorded and removed.
    pub records: bool,
}

impl<'a> Recipient<'a> {
    /// For a request that is no attempt.
    pub(crate) fn router(headers: &'a HeaderMap) -> Self {
        Self {
            headers,
            expected: Expected::ANYTHING,
            reservation: None,
            records: false,
        }
    }
}

/// A response whose first bytes have arrived.
pub(crate) struct StartedResponse {
    /// Status and headers, without the headers that apply to the engine's connection only.
    pub head: http::response::Parts,
    /// Has read the first bytes.
    pub reader: ResponseReader,
    /// The first bytes for the client.
    pub first: Bytes,
    /// The rest of the body; `None` after the end.
    pub rest: Option<EngineBody>,
    /// Length of the whole body in bytes, if announced by the engine; `None` for a stream of events.
    pub length: Option<u64>,
}

impl StartedResponse {
    /// The whole body. Fails if more than `max` bytes follow the first bytes.
    pub(crate) async fn read_all(self, max: usize) -> Result<Bytes, UpstreamError> {
        let mut all = Pieces::default();
        all.add(self.first);
        if let Some(rest) = self.rest {
            let rest = Limited::new(rest, max).collect().await;
            all.add(
                rest.map_err(|error| UpstreamError::Broken(error_chain(&*error)))?
                    .to_bytes(),
            );
        }
        Ok(all.into())
    }

    /// A response of which only the head has arrived.
    fn new(response: Response<EngineBody>, to: Recipient<'_>, filter: Option<FrameFilter>) -> Self {
        let (mut head, mut rest) = response.into_parts();
        rest.filter = filter;
        let mut reader = ResponseReader::new(to.expected, head.status, &head.headers);
        reader.doubt_content_type(&head.headers);
        if reader.may_have_events() {
            reader.recorder = to.records.then(Box::default);
            head.headers.remove(header::CONTENT_LENGTH);
        }
        Self {
            length: if !reader.may_have_events() {
                rest.size_hint().exact()
            } else {
                None
            },
            head,
            reader,
            first: Bytes::new(),
            rest: Some(rest),
        }
    }

    /// Waits for the first bytes of a response from [`begin`].
    pub(crate) async fn open(
        &mut self,
        expected: Expected,
        reservation: Option<&Reservation>,
    ) -> Result<(), UpstreamError> {
        let is_type_doubted = self.reader.may_have_events() && !self.reader.has_events();
        self.read_opening(reservation).await?;
        if is_type_doubted {
            self.correct_content_type();
        }
        self.take_error_as_status(expected);
        Ok(())
    }

    /// Ends a [doubt](ResponseReader::is_in_doubt) about the first bytes.
    pub(crate) fn settle(&mut self, is_aborted: bool) {
        self.first = self.reader.settle(std::mem::take(&mut self.first), is_aborted);
        self.take_error_as_status(self.reader.expected());
    }

    /// Reads the first bytes. Holds a stream back until the first output, so that the request can still be retried.
    async fn read_opening(&mut self, reservation: Option<&Reservation>) -> Result<(), UpstreamError> {
        let mut held = Pieces::default();
        let mut deadline = None;
        let mut rounds = 1;
        while let Some(rest) = &mut self.rest {
            let next = match deadline {
                None => Ok(next_bytes(rest).await),
                // Boxed, so that this rare path doesn't enlarge every request's future.
                Some(deadline) => Box::pin(tokio::time::timeout_at(deadline, next_bytes(rest))).await,
            };
            let stage = self.reader.stage();
            let Ok(data) = next else {
                rounds += 1;
                if stage > Stage::Waiting
                    || rounds > HELD_ROUNDS_MAX
                    || !reservation.is_some_and(Reservation::is_silent)
                {
                    break;
                }
                deadline = Some(Instant::now() + HELD_FOR);
                continue;
            };
            let data = data?;
            let has_ended = data.as_ref().is_none_or(|data| Some(data.len() as u64) == self.length);
            held.add(data.map(|data| self.reader.push(data)).unwrap_or_default());
            if has_ended {
                held.add(self.reader.end(ExchangeEnd::Complete));
                self.rest = None;
            }
            let is_decided = || self.reader.stage() == Stage::Output || self.reader.observed().ending().is_some();
            if !self.reader.has_events() || held.len() >= HELD_BYTES_MAX || is_decided() {
                break;
            }
            if self.reader.stage() > stage {
                deadline = Some(Instant::now() + TOKEN_FOLLOWS_WITHIN);
            }
            deadline.get_or_insert_with(|| Instant::now() + HELD_FOR);
        }
        self.first = held.into();
        Ok(())
    }

    /// Names the type that the first bytes have shown. Clients and gateways then treat the response as what it is.
    fn correct_content_type(&mut self) {
        let content_type = match self.reader.has_events() {
            true => "text/event-stream; charset=utf-8",
            false if self.first.trim_ascii_start().starts_with(b"{") => "application/json",
            false => return,
        };
        let headers = &mut self.head.headers;
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    }

    /// Makes a stream that begins with an error, or an unfinished response, a response with that error's status.
    fn take_error_as_status(&mut self, expected: Expected) {
        let begins_stream = self.reader.has_events() && self.reader.stage() < Stage::Output;
        if !begins_stream && !self.reader.is_unfinished() {
            return;
        }
        let fault = self.reader.fault();
        let Some((status, body)) = fault.and_then(|fault| Some((fault.status, fault.body.clone()?))) else {
            return;
        };
        let head = &mut self.head;
        head.status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
        head.headers.remove(header::CONTENT_LENGTH);
        head.headers
            .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        self.reader = ResponseReader::new(expected, head.status, &head.headers);
        (self.length, self.rest) = (Some(body.len() as u64), None);
        self.first = self.reader.push(body);
        self.reader.end(ExchangeEnd::Complete);
    }
}

/// Sends a request and waits for the first bytes of the response body. Dropping the future cancels the request at the engine.
pub(crate) async fn send(upstream: &Upstream, mut request: EngineRequest, to: Recipient<'_>) -> Sent {
    let body = RequestBody::Whole(Full::new(std::mem::take(&mut request.body)));
    exchange(upstream, request, to, body).await
}

/// Like [`send`], but ends with the response's head: [`StartedResponse::open`] must follow. The body passes through
/// `filter`. The future borrows nothing, so it can outlive the client's request.
pub(crate) fn begin(
    upstream: &Upstream,
    mut request: EngineRequest,
    to: Recipient<'_>,
    filter: FrameFilter,
) -> BoxFuture<'static, Sent> {
    let upstream = upstream.clone();
    let headers = to.headers.clone();
    let Recipient { expected, records, .. } = to;
    Box::pin(async move {
        let body = RequestBody::Whole(Full::new(std::mem::take(&mut request.body)));
        let response = send_head(&upstream, request, &headers, body).await?;
        let to = Recipient {
            expected,
            records,
            ..Recipient::router(&headers)
        };
        Ok(StartedResponse::new(response, to, Some(filter)))
    })
}

/// Like [`send`], with `upload` as the body instead of the request's own. The outer error ends the request.
pub(crate) async fn send_upload(
    upstream: &Upstream,
    request: EngineRequest,
    to: Recipient<'_>,
    upload: &mut Upload<'_>,
) -> Result<Sent, ApiError> {
    let (body, feed) = upload.body();
    let reservation = to.reservation;
    if let Some(reservation) = reservation {
        reservation.upload_started();
    }
    let sending = exchange(upstream, request, to, RequestBody::Upload(body));
    let on_end = || reservation.into_iter().for_each(Reservation::upload_ended);
    upload.pass_on("the engine", feed, sending, on_end).await
}

/// Sends a request with the client's `headers` and this `body`, and waits only for the head of the response.
pub(super) async fn send_head(
    upstream: &Upstream,
    from: EngineRequest,
    headers: &HeaderMap,
    body: RequestBody,
) -> Result<Response<EngineBody>, UpstreamError> {
    let mut request = Request::new(body);
    *request.method_mut() = from.method;
    *request.uri_mut() = from.path;
    *request.headers_mut() = forwarded(headers);
    for name in from.remove {
        request.headers_mut().remove(name);
    }
    request.headers_mut().extend(from.set);
    let mut response = upstream.send(&from.origin, request).await?;
    strip_response(response.headers_mut());
    Ok(response)
}

async fn exchange(upstream: &Upstream, from: EngineRequest, to: Recipient<'_>, body: RequestBody) -> Sent {
    let mut response = StartedResponse::new(send_head(upstream, from, to.headers, body).await?, to, None);
    response.open(to.expected, to.reservation).await?;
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
