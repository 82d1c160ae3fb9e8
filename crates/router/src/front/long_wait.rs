//! Keeps the connection of a streamed request open from its arrival to its first output: in the queue, during a long prefill, and
//! between attempts. Load balancers end silent connections, most after 60 s. So the client gets status 200 and comments, and then
//! the engine's events or an error event.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::Response;
use http_body_util::BodyDataStream;
use hyper::body::Body;
use tracing::Instrument;

use crate::body::Endpoint;
use crate::config::Config;
use crate::error::ApiError;
use crate::front::response::{Events, ResponseBody};
use crate::pipeline::queue::claim::timeout_of;
use crate::pipeline::track::Exchange;
use crate::pipeline::track::error_event::error_event;
use crate::pipeline::track::sse::StreamFormat;
use crate::pipeline::waiting_room::Entered;
use crate::proxy::Proxy;
use crate::proxy::relay::Relay;
use crate::runtime::timers::CoarseTimers;

/// Time after which the response begins, and between two comments. Until then, errors have their own status.
const SILENCE_MAX: Duration = Duration::from_secs(20);
const COMMENT: Bytes = Bytes::from_static(b": waiting\n\n");
/// Most bytes of an engine's error that are passed on. Its message may quote the whole request.
const ERROR_BYTES_MAX: usize = 1 << 20;

type Served = Result<Response<Box<Relay>>, ApiError>;
type Serving = Pin<Box<dyn Future<Output = Served> + Send>>;

/// How the response to a streamed request begins.
pub(crate) enum Begun {
    /// An engine has responded in time.
    Response(Response<ResponseBody>),
    /// The request has failed in time. The error is counted already.
    Failed(ApiError),
    /// The client needs a sign of life: status 200 with this body.
    Comments(Events),
}

/// Whether a request's connection could be ended for its silence. Other requests keep the status of their errors.
pub(crate) fn needs_comments(entered: &Entered, config: &Config) -> bool {
    let timeout = match entered {
        Entered::Chosen(request, _) if request.parsed.streamed => timeout_of(&request.head.headers),
        Entered::Waiting(waiting) if waiting.is_streamed => waiting.timeout,
        Entered::Chosen(..) | Entered::Waiting(_) => return false,
    };
    let silence = Duration::from_millis(config.queue.max_silent_wait_ms);
    // A shorter wait is the setting for clients that can't read comments.
    let is_long = Duration::from_millis(config.queue.max_wait_ms) >= SILENCE_MAX;
    is_long && timeout.is_none_or(|timeout| timeout > silence)
}

/// Serves a request that was `received` at the endpoint `at`, until its response has to begin.
pub(crate) async fn begin(
    proxy: &Arc<Proxy>,
    entered: Box<Entered>,
    (received, at): (Instant, Option<Endpoint>),
    exchange: Exchange,
    span: tracing::Span,
) -> Begun {
    let timers = &proxy.tracker.timers;
    let format = StreamFormat::of(match &*entered {
        Entered::Chosen(request, _) => request.parsed.endpoint,
        Entered::Waiting(waiting) => waiting.endpoint,
    });
    let mut serving: Serving = Box::pin(serve(proxy.clone(), entered, at, exchange).instrument(span));
    match within(&mut serving, timers, SILENCE_MAX.saturating_sub(received.elapsed())).await {
        Some(Ok(response)) => {
            Begun::Response(response.map(
                |relay| match relay.tracked.has_events() && !relay.tracked.has_output() {
                    true => ResponseBody::Waiting(until_output(relay, timers.clone())),
                    false => ResponseBody::Relay(relay),
                },
            ))
        }
        Some(Err(error)) => Begun::Failed(error),
        None => Begun::Comments(until_response(serving, format, timers.clone())),
    }
}

async fn serve(proxy: Arc<Proxy>, entered: Box<Entered>, at: Option<Endpoint>, mut exchange: Exchange) -> Served {
    let turn = match *entered {
        Entered::Chosen(request, chosen) => Ok((request, chosen)),
        Entered::Waiting(waiting) => Box::pin(proxy.waiting_room.wait(waiting, &mut exchange)).await,
    };
    let served = match turn {
        Ok((mut request, chosen)) => proxy.serve(&mut request, chosen, None, &mut exchange).await,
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

/// Comments until an engine responds, and then its events.
fn until_response(serving: Serving, format: StreamFormat, timers: Arc<CoarseTimers>) -> Events {
    let parts = stream::unfold(Some((serving, timers)), move |state| async move {
        let (mut serving, timers) = state?;
        Some(match within(&mut serving, &timers, SILENCE_MAX).await {
            Some(served) => (events_of(served, format, timers).await, None),
            None => (once(COMMENT), Some((serving, timers))),
        })
    });
    Box::pin(once(COMMENT).chain(parts.flatten()))
}

/// A result for a client that has status 200 already.
async fn events_of(served: Served, format: StreamFormat, timers: Arc<CoarseTimers>) -> Events {
    let (status, body) = match served {
        Ok(response) if response.body().tracked.has_events() => return until_output(response.into_body(), timers),
        Ok(response) => (response.status(), start_of(*response.into_body()).await),
        Err(error) if error.status.is_success() => return once(error.message.into()),
        Err(error) => (error.status, error.json().into()),
    };
    once(error_event(format, 0, status, &body))
}

/// An engine's events, with comments between them until the first output. Engines announce some responses before the prefill.
fn until_output(mut relay: Box<Relay>, timers: Arc<CoarseTimers>) -> Events {
    let (mut timer, mut is_between_events) = (timers.start(SILENCE_MAX), true);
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
        timer = timers.start(SILENCE_MAX);
        Poll::Ready(Some(Ok(COMMENT)))
    }))
}

/// The first [`ERROR_BYTES_MAX`] bytes of an engine's response that is no stream.
async fn start_of(body: Relay) -> Vec<u8> {
    let (mut frames, mut start) = (BodyDataStream::new(body), Vec::new());
    while start.len() < ERROR_BYTES_MAX
        && let Some(Ok(frame)) = frames.next().await
    {
        start.extend_from_slice(&frame);
    }
    start.truncate(ERROR_BYTES_MAX);
    start
}

fn once(bytes: Bytes) -> Events {
    Box::pin(stream::iter([Ok(bytes)]))
}
