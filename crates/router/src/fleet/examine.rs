//! Examines workers on which requests have failed, so that the routing core learns whose fault that was.

use std::sync::Arc;
use std::time::Duration;

use cairn_index::WorkerId;
use cairn_routing::{AttemptResult, Examination, Failure, Liveness, WorkerEvent};
use http::StatusCode;
use tokio::task::JoinSet;

use super::Fleet;
use crate::fleet::edits::Edit;
use crate::fleet::engines::Engine;
use crate::fleet::own_requests::{NoResponse, get};
use crate::fleet::pool::Worker;
use crate::fleet::probe::{Probe, USAGE};
use crate::fleet::routing_core::RoutingCore;
use crate::upstream::Upstream;

/// Time for which aborted requests share the finding that the engine is still alive.
const SURVIVAL_KNOWN_FOR: Duration = Duration::from_millis(50);
/// Time for a check. An engine that takes longer is busy or frozen, which the health checks find out.
const CHECK_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time for a test, which waits in the engine's queue.
const TEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Longest time between the aborts of an engine that shuts down and the stop of the scheduler.
const SHUTDOWN_SHOWS_WITHIN: Duration = Duration::from_millis(250);

/// Makes the examinations that the routing core wants.
pub(crate) struct Examiner {
    routing: Arc<RoutingCore>,
    upstream: Upstream,
    tasks: JoinSet<()>,
}

impl Examiner {
    pub(crate) fn new(routing: Arc<RoutingCore>, upstream: Upstream) -> Self {
        Self {
            routing,
            upstream,
            tasks: JoinSet::new(),
        }
    }

    /// Begins the examinations that are `due`.
    pub(crate) fn examine(&mut self, fleet: &Fleet, due: Vec<(WorkerId, Examination)>) {
        while self.tasks.try_join_next().is_some() {}
        for (id, examination) in due {
            let Some((_, worker)) = fleet.worker(id) else { continue };
            let (worker, routing, upstream) = (worker.clone(), self.routing.clone(), self.upstream.clone());
            self.tasks.spawn(async move {
                match examination {
                    Examination::Check => {
                        let liveness = check(&worker.engine, &upstream).await;
                        routing.handle_worker(id, WorkerEvent::Checked(liveness));
                        // The other routers learn of a death with the next frame.
                        routing.want_frame();
                    }
                    Examination::Test => {
                        let ending = test(&worker, &upstream).await;
                        routing.handle_worker(id, WorkerEvent::Tested(ending));
                    }
                }
            });
        }
    }
}

/// Whether an engine that has just aborted a trainer's request still serves. vLLM's response is the same during a shutdown.
pub(crate) async fn survives(engine: &Engine, upstream: &Upstream) -> bool {
    tokio::time::sleep(SHUTDOWN_SHOWS_WITHIN).await;
    let is_alive = async {
        // A call to the scheduler's process waits for its exit.
        if let Some(path) = engine.dialect().routes.scheduler_call
            && let Ok((StatusCode::NOT_FOUND, _)) = get(engine, upstream, path, TEST_TIMEOUT).await
        {
            let trial = Probe::plain(Some(crate::api::Endpoint::Completions));
            // A trainer may have paused the scheduler, and waits for the response before resuming.
            let (observed, _) = trial.send(engine, upstream, CHECK_TIMEOUT).await;
            // While vLLM drains, it passes all checks, but its tokenizer has stopped.
            if observed.ending() == Some(AttemptResult::Failed(Failure::Errored)) {
                return false;
            }
        }
        check(engine, upstream).await != Liveness::Dead
    };
    engine.survival.get(SURVIVAL_KNOWN_FOR, is_alive).await
}

/// Requests two paths, because llm-d's sidecar answers the health check itself, and a dead vLLM still lists models.
async fn check(engine: &Engine, upstream: &Upstream) -> Liveness {
    let routes = &engine.dialect().routes;
    let of = async |path| match get(engine, upstream, path, CHECK_TIMEOUT).await {
        Ok((StatusCode::SERVICE_UNAVAILABLE, _)) if routes.health_fails_in_long_step => Liveness::Unknown,
        Ok((status, _)) if status.is_server_error() => Liveness::Dead,
        Ok(_) => Liveness::Alive,
        Err(NoResponse::Refusal(_)) => Liveness::Dead,
        Err(NoResponse::Silence(_)) => Liveness::Unknown,
    };
    match of(routes.health).await {
        Liveness::Alive => of("/v1/models").await,
        other @ (Liveness::Dead | Liveness::Unknown) => other,
    }
}

async fn test(worker: &Worker, upstream: &Upstream) -> AttemptResult {
    let engine = &worker.engine;
    let (endpoint, is_streamed) = engine.last_failed();
    let trial = Probe {
        member: (is_streamed && engine.edits.allows(Edit::Usage.at(endpoint))).then_some(USAGE),
        ..Probe::like(worker, endpoint, is_streamed)
    };
    let (observed, _) = trial.send(engine, upstream, TEST_TIMEOUT).await;
    match observed.status == Some(StatusCode::NOT_IMPLEMENTED.as_u16()) {
        true => AttemptResult::Refused,
        false => observed.ending().unwrap_or(AttemptResult::Cancelled),
    }
}
