//! Keeps the connection of a streamed request open from its arrival to its first output: in the queue, during a long prefill, and
//! between attempts. Load balancers end silent connections, most after 60 s. So the client gets status 200 and keep-alive lines,
//! and then the engine's events or an error event. SDKs retry only by status, so the keep-alive begins as late as possible.
//!
//! A request without a stream gets the same lines before its JSON, but only if the working set holds it. An error then breaks the
//! connection, because SDKs take any JSON after status 200 for a success. An SDK's retry isn't held that long, and so gets the error.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairn_routing::WaitReason;
use futures::{StreamExt, stream};
use http::{Response, header};
use http_body_util::BodyDataStream;
use hyper::body::Body;
use tracing::Instrument;

use crate::api::{Endpoint, StreamFormat};
use crate::config::QueueConfig;
use crate::error::ApiError;
use crate::output::error_event::error_event;
use crate::pipeline::queue::claim::timeout_of;
use crate::pipeline::track::Exchange;
use crate::pipeline::waiting_room::Entered;
use crate::pipeline::waiting_room::register::SeatId;
use crate::proxy::Proxy;
use crate::proxy::relay::{Relay, RelayError};
use crate::proxy::response::{self, Parts, ResponseBody};
use crate::runtime::timers::CoarseTimers;

/// Longest time between two keep-alive lines.
const INTERVAL_MAX: Duration = Duration::from_secs(20);
/// Least time for a response after the body has arrived, so that an error keeps its status after a slow upload. The connection
/// wasn't silent during the upload.
const STATUS_WAIT_MIN: Duration = Duration::from_secs(5);
/// Time between two checks whether the working set has begun to hold a request that waits in silence.
const HOLD_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A line with one space. The SSE standard ignores it as an unknown field. JSON and simpler readers skip it as whitespace.
///
/// An SSE comment breaks common readers. With a blank line after it, OpenAI's Go SDK up to 3.42 parses an empty event as JSON.
/// Without one, vLLM's benchmark drops the next event. SGLang's benchmark parses either form as JSON.
const KEEP_ALIVE: Bytes = Bytes::from_static(b" \n");
/// Most bytes of an engine's error that are passed on. The message may quote the whole request.
const ERROR_BYTES_MAX: usize = 1 << 20;

type Served = Result<Response<Box<Relay>>, ApiError>;
type Serving = Pin<Box<dyn Future<Output = Served> + Send>>;

/// Times the keep-alive lines of one response.
struct Pace {
    timers: Arc<CoarseTimers>,
    interval: Duration,
}

/// What follows the keep-alive lines.
#[derive(Clone, Copy)]
enum Content {
    Events(StreamFormat),
    Json,
}

/// How a response begins.
pub(crate) enum Begun {
    /// An engine has responded in time.
    Response(Response<ResponseBody>),
    /// The request has failed in time. The error is counted already.
    Failed(ApiError),
    /// The client needs a sign of life: this response has status 200, whatever follows.
    KeepAlive(Response<ResponseBody>),
}

/// Whether a request's connection could be ended for its silence. Other requests keep the status of their errors.
pub(crate) fn needs_keep_alive(entered: &Entered, queue: &QueueConfig) -> bool {
    let silence = Duration::from_millis(queue.max_silent_wait_ms);
    let timeout = match entered {
        Entered::Chosen(request, _) if request.parsed.streamed => timeout_of(&request.head.headers),
        Entered::Waiting(waiting) if waiting.is_streamed => waiting.timeout,
        Entered::Waiting(waiting) => return waiting.longest_hold() > silence,
        Entered::Chosen(..) => return false,
    };
    queue.keep_alive_after().is_some() && timeout.is_none_or(|timeout| timeout > silence)
}

/// Serves a request that was `received` at the endpoint `at`, until its response has to begin.
pub(crate) async fn begin(
    proxy: &Arc<Proxy>,
    (entered, queue): (Box<Entered>, &QueueConfig),
    (received, at): (Instant, Option<Endpoint>),
    exchange: Exchange,
    span: tracing::Span,
) -> Begun {
    let after = queue.keep_alive_after();
    let after = after.expect("only requests with a keep-alive come here");
    let pace = Pace {
        timers: proxy.tracker.timers.clone(),
        interval: after.min(INTERVAL_MAX),
    };
    let events = |endpoint: Endpoint| (Content::Events(endpoint.api().stream), None);
    let (content, seat) = match &*entered {
        Entered::Chosen(request, _) => events(request.parsed.endpoint),
        Entered::Waiting(waiting) if waiting.is_streamed => events(waiting.endpoint),
        Entered::Waiting(waiting) => (Content::Json, Some(waiting.seat())),
    };
    let mut serving: Serving = Box::pin(serve(proxy.clone(), entered, at, exchange).instrument(span));
    let served = if let Some(seat) = seat {
        unless_held(&mut serving, proxy, queue, seat).await
    } else {
        let rest = after.saturating_sub(received.elapsed());
        within(&mut serving, &pace.timers, rest.max(STATUS_WAIT_MIN.min(after / 2))).await
    };
    match served {
        Some(Ok(response)) => {
            Begun::Response(response.map(
                |relay| match relay.tracked.has_events() && !relay.tracked.has_output() {
                    true => ResponseBody::Waiting(until_output(relay, after, pace)),
                    false => ResponseBody::Relay(relay),
                },
            ))
        }
        Some(Err(error)) => Begun::Failed(error),
        None => {
            let content_type = match content {
                Content::Events(_) => "text/event-stream; charset=utf-8",
                Content::Json => "application/json",
            };
            Begun::KeepAlive(response::kept_alive(
                content_type,
                until_response(serving, content, pace),
            ))
        }
    }
}

