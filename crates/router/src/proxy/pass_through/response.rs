//! Relays the other router's response without buffering, and takes the same measurements as for an engine. As with an
//! engine, a response that ends early ends with an error.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairn_index::WorkerOverlap;
use cairn_routing::{AttemptResult, ExchangeEnd};
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};

use super::sighting::is_of_a_model;
use crate::api::Endpoint;
use crate::fleet::other_routers::caller::Caller;
use crate::fleet::other_routers::{InFlight, OtherRouter};
use crate::headers::REQUEST_ID;
use crate::metrics::Reason;
use crate::output::fault::Fault;
use crate::output::reader::{Expected, ResponseReader};
use crate::output::sse::Stage;
use crate::pipeline::admit::Admitted;
use crate::pipeline::prepare::routing_request::RoutingRequest;
use crate::pipeline::prepare::{Parsed, RequestHead};
use crate::pipeline::track::finished::{Completion, RequestSummary};
use crate::pipeline::track::journal::Journal;
use crate::pipeline::track::{Exchange, Tracker};
use crate::proxy::relay::RelayError;
use crate::upstream::EngineBody;

/// The view is searched for a request's worker at this interval at first. The interval then doubles.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

/// A request that the other router has responded to.
pub(super) struct Passed<'a> {
    pub head: &'a RequestHead,
    /// `None` if Cairn can't read the request's body.
    pub parsed: Option<&'a Parsed>,
    /// `None` if Cairn would have rejected the request.
    pub read: Option<(Parsed, RoutingRequest, Vec<WorkerOverlap>)>,
    pub router: &'a Arc<OtherRouter>,
    /// The caller whom a model's output approves.
    pub caller: Option<Caller>,
    pub strip_usage: bool,
    /// Whether the client is a trainer, which wants aborted responses.
    pub is_training: bool,
}

/// The body of the other router's response. A drop before the end means that the client has disconnected.
pub(crate) struct PassedResponse {
    /// The first bytes for the client, if they were read before the head was sent.
    first: Bytes,
    /// `None` after the end.
    upstream: Option<EngineBody>,
    /// Bytes left to relay after `first`, if that is known.
    length: Option<u64>,
    /// Whether the client gets what the reader has left over, instead of the original bytes.
    is_filtered: bool,
    /// Whether an early end becomes an error.
    needs_whole: bool,
    /// The endpoint's label in metrics.
    endpoint: &'static str,
    reader: ResponseReader,
    tracker: Arc<Tracker>,
    journal: Journal,
    received: Instant,
    first_token: Option<Instant>,
    sequences: u32,
    /// `None` unless a recording waits for the request's worker.
    recorded: Option<Recorded>,
    /// `None` once the caller is approved.
    unapproved: Option<(Arc<OtherRouter>, Caller)>,
    /// `None` after the end.
    counted: Option<(Option<Admitted>, Option<InFlight>)>,
}

struct Recorded {
    request: RoutingRequest,
    /// Each worker's cached prefix of the request at arrival.
    before: Vec<WorkerOverlap>,
    /// The age of the request from which the view is searched again.
    next_look: Duration,
}

