//! Ends the waiting requests that a trainer has aborted (ADR 27).
//!
//! A trainer sends its abort to each engine, so the router only sees a wave of aborted responses. Waiting requests stay in the
//! queue during a wave. They end if it empties all engines.

pub(crate) mod answer;
mod wave;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cairn_index::WorkerId;
use cairn_routing::Micros;
use parking_lot::Mutex;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use crate::body::ScannedBody;
use crate::fleet::cluster::Cluster;
use crate::pipeline::choose::routing_core::RoutingCore;
use wave::Wave;

/// Number of aborted ids that are remembered. Their requests notice within moments.
const IDS_MAX: usize = 16_384;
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
    waves: HashMap<String, Wave>,
    /// For each pool, the time before which all requests are aborted.
    pools: HashMap<String, Instant>,
    /// The same for the hashes of single ids, and their order.
    ids: HashMap<u64, Instant>,
    order: VecDeque<u64>,
}

/// A request that can be aborted.
pub(crate) struct Rollout {
    aborts: Arc<Aborts>,
    id: Option<u64>,
    received: Instant,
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

    pub(crate) fn follow(self: &Arc<Self>, body: &ScannedBody, received: Instant) -> Arc<Rollout> {
        Arc::new(Rollout {
            aborts: Arc::clone(self),
            id: body.value("rid").as_str().map(|id| xxh3_64(id.as_bytes())),
            received,
            is_counted: AtomicBool::new(false),
        })
    }

    /// Aborts the waiting request with an id, or all.
    pub(crate) fn abort(&self, id: Option<&str>) {
        let (now, state) = (Instant::now(), &mut *self.state.lock());
        match id.map(|id| xxh3_64(id.as_bytes())) {
            None => state
                .pools
                .extend(self.cluster.fleet().known.values().map(|pool| (pool.clone(), now))),
            Some(id) => state.order.extend(state.ids.insert(id, now).is_none().then_some(id)),
        }
        if state.order.len() > IDS_MAX
            && let Some(oldest) = state.order.pop_front()
        {
            state.ids.remove(&oldest);
        }
        self.changed.notify_waiters();
    }

    /// Ends a pool's wave if it has emptied all engines, or is over.
    fn review(&self, state: &mut State, pool: &str) {
        let Some(wave) = state.waves.get_mut(pool) else { return };
        let (routing, now) = (self.routing.lock(), self.routing.now());
        let last = now.since(Micros(wave.last.elapsed().as_micros() as u64));
        wave.await_steps(Instant::now(), |worker| routing.has_progressed_since(worker, last));
        if wave.is_over(Instant::now()) {
            state.waves.remove(pool);
        } else if wave.has_emptied_all(|worker| routing.load(now, worker).own.requests) {
            let before = state.pools.entry(pool.to_owned()).or_insert(wave.last);
            *before = wave.last.max(*before);
            state.waves.remove(pool);
            self.changed.notify_waiters();
        }
    }
}

impl Rollout {
    /// A worker has aborted it. Call this before its reservation ends.
    pub(crate) fn on_aborted(&self, worker: WorkerId) {
        let (aborts, fleet) = (&self.aborts, self.aborts.cluster.fleet());
        let Some((pool, _)) = fleet.worker(worker) else { return };
        let state = &mut *aborts.state.lock();
        if self.is_counted.swap(true, Ordering::Relaxed) || self.is_aborted(state, &pool.name) {
            return;
        }
        aborts.review(state, &pool.name);
        let begin = || {
            let (routing, now) = (aborts.routing.lock(), aborts.routing.now());
            Wave::new(
                Instant::now(),
                pool.workers
                    .iter()
                    .map(|each| (each.id, routing.load(now, each.id).own.requests)),
            )
        };
        state
            .waves
            .entry(pool.name.clone())
            .or_insert_with(begin)
            .add(Instant::now(), worker);
        aborts.review(state, &pool.name);
    }

    /// Whether it has to stay in the queue, because it is aborted or may be in a moment.
    pub(crate) fn is_held(&self, pool: &str) -> bool {
        let state = &mut *self.aborts.state.lock();
        self.aborts.review(state, pool);
        self.is_aborted(state, pool)
            || state
                .waves
                .get(pool)
                .is_some_and(|wave| self.received <= wave.last && wave.holds(Instant::now()))
    }

    /// Whether an abort ends it between two attempts. Waits for the end of a wave. If an engine has aborted this very request and
    /// it still gets another attempt, that engine has shut down.
    pub(crate) async fn has_missed_abort(&self, pool: &str) -> bool {
        while !self.is_counted.load(Ordering::Relaxed) && self.is_held(pool) {
            if tokio::time::timeout(REVIEW_INTERVAL, self.aborted(pool)).await.is_ok() {
                return true;
            }
        }
        false
    }

    /// Waits until it is aborted.
    pub(crate) async fn aborted(&self, pool: &str) {
        loop {
            let changed = self.aborts.changed.notified();
            if self.is_aborted(&self.aborts.state.lock(), pool) {
                return;
            }
            changed.await;
        }
    }

    fn is_aborted(&self, state: &State, pool: &str) -> bool {
        state.pools.get(pool).max(self.id.and_then(|id| state.ids.get(&id))) >= Some(&self.received)
    }
}