async fn serve(proxy: Arc<Proxy>, entered: Box<Entered>, at: Option<Endpoint>, mut exchange: Exchange) -> Served {
    let turn = match *entered {
        Entered::Chosen(request, chosen) => Ok((request, chosen)),
        Entered::Waiting(waiting) => Box::pin(proxy.waiting_room.wait(waiting, &mut exchange)).await,
    };
    let served = match turn {
        Ok((mut request, chosen)) => Box::pin(proxy.serve(&mut request, chosen, None, &mut exchange)).await,
        Err(error) => Err(error),
    };
    served.inspect_err(|error| proxy.tracker.reject(&mut exchange, at, error))
}

/// `None` if the request is still being served after `time`.
async fn within(serving: &mut Serving, timers: &CoarseTimers, time: Duration) -> Option<Served> {
    let timer = timers.start(time);
    poll_fn(|cx| match serving.as_mut().poll(cx) {
        Poll::Ready(served) => Poll::Ready(Some(served)),
        Poll::Pending => timer.poll(cx).map(|()| None),
    })
    .await
}

/// `None` if the working set holds the request after the longest silent wait.
async fn unless_held(serving: &mut Serving, proxy: &Proxy, queue: &QueueConfig, seat: SeatId) -> Option<Served> {
    let mut time = Duration::from_millis(queue.max_silent_wait_ms);
    loop {
        if let Some(served) = within(serving, &proxy.tracker.timers, time).await {
            return Some(served);
        }
        match proxy.waiting_room.wait_reason(seat) {
            Some(WaitReason::WorkingSet) => return None,
            Some(WaitReason::Busy | WaitReason::NoEngine) => time = HOLD_CHECK_INTERVAL,
            None => return Some(serving.await),
        }
    }
}

/// Keep-alive lines until an engine responds, and then its response.
fn until_response(serving: Serving, content: Content, pace: Pace) -> Parts {
    let parts = stream::unfold(Some((serving, pace)), move |state| async move {
        let (mut serving, pace) = state?;
        Some(match within(&mut serving, &pace.timers, pace.interval).await {
            Some(served) => match content {
                Content::Events(format) => (events_of(served, format, pace).await, None),
                Content::Json => (json_of(served).await, None),
            },
            None => (once(KEEP_ALIVE), Some((serving, pace))),
        })
    });
    Box::pin(once(KEEP_ALIVE).chain(parts.flatten()))
}

/// A result for a client that has status 200 already, and expects JSON.
async fn json_of(served: Served) -> Parts {
    match served {
        Ok(response) if !response.status().is_success() => {
            // The request is recorded with the engine's error only if that was read.
            start_of(*response.into_body()).await;
        }
        Ok(response) if is_json(&response) => return Box::pin(BodyDataStream::new(response.into_body())),
        Ok(mut response) => response.body_mut().tracked.withhold(),
        Err(error) if error.status.is_success() => return once(error.message.into()),
        Err(_) => {}
    }
    Box::pin(stream::iter([Err(RelayError::default())]))
}

/// Whether a response means the same after whitespace, and without its headers.
fn is_json(response: &Response<Box<Relay>>) -> bool {
    let relay = response.body();
    let encoding = response.headers().get(header::CONTENT_ENCODING);
    let begins_well = match relay.first.trim_ascii_start().first() {
        Some(first) => matches!(first, b'{' | b'['),
        None => relay.upstream.is_some(),
    };
    begins_well && !relay.tracked.has_events() && encoding.is_none_or(|encoding| encoding == "identity")
}

/// A result for a client that has status 200 already, and expects events.
async fn events_of(served: Served, format: StreamFormat, pace: Pace) -> Parts {
    let (status, body) = match served {
        Ok(response) if response.body().tracked.has_events() => {
            return until_output(response.into_body(), pace.interval, pace);
        }
        Ok(response) => (response.status(), start_of(*response.into_body()).await),
        Err(error) if error.status.is_success() => return once(error.message.into()),
        Err(error) => (error.status, error.json().into()),
    };
    once(error_event(format, 0, status, &body))
}

/// An engine's events, with keep-alive lines between them from `after` until the first output. Engines announce some responses
/// before the prefill.
fn until_output(mut relay: Box<Relay>, after: Duration, pace: Pace) -> Parts {
    let mut timer = pace.timers.start(after);
    let mut is_between_events = true;
    Box::pin(stream::poll_fn(move |cx| {
        if let Poll::Ready(frame) = Pin::new(&mut *relay).poll_frame(cx) {
            let next = frame.map(|frame| frame.map(|frame| frame.into_data().unwrap_or_default()));
            if let Some(Ok(bytes)) = &next {
                // A very long event is relayed in parts.
                is_between_events = bytes.ends_with(b"\n\n") || bytes.ends_with(b"\r\n\r\n");
            }
            return Poll::Ready(next);
        }
        if relay.tracked.has_output() || !is_between_events {
            return Poll::Pending;
        }
        ready!(timer.poll(cx));
        timer = pace.timers.start(pace.interval);
        Poll::Ready(Some(Ok(KEEP_ALIVE)))
    }))
}

/// The first [`ERROR_BYTES_MAX`] bytes of an engine's response that is no stream.
async fn start_of(body: Relay) -> Vec<u8> {
    let mut frames = BodyDataStream::new(body);
    let mut start = Vec::new();
    while start.len() < ERROR_BYTES_MAX
        && let Some(Ok(frame)) = frames.next().await
    {
        start.extend_from_slice(&frame);
    }
    start.truncate(ERROR_BYTES_MAX);
    start
}

fn once(bytes: Bytes) -> Parts {
    Box::pin(stream::iter([Ok(bytes)]))
}
