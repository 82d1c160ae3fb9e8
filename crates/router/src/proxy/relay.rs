//! Relays an engine's response body to the client.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use cairn_routing::{BodyEnd, WATCH_INTERVAL};
use hyper::body::{Body, Frame, SizeHint};

use crate::pipeline::track::response::TrackedResponse;
use crate::proxy::upstream::{EngineBody, EngineBodyError};

/// A response that isn't an event stream ended early. The router closes the client's connection, so that the client
/// notices.
#[derive(Debug, thiserror::Error)]
#[error("the engine's response ended early")]
pub(crate) struct RelayError(#[source] Option<EngineBodyError>);

/// A response body that is being relayed.
pub(crate) struct Relay {
    /// The frame that was already received.
    pub first: Option<Bytes>,
    /// The rest; `None` after the end.
    pub upstream: Option<EngineBody>,
    /// Bytes left to relay, if the engine sent a content length and nothing is removed.
    pub length: Option<u64>,
    /// Reads all frames.
    pub tracked: TrackedResponse,
    /// Time of the next look at the engine's progress; `None` until the engine has been awaited.
    pub watch: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl Relay {
    /// Ready if the rest of the response won't come.
    fn poll_given_up(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let interval = Duration::from_micros(WATCH_INTERVAL.0);
        let watch = self.watch.get_or_insert_with(|| Box::pin(tokio::time::sleep(interval)));
        while watch.as_mut().poll(cx).is_ready() {
            if self.tracked.is_given_up() {
                return Poll::Ready(());
            }
            watch.as_mut().reset(tokio::time::Instant::now() + interval);
        }
        Poll::Pending
    }

    fn end(&mut self, end: BodyEnd) -> Bytes {
        self.upstream = None;
        self.tracked.end(end)
    }
}

impl Body for Relay {
    type Data = Bytes;
    type Error = RelayError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, RelayError>>> {
        let this = self.get_mut();
        while let Some(upstream) = &mut this.upstream {
            let next = match this.first.take() {
                Some(first) => Some(Ok(Frame::data(first))),
                None => match Pin::new(upstream).poll_frame(cx) {
                    Poll::Ready(frame) => frame.map(|frame| frame.map_err(Some)),
                    Poll::Pending => {
                        ready!(this.poll_given_up(cx));
                        Some(Err(None))
                    }
                },
            };
            let data = match next.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => this.tracked.chunk(data),
                Some(Ok(Err(_trailers))) => continue,
                None => this.end(BodyEnd::Complete),
                Some(Err(_)) if this.tracked.has_events() => this.end(BodyEnd::Broken),
                Some(Err(error)) => {
                    this.end(BodyEnd::Broken);
                    return Poll::Ready(Some(Err(RelayError(error))));
                }
            };
            if !data.is_empty() {
                this.length = this.length.map(|left| left.saturating_sub(data.len() as u64));
                // A response with a known length ends with its last byte: the server doesn't poll the body again.
                if this.length == Some(0) {
                    this.end(BodyEnd::Complete);
                }
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
        }
        Poll::Ready(None)
    }

    fn is_end_stream(&self) -> bool {
        self.upstream.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.length.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
