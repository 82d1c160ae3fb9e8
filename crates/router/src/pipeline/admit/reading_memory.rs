//! Bounds the memory that requests take while their prompts are read: trees of JSON, rendered texts and token ids.
//!
//! This memory is apart from that of the bodies, because a request that has its body must be able to go on.

use std::sync::Arc;
use std::time::Duration;

use super::body_memory::{BodyMemory, Share};

/// A request that needs no more than this never waits. The number of open requests bounds the total, and most of them are read
/// at once.
const FREE_BYTES: usize = 512 * 1024;
/// No share is ever offered, so this time only says how often a waiting request looks again without a release.
const PATIENCE: Duration = Duration::from_secs(60);

/// The memory for reading prompts.
pub(crate) struct ReadingMemory {
    memory: Arc<BodyMemory>,
    /// No request counts with more. So each fits once the others are done, and the largest leaves room for ordinary ones.
    share_bytes_max: usize,
}

impl ReadingMemory {
    /// Half of `body_memory_bytes`.
    pub(crate) fn new(body_memory_bytes: usize) -> Self {
        let bytes = body_memory_bytes / 2;
        Self {
            memory: Arc::new(BodyMemory::new(bytes)),
            share_bytes_max: bytes - bytes / 4,
        }
    }

    /// Waits until a request can have `bytes`. Requests that fit overtake it meanwhile.
    pub(crate) async fn take(&self, bytes: usize) -> Option<Share> {
        if bytes <= FREE_BYTES {
            return None;
        }
        let bytes = bytes.min(self.share_bytes_max);
        let mut share = self.memory.share();
        if !share.try_grow(bytes, bytes) {
            // Boxed, so that this rare path doesn't enlarge every request's future.
            Box::pin(share.grow(bytes, bytes, PATIENCE)).await;
        }
        Some(share)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn large_requests_take_turns_and_others_overtake() {
        let memory = ReadingMemory::new(64 << 20);
        let first = memory.take(1 << 30).await;
        let mut second = Box::pin(memory.take(1 << 30));
        assert!(futures::poll!(&mut second).is_pending());

        let ordinary = Vec::from_iter((0..9).filter_map(|_| memory.take(2 << 20).now_or_never()));
        assert_eq!(ordinary.len(), 4);
        assert!(memory.take(FREE_BYTES).now_or_never().is_some());
        drop(first);
        assert!(futures::poll!(&mut second).is_ready());
    }
}
