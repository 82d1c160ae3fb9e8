//! Holds the waiting requests, and calls the routing core for a decision when a request is due for dispatch.

pub(crate) mod claim;
pub(crate) mod settings;
pub(crate) mod target_headers;
pub(crate) mod ttl;

use std::collections::HashMap;
use std::sync::Arc;

use cairn_routing::{QueueId, RequestEvent, WaitReason, Waiting};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::api::Endpoint;
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::pipeline::aborts::Rollout;
use crate::pipeline::choose::Chooser;
use crate::pipeline::choose::decision::{Decided, Decision};
use crate::pipeline::prepare::Prepared;
use crate::pipeline::prepare::routing_request::RoutingRequest;
use crate::pipeline::prepare::wanted::Wanted;

/// The waiting requests of a router.
pub(crate) struct Queue {
    chooser: Arc<Chooser>,
    waiters: Mutex<HashMap<QueueId, Waiter>>,
}

struct Waiter {
    request: Arc<RoutingRequest>,
    wanted: Wanted,
    rollout: Option<Arc<Rollout>>,
    endpoint: Endpoint,
    reason: WaitReason,
    reply: oneshot::Sender<(Result<Decision, ApiError>, WaitReason)>,
}

/// A request's place in the queue, freed on drop.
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
        self.chooser.routing.wake_driver();
        Place {
            queue: Arc::clone(self),
            id,
            reason,
            reply,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiters.lock().is_empty()
    }

    /// Has the routing core decide about a request that is due for dispatch. `None` if the request hasn't joined yet,
    /// or has just left.
    pub(crate) fn give_turn(&self, waiting: &Waiting, fleet: &Fleet) -> Option<()> {
        let id = waiting.id;
        let routing = &self.chooser.routing;
        let (request, endpoint, rollout) = self.waiters.lock().get_mut(&id).map(|waiter| {
            let request = Arc::make_mut(&mut waiter.request);
            waiter.wanted.refresh(request, fleet);
            request.size_media(routing);
            (waiter.request.clone(), waiter.endpoint, waiter.rollout.clone())
        })?;
        if rollout.is_some_and(|rollout| rollout.is_aborted(&request.pool.name)) {
            // The request's own task is about to respond.
            routing.lock().withdraw(routing.now(), id);
            return Some(());
        }
        // The driver belongs to no trace.
        let event = RequestEvent::Turn(waiting);
        let span = tracing::Span::none();
        let decided = self.chooser.decide(&request, endpoint, event, span);
        let mut waiters = self.waiters.lock();
        let result = match decided {
            Ok(Decided::Waits(_, WaitReason::Busy)) => return Some(()),
            Ok(Decided::Waits(_, reason)) => return waiters.get_mut(&id).map(|waiter| waiter.reason = reason),
            Ok(Decided::Goes(decision)) => Ok(decision),
            Err(unsent) => Err(unsent.error(&request.pool.name)),
        };
        if let Some(waiter) = waiters.remove(&id) {
            // If the client has just left, the decision is dropped with the reservation.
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

    /// Takes the request out of the queue. Returns `false` if its turn has come already.
    pub(crate) fn withdraw(&self) -> bool {
        let routing = &self.queue.chooser.routing;
        routing.lock().withdraw(routing.now(), self.id)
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
        self.withdraw();
        self.queue.waiters.lock().remove(&self.id);
    }
}
