//! vLLM's protocol: the prefill engine's response contains `kv_transfer_params`, which the decode engine gets with its
//! request.

use cairn_telemetry::{KeyValue, propagation};
use serde::Deserialize;
use serde_json::value::RawValue;
use tracing::Instrument;

use super::protocol::{PREFILL_TIMEOUT, Pair, SplitProtocol, read_body, recipient};
use super::release::release_if_unused;
use crate::error::ApiError;
use crate::fleet::examine::survives;
use crate::fleet::pool::Worker;
use crate::pipeline::aborts::answer::aborted;
use crate::pipeline::choose::reservation::Reservation;
use crate::pipeline::send::Attempt;
use crate::pipeline::track::fault::Fault;
use crate::pipeline::track::reader::Expected;
use crate::pipeline::track::usage::{Usage, usage_in_tail};
use crate::proxy::forward::{self, Outcome, Sent, has_broken, outcome, status_of};
use crate::proxy::upstream::{Upstream, UpstreamError};

/// `kv_transfer_params` of the prefill request: the engine keeps the prompt's blocks for another engine.
const PREFILL_PARAMS: &str = concat!(
    r#"{"do_remote_decode":true,"do_remote_prefill":false,"remote_engine_id":null,"#,
    r#""remote_block_ids":null,"remote_host":null,"remote_port":null}"#
);

#[derive(Deserialize)]
struct PrefillResponse<'a> {
    #[serde(borrow, default)]
    kv_transfer_params: Option<&'a RawValue>,
}

/// The result of a prefill request.
enum Prefill {
    /// Done.
    Done {
        /// `kv_transfer_params` for the decode request. Without them, the decode engine computes the prompt.
        params: Option<String>,
        /// Cached tokens that the engine reported.
        cached: Option<u64>,
    },
    /// The engine rejected the request, or failed.
    Unserved(Box<Sent>),
    /// The engine has aborted the request.
    Aborted,
}

/// See the module.
pub(super) struct Vllm;

impl SplitProtocol for Vllm {
    const DECODE_SERVES_WHOLE: bool = true;

    async fn run(
        upstream: &Upstream,
        Pair { prefill, decode }: Pair<'_>,
        attempt: &Attempt<'_>,
        reservation: &Reservation,
    ) -> Result<(Outcome, &'static str), ApiError> {
        let (params, cached) = match run_prefill(upstream, prefill, attempt, reservation).await? {
            Prefill::Done { params, cached } => (params, cached),
            Prefill::Aborted => {
                attempt
                    .exchange
                    .rollout
                    .iter()
                    .for_each(|rollout| rollout.on_aborted(prefill.id, reservation));
                if survives(attempt.fleet, &prefill.engine, upstream).await {
                    return Err(aborted(attempt.request.parsed.endpoint, &attempt.request.body));
                }
                let stopped = UpstreamError::Broken("the prefill engine has shut down".into());
                return Ok((outcome(prefill, Err(stopped)), "prefill_failed"));
            }
            Prefill::Unserved(sent) => {
                let reason = if sent.is_err() || has_broken(&sent) {
                    "prefill_failed"
                } else {
                    "prefill_refused"
                };
                return Ok((outcome(prefill, *sent), reason));
            }
        };
        reservation.prefill_done(cached);
        let transfers = params.is_some();
        if !transfers {
            tracing::warn!(
                request_id = attempt.exchange.request_id.to_str().unwrap_or_default(),
                engine = prefill.engine.url,
                "the prefill engine's response has no kv_transfer_params; check that the engine has a KV connector"
            );
            // Not the engine's fault, but other pairs or whole requests cost less.
            reservation.transfer_failed();
        }
        let outcome = run_decode(upstream, decode, attempt, params.as_deref(), reservation).await?;
        if let Some(params) = &params {
            release_if_unused(upstream, decode, attempt, params, &outcome);
        }
        if outcome.sent.is_err() || has_broken(&outcome.sent) {
            reservation.transfer_failed();
            return Ok((outcome, "decode_failed"));
        }
        Ok((outcome, if transfers { "done" } else { "no_transfer" }))
    }
}

async fn run_prefill(
    upstream: &Upstream,
    worker: &Worker,
    attempt: &Attempt<'_>,
    reservation: &Reservation,
) -> Result<Prefill, ApiError> {
    let span = tracing::info_span!("prefill", otel.kind = "client", worker = worker.name());
    let mut edits = attempt.edits(worker);
    edits.request_usage = false;
    edits.replaced.clear();
    edits.prefill_only = true;
    edits.kv_transfer_params = Some(PREFILL_PARAMS.to_string());
    let edited = attempt.edit(&edits)?;
    let request = attempt.engine_request(worker, &span, edited.body);
    let work = async {
        let sent = forward::send(upstream, request, recipient(attempt, Expected::ANYTHING, reservation)).await;
        attempt.record(&span, worker, status_of(&sent));
        let body = match sent {
            Ok(response) if response.head.status.is_success() => read_body(response).await,
            sent => return Prefill::Unserved(Box::new(sent)),
        };
        let body = match body {
            Ok(body) => body,
            Err(error) => return Prefill::Unserved(Box::new(Err(error))),
        };
        match serde_json::from_slice::<PrefillResponse<'_>>(&body) {
            Ok(PrefillResponse {
                kv_transfer_params: Some(params),
            }) if params.get().starts_with('{') => Prefill::Done {
                params: Some(params.get().to_string()),
                cached: usage_in_tail(&body).as_ref().and_then(Usage::cached),
            },
            Ok(_) if Fault::find(&body) == Some(Fault::ABORT) => Prefill::Aborted,
            Ok(_) => Prefill::Done {
                params: None,
                cached: None,
            },
            Err(_) => failed("the prefill engine's response isn't valid JSON".into()),
        }
    };
    let done = tokio::time::timeout(PREFILL_TIMEOUT, work.instrument(span.clone())).await;
    Ok(done.unwrap_or_else(|_| {
        propagation::annotate(&span, true, || vec![KeyValue::new("error.type", "timeout")]);
        failed(format!("the prefill took longer than {} s", PREFILL_TIMEOUT.as_secs()))
    }))
}

fn failed(reason: String) -> Prefill {
    Prefill::Unserved(Box::new(Err(UpstreamError::Broken(reason))))
}

async fn run_decode(
    upstream: &Upstream,
    worker: &Worker,
    attempt: &Attempt<'_>,
    params: Option<&str>,
    reservation: &Reservation,
) -> Result<Outcome, ApiError> {
    let span = tracing::info_span!("decode", otel.kind = "client", worker = worker.name());
    let mut edits = attempt.edits(worker);
    edits.kv_transfer_params = params.map(str::to_owned);
    let edited = attempt.edit(&edits)?;
    let mut to = recipient(attempt, attempt.expected(&edited), reservation);
    to.records = attempt.asks_for_ids(worker);
    let request = attempt.engine_request(worker, &span, edited.body);
    // From the end of the prefill to the first byte: the transfer of the blocks and one decode step.
    let transfer = tracing::info_span!(parent: &span, "transfer", worker = worker.name());
    let sending = forward::send(upstream, request, to).instrument(transfer);
    let sent = sending.instrument(span.clone()).await;
    attempt.record(&span, worker, status_of(&sent));
    Ok(outcome(worker, sent))
}
