//! Drives an HTTP/2 connection of a client or gateway, so that no single request ends it.

mod backlog;

use std::error::Error;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use cairn_net::listeners::{Http2Limits, TURN_BYTES};
use futures::FutureExt;
use http::{Request, Response};
use hyper::body::{Body, Incoming};
use hyper::service::Service;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use backlog::Backlog;

/// The first bytes of a connection (RFC 9113, section 3.4). No HTTP/1 method starts with their first four.
pub(super) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A stream that gives hyper at most [`TURN_BYTES`] in each turn. h2 reads all that it gets before hyper starts a request, and
/// keeps the cancelled ones until then. h2 also reads on while it can't write, so the [`Backlog`] limits reading too.
struct TurnStream<S> {
    stream: S,
    turn: Arc<Mutex<TurnState>>,
}

/// What a [`TurnStream`] shares with its connection's task.
struct TurnState {
    /// Bytes that were read in this turn.
    bytes: usize,
    /// Whether a read of this turn was put off. The stream then wakes nobody when more bytes arrive.
    has_stopped: bool,
    /// Whether the latest write or flush has to wait. The stream then wakes the task when it can write again.
    is_blocked: bool,
    backlog: Backlog,
    /// Whether either side has closed the stream.
    has_ended: bool,
}

/// Serves a connection. After `close`, the client may start no further request, and the connection ends with the last response.
pub(crate) async fn serve<S, H, B>(
    limits: &Http2Limits,
    stream: S,
    service: H,
    close: impl Future<Output = ()>,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
    H: Service<Request<Incoming>, Response = Response<B>, Error = std::convert::Infallible>,
    H::Future: Send + 'static,
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Error + Send + Sync,
{
    let turn = Arc::new(Mutex::new(TurnState {
        bytes: 0,
        has_stopped: false,
        is_blocked: false,
        backlog: Backlog::after(PREFACE.len()),
        has_ended: false,
    }));
    let stream = TurnStream {
        stream,
        turn: turn.clone(),
    };
    // Requests are tasks of the connection's I/O thread.
    let mut connection = pin!(limits.server().serve_connection(TokioIo::new(stream), service));
    let mut close = pin!(close.fuse());
    // hyper's pings begin only after the preface.
    let mut preface_timeout = pin!(tokio::time::sleep(limits.handshake_timeout));
    let mut preface_left = PREFACE.len();
    poll_fn(|cx| {
        if close.as_mut().poll(cx).is_ready() {
            connection.as_mut().graceful_shutdown();
        }
        match connection.as_mut().poll(cx) {
            // hyper also returns after it has reset a CONNECT request with a body, which Envoy passes on. The connection is intact.
            Poll::Ready(Ok(())) if !turn.lock().has_ended => cx.waker().wake_by_ref(),
            Poll::Ready(served) => return Poll::Ready(served.map_err(io::Error::other)),
            Poll::Pending => {
                let mut turn = turn.lock();
                preface_left = preface_left.saturating_sub(turn.bytes);
                if turn.end() {
                    cx.waker().wake_by_ref();
                }
                if preface_left > 0 && preface_timeout.as_mut().poll(cx).is_ready() {
                    return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                }
            }
        }
        Poll::Pending
    })
    .await
}

impl TurnState {
    fn readable_bytes(&self) -> usize {
        self.backlog.readable_bytes().min(TURN_BYTES - self.bytes)
    }

    /// Ends a turn. Returns whether the next one has to follow at once.
    fn end(&mut self) -> bool {
        self.bytes = 0;
        // h2 ends each turn by writing all that it has queued.
        if !self.is_blocked {
            self.backlog.clear();
        }
        std::mem::take(&mut self.has_stopped) && self.readable_bytes() > 0
    }
}

impl<S> TurnStream<S> {
    fn count_write(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        let mut turn = self.turn.lock();
        turn.is_blocked = written.is_pending();
        if let Poll::Ready(Ok(bytes)) = written {
            turn.backlog.count_written(bytes);
        }
        written
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TurnStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, turn } = &mut *self;
        let mut turn = turn.lock();
        let left = turn.readable_bytes();
        if left == 0 {
            // `serve` wakes the task for the next turn, or else the blocked write does.
            turn.has_stopped = true;
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let read = ready!(pin!(stream.take(left as u64)).poll_read(cx, buffer));
        let bytes = &buffer.filled()[before..];
        turn.has_ended |= bytes.is_empty();
        turn.bytes += bytes.len();
        turn.backlog.count_read(bytes);
        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TurnStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.count_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.count_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.turn.lock().is_blocked = flushed.is_pending();
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.turn.lock().has_ended = true;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
