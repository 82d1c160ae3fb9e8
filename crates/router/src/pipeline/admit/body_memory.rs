//! Bounds the memory of all bodies that are being read or wait for an engine.
//!
//! A body may grow only while all remaining bytes would fit. So one body can always be completed, and bodies never wait
//! for each other in a circle. Only bytes that have arrived count: a client can't block others by announcing a large
//! body.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::Notify;

use super::shares::Portion;

/// Number of bytes at the start of each body that don't count towards the memory budget. Ordinary requests are
/// therefore read even while large bodies wait for memory. The number of connections bounds the total.
pub(crate) const FREE_BYTES: usize = 64 * 1024;

/// The memory for bodies.
pub(crate) struct BodyMemory {
    free: AtomicUsize,
    released: Notify,
}

/// The memory that one body holds, until dropped.
pub(crate) struct Share {
    memory: Arc<BodyMemory>,
    bytes: usize,
}

/// A body and its share of the memory.
pub(crate) struct HeldBody {
    /// The client's body, or the start of that body.
    pub bytes: Bytes,
    /// Whether `bytes` is the whole body.
    pub is_whole: bool,
    /// `None` for a small body.
    pub _share: Option<Share>,
    /// Counts the same memory for the request's party.
    pub portion: Option<Portion>,
}

impl BodyMemory {
    /// `bytes` must be enough for the largest body.
    pub(crate) fn new(bytes: usize) -> Self {
        Self {
            free: AtomicUsize::new(bytes),
            released: Notify::new(),
        }
    }

    /// An empty share.
    pub(crate) fn share(self: &Arc<Self>) -> Share {
        Share {
            memory: Arc::clone(self),
            bytes: 0,
        }
    }
}

impl Share {
    /// Waits until the share may grow to `bytes`. The share will never grow beyond `final_bytes`.
    pub(crate) async fn grow(&mut self, bytes: usize, final_bytes: usize) {
        let more = bytes - self.bytes;
        let rest = final_bytes.max(bytes) - self.bytes;
        let take = |free: usize| (free >= rest).then(|| free - more);
        let BodyMemory { free, released } = &*self.memory;
        loop {
            // Made before the check, so that no release is missed.
            let released = released.notified();
            if free.fetch_update(Ordering::AcqRel, Ordering::Acquire, take).is_ok() {
                self.bytes = bytes;
                return;
            }
            released.await;
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.memory.free.fetch_add(self.bytes, Ordering::AcqRel);
        self.memory.released.notify_waiters();
    }
}
