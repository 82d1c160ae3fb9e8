//! Asks an engine whether a pause has aborted a response that looks complete.
//!
//! A pause alone proves nothing: vLLM also reports one while it finishes its requests. SGLang's report is the same after a
//! long step and during a shutdown, but its health check then fails too.

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use cairn_facts::{Activity, HiddenAbort, Loads};
use futures::FutureExt;
use tokio::task::JoinHandle;

use crate::api::Endpoint;
use crate::body::ScannedBody;
use crate::fleet::engine_api::EngineApi;
use crate::fleet::engines::{Engine, Health};
use crate::fleet::own_requests::get;
use crate::fleet::pool::Worker;
use crate::upstream::Upstream;

/// Time for all queries, after which the response counts as whole. With the timer's error, its end waits at most 50 ms.
const TIMEOUT: Duration = Duration::from_millis(45);
/// Pause between two queries of a paused engine that reports running requests. Its load follows the aborts by a step.
const RETRY_PAUSE: Duration = Duration::from_millis(5);
/// The aborts of a pause arrive within this time after the router has noticed it. A response that ends later was finished.
const ABORTS_ARRIVE_WITHIN: Duration = Duration::from_secs(1);

/// The reasons with which a worker may end a request that it has aborted. Empty if the engine wouldn't show the cause.
pub(crate) fn doubtful_reasons(
    worker: &Worker,
    endpoint: Endpoint,
    is_streamed: bool,
    body: &ScannedBody,
) -> &'static [&'static str] {
    let is_set = |key: &&str| body.raw(key).is_some_and(|value| value != b"false");
    let applies = |hidden: &&HiddenAbort| {
        endpoint.api().paths.contains(&hidden.path)
            && (hidden.in_streams || !is_streamed)
            && (hidden.with_members.is_empty() || hidden.with_members.iter().any(is_set))
            && worker.engine.pause.is_shown()
            && (hidden.reported_since.is_none() || worker.engine.release() < hidden.reported_since)
    };
    let found = worker.dialect().outputs.hidden_aborts.iter().find(applies);
    found.map_or(&[], |hidden| hidden.reasons)
}

/// The queries for the doubtful ends of one response. Each choice has an end of its own.
pub(crate) struct AbortCheck {
    engine: Arc<Engine>,
    upstream: Upstream,
    /// A task, so that a client that doesn't read can't delay the query that it shares with others.
    asking: Option<JoinHandle<bool>>,
}

impl AbortCheck {
    pub(crate) fn new(worker: &Worker, upstream: &Upstream) -> Self {
        Self {
            engine: Arc::clone(&worker.engine),
            upstream: upstream.clone(),
            asking: None,
        }
    }

    /// Whether the end that has just arrived is an abort.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let ask = || tokio::spawn(is_aborted(Arc::clone(&self.engine), self.upstream.clone()));
        let result = ready!(self.asking.get_or_insert_with(ask).poll_unpin(cx));
        self.asking = None;
        Poll::Ready(result.unwrap_or(false))
    }
}

async fn is_aborted(engine: Arc<Engine>, upstream: Upstream) -> bool {
    if engine.pause.has_lasted(ABORTS_ARRIVE_WITHIN) || engine.health() != Health::Healthy || engine.is_in_long_step() {
        return false;
    }
    let shared = engine
        .aborting_pause
        .get(Duration::ZERO, is_paused_and_idle(&engine, &upstream));
    tokio::time::timeout(TIMEOUT, shared).await.unwrap_or(false)
}

/// Doesn't end while a paused engine runs requests.
async fn is_paused_and_idle(engine: &Engine, upstream: &Upstream) -> bool {
    let api = EngineApi::new(engine, upstream, TIMEOUT);
    match Activity::read(&api, engine.engine_type()).await {
        Some(Activity::Paused | Activity::Sleeping) => {}
        Some(Activity::Running) | None => return false,
    }
    if !engine.is_asleep() {
        engine.check_now();
    }

    let is_healthy = async {
        let response = get(engine, upstream, engine.dialect().routes.health, TIMEOUT).await;
        response.is_ok_and(|(status, _)| !status.is_server_error())
    };
    let is_idle = async {
        loop {
            match Loads::read_running(&api, engine.engine_type()).await {
                Some(0) => return true,
                Some(_) => tokio::time::sleep(RETRY_PAUSE).await,
                None => return false,
            }
        }
    };
    let (is_healthy, is_idle) = tokio::join!(is_healthy, is_idle);
    is_healthy && is_idle
}
