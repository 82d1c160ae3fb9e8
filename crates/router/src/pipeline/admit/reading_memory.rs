//! Bounds the memory that requests take while their prompts are read: trees of JSON, rendered texts and token ids.
//!
//! This memory is apart from that of the bodies, because a request that has its body must be able to go on. Large and ordinary
//! requests have one half each, and get it in the order of their arrival. So neither kind can keep the other waiting.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::limit::Limit;
use super::party::Party;
use super::shares::{Resource, Shares};
use crate::error::ApiError;

/// A request that needs no more than this never waits. The number of open requests bounds the total, and most of them are read
/// at once.
const FREE_BYTES: usize = 512 * 1024;
/// An ordinary request needs at most this part of its half, which is what a party must leave to the others.
const ORDINARY_PARTS: u32 = 4;

/// The memory for reading prompts. One permit is a KiB.
pub(crate) struct ReadingMemory {
    /// For ordinary requests, and for large ones.
    halves: [Arc<Semaphore>; 2],
    /// The size of each half. No request counts with more, so each fits once the others are done.
    half_kib: u32,
}

/// The memory of one request, until dropped.
pub(crate) type Reserved = Vec<OwnedSemaphorePermit>;

impl ReadingMemory {
    /// Half of `body_memory_bytes`.
    pub(crate) fn new(body_memory_bytes: usize) -> Self {
        let half_kib = u32::try_from(body_memory_bytes / 4 / 1024).unwrap_or(u32::MAX).max(1);
        Self {
            halves: [(); 2].map(|()| Arc::new(Semaphore::new(half_kib as usize))),
            half_kib,
        }
    }

    /// Waits until a request can have `bytes`, within the share of its party.
    pub(crate) async fn take(&self, shares: &Shares, party: &Party, bytes: usize) -> Result<Reserved, ApiError> {
        if bytes <= FREE_BYTES {
            return Ok(Vec::new());
        }
        let kib = u32::try_from(bytes / 1024).unwrap_or(u32::MAX).min(self.half_kib);
        let half = usize::from(kib > self.half_kib / ORDINARY_PARTS);
        let memory = Resource {
            limit: Limit::BodyMemory,
            number: half as u64,
            size: self.half_kib,
        };
        // Boxed, so that the waits don't enlarge every request's future.
        Box::pin(async {
            let mut permits = shares.turn(party, memory, kib).await?;
            permits.extend(Arc::clone(&self.halves[half]).acquire_many_owned(kib).await.ok());
            Ok(permits)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::config::Config;

    const ORDINARY: usize = 2 << 20;
    const LARGE: usize = 1 << 30;

    fn tenant(owner: u64) -> Party {
        Party {
            owner,
            has_other_owners: true,
            ..Party::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn large_and_ordinary_requests_wait_only_for_their_kind() {
        let (memory, shares, party) = (
            ReadingMemory::new(64 << 20),
            Shares::new(&Config::default(), &Config::default().queue),
            Party::default(),
        );
        let take = |bytes| memory.take(&shares, &party, bytes);
        let flood = || Vec::from_iter((0..20).filter_map(|_| take(ORDINARY).now_or_never()));
        let ordinary = flood();
        assert_eq!(ordinary.len(), 8);
        assert!(take(FREE_BYTES).now_or_never().is_some());

        let first = take(LARGE).now_or_never().unwrap();
        let mut second = Box::pin(take(LARGE));
        assert!(futures::poll!(&mut second).is_pending());
        drop(ordinary);
        assert_eq!(flood().len(), 8);
        drop(first);
        assert!(take(8 << 20).now_or_never().is_none(), "a later request has overtaken");
        assert!(futures::poll!(&mut second).is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn tenant_leaves_room_for_others() {
        let (memory, shares, [a, b]) = (
            ReadingMemory::new(64 << 20),
            Shares::new(&Config::default(), &Config::default().queue),
            [1, 2].map(tenant),
        );
        let mut flood = Vec::from_iter((0..20).map(|_| Box::pin(memory.take(&shares, &a, ORDINARY))));
        let held = Vec::from_iter(flood.iter_mut().filter_map(|taking| taking.now_or_never()));
        assert_eq!(held.len(), 6);
        assert!(memory.take(&shares, &b, 2 * ORDINARY).now_or_never().is_some());
    }
}
