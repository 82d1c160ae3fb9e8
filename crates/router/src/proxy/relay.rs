//! Relays an engine's response body to the client and reports how it ended.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};

use crate::error::ApiError;
use crate::pipeline::track::first_output::FirstOutput;
use crate::pipeline::track::sse::{SseReader, Usage, usage_in_tail};
use crate::proxy::upstream::{EngineBody, EngineBodyError};

/// Number of bytes at the end of a complete response that are searched for its usage. Engines write it after the
/// choices.
const TAIL_BYTES: usize = 64 * 1024;

/// A response that isn't an event stream ended early. The router closes the client's connection, so that the client
/// notices.
#[derive(Debug, thiserror::Error)]
#[error("the engine's response ended early")]
pub(crate) struct RelayError(#[source] EngineBodyError);

/// How the relay of a response ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RelayEnd {
    /// The whole response was relayed.
    Done,
    /// The client disconnected.
    ClientGone,
    /// The engine's connection broke.
    UpstreamBroken,
}

impl RelayEnd {
    /// Label value in metrics.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::ClientGone => "client_gone",
            Self::UpstreamBroken => "upstream_cut",
        }
    }
}

/// Receives the end of a relay. Dropping it must release everything that the request holds.
pub(crate) trait Observer: Send + Sync {
    /// The model's first output arrived. Called at most once, and only for streams.
    fn on_first_output(&mut self);
    /// The relay ended. Called exactly once.
    fn on_end(&mut self, end: RelayEnd, usage: Option<Usage>);
}

enum Content {
    Events(SseReader),
    Complete(Tail),
}

/// The last frames of a response, kept without copying.
#[derive(Default)]
struct Tail {
    frames: std::collections::VecDeque<Bytes>,
    bytes: usize,
}

impl Tail {
    fn push(&mut self, frame: &Bytes) {
        self.bytes += frame.len();
        self.frames.push_back(frame.clone());
        while let Some(first) = self.frames.front()
            && self.bytes - first.len() >= TAIL_BYTES
        {
            self.bytes -= first.len();
            self.frames.pop_front();
        }
    }

    fn usage(&self) -> Option<Usage> {
        match self.frames.len() {
            0 => None,
            1 => usage_in_tail(&self.frames[0]),
            _ => {
                let mut all = Vec::with_capacity(self.bytes);
                for frame in &self.frames {
                    all.extend_from_slice(frame);
                }
                usage_in_tail(&all)
            }
        }
    }
}

/// A response body that is being relayed.
pub(crate) struct Relay {
    first: Option<Bytes>,
    upstream: Option<EngineBody>,
    content: Content,
    /// `None` after the model's first output, and for responses that aren't streamed.
    first_output: Option<FirstOutput>,
    observer: Option<Box<dyn Observer>>,
    /// Bytes left to relay, if the engine sent a content length and nothing is removed.
    length: Option<u64>,
    ended: bool,
}

impl Relay {
    /// Relays `first`, the frame that was already received, and then the rest of `upstream`. `events` is the reader of
    /// an event stream; `None` for any other response. `streamed` tells whether the client requested a stream.
    pub(crate) fn new(
        first: Option<Bytes>,
        upstream: EngineBody,
        events: Option<SseReader>,
        streamed: bool,
        length: Option<u64>,
        observer: Box<dyn Observer>,
    ) -> Self {
        let content = match events {
            Some(reader) => Content::Events(reader),
            None => Content::Complete(Tail::default()),
        };
        Self {
            first,
            upstream: Some(upstream),
            content,
            first_output: streamed.then(FirstOutput::default),
            observer: Some(observer),
            length,
            ended: false,
        }
    }

    fn end(&mut self, end: RelayEnd) {
        self.ended = true;
        self.upstream = None;
        let usage = match &self.content {
            Content::Events(reader) => reader.usage,
            Content::Complete(tail) => tail.usage(),
        };
        if let Some(mut observer) = self.observer.take() {
            observer.on_end(end, usage);
        }
    }

    /// Reads a frame. Returns the bytes to relay, which may be empty.
    fn read(&mut self, data: Bytes) -> Bytes {
        if let Some(search) = &mut self.first_output
            && search.is_in(&data)
        {
            self.first_output = None;
            if let Some(observer) = &mut self.observer {
                observer.on_first_output();
            }
        }
        match &mut self.content {
            Content::Events(reader) => reader.push(data),
            Content::Complete(tail) => {
                tail.push(&data);
                data
            }
        }
    }

    fn frame(&mut self, data: Bytes) -> Poll<Option<Result<Frame<Bytes>, RelayError>>> {
        if let Some(length) = &mut self.length {
            *length = length.saturating_sub(data.len() as u64);
        }
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    /// Ends an event stream that broke before `[DONE]` with an error event.
    fn broken_events(&mut self) -> Poll<Option<Result<Frame<Bytes>, RelayError>>> {
        self.end(RelayEnd::UpstreamBroken);
        let error = ApiError::bad_gateway(
            "upstream_cut",
            "the engine stopped before the end of the response; retry the request",
        );
        let event = match &self.content {
            Content::Events(reader) => reader.error_event(&error),
            Content::Complete(_) => Bytes::new(),
        };
        Poll::Ready(Some(Ok(Frame::data(event))))
    }

    /// Handles the end of the engine's body.
    fn upstream_ended(&mut self) -> Poll<Option<Result<Frame<Bytes>, RelayError>>> {
        if let Content::Events(reader) = &mut self.content {
            let rest = reader.finish();
            if !reader.done {
                return self.broken_events();
            }
            if !rest.is_empty() {
                self.end(RelayEnd::Done);
                return self.frame(rest);
            }
        }
        self.end(RelayEnd::Done);
        Poll::Ready(None)
    }
}

impl Body for Relay {
    type Data = Bytes;
    type Error = RelayError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, RelayError>>> {
        let this = &mut *self;
        if this.ended {
            return Poll::Ready(None);
        }
        loop {
            let data = match this.first.take() {
                Some(first) => first,
                None => {
                    let Some(upstream) = this.upstream.as_mut() else {
                        return Poll::Ready(None);
                    };
                    match Pin::new(upstream).poll_frame(cx) {
                        Poll::Pending => return Poll::Pending,
                        Poll::Ready(None) => return this.upstream_ended(),
                        Poll::Ready(Some(Err(error))) => {
                            if matches!(this.content, Content::Events(_)) {
                                return this.broken_events();
                            }
                            this.end(RelayEnd::UpstreamBroken);
                            return Poll::Ready(Some(Err(RelayError(error))));
                        }
                        Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                            Ok(data) => data,
                            Err(_trailers) => continue,
                        },
                    }
                }
            };
            let out = this.read(data);
            if !out.is_empty() {
                // A response with a known length ends with its last byte: the server doesn't poll the body again.
                let last = this.length == Some(out.len() as u64);
                let frame = this.frame(out);
                if last {
                    this.end(RelayEnd::Done);
                }
                return frame;
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.ended
    }

    fn size_hint(&self) -> SizeHint {
        match self.length {
            Some(length) => SizeHint::with_exact(length),
            None => SizeHint::default(),
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if !self.ended {
            self.end(RelayEnd::ClientGone);
        }
    }
}
