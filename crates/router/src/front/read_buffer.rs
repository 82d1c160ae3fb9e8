//! Keeps the read buffers of a connection small, because a waiting request holds them for minutes, and its short writes cheap.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderValue, Uri, request};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// hyper doubles its buffer after each read that fills the buffer, up to 408 KiB. With this limit, no read fills 32 KiB.
/// hyper's own setting would also limit the size of a request's head.
const READ_BYTES_MAX: u64 = (32 << 10) - 1;

/// Writes up to this length are joined into one part. For a stream's chunk, `writev` takes the kernel a tenth longer than `send`.
const JOINED_BYTES_MAX: usize = 512;

/// A stream whose reads have at most [`READ_BYTES_MAX`], and whose short writes have one part.
pub(super) struct ShortReads<S>(pub S);

/// Copies the target and the header values, which are parts of a read buffer and would keep all of it.
pub(super) fn detach(parts: &mut request::Parts) {
    let target = parts.uri.path_and_query().map_or("", |target| target.as_str());
    let mut copy = Vec::with_capacity(target.len() + parts.headers.values().map(HeaderValue::len).sum::<usize>());
    copy.extend_from_slice(target.as_bytes());
    for value in parts.headers.values() {
        copy.extend_from_slice(value.as_bytes());
    }
    let mut copy = Bytes::from(copy);
    // A target without a path, as of CONNECT, stays as it is.
    if let Ok(uri) = Uri::from_maybe_shared(copy.split_to(target.len())) {
        parts.uri = uri;
    }
    for value in parts.headers.values_mut() {
        if let Ok(mut own) = HeaderValue::from_maybe_shared(copy.split_to(value.len())) {
            own.set_sensitive(value.is_sensitive());
            *value = own;
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ShortReads<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        pin!((&mut self.0).take(READ_BYTES_MAX)).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ShortReads<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = parts.iter().map(|part| part.len()).sum();
        if length > JOINED_BYTES_MAX {
            return Pin::new(&mut self.0).poll_write_vectored(cx, parts);
        }
        let mut joined = [0; JOINED_BYTES_MAX];
        let length = io::Write::write_vectored(&mut &mut joined[..length], parts)?;
        Pin::new(&mut self.0).poll_write(cx, &joined[..length])
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn detached_head_is_equal_and_frees_the_buffer() {
        let buffer = Bytes::from(b"/v1/score?a=1onetwo".to_vec());
        let value = |range| HeaderValue::from_maybe_shared(buffer.slice(range)).unwrap();
        let request = Request::post(Uri::from_maybe_shared(buffer.slice(..13)).unwrap());
        let request = request
            .header("a", value(13..16))
            .header("b", "")
            .header("a", value(16..19));
        let (mut parts, ()) = request.body(()).unwrap().into_parts();
        let before = format!("{parts:?}");
        assert!(!buffer.is_unique());
        detach(&mut parts);
        assert_eq!(format!("{parts:?}"), before);
        assert!(buffer.is_unique());
    }
}
