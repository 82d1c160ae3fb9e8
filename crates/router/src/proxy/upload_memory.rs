//! Counts what an HTTP/2 client has sent ahead of an upload's recipient.
//!
//! A slow upload holds almost nothing, however long it is. So an upload counts the most that it has held, and not its whole window.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use hyper::body::Body;
use tokio::sync::OwnedSemaphorePermit;

use crate::error::ApiError;
use crate::pipeline::admit::body_memory::HeldBody;
use crate::pipeline::admit::stream_memory::{self, NoStreamRoom, StreamMemory};
use crate::proxy::client_body::ClientBody;
use crate::proxy::http2_body::Gauge;

/// What an upload takes at its start, so that the uploads of others never end one whose recipient keeps up.
const RESERVED_BYTES: usize = 128 << 10;

/// The memory for the unread rest of a body. There is none over HTTP/1.1, and none after the body is read.
pub(crate) struct UploadMemory(Option<Counted>);

struct Counted {
    gauge: Gauge,
    taken: OwnedSemaphorePermit,
    /// The length of the whole rest, if it is known.
    bytes_max: usize,
}

impl UploadMemory {
    /// For the body that begins with `held`, and goes on with `rest`.
    pub(crate) fn take(streams: &StreamMemory, held: &HeldBody, rest: &ClientBody) -> Result<Self, NoStreamRoom> {
        let (ClientBody::Http2(rest), false) = (rest, held.is_whole) else {
            return Ok(Self(None));
        };
        let left = rest.size_hint().upper().and_then(|left| usize::try_from(left).ok());
        let bytes_max = left.unwrap_or(usize::MAX);
        Ok(Self(Some(Counted {
            gauge: rest.gauge(),
            taken: streams.take(bytes_max.min(RESERVED_BYTES))?,
            bytes_max,
        })))
    }

    /// Waits for a stage of the request, and drops the stage if the unread bytes find no room.
    ///
    /// It has to run in the task of the body's stream, which is woken by each frame.
    pub(crate) fn during<T>(
        &mut self,
        mut stage: Pin<Box<impl Future<Output = Result<T, ApiError>>>>,
    ) -> impl Future<Output = Result<T, ApiError>> {
        poll_fn(move |cx| {
            let ended = stage.as_mut().poll(cx);
            if ended.is_pending()
                && let Err(error) = self.count()
            {
                return Poll::Ready(Err(error.into()));
            }
            ended
        })
    }

    fn count(&mut self) -> Result<(), NoStreamRoom> {
        if let Some(counted) = &mut self.0 {
            match counted.gauge.unread_bytes() {
                // Rounded up, so that an upload that has waited with an almost full window needs no more once it has its turn.
                Some(bytes) => {
                    stream_memory::grow(&mut counted.taken, bytes.next_power_of_two().min(counted.bytes_max))?
                }
                None => self.0 = None,
            }
        }
        Ok(())
    }
}
