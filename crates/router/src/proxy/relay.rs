//! Relays an engine's response body to the client.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use cairn_routing::ExchangeEnd;
use hyper::body::{Body, Frame, SizeHint};

use crate::fleet::hidden_aborts::AbortCheck;
use crate::output::model_name::ModelName;
use crate::pipeline::track::response::TrackedResponse;
use crate::proxy::continuation::{Continuation, Stream};
use crate::upstream::{EngineBody, EngineBodyError};

/// A response that isn't an event stream ended early, or has failed after its keep-alive. The router closes the client's
/// connection, or resets its HTTP/2 stream, so that the client notices.
#[derive(Debug, Default, thiserror::Error)]
#[error("the engine's response ended early")]
pub(crate) struct RelayError(#[source] pub(super) Option<EngineBodyError>);

/// A response body that is being relayed.
pub(crate) struct Relay {
    /// Bytes that `tracked` has read: the first ones, or those of a doubtful end.
    pub first: Bytes,
    /// The rest; `None` after the end.
    pub upstream: Option<EngineBody>,
    /// Bytes left to relay, if the engine sent a content length and nothing is removed.
    pub length: Option<u64>,
    /// Reads all frames.
    pub tracked: TrackedResponse,
    /// `None` unless another engine may continue the stream, or does.
    pub continuation: Option<Continuation>,
    /// `None` unless the response's end may hide an abort.
    pub abort_check: Option<Box<AbortCheck>>,
    /// `None` unless the client has requested an alias.
    pub alias: Option<ModelName>,
}

impl Relay {
    fn end(&mut self, end: ExchangeEnd) -> Bytes {
        if self.continuation.is_some() {
            return self.stream().end(end);
        }
        self.upstream = None;
        self.tracked.end(end)
    }

    fn stream(&mut self) -> Stream<'_> {
        Stream {
            upstream: &mut self.upstream,
            tracked: &mut self.tracked,
            continuation: &mut self.continuation,
        }
    }

    /// The next bytes for the client, which may be empty; `None` after the end.
    fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, RelayError>>> {
        if !self.first.is_empty() {
            if let Some(check) = &mut self.abort_check
                && self.tracked.is_in_doubt()
            {
                let is_aborted = ready!(check.poll(cx));
                self.first = self.tracked.settle(std::mem::take(&mut self.first), is_aborted);
            }
            return Poll::Ready(Some(Ok(std::mem::take(&mut self.first))));
        }
        let Some(upstream) = &mut self.upstream else {
            return self.stream().poll_moved(cx).map(|bytes| bytes.map(Ok));
        };
        let (end, error) = match Pin::new(upstream).poll_frame(cx) {
            // Trailers aren't relayed.
            Poll::Ready(Some(Ok(frame))) => {
                let data = frame.into_data().map(|data| self.tracked.chunk(data));
                let data = data.unwrap_or_default();
                if self.abort_check.is_some() && self.tracked.is_in_doubt() {
                    self.first = data;
                    return Poll::Ready(Some(Ok(Bytes::new())));
                }
                return Poll::Ready(Some(Ok(match self.continuation {
                    None => data,
                    Some(_) => self.stream().pass(data),
                })));
            }
            Poll::Ready(None) => (ExchangeEnd::Complete, None),
            Poll::Ready(Some(Err(error))) => (ExchangeEnd::Cut, Some(error)),
            Poll::Pending => {
                ready!(self.tracked.poll_given_up(cx));
                (ExchangeEnd::GivenUp, None)
            }
        };
        let last = self.end(end);
        let is_whole = end == ExchangeEnd::Complete && !self.tracked.is_unfinished();
        Poll::Ready(Some(match is_whole || self.tracked.has_events() {
            true => Ok(last),
            false => Err(RelayError(error)),
        }))
    }
}

impl Body for Relay {
    type Data = Bytes;
    type Error = RelayError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, RelayError>>> {
        let this = self.get_mut();
        while let Some(data) = ready!(this.poll_bytes(cx)).transpose()? {
            if !data.is_empty() {
                this.length = this.length.map(|left| left.saturating_sub(data.len() as u64));
                // A response with a known length ends with the last byte: the server doesn't poll the body again.
                if this.length == Some(0) {
                    this.end(ExchangeEnd::Complete);
                }
                if this.tracked.is_unfinished() {
                    return Poll::Ready(Some(Err(RelayError(None))));
                }
                let data = match &mut this.alias {
                    Some(alias) => alias.push(data),
                    None => data,
                };
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
        }
        Poll::Ready(None)
    }

    fn is_end_stream(&self) -> bool {
        self.upstream.is_none() && self.first.is_empty() && self.continuation.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        match self.length {
            Some(length) if self.alias.is_none() => SizeHint::with_exact(length),
            Some(_) | None => SizeHint::default(),
        }
    }
}
