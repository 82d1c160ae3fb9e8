//! The body of an engine's response. The body drives the connection, and returns the connection to the idle pool at the
//! end.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};

use super::connection::Connection;
use super::idle::IdleConnections;
use super::origin::Origin;

/// Longest frame that is copied. An event with a token has 100 to 400 bytes.
const COPIED_BYTES_MAX: usize = 1_024;

/// A response body that ended early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EngineBodyError {
    /// hyper reported an error.
    #[error(transparent)]
    Http(#[from] hyper::Error),
    /// The connection was closed before the end of the body.
    #[error("the connection was closed before the end of the response")]
    Closed,
}

/// The result of polling a body; `None` at the end.
type NextFrame = Option<Result<Frame<Bytes>, hyper::Error>>;

/// Changes each frame of a body, but not the length.
pub(crate) type FrameFilter = Box<dyn FnMut(Bytes) -> Bytes + Send + Sync>;

/// A response body. A drop before the end closes the connection, which cancels the request.
pub(crate) struct EngineBody {
    body: Incoming,
    /// `None` once the connection is closed or returned to the pool. Boxed, because response bodies are moved often.
    transport: Option<Box<Transport>>,
    /// Sees the data before any reader does.
    pub filter: Option<FrameFilter>,
}

/// The connection that a body arrives on, and the pool that takes the connection afterwards.
struct Transport {
    connection: Connection,
    pool: Arc<IdleConnections>,
    origin: Origin,
    /// The body wasn't polled yet. The first frame may have arrived with the head.
    unpolled: bool,
}

impl Transport {
    /// Drives the connection until `body` has a frame or there is nothing more to read. Also returns whether the
    /// connection is closed.
    fn poll_body(&mut self, body: &mut Incoming, cx: &Context<'_>) -> (Poll<NextFrame>, bool) {
        if self.connection.ready.is_waiting(cx) {
            return (Poll::Pending, false);
        }
        // The connection wakes the task, so the body needs no waker.
        let mut next_frame = || Pin::new(&mut *body).poll_frame(&mut Context::from_waker(Waker::noop()));
        if std::mem::take(&mut self.unpolled)
            && let Poll::Ready(first) = next_frame()
        {
            return (Poll::Ready(first), false);
        }
        loop {
            let closed = self.connection.drive().is_ready();
            let polled = next_frame();
            if polled.is_ready() {
                self.connection.ready.set();
                return (polled, closed);
            }
            if closed || self.connection.ready.wait(cx) {
                return (polled, closed);
            }
        }
    }
}

impl EngineBody {
    pub(super) fn new(body: Incoming, connection: Connection, pool: Arc<IdleConnections>, origin: Origin) -> Self {
        let transport = Transport {
            connection,
            pool,
            origin,
            unpolled: true,
        };
        Self {
            body,
            transport: Some(Box::new(transport)),
            filter: None,
        }
    }

    /// Returns the connection to the pool after the last frame, unless the engine closes the connection.
    fn release_connection(&mut self) {
        let Some(transport) = self.transport.take() else {
            return;
        };
        let Transport {
            mut connection,
            pool,
            origin,
            ..
        } = *transport;
        if connection.is_idle() {
            connection.ready.forget_task();
            pool.put(&origin, connection);
        }
    }
}

impl Body for EngineBody {
    type Data = Bytes;
    type Error = EngineBodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, EngineBodyError>>> {
        let this = self.get_mut();
        let (polled, closed) = match &mut this.transport {
            Some(transport) => transport.poll_body(&mut this.body, cx),
            None => (Pin::new(&mut this.body).poll_frame(cx), true),
        };
        if closed {
            this.transport = None;
            if polled.is_pending() {
                return Poll::Ready(Some(Err(EngineBodyError::Closed)));
            }
        }
        match polled {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Some(Ok(frame))) => Poll::Ready(Some(Ok(match &mut this.filter {
                Some(filter) => frame.map_data(filter),
                None => frame.map_data(detached),
            }))),
            Poll::Ready(Some(Err(error))) => {
                this.transport = None;
                Poll::Ready(Some(Err(error.into())))
            }
            Poll::Ready(None) => {
                this.release_connection();
                Poll::Ready(None)
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Copies a small frame out of the connection's read buffer. The next read comes before the frame is written to the client, and
/// would otherwise allocate a new buffer for each chunk of a stream.
fn detached(data: Bytes) -> Bytes {
    if data.len() > COPIED_BYTES_MAX {
        return data;
    }
    Bytes::copy_from_slice(&data)
}

impl Drop for EngineBody {
    fn drop(&mut self) {
        // A reader that knows the response's length doesn't poll again after the last byte.
        if self.body.is_end_stream() {
            self.release_connection();
        }
    }
}
