//! Drives an HTTP/2 connection of a client or gateway, so that no single request ends it.

use std::error::Error;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Context, Poll, ready};

use cairn_net::listeners::{Http2Limits, TURN_BYTES};
use futures::FutureExt;
use http::{Request, Response};
use hyper::body::{Body, Incoming};
use hyper::service::Service;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// The first bytes of a connection (RFC 9113, section 3.4). No HTTP/1 method starts with their first four.
pub(super) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A stream that gives hyper at most [`TURN_BYTES`] in each turn. h2 reads all that it gets before hyper starts a request, and
/// keeps the cancelled ones until then.
struct TurnStream<S> {
    stream: S,
    turn: Arc<TurnState>,
}

/// What a [`TurnStream`] shares with its connection's task.
#[derive(Default)]
struct TurnState {
    /// Bytes that were read in this turn.
    bytes: AtomicUsize,
    /// Whether either side has closed the stream.
    has_ended: AtomicBool,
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
    let turn = Arc::new(TurnState::default());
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
            Poll::Ready(Ok(())) if !turn.has_ended.load(Relaxed) => cx.waker().wake_by_ref(),
            Poll::Ready(served) => return Poll::Ready(served.map_err(io::Error::other)),
            Poll::Pending => {
                let bytes = turn.bytes.swap(0, Relaxed);
                if bytes == TURN_BYTES {
                    cx.waker().wake_by_ref();
                }
                preface_left = preface_left.saturating_sub(bytes);
                if preface_left > 0 && preface_timeout.as_mut().poll(cx).is_ready() {
                    return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                }
            }
        }
        Poll::Pending
    })
    .await
}

impl<S: AsyncRead + Unpin> AsyncRead for TurnStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let left = TURN_BYTES - self.turn.bytes.load(Relaxed);
        if left == 0 {
            // `serve` wakes the task for the next turn.
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let read = ready!(pin!((&mut self.stream).take(left as u64)).poll_read(cx, buffer));
        match buffer.filled().len() - before {
            0 => self.turn.has_ended.store(true, Relaxed),
            bytes => _ = self.turn.bytes.fetch_add(bytes, Relaxed),
        }
        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TurnStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.turn.has_ended.store(true, Relaxed);
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
