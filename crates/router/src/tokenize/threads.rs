//! The threads that encode. The fast encoder keeps a table of words for each thread and tokenizer, of 8 MiB or more. So the number
//! of these threads is fixed, however many cores the host has.

use std::sync::{Arc, OnceLock};
use std::thread::ThreadId;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

/// Number of I/O threads that encode short texts themselves. The other I/O threads hand theirs over, which takes some 20 µs.
const INLINE_THREADS: usize = 4;
/// Most threads that only encode. Each ends after ten idle seconds, which frees its tables.
const OWN_THREADS: usize = 8;
/// Most of those threads that encode long texts, so that short ones never wait for these.
const LONG_THREADS: usize = 6;

/// The threads that encode for all pools.
pub(crate) struct EncoderThreads {
    /// The first threads that had a short text. A router with little load uses only its first I/O threads.
    inline: [OnceLock<ThreadId>; INLINE_THREADS],
    /// Only its pool of blocking threads is used. `None` while it is dropped.
    runtime: Option<Runtime>,
    long: Arc<Semaphore>,
}

impl Default for EncoderThreads {
    fn default() -> Self {
        let mut builder = Builder::new_current_thread();
        let runtime = builder.max_blocking_threads(OWN_THREADS).thread_name("encode").build();
        Self {
            inline: Default::default(),
            runtime: Some(runtime.expect("a runtime without drivers needs nothing of the system")),
            long: Arc::new(Semaphore::new(LONG_THREADS)),
        }
    }
}

impl EncoderThreads {
    /// Whether the current thread may use the fast encoder.
    pub(super) fn include_current(&self) -> bool {
        let current = std::thread::current().id();
        self.inline
            .iter()
            .any(|place| *place.get_or_init(|| current) == current)
    }

    /// Runs `encode` on another thread. Once begun, it also ends if the caller stops waiting. `None` if it panics.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        is_long: bool,
        encode: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let permit = match is_long {
            true => Some(Arc::clone(&self.long).acquire_owned().await.ok()?),
            false => None,
        };
        let task = self.runtime.as_ref()?.spawn_blocking(move || {
            let encoded = encode();
            drop(permit);
            encoded
        });
        // An encode that hasn't begun would keep its input without a limit that counts it.
        AbortOnDropHandle::new(task).await.ok()
    }
}

impl Drop for EncoderThreads {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[tokio::test]
    async fn few_threads_encode_however_many_ask() {
        let threads = EncoderThreads::default();
        let asks_twice =
            || std::thread::scope(|scope| scope.spawn(|| [(); 2].map(|()| threads.include_current())).join());
        let included = (0..64).filter(|_| asks_twice().unwrap() == [true; 2]);
        assert_eq!(included.count(), INLINE_THREADS);

        let encodes = (0..200).map(|at| threads.run(at % 2 == 0, || std::thread::current().id()));
        let used: HashSet<_> = futures::future::join_all(encodes).await.into_iter().collect();
        assert!(used.len() <= OWN_THREADS && !used.contains(&None));
    }

    #[tokio::test]
    async fn short_text_does_not_wait_for_long_ones() {
        let threads = EncoderThreads::default();
        let gate = Arc::new(tokio::sync::RwLock::new(()));
        let closed = gate.write().await;
        let long = (0..2 * OWN_THREADS).map(|_| {
            let gate = Arc::clone(&gate);
            threads.run(true, move || drop(gate.blocking_read()))
        });
        tokio::select! {
            biased;
            _ = futures::future::join_all(long) => panic!("the gate is closed"),
            short = threads.run(false, || 7) => assert_eq!(short, Some(7)),
        }
        drop(closed);
    }
}
