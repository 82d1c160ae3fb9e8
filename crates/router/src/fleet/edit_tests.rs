//! Finds out whether an engine has refused a request for something that the router added.
//!
//! The engine's error message is no proof, because the message may quote the client. So the router sends a probe with
//! the edit, a probe without, and the first one again. `Edits` says for how long the result holds.

use std::time::{Duration, Instant};

use cairn_facts::EngineMetrics;
use cairn_routing::{AttemptResult, Failure};
use memchr::memmem;

use crate::api::Endpoint;
use crate::fleet::edits::{Edit, EditAt};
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
    may_be_refusal(status) && (status != 503 || names_setting(body))
}

/// Whether a refusal is due to a setting of the engine, and so holds for all APIs: SGLang's `--abort-on-priority-when-disabled`.
fn names_setting(message: &[u8]) -> bool {
    memmem::find(message, b"priority is disabled").is_some()
}

/// Whether an engine's error message mentions ranks. A mention only brings the next test forward.
pub(crate) fn names_rank(message: &[u8]) -> bool {
    memmem::find(message, b"_rank").is_some()
}

/// Tests the `edits` that have no recent test. `like` is a probe for the worker that has rejected a request.
pub(crate) async fn test(engine: &Engine, upstream: &Upstream, like: Probe<'_>, edits: &[EditAt], names_rank: bool) {
    // A test that ends while this call waits for the lock is recent enough.
    let asked = Instant::now();
    let needs_test = |edit: &&EditAt| engine.edits.needs_test(asked, **edit, names_rank);
    if !edits.iter().any(|edit| needs_test(&edit)) {
        return;
    }
    let _testing = engine.edits.testing.lock().await;
    let untested = edits.iter().filter(needs_test);
    futures::future::join_all(untested.map(|edit| test_one(engine, upstream, like, *edit))).await;
}

/// Tests whether the engine now accepts previously rejected edits.
pub(crate) async fn test_refused(engine: &Engine, upstream: &Upstream) {
    let test = |(edit, endpoint): (EditAt, _)| async move {
        let value = value_of(engine, edit.edit);
        let probe = with_edit(engine, endpoint, edit.edit, &value);
        let (observed, _) = probe.send(engine, upstream, TIMEOUT).await;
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

/// The JSON value of an edit's member in a probe.
fn value_of(engine: &Engine, edit: Edit) -> String {
    match edit {
        Edit::Rank(_) => String::new(),
        Edit::Usage => USAGE.1.to_owned(),
        Edit::Priority(class) => {
            let priorities = engine.priorities().unwrap_or(engine.dialect().accepts.priority);
            priorities.of_class(class)
        }
        Edit::Salt => r#""cairn""#.to_owned(),
        Edit::TokenIds => "true".to_owned(),
        Edit::ResponseId => format!(r#""resp_{:032x}""#, rand::random::<u128>()),
        Edit::Transfer => "{}".to_owned(),
    }
}

/// A probe with one edit, whose member has this `value`.
fn with_edit<'a>(engine: &Engine, endpoint: Option<Endpoint>, edit: Edit, value: &'a str) -> Probe<'a> {
    if let Edit::Rank(rank) = edit {
        return Probe {
            rank: Some(engine.edits.own_number(rank)),
            ..Probe::plain(endpoint)
        };
    }
    Probe {
        is_exact: true,
        is_streamed: matches!(edit, Edit::Usage | Edit::TokenIds),
        member: edit.member().map(|key| (key, value)),
        ..Probe::plain(endpoint)
    }
}

/// Finds out how an engine numbers several ranks, before a client's request does. With a hybrid load balancer, vLLM's
/// Python frontend counts from 0 on each host, and the Rust frontend over all hosts.
pub(crate) async fn find_first_rank(engine: &Engine, upstream: &Upstream) {
    if !engine.dialect().ranks.hide_their_group || lowest_rank(engine, upstream).await.is_none() {
        return;
    }
    let like = Probe::plain(Some(Endpoint::Completions));
    test(engine, upstream, like, &[EditAt::rank(0)], false).await;
}

/// Whether SGLang replaces the texts of its server errors at an endpoint.
fn hides_server_errors(endpoint: Endpoint) -> bool {
    match endpoint {
        Endpoint::Messages => true,
        Endpoint::Chat
        | Endpoint::Completions
        | Endpoint::Responses
        | Endpoint::Generate
        | Endpoint::Embeddings
        | Endpoint::Tokens
        | Endpoint::Other => false,
    }
}

async fn test_one(engine: &Engine, upstream: &Upstream, like: Probe<'_>, edit: EditAt) {
    let refusal = async |trial: Probe<'_>| {
        let (mut observed, mut body) = trial.send(engine, upstream, TIMEOUT).await;
        let may_hide_reason = matches!(edit.edit, Edit::Priority(_)) && trial.endpoint.is_some_and(hides_server_errors);
        if may_hide_reason && observed.status == Some(503) {
            let chat = Probe {
                is_exact: false,
                ..trial
            };
            (observed, body) = chat.send(engine, upstream, TIMEOUT).await;
        }
        let status = observed.error.or(observed.status)?;
        is_refusal(status, &body).then(|| String::from_utf8_lossy(&body).chars().take(MESSAGE_CHARS).collect())
    };
    let value = value_of(engine, edit.edit);
    let edited = with_edit(engine, like.endpoint, edit.edit, &value);
    let with = |rank, member| Probe { rank, member, ..edited };
    let mut message: Option<String> = refusal(edited).await;
    if message.is_some() {
        // Some engines also answer their own faults with status 400, so a single refusal is no proof.
        message = match refusal(with(None, None)).await {
            Some(_) => None,
            None => refusal(edited).await,
        };
    }
    if let (Some(_), Edit::Rank(rank)) = (&message, edit.edit)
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
    let is_setting = message.as_ref().is_some_and(|text| names_setting(text.as_bytes()));
    let edit = if is_setting { edit.everywhere() } else { edit };
    engine.edits.record(edit, like.endpoint, message);
}

/// The lowest rank in an engine's metrics, unless that is 0.
async fn lowest_rank(engine: &Engine, upstream: &Upstream) -> Option<u32> {
    let metrics = EngineMetrics::read(&EngineApi::new(engine, upstream, TIMEOUT), engine.engine_type())
        .await
        .ok()??;
    metrics.ranks.into_keys().next().filter(|lowest| *lowest > 0)
}
