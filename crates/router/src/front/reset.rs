//! Makes a broken response over HTTP/1.0 look broken. There, an orderly end of the connection is the end of the response,
//! and nginx speaks that version by default.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// A stream that ends with a reset unless it was shut down, which the server does after a whole response. The kernel
/// sends the reset, so that also works if the process is killed.
pub(super) struct ResetUnlessShutDown<S> {
    stream: S,
    socket_of: fn(&S) -> &TcpStream,
    is_http10: Arc<AtomicBool>,
    resets: bool,
}

impl<S> ResetUnlessShutDown<S> {
    /// Changes nothing until `is_http10` is set.
    pub(super) fn new(stream: S, socket_of: fn(&S) -> &TcpStream, is_http10: Arc<AtomicBool>) -> Self {
        Self {
            stream,
            socket_of,
            is_http10,
            resets: false,
        }
    }

    fn before_write(&mut self) -> io::Result<()> {
        if !self.resets && self.is_http10.load(Ordering::Relaxed) {
            self.set_linger(Some(Duration::ZERO))?;
            self.resets = true;
        }
        Ok(())
    }

    fn set_linger(&self, time: Option<Duration>) -> io::Result<()> {
        SockRef::from((self.socket_of)(&self.stream)).set_linger(time)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ResetUnlessShutDown<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ResetUnlessShutDown<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.before_write()?;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.before_write()?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        if self.resets {
            // A reset would discard what the client hasn't received yet.
            self.set_linger(None)?;
        }
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