impl PassedResponse {
    pub(super) fn start(
        tracker: &Arc<Tracker>,
        exchange: &mut Exchange,
        passed: Passed<'_>,
        response: Response<EngineBody>,
    ) -> Response<Box<Self>> {
        let (mut head, upstream) = response.into_parts();
        let endpoint = passed.parsed.map(|parsed| parsed.endpoint).or(passed.head.endpoint);
        let label = endpoint.map_or("invocations", Endpoint::label);
        let routing = passed.read.as_ref().map(|(_, routing, _)| routing);
        let sequences = routing.map_or(1, RoutingRequest::sequences);
        let endpoint = endpoint.unwrap_or(Endpoint::Other);
        let generates = endpoint.api().generates;
        let is_readable = !head.headers.contains_key(header::CONTENT_ENCODING);
        let needs_whole = generates && is_readable && head.status.is_success() && !passed.is_training;
        let expected = Expected {
            endpoint,
            is_streamed: passed.parsed.is_some_and(|parsed| parsed.streamed),
            choices_min: routing.map_or(1, |routing| routing.prompts),
            choices: sequences,
            has_output: generates && routing.is_some_and(|routing| routing.max_tokens != Some(0)),
            strip_usage: passed.strip_usage,
            needs_whole,
            ..Expected::ANYTHING
        };

        let mut reader = ResponseReader::new(expected, head.status, &head.headers);
        reader.doubt_content_type(&head.headers);
        reader.allow_missing_done();
        let is_filtered = (passed.strip_usage || needs_whole) && reader.may_have_events();
        if is_filtered {
            head.headers.remove(header::CONTENT_LENGTH);
        }
        // The other router may repeat the id that it got, which isn't the client's.
        if head.headers.get(REQUEST_ID) == passed.head.headers.get(REQUEST_ID) {
            head.headers.remove(REQUEST_ID);
        }
        head.headers.entry(REQUEST_ID).or_insert(exchange.request_id.clone());
        let in_flight = routing.map(|routing| passed.router.count(&routing.pool.name, sequences));
        let recorded = passed.read.map(|(_, routing, before)| (routing, before));
        let mut body = Box::new(Self {
            length: if !is_filtered {
                upstream.size_hint().exact()
            } else {
                None
            },
            first: Bytes::new(),
            upstream: Some(upstream),
            is_filtered,
            needs_whole,
            endpoint: label,
            reader,
            tracker: Arc::clone(tracker),
            received: passed.head.received,
            first_token: None,
            sequences,
            recorded: exchange
                .journal
                .followed
                .as_ref()
                .and(recorded)
                .map(|(request, before)| Recorded {
                    request,
                    before,
                    next_look: Duration::ZERO,
                }),
            unapproved: passed.caller.map(|caller| (Arc::clone(passed.router), caller)),
            journal: std::mem::take(&mut exchange.journal),
            counted: Some((exchange.admitted.take(), in_flight)),
        });
        if body.length == Some(0) {
            body.end(ExchangeEnd::Complete);
        }
        Response::from_parts(head, body)
    }

    /// Reads the first bytes of a body with a known length, so that a short response that has failed gets the error's status.
    pub(super) async fn open(response: Response<Box<Self>>) -> Response<Box<Self>> {
        let (mut head, mut body) = response.into_parts();
        if body.needs_whole && body.length.is_some() {
            match body.frame().await {
                Some(Ok(frame)) => body.first = frame.into_data().unwrap_or_default(),
                Some(Err(_)) => {
                    let fault = body.reader.fault().cloned().unwrap_or_else(Fault::unfinished);
                    head.status = StatusCode::from_u16(fault.status).unwrap_or(StatusCode::BAD_GATEWAY);
                    head.headers.remove(header::CONTENT_LENGTH);
                    head.headers
                        .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
                    body.first = fault.body.unwrap_or_default();
                    body.length = Some(0);
                }
                None => {}
            }
        }
        body.tracker.count_response(body.endpoint, head.status);
        Response::from_parts(head, body)
    }

    /// Reads a chunk, and returns the bytes for the client.
    fn chunk(&mut self, data: Bytes) -> Bytes {
        let filtered = self.reader.push(data.clone());
        if let Some(id) = self.reader.take_id() {
            self.journal.response_id(id);
        }
        if self.reader.stage() == Stage::Output {
            self.note_first_token();
            self.approve();
            self.find_worker(false);
        }
        if let Some(trial) = &mut self.journal.trial {
            trial.streamed(self.reader.shown());
        }
        self.length = self.length.map(|left| left.saturating_sub(data.len() as u64));
        // The server doesn't poll a body again after the last byte of the announced length.
        if self.length == Some(0) {
            self.end(ExchangeEnd::Complete);
        }
        if self.is_filtered { filtered } else { data }
    }

