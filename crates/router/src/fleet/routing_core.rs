//! The routing core of `cairn-routing` behind a lock, with a clock.

use std::collections::HashMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use cairn_index::WorkerId;
use cairn_routing::{Fingerprint, Micros, PolicyConfig, Routing, Setting, Status, Task, WorkerEvent};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::fleet::origin::Origin;

/// Reads tokio's clock, which is the system's unless a test has paused it.
fn current_instant() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// The shared routing core.
pub(crate) struct RoutingCore {
    /// Zero of the clock.
    started: Instant,
    state: Mutex<State>,
    /// Evaluated for each request, but never used to route.
    pub(crate) shadow_policy: Option<PolicyConfig>,
    /// Notified when this router's reservations changed.
    reservations_changed: Notify,
    frame_urgent: Notify,
    /// Notified when the driver has to poll sooner than planned.
    task_due: Notify,
    /// Where the requests came from that the routing core suspects of killing engines.
    pub(crate) suspects: Mutex<HashMap<Fingerprint, Arc<Origin>>>,
    /// Time in µs from which the next large record may be made.
    pub(crate) next_large_record: AtomicU64,
}

impl RoutingCore {
    /// Starts the clock. The options of `shadow_policy` must be valid.
    pub(crate) fn new(routing: Routing, shadow_policy: Option<PolicyConfig>) -> Self {
        Self {
            started: current_instant(),
            state: Mutex::new(State {
                routing,
                next_poll: Micros(0),
            }),
            shadow_policy,
            reservations_changed: Notify::new(),
            frame_urgent: Notify::new(),
            task_due: Notify::new(),
            suspects: Mutex::default(),
            next_large_record: AtomicU64::new(0),
        }
    }

    /// The current time of the router's monotonic clock.
    pub(crate) fn now(&self) -> Micros {
        self.at(current_instant())
    }

    /// An instant on that clock.
    pub(crate) fn at(&self, when: Instant) -> Micros {
        let since = when.saturating_duration_since(self.started);
        Micros(u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
    }

    /// Locks the routing core for several calls in a row.
    pub(crate) fn lock(&self) -> Locked<'_> {
        Locked {
            core: self,
            state: self.state.lock(),
        }
    }

    /// Waits until this router's reservations have changed.
    pub(crate) async fn reservations_changed(&self) {
        self.reservations_changed.notified().await;
    }

    /// Lets the driver sleep for a `time`, or until a task is due sooner.
    pub(crate) async fn sleep(&self, time: Duration) {
        let _ = tokio::time::timeout(time, self.task_due.notified()).await;
    }

    /// Has the driver poll at once.
    pub(crate) fn wake_driver(&self) {
        self.task_due.notify_one();
    }

    /// Changes a setting other than a policy.
    pub(crate) fn configure(&self, setting: Setting<'_>) {
        self.lock().configure(setting).expect("only a policy can be invalid");
    }

    /// Applies one event of a worker.
    pub(crate) fn handle_worker(&self, worker: WorkerId, event: WorkerEvent<'_>) {
        self.lock().handle_worker(self.now(), worker, event);
    }

    /// Has the next frame sent to the other routers soon.
    pub(crate) fn want_frame(&self) {
        self.reservations_changed.notify_one();
    }

    /// Has the frame sent without the usual wait. Call after [`RoutingCore::want_frame`].
    pub(crate) fn hurry_frame(&self) {
        self.frame_urgent.notify_waiters();
    }

    /// Waits until a frame is urgent.
    pub(crate) async fn frame_urgent(&self) {
        self.frame_urgent.notified().await;
    }

    /// Follows the routing core's regular review of suspected workers and requests.
    pub(crate) fn review_suspects(&self) {
        let routing = self.lock();
        let (status, mut suspects) = (routing.status(), self.suspects.lock());
        suspects.retain(|request, _| status.suspects_request(*request));
        if !suspects.is_empty() {
            self.want_frame();
        }
    }

    /// This router's quarantined requests, with which engines have died, and the remaining time of each quarantine.
    pub(crate) fn quarantined(&self) -> Vec<(Arc<Origin>, Micros)> {
        let routing = self.lock();
        let (status, suspects) = (routing.status(), self.suspects.lock());
        let rest =
            |(request, origin): (&Fingerprint, &Arc<Origin>)| Some((origin.clone(), status.quarantined(*request)?));
        suspects.iter().filter_map(rest).collect()
    }

    /// Number of this router's active reservations.
    pub(crate) fn reservations(&self) -> usize {
        self.lock().status().reservations()
    }

    /// Excludes workers until a health check of the engine passes.
    pub(crate) fn mark_unhealthy(&self, workers: impl Iterator<Item = WorkerId>) {
        let (mut routing, now) = (self.lock(), self.now());
        for worker in workers {
            routing.handle_worker(now, worker, WorkerEvent::Changed(&|facts| facts.healthy = false));
        }
    }
}

/// The state behind the lock.
struct State {
    routing: Routing,
    /// The time of the driver's next scheduled poll; 0 while the driver is awake.
    next_poll: Micros,
}

/// The locked routing core. Releasing the lock wakes the driver if a task is due sooner, so no caller can forget that.
pub(crate) struct Locked<'a> {
    core: &'a RoutingCore,
    state: MutexGuard<'a, State>,
}

impl Locked<'_> {
    /// The present state.
    pub(crate) fn status(&self) -> Status<'_> {
        self.state.routing.status(self.core.now())
    }

    /// The driver's next task, or the time to sleep.
    pub(crate) fn next_task(&mut self) -> Result<Task, Duration> {
        let now = self.core.now();
        let task = self.poll(now);
        let next_poll = if task.is_some() { Micros(0) } else { self.poll_timeout() };
        self.state.next_poll = next_poll;
        task.ok_or(Duration::from_micros(next_poll.since(now).0))
    }
}

impl Deref for Locked<'_> {
    type Target = Routing;

    fn deref(&self) -> &Routing {
        &self.state.routing
    }
}

impl DerefMut for Locked<'_> {
    fn deref_mut(&mut self) -> &mut Routing {
        &mut self.state.routing
    }
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        if self.poll_timeout() < self.state.next_poll {
            self.state.next_poll = Micros(0);
            self.core.wake_driver();
        }
    }
}
