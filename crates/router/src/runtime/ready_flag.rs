//! A waker that records whether a connection became ready since the last poll.
//!
//! A connection calls the waker when the socket is ready, but also during a poll, because each frame that is taken from
//! the channel frees space there. If these wake-ups reached the task, the task would run twice for every chunk of a
//! stream. The flag also saves polling the connection when the task runs for another reason.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;

/// A poll is under way, and nothing became ready since the poll began.
const POLLING: u8 = 0;
/// Something became ready that no poll has seen yet.
const SIGNALED: u8 = 1;
/// The task is suspended and has to be woken by the next signal.
const WAITING: u8 = 2;

/// A flag whose [`Waker`] replaces the task's waker.
pub(crate) struct ReadyFlag {
    state: AtomicU8,
    task: AtomicWaker,
}

impl ReadyFlag {
    /// A signaled flag, so that the first poll takes place.
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            state: AtomicU8::new(SIGNALED),
            task: AtomicWaker::new(),
        })
    }

    /// Calls `poll` with `waker`, which must be this flag's own, but only if the flag was signaled since the last poll.
    /// The next signal wakes the task of `cx`.
    pub(crate) fn poll<T>(
        &self,
        waker: &Waker,
        cx: &Context<'_>,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        if self.is_waiting(cx) {
            return Poll::Pending;
        }
        loop {
            self.begin_poll();
            let polled = poll(&mut Context::from_waker(waker));
            if polled.is_ready() || self.wait(cx) {
                return polled;
            }
        }
    }

    /// Whether the task still has to wait because nothing was signaled. Registers the task of `cx` for the next signal.
    pub(crate) fn is_waiting(&self, cx: &Context<'_>) -> bool {
        if self.state.load(Ordering::Acquire) != WAITING {
            return false;
        }
        self.task.register(cx.waker());
        // A signal may have come before the task was registered.
        self.state.load(Ordering::Acquire) == WAITING
    }

    /// Clears the flag before a poll. Until [`ReadyFlag::wait`], signals are recorded and wake no task.
    pub(crate) fn begin_poll(&self) {
        self.state.store(POLLING, Ordering::Release);
    }

    /// Suspends the task of `cx` after a poll that found nothing. Returns `false` if a signal came since
    /// [`ReadyFlag::begin_poll`]: the caller has to poll again.
    pub(crate) fn wait(&self, cx: &Context<'_>) -> bool {
        self.task.register(cx.waker());
        let (success, failure) = (Ordering::AcqRel, Ordering::Acquire);
        self.state.compare_exchange(POLLING, WAITING, success, failure).is_ok()
    }

    /// Signals without waking a task: the last poll may have left something.
    pub(crate) fn set(&self) {
        self.state.store(SIGNALED, Ordering::Release);
    }

    /// Forgets the registered task. Signals are still recorded.
    pub(crate) fn forget_task(&self) {
        drop(self.task.take());
    }

    /// Whether no signal came since [`ReadyFlag::begin_poll`].
    pub(crate) fn is_unchanged(&self) -> bool {
        self.state.load(Ordering::Acquire) == POLLING
    }

    /// A waker that signals this flag.
    pub(crate) fn waker(self: &Arc<Self>) -> Waker {
        Waker::from(Arc::clone(self))
    }
}

impl Wake for ReadyFlag {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.swap(SIGNALED, Ordering::AcqRel) == WAITING {
            self.task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[derive(Default)]
    struct WakeCount(AtomicUsize);

    impl Wake for WakeCount {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn only_a_waiting_task_is_woken_and_only_once() {
        let wakes = Arc::new(WakeCount::default());
        let task = Waker::from(Arc::clone(&wakes));
        let cx = Context::from_waker(&task);
        let flag = ReadyFlag::new();
        let waker = flag.waker();
        assert!(!flag.is_waiting(&cx), "the first poll hasn't taken place");
        flag.begin_poll();
        waker.wake_by_ref();
        assert!(!flag.wait(&cx), "a signal came during the poll");
        flag.begin_poll();
        assert!(flag.wait(&cx));
        assert!(flag.is_waiting(&cx), "nothing was signaled");
        assert_eq!(wakes.0.load(Ordering::SeqCst), 0);
        waker.wake_by_ref();
        waker.wake_by_ref();
        assert_eq!(wakes.0.load(Ordering::SeqCst), 1);
        assert!(!flag.is_waiting(&cx));
    }
}
