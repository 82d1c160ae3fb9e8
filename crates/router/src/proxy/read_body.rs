//! Reads request bodies within limits on size, time and the memory of all incomplete bodies.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use tokio::time::{Instant, timeout_at};

use crate::error::ApiError;
use crate::pipeline::admit::body_memory::{BodyMemory, FREE_BYTES, HeldBody};

/// Maximum number of bytes that are read and discarded of a rejected body. A client that reads the response only after
/// sending the whole body would otherwise see a broken connection and no error message.
const DISCARDED_MAX: u64 = 256 << 20;
/// Maximum time for discarding a body.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits of one body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BodyLimits {
    /// Largest accepted body in bytes.
    pub bytes_max: usize,
    /// Maximum time for the whole body to arrive, without the time spent waiting for memory.
    pub timeout: Duration,
}

/// Reads bodies, and bounds the memory of all bodies that are being read or wait for an engine.
#[derive(Clone)]
pub(crate) struct BodyReader {
    limits: BodyLimits,
    memory: Arc<BodyMemory>,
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
    /// The body didn't arrive in time.
    #[error("the body didn't arrive within {} ms", .after.as_millis())]
    Timeout {
        /// The limit.
        after: Duration,
    },
    /// The client disconnected or violated the protocol.
    #[error("the body is incomplete: the connection ended before its last byte")]
    Incomplete(#[source] hyper::Error),
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> Self {
        let (status, code) = match &error {
            ReadError::TooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "body_too_large"),
            ReadError::Timeout { .. } => (StatusCode::REQUEST_TIMEOUT, "body_timeout"),
            ReadError::Incomplete(_) => (StatusCode::BAD_REQUEST, "body_cut"),
        };
        Self::new(status, "invalid_request_error", code, error.to_string())
    }
}

impl BodyReader {
    /// A reader with a memory budget of `memory_bytes` for all bodies together.
    pub(crate) fn new(limits: BodyLimits, memory_bytes: usize) -> Self {
        Self {
            limits,
            memory: Arc::new(BodyMemory::new(memory_bytes)),
        }
    }

    /// The limits of each body.
    pub(crate) fn limits(&self) -> BodyLimits {
        self.limits
    }

    /// Reads a whole body. `expects_continue`: the client sent `expect: 100-continue`, and sends the body only after
    /// the router starts to read. Nothing of a rejected body then has to be discarded.
    pub(crate) async fn read(&self, body: &mut Incoming, expects_continue: bool) -> Result<HeldBody, ReadError> {
        self.read_until(body, expects_continue, |_| false).await
    }

    /// Like [`BodyReader::read`], but of a body larger than [`FREE_BYTES`] only the start is read if `is_enough` says so.
    pub(crate) async fn read_until(
        &self,
        body: &mut Incoming,
        expects_continue: bool,
        is_enough: impl Fn(&[u8]) -> bool,
    ) -> Result<HeldBody, ReadError> {
        let limits = self.limits;
        let length = body.size_hint().lower();
        let result = if length > limits.bytes_max as u64 {
            Err(ReadError::TooLarge { max: limits.bytes_max })
        } else {
            self.collect(&mut (&mut *body).map_err(ReadError::Incomplete), is_enough)
                .await
        };
        if matches!(result, Err(ReadError::TooLarge { .. })) && length <= DISCARDED_MAX && !expects_continue {
            // The error response is sent in any case.
            discard(body).await;
        }
        result
    }

    /// Like [`BodyReader::read_until`], for a body from any source.
    pub(crate) async fn collect<E: From<ReadError>>(
        &self,
        body: &mut (impl Body<Data = Bytes, Error = E> + Unpin),
        is_enough: impl Fn(&[u8]) -> bool,
    ) -> Result<HeldBody, E> {
        let max = self.limits.bytes_max;
        let after = self.limits.timeout;
        let length = body.size_hint().exact().and_then(|length| usize::try_from(length).ok());
        let mut deadline = Instant::now() + after;
        let late = |_| ReadError::Timeout { after };
        let mut share = None;
        // A copy, because each part would keep a whole read buffer of the connection.
        let mut bytes: Vec<u8> = Vec::new();
        let mut is_whole = true;
        let mut asked = false;
        while let Some(frame) = timeout_at(deadline, body.frame()).await.map_err(late)? {
            let Ok(data) = frame?.into_data() else {
                continue;
            };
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
            if size > FREE_BYTES {
                let share = share.get_or_insert_with(|| self.memory.share());
                let since = Instant::now();
                share
                    .grow(size - FREE_BYTES, length.unwrap_or(max).saturating_sub(FREE_BYTES))
                    .await;
                deadline += since.elapsed();
            }
        }
        Ok(HeldBody {
            bytes: bytes.into_boxed_slice().into(),
            is_whole,
            _share: share,
            portion: None,
        })
    }
}

/// Reads and discards the rest of a body, up to [`DISCARDED_MAX`] bytes. Returns whether the end was reached.
pub(crate) async fn discard(body: &mut Incoming) -> bool {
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
mod tests {
    use std::cell::Cell;

    use futures::{StreamExt, future, stream};
    use http_body_util::StreamBody;
    use hyper::body::Frame;
    use tokio::time::{sleep, timeout};

    use super::*;

    const PART: usize = FREE_BYTES;

    /// Reads a body whose parts arrive at intervals of 300 ms.
    async fn read(reader: &BodyReader, parts: usize) -> Result<HeldBody, ReadError> {
        let frames = stream::iter(0..parts).then(async |_| {
            sleep(Duration::from_millis(300)).await;
            Ok(Frame::data(Bytes::from(vec![0; PART])))
        });
        reader.collect(&mut Box::pin(StreamBody::new(frames)), |_| false).await
    }

    #[tokio::test(start_paused = true)]
    async fn slow_bodies_that_exceed_the_memory_together_are_all_read() {
        let limits = BodyLimits {
            bytes_max: 64 * PART,
            timeout: Duration::from_secs(13),
        };
        let reader = BodyReader::new(limits, 512 * PART);
        let held = Cell::new(0);
        let clients = (0..60).map(async |_| {
            let _body = read(&reader, 40).await.unwrap();
            held.set(held.get() + 39);
            assert!(held.get() <= 512);
            sleep(Duration::from_secs(20)).await;
            held.set(held.get() - 39);
        });
        timeout(Duration::from_secs(3_600), future::join_all(clients))
            .await
            .unwrap();
        assert!(matches!(read(&reader, 44).await, Err(ReadError::Timeout { .. })));
    }
}
