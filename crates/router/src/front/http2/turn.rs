//! Limits what an HTTP/2 connection reads in each turn of its task.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use cairn_net::listeners::TURN_BYTES;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::backlog::Backlog;

/// A stream that gives h2 at most [`TURN_BYTES`] in each turn. h2 reads all that it gets before a request starts, and
/// keeps the cancelled ones until then. h2 also reads on while it can't write, so the [`Backlog`] limits reading too.
pub(super) struct TurnStream<S> {
    pub stream: S,
    pub turn: Arc<Mutex<TurnState>>,
}

/// What a [`TurnStream`] shares with its connection's task.
pub(super) struct TurnState {
    /// Bytes that were read in this turn.
    bytes: usize,
    /// Whether a read of this turn was put off. The stream then wakes nobody when more bytes arrive.
    has_stopped: bool,
    /// Whether the latest write or flush has to wait. The stream then wakes the task when it can write again.
    is_blocked: bool,
    backlog: Backlog,
    /// When the client last sent anything.
    pub heard: Instant,
}

impl TurnState {
    /// For a connection whose first frame follows `preface_bytes`.
    pub(super) fn after(preface_bytes: usize) -> Self {
        Self {
            bytes: 0,
            has_stopped: false,
            is_blocked: false,
            backlog: Backlog::after(preface_bytes),
            heard: Instant::now(),
        }
    }

    fn readable_bytes(&self) -> usize {
        self.backlog.readable_bytes().min(TURN_BYTES - self.bytes)
    }

    /// Ends a turn. Returns whether the next one has to follow at once.
    pub(super) fn end(&mut self) -> bool {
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
        turn.heard = Instant::now();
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
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