    /// Looks for the worker until the KV events have arrived. At the end, the conversation's next turn may already be
    /// on another worker.
    fn find_worker(&mut self, is_last: bool) {
        let Some((recorded, followed)) = self.recorded.as_mut().zip(self.journal.followed.as_mut()) else {
            return;
        };
        let age = self.received.elapsed();
        if is_last || age >= recorded.next_look {
            recorded.next_look = age + LOOK_INTERVAL.max(self.first_token.map_or(Duration::ZERO, |at| at.elapsed()));
            if followed.find_worker(&recorded.request, &recorded.before, &self.tracker.view) {
                self.recorded = None;
            }
        }
    }

    fn approve(&mut self) {
        if let Some((router, caller)) = self.unapproved.take_if(|_| is_of_a_model(&self.reader)) {
            router.approvals.served(caller, self.received);
        }
    }

    fn note_first_token(&mut self) {
        if let (None, Some(at)) = (self.first_token, self.reader.first_token()) {
            self.first_token = Some(at);
            self.journal.first_token(at.duration_since(self.received));
        }
    }

    /// Returns the last bytes for the client. Only the first call counts.
    fn end(&mut self, end: ExchangeEnd) -> Bytes {
        self.upstream = None;
        let last = self.reader.end(end);
        if self.counted.take().is_some() {
            self.approve();
            self.record();
        }
        if self.is_filtered { last } else { Bytes::new() }
    }

    fn record(&mut self) {
        let observed = self.reader.observed();
        let shown = self.reader.shown();
        let status = self.reader.status();
        let (reason, has_failed) = self.reader.end_reason();
        self.tracker.metrics.responses_ended.inc(&Reason { reason });
        let counted = if observed.end == Some(ExchangeEnd::Complete) {
            observed.output_tokens
        } else {
            None
        };
        let streamed = shown.tokens.unwrap_or(shown.events);
        let cached_tokens = observed.cached_tokens.map(u64::from);
        let pooled_tokens = self.reader.pooled_tokens();
        let mut completion = None;
        if let Some(AttemptResult::Done { .. }) = observed.ending() {
            self.note_first_token();
            let longest = counted.map(|total| streamed.clamp(total.div_ceil(self.sequences), total));
            completion = Some(Completion {
                longest: longest.or((streamed > 0 || pooled_tokens.is_some()).then_some(streamed)),
                // Without the usage, TPOT is the time for each event.
                shows_tpot: true,
            });
        }
        self.find_worker(true);
        self.journal.end(RequestSummary {
            status: match observed.error {
                Some(error) if !observed.has_output => error,
                Some(_) | None => status.as_u16(),
            },
            error: (reason != "done").then_some(reason),
            failed: has_failed,
            unserved: (has_failed || !status.is_success()).then_some(status),
            completion,
            input_tokens: self.reader.input_tokens(),
            output_tokens: observed.output_tokens.map(u64::from),
            estimated_tokens: u64::from(streamed) * u64::from(self.sequences),
            cached_tokens,
            pooled_tokens,
            ..RequestSummary::default()
        });
    }
}

impl Body for PassedResponse {
    type Data = Bytes;
    type Error = RelayError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, RelayError>>> {
        let this = self.get_mut();
        if !this.first.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut this.first)))));
        }
        while let Some(upstream) = &mut this.upstream {
            let data = match ready!(Pin::new(upstream).poll_frame(cx)) {
                // Trailers aren't relayed.
                Some(Ok(frame)) => frame.into_data().map(|data| this.chunk(data)).unwrap_or_default(),
                None => this.end(ExchangeEnd::Complete),
                Some(Err(error)) => {
                    this.end(ExchangeEnd::Cut);
                    return Poll::Ready(Some(Err(RelayError(Some(error)))));
                }
            };
            if this.reader.is_unfinished() {
                return Poll::Ready(Some(Err(RelayError(None))));
            }
            if !data.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
        }
        Poll::Ready(None)
    }

    fn is_end_stream(&self) -> bool {
        self.upstream.is_none() && self.first.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        let length = self.length.map(|rest| rest + self.first.len() as u64);
        length.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

impl Drop for PassedResponse {
    fn drop(&mut self) {
        self.end(ExchangeEnd::ClientGone);
    }
}
