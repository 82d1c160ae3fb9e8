//! Coarse timers for waiting requests, which rarely need a system call.
//!
//! Arming a runtime timer that is due before all others wakes the sleeping thread: one system call for every request
//! whose response is expected soon. Here all requests of a router share one runtime timer, which is re-armed only if
//! the next deadline is clearly earlier.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Timers fire up to this much late.
const RESOLUTION: Duration = Duration::from_millis(10);
/// Below this number of entries, cancelled timers aren't removed early.
const PURGE_ENTRIES_MIN: usize = 4_096;

/// All timers of a router.
#[derive(Default)]
pub(crate) struct CoarseTimers {
    queue: Mutex<Queue>,
    /// Notified when a new timer is due clearly before the armed deadline.
    earlier: Notify,
}

#[derive(Default)]
pub(crate) struct Timer {
    has_fired: AtomicBool,
    waker: AtomicWaker,
}

impl Timer {
    /// Ready once the deadline has passed.
    pub(crate) fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        self.waker.register(cx.waker());
        match self.has_fired.load(Ordering::Acquire) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    }

    fn fire(&self) {
        self.has_fired.store(true, Ordering::Release);
        self.waker.wake();
    }
}

#[derive(Default)]
struct Queue {
    /// Cancelled timers stay until due, or until they outnumber the others. So the heap holds at most
    /// [`PURGE_ENTRIES_MIN`] entries, or twice the number of requests that were in flight if that is more.
    timers: BinaryHeap<Reverse<Entry>>,
    /// Number of timers left by the last purge.
    left_by_purge: usize,
    /// Deadline of the shared runtime timer; `None` while not armed.
    armed: Option<Instant>,
}

struct Entry {
    due: Instant,
    /// Can't be upgraded once the timer is cancelled.
    fired: Weak<Timer>,
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.due == other.due
    }
}

impl Eq for Entry {}

impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Entry {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.due.cmp(&other.due)
    }
}

impl CoarseTimers {
    /// Starts a timer that is ready after `delay`. A dropped timer is cancelled.
    pub(crate) fn start(&self, delay: Duration) -> Arc<Timer> {
        let fired = Arc::new(Timer::default());
        let Some(due) = Instant::now().checked_add(delay) else {
            return fired;
        };
        let mut queue = self.queue.lock();
        if queue.timers.len() >= PURGE_ENTRIES_MIN.max(queue.left_by_purge * 2) {
            queue.timers.retain(|Reverse(timer)| timer.fired.strong_count() > 0);
            queue.left_by_purge = queue.timers.len();
        }
        queue.timers.push(Reverse(Entry {
            due,
            fired: Arc::downgrade(&fired),
        }));
        let earlier = queue.armed.is_none_or(|armed| due + RESOLUTION <= armed);
        drop(queue);
        if earlier {
            self.earlier.notify_one();
        }
        fired
    }

    /// Fires timers for as long as the router runs.
    pub(crate) async fn run(&self) {
        loop {
            let next = self.fire_due(Instant::now());
            let earlier = self.earlier.notified();
            match next {
                Some(due) => {
                    // Both outcomes lead to the next round, which fires what is due.
                    let _ = tokio::time::timeout_at((due + RESOLUTION).into(), earlier).await;
                }
                None => earlier.await,
            }
        }
    }

    /// Fires all timers that are due at `now`. Returns the next deadline.
    fn fire_due(&self, now: Instant) -> Option<Instant> {
        let mut queue = self.queue.lock();
        while let Some(Reverse(first)) = queue.timers.peek() {
            match first.fired.upgrade() {
                Some(_) if first.due > now => break,
                Some(fired) => fired.fire(),
                None => {}
            }
            queue.timers.pop();
        }
        queue.armed = queue.timers.peek().map(|Reverse(first)| first.due);
        queue.armed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn due_timers_fire_and_cancelled_ones_are_removed() {
        let timers = Arc::new(CoarseTimers::default());
        let running = Arc::clone(&timers);
        let task = tokio::spawn(async move { running.run().await });
        let started = Instant::now();
        let late = timers.start(Duration::from_secs(3_600));
        let soon = timers.start(Duration::from_millis(30));
        drop(timers.start(Duration::from_millis(20)));
        tokio::time::timeout(cairn_testkit::HANG, std::future::poll_fn(|cx| soon.poll(cx)))
            .await
            .expect("the timer fires");
        assert!(started.elapsed() >= Duration::from_millis(30));
        assert_eq!(timers.queue.lock().timers.len(), 1, "only the late one is left");
        drop(late);
        task.abort();
    }

    #[test]
    fn cancelled_timers_do_not_pile_up() {
        let timers = CoarseTimers::default();
        let active: Vec<_> = (0..100).map(|_| timers.start(Duration::from_secs(3_600))).collect();
        for _ in 0..100_000 {
            drop(timers.start(Duration::from_secs(3_600)));
        }
        assert!(timers.queue.lock().timers.len() <= PURGE_ENTRIES_MIN);
        assert!(
            active.iter().all(|fired| Arc::weak_count(fired) == 1),
            "active timers are still queued"
        );
    }

    #[test]
    fn a_later_timer_does_not_rearm_the_shared_one() {
        let timers = CoarseTimers::default();
        let _first = timers.start(Duration::from_secs(100));
        let now = Instant::now();
        let armed = timers.fire_due(now).unwrap();
        for _ in 0..100 {
            let _ = timers.start(Duration::from_secs(150));
        }
        assert_eq!(timers.queue.lock().armed, Some(armed));
        assert_eq!(
            timers.fire_due(now + Duration::from_secs(200)),
            None,
            "the first has fired, the others were cancelled"
        );
    }
}
