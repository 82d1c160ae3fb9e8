//! Ends the waiting requests that a trainer has aborted (ADR 27).
//!
//! The routing core notices an abort on all engines. A trainer can also send an abort to the router.

pub(crate) mod answer;
mod prefixes;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cairn_index::WorkerId;
use cairn_routing::Micros;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::api::Endpoint;
use crate::body::ScannedBody;
use crate::fleet::cluster::Cluster;
use crate::fleet::routing_core::RoutingCore;
use crate::pipeline::choose::reservation::Reservation;
use prefixes::{Prefixes, common_prefix};

/// Time between two looks at a wave by a request that isn't in the queue.
const REVIEW_INTERVAL: Duration = Duration::from_millis(50);

/// The aborts that a router knows of.
pub(crate) struct Aborts {
    cluster: Arc<Cluster>,
    routing: Arc<RoutingCore>,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// For each pool, the time before which all requests are aborted.
    pools: HashMap<String, Micros>,
    /// The same for ids.
    ids: Prefixes,
}

/// A request that can be aborted.
pub(crate) struct Rollout {
    aborts: Arc<Aborts>,
    /// The request's id; empty if there is none.
    id: Vec<u8>,
    received: Micros,
    is_counted: AtomicBool,
}

impl Aborts {
    pub(crate) fn new(cluster: Arc<Cluster>, routing: Arc<RoutingCore>) -> Self {
        Self {
            cluster,
            routing,
            state: Mutex::default(),
            changed: Notify::new(),
        }
    }

    pub(crate) fn follow(
        self: &Arc<Self>,
        endpoint: Option<Endpoint>,
        body: &ScannedBody,
        received: Instant,
    ) -> Arc<Rollout> {
        let key = if endpoint.is_some_and(|endpoint| endpoint.api().stores_responses) {
            "request_id"
        } else {
            "rid"
        };
        Arc::new(Rollout {
            aborts: Arc::clone(self),
            id: common_prefix(&body.value(key)),
            received: self.routing.at(received),
            is_counted: AtomicBool::new(false),
        })
    }

    /// Aborts the waiting requests whose ids begin with `id`, or all.
    pub(crate) fn abort(&self, id: Option<&str>) {
        let now = self.routing.now();
        let state = &mut *self.state.lock();
        match id {
            None => state
                .pools
                .extend(self.cluster.fleet().known.values().map(|pool| (pool.clone(), now))),
            Some(id) => state.ids.insert(id.as_bytes(), now),
        }
        self.changed.notify_waiters();
    }

    /// Aborts the waiting requests of a pool that have arrived by a time.
    pub(crate) fn abort_pool(&self, pool: String, arrived_by: Micros) {
        let mut state = self.state.lock();
        let before = state.pools.entry(pool).or_default();
        *before = arrived_by.max(*before);
        self.changed.notify_waiters();
    }
}

impl Rollout {
    /// Records that a worker has aborted the request. Call this before the `reservation` ends.
    pub(crate) fn on_aborted(&self, worker: WorkerId, reservation: &Reservation) {
        let fleet = self.aborts.cluster.fleet();
        let Some((pool, _)) = fleet.worker(worker) else { return };
        // An abort that the router knows of begins no wave.
        if !self.is_counted.swap(true, Ordering::Relaxed) && !self.is_aborted(&pool.name) {
            reservation.aborted();
        }
    }

    /// Whether an abort ends the request between two attempts. Waits for the end of a wave. If an engine has aborted
    /// this very request and the request still gets another attempt, that engine has shut down.
    pub(crate) async fn has_missed_abort(&self, pool: &str) -> bool {
        let may_abort = || self.aborts.routing.lock().status().may_abort(pool, self.received);
        while !self.is_counted.load(Ordering::Relaxed) && (self.is_aborted(pool) || may_abort()) {
            if tokio::time::timeout(REVIEW_INTERVAL, self.aborted(pool)).await.is_ok() {
                return true;
            }
        }
        false
    }

    /// Waits until the request is aborted.
    pub(crate) async fn aborted(&self, pool: &str) {
        loop {
            let changed = self.aborts.changed.notified();
            if self.is_aborted(pool) {
                return;
            }
            changed.await;
        }
    }

    pub(crate) fn is_aborted(&self, pool: &str) -> bool {
        let state = self.aborts.state.lock();
        state.pools.get(pool).max(state.ids.latest(&self.id)) >= Some(&self.received)
    }
}
