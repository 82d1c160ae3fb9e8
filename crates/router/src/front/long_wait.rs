//! Keeps the connection of a streamed request open while it waits long in the queue. Load balancers end silent connections,
//! most after 60 s. So the client gets status 200 and comments, and then the engine's events or an error event.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use http_body_util::BodyDataStream;
use tracing::Instrument;

use crate::config::Config;
use crate::pipeline::track::Exchange;
use crate::pipeline::track::error_event::error_event;
use crate::pipeline::track::sse::StreamFormat;
use crate::pipeline::waiting_room::Waiting;
use crate::proxy::Proxy;
use crate::proxy::relay::{Relay, RelayError};

/// Time after which the response begins, and between two comments. Until then, errors have their own status.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(20);
const COMMENT: Bytes = Bytes::from_static(b": waiting\n\n");
/// Most bytes of an engine's error that are passed on. Its message may quote the whole request.
const ERROR_BYTES_MAX: usize = 1 << 20;

/// The body of such a response.
pub(crate) type Events = Pin<Box<dyn Stream<Item = Result<Bytes, RelayError>> + Send>>;

/// Whether a request could wait for so long that its connection is ended. Other requests keep the status of their errors.
pub(crate) fn needs_comments(waiting: &Waiting, config: &Config) -> bool {
    let silence = Duration::from_millis(config.queue.max_silent_wait_ms);
    // A shorter wait is the setting for clients that can't read comments.
    let is_long = Duration::from_millis(config.queue.max_wait_ms) >= SILENCE_MAX;
    waiting.is_streamed && is_long && waiting.timeout.is_none_or(|timeout| timeout > silence)
}

/// Serves a request that still waits.
pub(crate) fn events(proxy: Arc<Proxy>, waiting: Box<Waiting>, exchange: Exchange, span: tracing::Span) -> Events {
    let serving = Box::pin(serve(proxy, waiting, exchange).instrument(span));
    let next = async |serving: Option<Pin<Box<_>>>| -> Option<(Events, _)> {
        let mut serving = serving?;
        Some(match tokio::time::timeout(SILENCE_MAX, &mut serving).await {
            Ok(events) => (events, None),
            Err(_) => (once(COMMENT), Some(serving)),
        })
    };
    Box::pin(once(COMMENT).chain(stream::unfold(Some(serving), next).flatten()))
}

async fn serve(proxy: Arc<Proxy>, waiting: Box<Waiting>, mut exchange: Exchange) -> Events {
    let endpoint = waiting.endpoint;
    let served = match proxy.waiting_room.wait(waiting, &mut exchange).await {
        Ok((mut request, chosen)) => proxy.serve(&mut request, chosen, None, &mut exchange).await,
        Err(error) => Err(error),
    };
    let (status, body) = match served {
        Ok(response) if response.body().tracked.has_events() => {
            return Box::pin(BodyDataStream::new(*response.into_body()));
        }
        Ok(response) => (response.status(), start_of(*response.into_body()).await),
        Err(error) => {
            proxy.tracker.reject(&mut exchange, Some(endpoint), &error);
            if error.status.is_success() {
                return once(error.message.into());
            }
            (error.status, error.json().into())
        }
    };
    once(error_event(StreamFormat::of(endpoint), 0, status, &body))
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
