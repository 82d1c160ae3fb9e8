//! Reads request bodies within limits on size, time and the memory of all incomplete bodies.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_net::listeners::{CLIENT_PORT, Http2Limits, PICKER_PORT};
use http::{StatusCode, Version, header, request};
use http_body_util::BodyExt;
use hyper::body::Body;
use tokio::time::{Instant, sleep};

use crate::error::ApiError;
use crate::pipeline::admit::body_memory::{BodyMemory, FREE_BYTES, HeldBody, Share};
use crate::pipeline::admit::stream_memory::{NoStreamRoom, StreamMemory};
use crate::proxy::body_clock::{BodyClock, BodyTooSlow};
use crate::proxy::client_body::{ClientBody, TransportError};

/// Maximum number of bytes that are read and discarded of a rejected body. A client that reads the response only after
/// sending the whole body would otherwise see a broken connection and no error message.
const DISCARDED_MAX: u64 = 256 << 20;
/// Maximum time for discarding a body.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of timeouts for which a slow body waits for memory before it reclaims any; a fast body waits for one. Slow bodies
/// thus finish one after another, instead of ending each other.
const SLOW_PATIENCE: u32 = 10;

/// Limits of one body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BodyLimits {
    /// Largest accepted body in bytes.
    pub bytes_max: usize,
    /// Maximum time for each step of a [`BodyClock`]. A body that takes longer as a whole is overdue, and offers its memory.
    pub timeout: Duration,
}

/// How a client sends its body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Delivery {
    /// The client sent `expect: 100-continue`, and sends the body only after the router starts to read. Nothing of a rejected
    /// body then has to be discarded.
    expects_continue: bool,
    pub(crate) is_http2: bool,
}

/// Reads bodies, and bounds the memory of all bodies that are being read or wait for an engine.
#[derive(Clone)]
pub(crate) struct BodyReader {
    limits: BodyLimits,
    memory: Arc<BodyMemory>,
    streams: Arc<StreamMemory>,
}

/// Why a body wasn't read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    /// The body is too large.
    #[error("the body is larger than {max} bytes; send less or raise `max_body_bytes`")]
    TooLarge {
        /// The limit.
        max: usize,
    },
    /// The body has stalled, or drips.
    #[error(transparent)]
    Timeout(#[from] BodyTooSlow),
    /// The body is overdue, and a waiting body has reclaimed its memory.
    #[error(
        "the body has taken more than {} ms, and other requests need its memory; try again, or raise `body_memory_bytes`",
        .after.as_millis()
    )]
    Reclaimed {
        /// The limit.
        after: Duration,
    },
    /// The body can't wait, because too many others do.
    #[error(transparent)]
    NoRoom(#[from] NoStreamRoom),
    /// The client disconnected or violated the protocol.
    #[error("the body is incomplete: the connection ended before its last byte")]
    Incomplete(#[source] Option<TransportError>),
}

impl From<TransportError> for ReadError {
    fn from(error: TransportError) -> Self {
        Self::Incomplete(Some(error))
    }
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> Self {
        let (status, code) = match error {
            ReadError::NoRoom(error) => return error.into(),
            ReadError::TooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "body_too_large"),
            ReadError::Timeout(_) | ReadError::Reclaimed { .. } => (StatusCode::REQUEST_TIMEOUT, "body_timeout"),
            ReadError::Incomplete(_) => (StatusCode::BAD_REQUEST, "body_cut"),
        };
        Self::new(status, "invalid_request_error", code, error.to_string())
    }
}

impl Delivery {
    pub(crate) fn of(parts: &request::Parts) -> Self {
        Self {
            expects_continue: parts.headers.contains_key(header::EXPECT),
            is_http2: parts.version == Version::HTTP_2,
        }
    }

    /// Checks a body that has no more frames. An HTTP/2 reset without an error code ends the frames too.
    pub(super) fn check_end(self, body: &ClientBody) -> Result<(), ReadError> {
        if self.is_http2 && !body.is_end_stream() {
            return Err(ReadError::Incomplete(None));
        }
        Ok(())
    }
}

impl BodyReader {
    /// A reader with a memory budget of `memory_bytes` for all bodies together.
    pub(crate) fn new(limits: BodyLimits, memory_bytes: usize, max_connections: usize) -> Self {
        Self {
            limits,
            memory: Arc::new(BodyMemory::new(memory_bytes)),
            streams: Arc::new(StreamMemory::new(max_connections, memory_bytes)),
        }
    }

    /// The room for HTTP/2 requests.
    pub(crate) fn streams(&self) -> &StreamMemory {
        &self.streams
    }

    /// The limits of each body.
    pub(crate) fn limits(&self) -> BodyLimits {
        self.limits
    }

    /// Reads the whole body of an operator's or trainer's request. See [`Delivery`] for `expects_continue`.
    pub(crate) async fn read(&self, body: &mut ClientBody, expects_continue: bool) -> Result<HeldBody, ReadError> {
        // These bodies are few, and a cut one is invalid JSON. So they need none of the care for HTTP/2.
        let delivery = Delivery {
            expects_continue,
            is_http2: false,
        };
        self.read_until(body, delivery, |_| false).await
    }

