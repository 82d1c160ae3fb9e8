//! Keeps the requests that the routing core lets wait, and has it decide about them when it is their turn.

pub(crate) mod claim;
pub(crate) mod first_engine;
pub(crate) mod settings;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_routing::{DISPATCH_INTERVAL, QueueId, WaitReason};
use parking_lot::Mutex;
use prometheus_client::metrics::histogram::Histogram;
use tokio::sync::{Notify, oneshot};

use crate::body::Endpoint;
use crate::error::ApiError;
use crate::metrics::Metrics;
use crate::pipeline::choose::routing_core::{Decided, Decision, Step};
use crate::pipeline::choose::{Chooser, Waited};
use crate::pipeline::prepare::Prepared;
use crate::pipeline::prepare::routing_request::RoutingRequest;
use crate::pipeline::track::journal::Journal;
use first_engine::FirstEngines;

/// Number of decisions after which other tasks get the thread.
const DECISIONS_PER_TURN: usize = 64;

/// The waiting requests of a router.
pub(crate) struct Queue {
    chooser: Arc<Chooser>,
    waiters: Mutex<HashMap<QueueId, Waiter>>,
    added: Notify,
    pub first_engines: Arc<FirstEngines>,
}

struct Waiter {
    request: Arc<RoutingRequest>,
    endpoint: Endpoint,
    reason: WaitReason,
    reply: oneshot::Sender<(Result<Decision, ApiError>, WaitReason)>,
}

/// A request's place in the queue. Dropping it frees the place.
pub(crate) struct Place {
    queue: Arc<Queue>,
    id: QueueId,
    reply: oneshot::Receiver<(Result<Decision, ApiError>, WaitReason)>,
}

/// Shows a request's wait in the access log, a span and a metric. The wait ends when this is dropped.
pub(crate) struct Wait {
    since: Instant,
    reason: Option<WaitReason>,
    span: tracing::Span,
    seconds: Histogram,
}

impl Queue {
    pub(crate) fn new(chooser: Arc<Chooser>) -> Self {
        let config = &chooser.config;
        let wait = Duration::from_millis(config.queue.wait_for_engine_ms);
        Self {
            first_engines: Arc::new(FirstEngines::new(wait, settings::limits(config))),
            chooser,
            waiters: Mutex::default(),
            added: Notify::new(),
        }
    }

    /// Keeps a request that the routing core has given the place `id`.
    pub(crate) fn join(self: &Arc<Self>, id: QueueId, reason: WaitReason, request: &Prepared) -> Place {
        let (sender, reply) = oneshot::channel();
        let waiter = Waiter {
            request: Arc::new(request.routing.clone()),
            endpoint: request.parsed.endpoint,
            reason,
            reply: sender,
        };
        self.waiters.lock().insert(id, waiter);
        self.added.notify_one();
        Place {
            queue: Arc::clone(self),
            id,
            reply,
        }
    }

    /// Ends all waits, because the router stops.
    pub(crate) fn flush(&self) {
        self.chooser.routing.lock().flush_queue();
        self.first_engines.stop();
    }

    /// Lets requests go when it is their turn, for as long as the router runs.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            if self.waiters.lock().is_empty() {
                self.added.notified().await;
            }
            if (0..DECISIONS_PER_TURN).all(|_| self.examine_next().is_some()) {
                tokio::task::yield_now().await;
                continue;
            }
            tokio::select! {
                () = self.added.notified() => {}
                () = self.chooser.routing.room_changed() => {}
                () = tokio::time::sleep(Duration::from_micros(DISPATCH_INTERVAL.0)) => {}
            }
        }
    }

    /// `None` if no request has its turn. One that is just joining has it after that.
    fn examine_next(&self) -> Option<()> {
        let routing = &self.chooser.routing;
        let waiting = routing.lock().next_waiting(routing.now())?;
        let id = waiting.id;
        let (request, endpoint) = self
            .waiters
            .lock()
            .get(&id)
            .map(|waiter| (waiter.request.clone(), waiter.endpoint))?;
        let decided = self
            .chooser
            .decide(&request, endpoint, &request.unsuitable, Step::Examine(&waiting));
        let mut waiters = self.waiters.lock();
        let result = match decided {
            Ok(Decided::Waits(_, WaitReason::Busy)) => return Some(()),
            Ok(Decided::Waits(_, reason)) => return waiters.get_mut(&id).map(|waiter| waiter.reason = reason),
            Ok(Decided::Goes(decision)) => Ok(decision),
            Err(error) => Err(error),
        };
        if let Some(waiter) = waiters.remove(&id) {
            // If the client has just left, the decision is dropped with its reservation.
            let _ = waiter.reply.send((result, waiter.reason));
        }
        Some(())
    }
}

impl Place {
    /// Waits until the request leaves the queue. Can be cancelled and called again.
    pub(crate) async fn leave(&mut self) -> (Result<Decision, ApiError>, WaitReason) {
        let stopped = || ApiError::unavailable("draining", "this router has stopped; retry the request");
        (&mut self.reply)
            .await
            .unwrap_or_else(|_| (Err(stopped()), WaitReason::Busy))
    }
}

impl Wait {
    pub(crate) fn begin(metrics: &Metrics) -> Self {
        Self {
            since: Instant::now(),
            reason: None,
            span: tracing::info_span!("queue", reason = tracing::field::Empty),
            seconds: metrics.queue.wait_seconds.clone(),
        }
    }

    /// Records the wait so far. The first reason stays.
    pub(crate) fn note(&mut self, reason: WaitReason, journal: &mut Journal) -> Waited {
        let (time, reason) = (self.since.elapsed(), *self.reason.get_or_insert(reason));
        journal.waited(time, reason.as_str());
        Waited { time, reason }
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        if let Some(reason) = self.reason {
            self.span.record("reason", reason.as_str());
        }
        // A span ends when it was last entered.
        self.span.in_scope(|| ());
        self.seconds.observe(self.since.elapsed().as_secs_f64());
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.queue.chooser.routing.lock().withdraw(self.id);
        self.queue.waiters.lock().remove(&self.id);
    }
}
