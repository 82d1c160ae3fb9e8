//! The body of an HTTP/2 request. Its unread bytes take the same memory in frames of any size.
//!
//! Each DATA frame that waits in h2 keeps a whole read buffer of the connection, also if the frame has one byte. So a [`Feed`] copies
//! the frames out as they arrive. The client's window opens only once the body is read, which bounds the copy. hyper's body can't do
//! that, because it opens the window for each frame that leaves h2.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use h2::{FlowControl, Reason, RecvStream};
use http::{Method, Request, header};
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;

/// Largest piece that a reader gets at once: the size of a full frame.
const PIECE_BYTES: usize = 16 << 10;

/// A request's body, without its trailers.
pub(crate) struct Http2Body {
    unread: Arc<Mutex<Unread>>,
    window: FlowControl,
    /// The bytes that `content-length` still promises.
    bytes_left: Option<u64>,
}

/// Moves the frames of a body out of h2. It has to be polled whether or not anybody reads the body.
pub(crate) struct Feed {
    unread: Arc<Mutex<Unread>>,
    /// `None` once the body has ended or is dropped.
    frames: Option<RecvStream>,
}

/// Shows how much of a body is unread, while somebody else has the body.
pub(crate) struct Gauge(Arc<Mutex<Unread>>);

#[derive(Default)]
struct Unread {
    /// All but the last have [`PIECE_BYTES`].
    pieces: VecDeque<Vec<u8>>,
    /// What follows the pieces.
    rest: Rest,
    reader: Option<Waker>,
    feed: Option<Waker>,
}

#[derive(Default)]
enum Rest {
    #[default]
    Coming,
    Nothing,
    /// The body ends without an error, but [`Body::is_end_stream`] stays false. A gateway ends a gRPC call like that.
    Cut,
    Failed(h2::Error),
    /// The body is dropped.
    Unwanted,
}

impl Http2Body {
    /// Gives a request that h2 has accepted its body.
    pub(crate) fn attach(request: Request<RecvStream>) -> (Request<Self>, Feed) {
        let (parts, mut frames) = request.into_parts();
        // The frames after CONNECT belong to a tunnel, which no port opens.
        let is_empty = parts.method == Method::CONNECT || frames.is_end_stream();
        let length = parts.headers.get(header::CONTENT_LENGTH);
        let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
        let unread = Arc::new(Mutex::new(Unread {
            rest: if is_empty { Rest::Nothing } else { Rest::Coming },
            ..Unread::default()
        }));
        let body = Self {
            unread: Arc::clone(&unread),
            window: frames.flow_control().clone(),
            bytes_left: if is_empty { Some(0) } else { length },
        };
        let frames = (!is_empty).then_some(frames);
        (Request::from_parts(parts, body), Feed { unread, frames })
    }

    pub(crate) fn gauge(&self) -> Gauge {
        Gauge(Arc::clone(&self.unread))
    }
}

impl Gauge {
    /// `None` once all is read, and nothing more can arrive.
    pub(crate) fn unread_bytes(&self) -> Option<usize> {
        let unread = self.0.lock();
        match unread.pieces.back() {
            Some(last) => Some((unread.pieces.len() - 1) * PIECE_BYTES + last.len()),
            None => matches!(unread.rest, Rest::Coming).then_some(0),
        }
    }
}

impl Body for Http2Body {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let body = self.get_mut();
        let Some(piece) = ready!(body.unread.lock().poll_piece(cx)?) else {
            return Poll::Ready(None);
        };
        // Fails only for a stream that has no window any more.
        let _ = body.window.release_capacity(piece.len());
        if let Some(left) = &mut body.bytes_left {
            *left = left.saturating_sub(piece.len() as u64);
        }
        Poll::Ready(Some(Ok(Frame::data(piece.into()))))
    }

    fn is_end_stream(&self) -> bool {
        let unread = self.unread.lock();
        unread.pieces.is_empty() && matches!(unread.rest, Rest::Nothing)
    }

    fn size_hint(&self) -> SizeHint {
        self.bytes_left.map(SizeHint::with_exact).unwrap_or_default()
    }
}

impl Drop for Http2Body {
    fn drop(&mut self) {
        let mut unread = self.unread.lock();
        unread.pieces.clear();
        unread.rest = Rest::Unwanted;
        if let Some(feed) = unread.feed.take() {
            feed.wake();
        }
    }
}

impl Feed {
    /// Ready once the body has ended or is dropped. A reader in the caller's own task isn't woken, so the caller polls it next.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(frames) = &mut self.frames else {
            return Poll::Ready(());
        };
        let mut unread = self.unread.lock();
        let fed = unread.poll_fill(frames, cx);
        if (fed.is_ready() || !unread.pieces.is_empty())
            && let Some(reader) = unread.reader.take()
            && !reader.will_wake(cx.waker())
        {
            reader.wake();
        }
        unread.feed = fed.is_pending().then(|| cx.waker().clone());
        if fed.is_ready() {
            self.frames = None;
        }
        fed
    }
}

impl Unread {
    fn poll_fill(&mut self, frames: &mut RecvStream, cx: &mut Context<'_>) -> Poll<()> {
        if matches!(self.rest, Rest::Unwanted) {
            return Poll::Ready(());
        }
        let end = loop {
            match ready!(frames.poll_data(cx)) {
                Some(Ok(bytes)) => self.append(&bytes),
                Some(Err(error)) => break Err(error),
                None => break ready!(frames.poll_trailers(cx)),
            }
        };
        self.rest = match end {
            Ok(_trailers) => Rest::Nothing,
            Err(error) if error.reason() == Some(Reason::NO_ERROR) => Rest::Cut,
            Err(error) => Rest::Failed(error),
        };
        Poll::Ready(())
    }

    fn append(&mut self, mut bytes: &[u8]) {
        if let Some(last) = self.pieces.back_mut() {
            let (fitting, rest) = bytes.split_at(bytes.len().min(PIECE_BYTES - last.len()));
            let size = last.len() + fitting.len();
            last.reserve_exact(size.next_power_of_two() - last.len());
            last.extend_from_slice(fitting);
            bytes = rest;
        }
        self.pieces.extend(bytes.chunks(PIECE_BYTES).map(<[u8]>::to_vec));
    }

    fn poll_piece(&mut self, cx: &Context<'_>) -> Poll<Option<Result<Vec<u8>, h2::Error>>> {
        if let Some(piece) = self.pieces.pop_front() {
            return Poll::Ready(Some(Ok(piece)));
        }
        match std::mem::replace(&mut self.rest, Rest::Cut) {
            Rest::Coming => {
                self.rest = Rest::Coming;
                self.reader = Some(cx.waker().clone());
                Poll::Pending
            }
            Rest::Failed(error) => Poll::Ready(Some(Err(error))),
            end @ (Rest::Nothing | Rest::Cut | Rest::Unwanted) => {
                self.rest = end;
                Poll::Ready(None)
            }
        }
    }
}
