//! Counts the requests that are being served, so that a drain can wait for the last one.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Notify;

/// The counter.
pub(crate) struct InFlight {
    count: AtomicUsize,
    idle: Notify,
    gauge: Gauge,
}

/// Counts one request until it is dropped.
pub(crate) struct InFlightGuard(Arc<InFlight>);

impl InFlight {
    /// A counter that also maintains `gauge`.
    pub(crate) fn new(gauge: Gauge) -> Self {
        Self {
            count: AtomicUsize::new(0),
            idle: Notify::new(),
            gauge,
        }
    }

    /// Number of requests in flight.
    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Counts one more request.
    pub(crate) fn enter(self: &Arc<Self>) -> InFlightGuard {
        self.count.fetch_add(1, Ordering::AcqRel);
        self.gauge.inc();
        InFlightGuard(Arc::clone(self))
    }

    /// Waits until there are no requests in flight.
    pub(crate) async fn idle(&self) {
        loop {
            let notified = self.idle.notified();
            tokio::pin!(notified);
            // Registered before the count is read, so that the end of the last request can't be missed.
            notified.as_mut().enable();
            if self.count() == 0 {
                return;
            }
            notified.await;
        }
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.gauge.dec();
        if self.0.count.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.idle.notify_waiters();
        }
    }
}
