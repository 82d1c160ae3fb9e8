//! Admits requests unless the router is stopping or their party has used up its share of a limit. Counts them, so that
//! a shutdown can wait for the last request.

pub(crate) mod body_memory;
pub(crate) mod limit;
pub(crate) mod name_limits;
pub(crate) mod party;
pub(crate) mod reading_memory;
pub(crate) mod rejections;
pub(crate) mod response_times;
pub(crate) mod shares;
pub(crate) mod stream_memory;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Notify;

use crate::error::ApiError;
use limit::Limit;
use party::Party;
use response_times::Stopwatch;
use shares::{Portion, Shares};

/// The requests in flight.
pub(crate) struct Admission {
    count: AtomicUsize,
    draining: AtomicBool,
    idle: Notify,
    gauge: Gauge,
}

/// Counts a request as in flight until dropped.
pub(crate) struct Admitted {
    admission: Arc<Admission>,
    /// `None` for a gateway's request.
    connection: Option<ConnectionPortion>,
    /// The request's files, or its stream.
    portion: Option<Portion>,
    pub stopwatch: Option<Stopwatch>,
}

/// Counts a client's connection for the party of its latest request.
pub(crate) type ConnectionPortion = Arc<Mutex<Option<Portion>>>;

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
        Admitted {
            admission: Arc::clone(self),
            connection: None,
            portion: None,
            stopwatch: None,
        }
    }

    /// Admits one more request on a client's connection.
    pub(crate) fn admit(self: &Arc<Self>, connection: &ConnectionPortion) -> Result<Admitted, ApiError> {
        // Counted first, so that a router that begins to stop now waits for the request.
        let mut admitted = self.count();
        admitted.connection = Some(Arc::clone(connection));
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

impl Admitted {
    /// Charges a party for the request, in place of any earlier party.
    pub(crate) fn charge(&mut self, shares: &Arc<Shares>, party: &Party) -> Result<(), ApiError> {
        self.portion = None;
        let Some(connection) = &self.connection else {
            // The gateway's limit is only a setting here. So it rejects no request that an engine takes at once.
            self.portion = Some(shares.hold(party, Limit::Streams, 1));
            return Ok(());
        };
        let mut connection = connection.lock();
        *connection = None;
        *connection = Some(shares.take(party, Limit::Connections, 1)?);
        self.portion = Some(shares.take(party, Limit::Files, 1)?);
        Ok(())
    }

    /// Whether a gateway's request is beyond its party's share of the streams.
    pub(crate) fn exceeds_streams(&self) -> bool {
        self.portion.as_ref().is_some_and(|portion| !portion.fits)
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.admission.gauge.dec();
        if self.admission.count.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.admission.idle.notify_waiters();
        }
    }
}
