//! Finds out whether an engine has refused a request for something that the router added.
//!
//! The engine's error message is no proof, because the message may quote the client. So the router sends a probe with
//! the edit, and a probe without. `Edits` says for how long the result holds.

use std::time::{Duration, Instant};

use cairn_facts::EngineMetrics;
use cairn_routing::{AttemptResult, Failure};
use memchr::memmem;

use crate::body::Endpoint;
use crate::fleet::edits::Edit;
use crate::fleet::engine_api::EngineApi;
use crate::fleet::engines::Engine;
use crate::fleet::probe::{Probe, USAGE};
use crate::upstream::Upstream;

/// Engines validate a request before scheduling. A probe that isn't rejected within this time counts as accepted.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Longest part of an engine's message that is kept.
const MESSAGE_CHARS: usize = 200;

/// Whether an edit may have caused a response with this status, whatever the body.
pub(crate) fn may_be_refusal(status: u16) -> bool {
    matches!(status, 400 | 422 | 503)
}

/// Whether an edit may have caused a response.
pub(crate) fn is_refusal(status: u16, body: &[u8]) -> bool {
    // SGLang's `--abort-on-priority-when-disabled`.
    may_be_refusal(status) && (status != 503 || memmem::find(body, b"priority is disabled").is_some())
}

/// Whether an engine's error message mentions ranks. A mention only brings the next test forward.
pub(crate) fn names_rank(message: &[u8]) -> bool {
    memmem::find(message, b"_rank").is_some()
}

/// Tests the `edits` that have no recent test. `like` is a probe for the worker that has rejected a request.
pub(crate) async fn test(engine: &Engine, upstream: &Upstream, like: Probe, edits: &[Edit], names_rank: bool) {
    // A test that ends while this call waits for the lock is recent enough.
    let asked = Instant::now();
    let needs_test = |edit: &&Edit| engine.edits.needs_test(asked, **edit, names_rank);
    if !edits.iter().any(|edit| needs_test(&edit)) {
        return;
    }
    let _testing = engine.edits.testing.lock().await;
    let untested = edits.iter().filter(needs_test);
    futures::future::join_all(untested.map(|edit| test_one(engine, upstream, like, *edit))).await;
}

/// Tests whether the engine now accepts previously rejected edits.
pub(crate) async fn test_refused(engine: &Engine, upstream: &Upstream) {
    let test = |(edit, endpoint)| async move {
        let (observed, _) = with_edit(engine, endpoint, edit).send(engine, upstream, TIMEOUT).await;
        let is_served = observed.error.or(observed.status) == Some(200);
        if is_served || observed.ending() == Some(AttemptResult::Failed(Failure::Stalled)) {
            tracing::info!(
                engine = engine.url,
                ?edit,
                "the engine accepts an edit that it had refused"
            );
            engine.edits.lift(edit);
        }
    };
    futures::future::join_all(engine.edits.take_due(Instant::now()).into_iter().map(test)).await;
}

/// A probe with one edit.
fn with_edit(engine: &Engine, endpoint: Option<Endpoint>, edit: Edit) -> Probe {
    let (rank, member) = match edit {
        Edit::Rank(rank) => (Some(engine.edits.own_number(rank)), None),
        Edit::Usage => (None, Some(USAGE)),
        Edit::Priority => (None, Some(("priority", "1"))),
        Edit::Salt => (None, Some(("cache_salt", "\"cairn\""))),
    };
    Probe {
        endpoint,
        is_streamed: edit == Edit::Usage,
        rank,
        member,
    }
}

/// Finds out how an engine numbers several ranks, before a client's request does. With a hybrid load balancer, vLLM's
/// Python frontend counts from 0 on each host, and the Rust frontend over all hosts.
pub(crate) async fn find_first_rank(engine: &Engine, upstream: &Upstream) {
    if !engine.dialect().ranks.hide_their_group || lowest_rank(engine, upstream).await.is_none() {
        return;
    }
    let like = Probe {
        endpoint: Some(Endpoint::Completions),
        is_streamed: false,
        rank: None,
        member: None,
    };
    test(engine, upstream, like, &[Edit::Rank(0)], false).await;
}

async fn test_one(engine: &Engine, upstream: &Upstream, like: Probe, edit: Edit) {
    let refusal = async |trial: Probe| {
        let (observed, body) = trial.send(engine, upstream, TIMEOUT).await;
        let status = observed.error.or(observed.status)?;
        is_refusal(status, &body).then(|| String::from_utf8_lossy(&body).chars().take(MESSAGE_CHARS).collect())
    };
    let edited = with_edit(engine, like.endpoint, edit);
    let with = |rank, member| Probe { rank, member, ..edited };
    let mut message: Option<String> = refusal(edited).await;
    if message.is_some() && refusal(with(None, None)).await.is_some() {
        message = None;
    }
    if let (Some(_), Edit::Rank(rank)) = (&message, edit)
        && let Some(first) = lowest_rank(engine, upstream).await
        && refusal(with(first.checked_add(rank), None)).await.is_none()
    {
        tracing::info!(
            engine = engine.url,
            first,
            "the engine numbers its ranks over all hosts"
        );
        engine.edits.set_first_rank(first);
        message = None;
    }
    if let Some(reason) = &message {
        tracing::warn!(
            engine = engine.url,
            ?edit,
            reason,
            "the engine refuses something that the router adds to requests"
        );
    }
    engine.edits.record(edit, like.endpoint, message);
}

/// The lowest rank in an engine's metrics, unless that is 0.
async fn lowest_rank(engine: &Engine, upstream: &Upstream) -> Option<u32> {
    let metrics = EngineMetrics::read(&EngineApi::new(engine, upstream, TIMEOUT), engine.engine_type())
        .await
        .ok()??;
    metrics.ranks.into_keys().next().filter(|lowest| *lowest > 0)
}
