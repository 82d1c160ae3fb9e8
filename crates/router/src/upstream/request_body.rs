//! The body of a request to an engine: complete, or an upload that is passed on while the client is still sending.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::{mpsc, oneshot};

/// Number of parts that wait for the engine's connection. Each is as large as a read from the client's connection.
const PARTS_MAX: usize = 2;

/// The body.
pub(crate) enum RequestBody {
    /// A complete body.
    Whole(Full<Bytes>),
    /// The rest arrives later.
    Upload(UploadBody),
}

/// The body of an upload.
pub(crate) struct UploadBody {
    start: Option<Bytes>,
    on_begin: Option<oneshot::Sender<()>>,
    /// `None` marks the end of the upload.
    parts: mpsc::Receiver<Option<Bytes>>,
    length: Option<u64>,
    ended: bool,
}

/// Supplies the parts of an [`UploadBody`].
pub(crate) struct UploadFeed {
    /// Signals that the engine's connection begins to send the body. Closed if the body was dropped before.
    pub begun: oneshot::Receiver<()>,
    /// The parts after the start; `None` marks the end. If this is dropped before the end, the body never ends.
    pub parts: mpsc::Sender<Option<Bytes>>,
}

impl UploadBody {
    /// A body that begins with `start`. `length` is the whole body's length in bytes, if the client announced that.
    pub(crate) fn new(start: Bytes, length: Option<u64>) -> (Self, UploadFeed) {
        let (on_begin, begun) = oneshot::channel();
        let (feed, parts) = mpsc::channel(PARTS_MAX);
        let body = Self {
            start: Some(start),
            on_begin: Some(on_begin),
            parts,
            length,
            ended: false,
        };
        (body, UploadFeed { begun, parts: feed })
    }

    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if let Some(on_begin) = self.on_begin.take() {
            // Fails if the request was cancelled; then this body is dropped too.
            let _ = on_begin.send(());
        }
        if let Some(start) = self.start.take() {
            return Poll::Ready(Some(start));
        }
        if self.ended {
            return Poll::Ready(None);
        }
        match self.parts.poll_recv(cx) {
            Poll::Ready(Some(part)) => {
                self.ended = part.is_none();
                Poll::Ready(part)
            }
            // The engine responded before the end of the upload. The response is still read, and an error here would
            // cut the response off. The connection isn't used again.
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match self.get_mut() {
            Self::Whole(body) => Pin::new(body).poll_frame(cx),
            Self::Upload(body) => body.poll_part(cx).map(|part| part.map(|data| Ok(Frame::data(data)))),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(body) => body.is_end_stream(),
            Self::Upload(body) => body.ended,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(body) => body.size_hint(),
            Self::Upload(body) => body.length.map_or_else(SizeHint::default, SizeHint::with_exact),
        }
    }
}
