//! Keeps the requests that the routing core lets wait, and has it decide about them when it is their turn.

pub(crate) mod claim;
pub(crate) mod settings;
pub(crate) mod target_headers;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_routing::{DISPATCH_INTERVAL, QueueId, WaitReason};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::body::Endpoint;
use crate::error::ApiError;
use crate::pipeline::aborts::Rollout;
use crate::pipeline::choose::Chooser;
use crate::pipeline::choose::routing_core::{Decided, Decision, Step};
use crate::pipeline::prepare::Prepared;
use crate::pipeline::prepare::routing_request::RoutingRequest;
use crate::pipeline::prepare::wanted::Wanted;

/// Number of decisions after which other tasks get the thread.
const DECISIONS_PER_TURN: usize = 64;

/// The waiting requests of a router.
pub(crate) struct Queue {
    chooser: Arc<Chooser>,
    waiters: Mutex<HashMap<QueueId, Waiter>>,
    added: Notify,
}

struct Waiter {
    request: Arc<RoutingRequest>,
    wanted: Wanted,
    rollout: Option<Arc<Rollout>>,
    endpoint: Endpoint,
    reason: WaitReason,
    reply: oneshot::Sender<(Result<Decision, ApiError>, WaitReason)>,
}

/// A request's place in the queue. Dropping it frees the place.
pub(crate) struct Place {
    queue: Arc<Queue>,
    id: QueueId,
    reason: WaitReason,
    reply: oneshot::Receiver<(Result<Decision, ApiError>, WaitReason)>,
}

impl Queue {
    pub(crate) fn new(chooser: Arc<Chooser>) -> Self {
        Self {
            chooser,
            waiters: Mutex::default(),
            added: Notify::new(),
        }
    }

    /// Keeps a request that the routing core has given the place `id`.
    pub(crate) fn join(
        self: &Arc<Self>,
        id: QueueId,
        reason: WaitReason,
        request: &Prepared,
        rollout: Option<Arc<Rollout>>,
    ) -> Place {
        let (sender, reply) = oneshot::channel();
        let waiter = Waiter {
            request: Arc::new(request.routing.clone()),
            wanted: Wanted::of(request),
            rollout,
            endpoint: request.parsed.endpoint,
            reason,
            reply: sender,
        };
        self.waiters.lock().insert(id, waiter);
        self.added.notify_one();
        Place {
            queue: Arc::clone(self),
            id,
            reason,
            reply,
        }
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
            // The other routers take turns with this one, and count its waiting requests.
            self.chooser.routing.want_frame();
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
        let (request, endpoint, rollout) = self.waiters.lock().get_mut(&id).map(|waiter| {
            let fleet = self.chooser.cluster.fleet();
            waiter.wanted.refresh(Arc::make_mut(&mut waiter.request), &fleet);
            (waiter.request.clone(), waiter.endpoint, waiter.rollout.clone())
        })?;
        if rollout.is_some_and(|rollout| rollout.is_held(&request.pool.name)) {
            return None;
        }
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
    pub(crate) fn id(&self) -> QueueId {
        self.id
    }

    pub(crate) fn reason(&self) -> WaitReason {
        self.reason
    }

    /// Waits until the request leaves the queue. Can be cancelled and called again.
    pub(crate) async fn leave(&mut self) -> Result<Decision, ApiError> {
        let stopped = |_| ApiError::unavailable("draining", "this router has stopped; retry the request");
        let (result, reason) = (&mut self.reply).await.map_err(stopped)?;
        self.reason = reason;
        result
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let routing = &self.queue.chooser.routing;
        routing.lock().withdraw(routing.now(), self.id);
        self.queue.waiters.lock().remove(&self.id);
    }
}
