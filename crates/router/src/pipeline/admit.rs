//! Admits and counts requests unless the router is stopping, so that a shutdown can wait for the last request.

pub(crate) mod body_memory;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Notify;

use crate::error::ApiError;

/// The requests in flight.
pub(crate) struct Admission {
    count: AtomicUsize,
    draining: AtomicBool,
    idle: Notify,
    gauge: Gauge,
}

/// Counts a request as in flight until dropped.
pub(crate) struct Admitted(Arc<Admission>);

impl Admission {
    /// A counter that also maintains `gauge`.
    pub(crate) fn new(gauge: Gauge) -> Self {
        Self {
            count: AtomicUsize::new(0),
            draining: AtomicBool::new(false),
            idle: Notify::new(),
            gauge,
        }
    }

    /// Number of requests in flight.
    pub(crate) fn in_flight(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Counts one more request, also while the router stops.
    pub(crate) fn count(self: &Arc<Self>) -> Admitted {
        self.count.fetch_add(1, Ordering::AcqRel);
        self.gauge.inc();
        Admitted(Arc::clone(self))
    }

    /// Admits one more request.
    pub(crate) fn admit(self: &Arc<Self>) -> Result<Admitted, ApiError> {
        // Counted first, so that a router that begins to stop now waits for the request.
        let admitted = self.count();
        if self.is_draining() {
            let message = "this router is shutting down; send the request to another one";
            return Err(ApiError::unavailable("draining", message));
        }
        Ok(admitted)
    }

    /// Rejects new requests from now on.
    pub(crate) fn start_draining(&self) {
        self.draining.store(true, Ordering::Release);
    }

    /// Whether new requests are rejected.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }

    /// Waits until there are no requests in flight.
    pub(crate) async fn idle(&self) {
        loop {
            let notified = self.idle.notified();
            tokio::pin!(notified);
            // Registered before the count is read, so that the end of the last request can't be missed.
            notified.as_mut().enable();
            if self.in_flight() == 0 {
                return;
            }
            notified.await;
        }
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.0.gauge.dec();
        if self.0.count.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.idle.notify_waiters();
        }
    }
}
