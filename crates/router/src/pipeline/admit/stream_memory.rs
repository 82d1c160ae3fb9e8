//! Bounds the memory of HTTP/2 requests. Over HTTP/1.1, the number of connections does that, and unread bytes stay in the kernel.
//!
//! An HTTP/2 request can't wait for room, because it has arrived already. So it is rejected. Large heads and paused bodies have a
//! limit of their own, and never take the room of ordinary requests. So have the router's own responses, which need no API key.

use std::sync::Arc;

use cairn_net::listeners::Http2Limits;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::ApiError;

/// Lowest limit of open requests: four times the default of `max_connections`, since a request can't wait to be accepted.
const REQUESTS_MIN: usize = 32_768;
/// Lowest limit of large heads and paused bodies in bytes: all 1,024 bodies of one connection may pause, if they are short.
const BUFFER_BYTES_MIN: usize = 128 << 20;
/// Largest head that doesn't count towards that limit. It has room for the usual tokens and cookies.
const FREE_HEAD_BYTES: usize = 16 << 10;
/// Limit of the router's own responses that clients haven't taken yet, in bytes.
const UNSENT_BYTES_MAX: usize = 64 << 20;
/// What such a response takes in addition to its body: its task and its stream.
const UNSENT_OVERHEAD_BYTES: usize = 4 << 10;
/// Such responses that each connection may have outside that limit, so that no client depends on whether others read.
const FREE_UNSENT_RESPONSES: usize = 8;

/// The room for all HTTP/2 requests of a router.
pub(crate) struct StreamMemory {
    places: Arc<Semaphore>,
    /// One permit for each KiB.
    buffers: Arc<Semaphore>,
    /// One permit for each KiB.
    unsent: Arc<Semaphore>,
}

/// One connection's own room for the router's responses.
#[derive(Clone)]
pub(crate) struct ResponseRoom(Arc<Semaphore>);

impl Default for ResponseRoom {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(FREE_UNSENT_RESPONSES)))
    }
}

/// Why an HTTP/2 request has no room.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoStreamRoom {
    /// All places are taken.
    #[error("the router has too many open HTTP/2 requests; try again later, or raise `max_connections`")]
    Places,
    /// The memory for large heads and paused bodies is used up.
    #[error("too many large HTTP/2 requests are waiting; try again later, or raise `body_memory_bytes`")]
    Buffers,
}

impl From<NoStreamRoom> for ApiError {
    fn from(error: NoStreamRoom) -> Self {
        Self::unavailable("too_many_requests_in_flight", error.to_string())
    }
}

/// The most HTTP/2 requests that are open at once.
pub(crate) fn requests_max(max_connections: usize) -> usize {
    max_connections.clamp(REQUESTS_MIN, Semaphore::MAX_PERMITS)
}

impl StreamMemory {
    pub(crate) fn new(max_connections: usize, body_memory_bytes: usize) -> Self {
        Self {
            places: Arc::new(Semaphore::new(requests_max(max_connections))),
            buffers: Arc::new(Semaphore::new(body_memory_bytes.max(BUFFER_BYTES_MIN) >> 10)),
            unsent: Arc::new(Semaphore::new(UNSENT_BYTES_MAX >> 10)),
        }
    }

    /// Takes the place of an open request.
    pub(crate) fn take_place(&self) -> Result<OwnedSemaphorePermit, NoStreamRoom> {
        let place = self.places.clone().try_acquire_owned();
        place.map_err(|_| NoStreamRoom::Places)
    }

    /// Takes the memory of a head, unless it is small.
    pub(crate) fn take_head(&self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>, NoStreamRoom> {
        (bytes > FREE_HEAD_BYTES).then(|| self.take(bytes)).transpose()
    }

    /// Takes the memory for what a client sends ahead while the router doesn't read its body, of which at most `bytes_left`
    /// are still to come.
    pub(crate) fn take_window(
        &self,
        port: &Http2Limits,
        bytes_left: usize,
    ) -> Result<OwnedSemaphorePermit, NoStreamRoom> {
        self.take(bytes_left.min(port.stream_window as usize))
    }

    /// Takes the memory of one of the router's own responses, whose body has `bytes`.
    pub(crate) fn take_unsent(&self, own: ResponseRoom, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let free = own.0.try_acquire_owned().ok();
        free.or_else(|| take_kib(&self.unsent, bytes + UNSENT_OVERHEAD_BYTES))
    }

    /// Takes memory for unread bytes. See [`grow`].
    pub(crate) fn take(&self, bytes: usize) -> Result<OwnedSemaphorePermit, NoStreamRoom> {
        take_kib(&self.buffers, bytes).ok_or(NoStreamRoom::Buffers)
    }
}

/// Takes more memory if a permit of [`StreamMemory::take`] is too small for `bytes`.
pub(crate) fn grow(taken: &mut OwnedSemaphorePermit, bytes: usize) -> Result<(), NoStreamRoom> {
    let missing = bytes.saturating_sub(taken.num_permits() << 10);
    if missing > 0 {
        taken.merge(take_kib(taken.semaphore(), missing).ok_or(NoStreamRoom::Buffers)?);
    }
    Ok(())
}

fn take_kib(memory: &Arc<Semaphore>, bytes: usize) -> Option<OwnedSemaphorePermit> {
    let kib = u32::try_from(bytes.div_ceil(1 << 10)).ok()?;
    memory.clone().try_acquire_many_owned(kib).ok()
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use cairn_net::listeners::CLIENT_PORT;

    use super::*;

    #[test]
    fn large_requests_leave_the_places_of_ordinary_ones() {
        for (settings, expected) in [((8, 1 << 20), (32_768, 1_024)), ((40_000, 512 << 20), (40_000, 4_096))] {
            let memory = StreamMemory::new(settings.0, settings.1);
            let windows: Vec<_> = from_fn(|| memory.take_window(&CLIENT_PORT, 128 << 10).ok()).collect();
            assert_eq!(memory.take_head(20_000).unwrap_err(), NoStreamRoom::Buffers);
            assert!(memory.take_head(2_000).is_ok());
            let places: Vec<_> = from_fn(|| memory.take_place().ok()).collect();
            assert_eq!((places.len(), windows.len()), expected);
            drop((places, windows));
            assert!(memory.take_place().is_ok() && memory.take_head(20_000).is_ok());
        }
    }

    #[test]
    fn long_body_takes_no_more_than_its_window() {
        let memory = StreamMemory::new(8, 512 << 20);
        let windows: Vec<_> = from_fn(|| memory.take_window(&CLIENT_PORT, usize::MAX).ok()).collect();
        assert_eq!(windows.len(), 512);
    }

    #[test]
    fn unread_responses_leave_each_connection_its_own_room() {
        let memory = StreamMemory::new(8, 1 << 20);
        let fill = |own: ResponseRoom| Vec::from_iter(from_fn(|| memory.take_unsent(own.clone(), 4 << 10)));
        let (first, second) = (fill(ResponseRoom::default()), fill(ResponseRoom::default()));
        assert_eq!((first.len(), second.len()), (8 + 8_192, 8));
    }
}