    /// Like [`BodyReader::read`], but of a body larger than [`FREE_BYTES`] only the start is read if `is_enough` says so.
    pub(crate) async fn read_until(
        &self,
        body: &mut ClientBody,
        delivery: Delivery,
        is_enough: impl Fn(&[u8]) -> bool,
    ) -> Result<HeldBody, ReadError> {
        let limits = self.limits;
        let length = body.size_hint().lower();
        let result = if length > limits.bytes_max as u64 {
            Err(ReadError::TooLarge { max: limits.bytes_max })
        } else {
            let mut frames = (&mut *body).map_err(ReadError::from);
            let http2 = delivery.is_http2.then_some(&CLIENT_PORT);
            self.gather(&mut frames, http2, is_enough).await
        };
        if matches!(result, Err(ReadError::TooLarge { .. })) && length <= DISCARDED_MAX && !delivery.expects_continue {
            // The error response is sent in any case.
            discard(body).await;
        }
        let held = result?;
        if held.is_whole {
            delivery.check_end(body)?;
        }
        Ok(held)
    }

    /// Like [`BodyReader::read_until`], for a body that a gateway sends in the messages of an HTTP/2 stream.
    pub(crate) async fn collect<E: From<ReadError>>(
        &self,
        body: &mut (impl Body<Data = Bytes, Error = E> + Unpin),
        is_enough: impl Fn(&[u8]) -> bool,
    ) -> Result<HeldBody, E> {
        self.gather(body, Some(&PICKER_PORT), is_enough).await
    }

    async fn gather<E: From<ReadError>>(
        &self,
        body: &mut (impl Body<Data = Bytes, Error = E> + Unpin),
        http2: Option<&Http2Limits>,
        is_enough: impl Fn(&[u8]) -> bool,
    ) -> Result<HeldBody, E> {
        let max = self.limits.bytes_max;
        let after = self.limits.timeout;
        let length = body.size_hint().exact().and_then(|length| usize::try_from(length).ok());
        let mut clock = BodyClock::new(after);
        let mut paused = Duration::ZERO;
        let mut share = None;
        // A copy, because each part would keep a whole read buffer of the connection.
        let mut bytes: Vec<u8> = Vec::new();
        let mut is_whole = true;
        let mut asked = false;
        loop {
            let until_overdue = clock.until_overdue();
            let frame = tokio::select! {
                biased;
                frame = clock.wait(body.frame()) => frame.map_err(ReadError::from)?,
                () = reclaimed(share.as_ref(), until_overdue) => return Err(ReadError::Reclaimed { after }.into()),
            };
            let Some(frame) = frame else { break };
            let Ok(data) = frame?.into_data() else {
                continue;
            };
            clock.count(data.len());
            let size = bytes.len() + data.len();
            if size > max {
                return Err(ReadError::TooLarge { max }.into());
            }
            if size > bytes.capacity() {
                // An announced length is trusted only up to the bytes that don't count, or twice the bytes so far.
                let capacity = length.map_or(2 * bytes.len(), |length| length.min(FREE_BYTES.max(2 * size)));
                bytes.reserve_exact(capacity.max(size) - bytes.len());
            }
            bytes.extend_from_slice(&data);
            // The connection can then use the same buffer again.
            drop(data);
            if size > FREE_BYTES && !std::mem::replace(&mut asked, true) && is_enough(&bytes) {
                is_whole = false;
                break;
            }
            if size <= FREE_BYTES {
                continue;
            }
            let share = share.get_or_insert_with(|| self.memory.share());
            let final_bytes = length.unwrap_or(max).saturating_sub(FREE_BYTES);
            if !share.try_grow(size - FREE_BYTES, final_bytes) {
                let window = http2.map(|port| self.streams.take_window(port, final_bytes));
                let _window = window.transpose().map_err(ReadError::from)?;
                let is_slow = clock.is_slow(size, length.unwrap_or(size));
                let patience = if is_slow { after * SLOW_PATIENCE } else { after };
                let since = Instant::now();
                share
                    .grow(size - FREE_BYTES, final_bytes, patience.saturating_sub(paused))
                    .await;
                paused += since.elapsed();
            }
        }
        if let Some(share) = &mut share {
            share.complete();
        }
        Ok(HeldBody {
            bytes: bytes.into_boxed_slice().into(),
            is_whole,
            _share: share,
            portion: None,
        })
    }
}

/// Returns when a waiting body reclaims the share, which it may do `after` this time.
async fn reclaimed(share: Option<&Share>, after: Duration) {
    let Some(share) = share else { return pending().await };
    sleep(after).await;
    share.offer().await;
}

/// Reads and discards the rest of a body, up to [`DISCARDED_MAX`] bytes. Returns whether the end was reached.
pub(crate) async fn discard(body: &mut ClientBody) -> bool {
    let rest = async {
        let mut left = DISCARDED_MAX;
        while let Some(frame) = body.frame().await {
            let Ok(frame) = frame else { return false };
            left = left.saturating_sub(frame.data_ref().map_or(0, |data| data.len() as u64));
            if left == 0 {
                return false;
            }
        }
        true
    };
    tokio::time::timeout(DISCARD_TIMEOUT, rest).await.unwrap_or(false)
}

#[cfg(test)]
mod tests;
