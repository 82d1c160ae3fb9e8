//! Bounds the memory of all bodies that are being read or wait for an engine.
//!
//! A body may grow only while all remaining bytes would fit. So one body can always be completed, and bodies never wait
//! for each other in a circle. Only bytes that have arrived count: a client can't block others by announcing a large
//! body. A slow body may keep its memory only until another body has waited too long for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};

use super::shares::Portion;

/// Number of bytes at the start of each body that don't count towards the memory budget. Ordinary requests are
/// therefore read even while large bodies wait for memory. The number of open requests bounds the total.
pub(crate) const FREE_BYTES: usize = 64 * 1024;
/// Time until a body that has waited too long looks again for memory to reclaim.
const RECLAIM_INTERVAL: Duration = Duration::from_millis(250);

/// The memory for bodies.
pub(crate) struct BodyMemory {
    size: usize,
    free: AtomicUsize,
    /// The bytes of bodies that are still arriving.
    arriving: AtomicUsize,
    released: Notify,
    /// The shares that may be reclaimed, by size and address. Removing an entry ends its body.
    offers: Mutex<BTreeMap<(usize, usize), oneshot::Sender<()>>>,
}

/// The memory that one body holds, until dropped.
pub(crate) struct Share {
    memory: Arc<BodyMemory>,
    bytes: usize,
    is_complete: bool,
}

/// Withdraws the offer of a share when dropped.
struct ShareOffer<'a>(&'a Share);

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
            size: bytes,
            free: AtomicUsize::new(bytes),
            arriving: AtomicUsize::new(0),
            released: Notify::new(),
            offers: Mutex::default(),
        }
    }

    /// An empty share.
    pub(crate) fn share(self: &Arc<Self>) -> Share {
        Share {
            memory: Arc::clone(self),
            bytes: 0,
            is_complete: false,
        }
    }
}

impl Share {
    /// Grows to `bytes` if that needs no wait. The share will never grow beyond `final_bytes`.
    pub(crate) fn try_grow(&mut self, bytes: usize, final_bytes: usize) -> bool {
        let more = bytes - self.bytes;
        let rest = final_bytes.max(bytes) - self.bytes;
        let take = |free: usize| (free >= rest).then(|| free - more);
        let BodyMemory { free, arriving, .. } = &*self.memory;
        if free.try_update(Ordering::AcqRel, Ordering::Acquire, take).is_err() {
            return false;
        }
        arriving.fetch_add(more, Ordering::AcqRel);
        self.bytes = bytes;
        true
    }

    /// Waits until [`Share::try_grow`] succeeds. After `patience`, reclaims offered shares, the largest first. That happens only
    /// while the bodies that are still arriving leave too little: the others end by themselves.
    pub(crate) async fn grow(&mut self, bytes: usize, final_bytes: usize, patience: Duration) {
        let memory = Arc::clone(&self.memory);
        let mut reclaims_at = Instant::now() + patience;
        loop {
            // Made before the check, so that no release is missed.
            let released = memory.released.notified();
            if self.try_grow(bytes, final_bytes) {
                return;
            }
            if Instant::now() >= reclaims_at {
                if memory.arriving.load(Ordering::Acquire) - self.bytes + final_bytes > memory.size {
                    memory.offers.lock().pop_last();
                }
                reclaims_at = Instant::now() + RECLAIM_INTERVAL;
            }
            // Either outcome leads to the next check.
            let _ = timeout_at(reclaims_at, released).await;
        }
    }

    /// Offers the share to waiting bodies. Returns when one reclaims it; the caller then drops the share.
    pub(crate) async fn offer(&self) {
        let (sender, reclaimed) = oneshot::channel();
        let offer = ShareOffer(self);
        self.memory.offers.lock().insert(offer.key(), sender);
        // Nothing is ever sent.
        let _ = reclaimed.await;
    }

    /// Notes that the body grows no more.
    pub(crate) fn complete(&mut self) {
        if !std::mem::replace(&mut self.is_complete, true) {
            self.memory.arriving.fetch_sub(self.bytes, Ordering::AcqRel);
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.complete();
        self.memory.free.fetch_add(self.bytes, Ordering::AcqRel);
        self.memory.released.notify_waiters();
    }
}

impl ShareOffer<'_> {
    fn key(&self) -> (usize, usize) {
        (self.0.bytes, std::ptr::from_ref(self.0).addr())
    }
}

impl Drop for ShareOffer<'_> {
    fn drop(&mut self) {
        self.0.memory.offers.lock().remove(&self.key());
    }
}
