//! vLLM's protocol: the prefill engine's response contains `kv_transfer_params`, which the decode engine gets with the
//! request. For one connector, the router makes the parameters: see [`super::mooncake`].

use cairn_telemetry::{KeyValue, propagation};
use serde::Deserialize;
use serde_json::value::RawValue;
use tracing::Instrument;

use super::hand_over::HandOver;
use super::mooncake::Transfer;
use super::protocol::{PREFILL_TIMEOUT, Pair, SplitProtocol, decoded, read_body, recipient};
use super::redaction::Redaction;
use super::release::Blocks;
use super::side_channel::is_out_of_reach;
use crate::api::StreamFormat;
use crate::error::ApiError;
use crate::fleet::edits::Edit;
use crate::fleet::examine::survives;
use crate::fleet::pool::Worker;
use crate::output::fault::Fault;
use crate::output::reader::Expected;
use crate::output::usage::{Usage, usage_in_tail};
use crate::pipeline::aborts::answer::aborted;
use crate::pipeline::choose::reservation::Reservation;
use crate::pipeline::send::Attempt;
use crate::pipeline::track::decode_span::DecodeSpan;
use crate::proxy::forward::{self, Outcome, Sent, has_broken, outcome, status_of};
use crate::upstream::{FrameFilter, Upstream, UpstreamError};

/// `kv_transfer_params` of the prefill request: the engine keeps the prompt's blocks for another engine.
const PREFILL_PARAMS: &str = concat!(
    r#"{"do_remote_decode":true,"do_remote_prefill":false,"remote_engine_id":null,"#,
    r#""remote_block_ids":null,"remote_host":null,"remote_port":null}"#
);

#[derive(Deserialize)]
struct PrefillResponse<'a> {
    #[serde(borrow, default)]
    kv_transfer_params: Option<&'a RawValue>,
    /// Only in Anthropic's format.
    #[serde(default)]
    stop_reason: serde_json::Value,
}

/// The result of a prefill request.
enum Prefill {
    /// Done.
    Done(Computed),
    /// The engine rejected the request, or failed.
    Unserved(Box<Sent>),
    /// The engine has aborted the request.
    Aborted,
}

/// A prefill that has succeeded.
struct Computed {
    /// The `kv_transfer_params` in the prefill's response.
    params: Option<String>,
    /// Cached tokens that the engine reported.
    cached: Option<u64>,
    /// Whether the model has ended the turn with the first token.
    has_ended_turn: bool,
}

/// See the module.
pub(super) struct Vllm;

impl SplitProtocol for Vllm {
    async fn run(
        upstream: &Upstream,
        Pair { prefill, decode }: Pair<'_>,
        attempt: &Attempt<'_>,
        reservation: &Reservation,
    ) -> Result<(Outcome, &'static str), ApiError> {
        let hand_over = HandOver {
            upstream,
            decode,
            attempt,
        };
        let edit = Edit::Transfer.at(attempt.request.parsed.endpoint);
        if [prefill, decode]
            .map(|worker| worker.engine.edits.grants(edit))
            .contains(&false)
        {
            reservation.prefill_done(None);
            reservation.skip_transfer();
            reservation.transfer_failed();
            return finish(hand_over, None, reservation).await;
        }
        let transfer = Transfer::from(prefill);
        let computed = match run_prefill(upstream, prefill, attempt, transfer.as_ref(), reservation).await? {
            Prefill::Done(computed) => computed,
            Prefill::Aborted => {
                attempt
                    .exchange
                    .rollout
                    .iter()
                    .for_each(|rollout| rollout.on_aborted(prefill.id, reservation));
                if attempt.fleet.is_training && survives(&prefill.engine, upstream).await {
                    return Err(aborted(attempt.request.parsed.endpoint, &attempt.request.body));
                }
                let stopped = UpstreamError::Broken("the prefill engine has aborted the request".into());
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
        let cached = computed.cached;
        let has_ended_turn = computed.has_ended_turn;
        let blocks = blocks_of(hand_over, prefill, transfer, computed).await;
        let transfers = blocks.is_ok();
        reservation.prefill_done(if transfers { cached } else { None });
        if let Err(reason) = &blocks {
            tracing::warn!(
                request_id = attempt.exchange.request_id.to_str().unwrap_or_default(),
                engine = prefill.engine.url,
                reason,
                "the prefill engine transfers no KV blocks, so the decode engine computes the prompt again"
            );
            reservation.skip_transfer();
            // Not the engine's fault, but other pairs or whole requests cost less.
            if !has_ended_turn {
                reservation.transfer_failed();
            }
        }
        let is_lost = blocks
            .as_ref()
            .is_ok_and(|blocks| is_out_of_reach(blocks.params(), prefill, decode));
        let (outcome, reason) = finish(hand_over, blocks.as_ref().ok(), reservation).await?;
        Ok((
            outcome,
            if is_lost && reason == "done" {
                "transfer_failed"
            } else {
                reason
            },
        ))
    }
}

/// Runs the decode request, and names the result of the split. Without `blocks`, the decode engine computes the prompt.
async fn finish(
    hand_over: HandOver<'_>,
    blocks: Option<&Blocks>,
    reservation: &Reservation,
) -> Result<(Outcome, &'static str), ApiError> {
    let outcome = run_decode(hand_over, blocks, reservation).await?;
    if outcome.sent.is_err() || has_broken(&outcome.sent) {
        return Ok((outcome, "decode_failed"));
    }
    if outcome
        .sent
        .as_ref()
        .is_ok_and(|response| !response.head.status.is_success())
    {
        return Ok((outcome, "decode_refused"));
    }
    Ok((outcome, if blocks.is_some() { "done" } else { "no_transfer" }))
}

async fn run_prefill(
    upstream: &Upstream,
    worker: &Worker,
    attempt: &Attempt<'_>,
    transfer: Option<&Transfer>,
    reservation: &Reservation,
) -> Result<Prefill, ApiError> {
    let span = tracing::info_span!("prefill", otel.kind = "client", worker = worker.name());
    let mut edits = attempt.edits(worker);
    edits.end_after_prefill(attempt.request.parsed.endpoint);
    edits.kv_transfer_params = Some(PREFILL_PARAMS.to_string());
    if let Some(transfer) = transfer {
        transfer.edit_prefill(attempt.request.parsed.endpoint, &mut edits);
    }
    if let Some(fetch) = &reservation.fetch {
        fetch.add_to(&mut edits);
    }
    let edited = attempt.edit(&edits)?;
    let request = attempt.engine_request(worker, &span, edited.body);
    let work = async {
        let sent = forward::send(upstream, request, recipient(attempt, Expected::ANYTHING, reservation)).await;
        attempt.record(&span, worker, status_of(&sent));
        let body = match sent {
            Ok(response) if response.head.status.is_success() => read_body(response).await,
            sent => return Prefill::Unserved(Box::new(sent)),
        };
        body.map_or_else(
            |error| Prefill::Unserved(Box::new(Err(error))),
            |body| read_prefill(&body),
        )
    };
    let done = tokio::time::timeout(PREFILL_TIMEOUT, work.instrument(span.clone())).await;
    Ok(done.unwrap_or_else(|_| {
        propagation::annotate(&span, true, || vec![KeyValue::new("error.type", "timeout")]);
        failed(format!("the prefill took longer than {} s", PREFILL_TIMEOUT.as_secs()))
    }))
}

fn read_prefill(body: &[u8]) -> Prefill {
    let Ok(response) = serde_json::from_slice::<PrefillResponse<'_>>(body) else {
        return failed("the prefill engine's response isn't valid JSON".into());
    };
    let params = response.kv_transfer_params.map(RawValue::get);
    let params = params.filter(|params| params.starts_with('{'));
    let usage = usage_in_tail(body);
    // At `/v1/messages` and `/v1/responses`, only the missing token shows an abort.
    let is_empty = usage.is_some_and(|usage| usage.completion_tokens == Some(0));
    if params.is_none() && (is_empty || Fault::find(body) == Some(Fault::ABORT)) {
        return Prefill::Aborted;
    }
    Prefill::Done(Computed {
        params: params.map(str::to_owned),
        cached: usage.as_ref().and_then(Usage::cached),
        has_ended_turn: response.stop_reason == "end_turn",
    })
}

/// The blocks that a prefill has left for the decode engine, or why there are none.
async fn blocks_of(
    hand_over: HandOver<'_>,
    prefill: &Worker,
    transfer: Option<Transfer>,
    computed: Computed,
) -> Result<Blocks, String> {
    match (computed.params, transfer) {
        (Some(params), _) => {
            prefill.engine.transfers.set_uses_bootstrap(false);
            Ok(Blocks::Reported(params))
        }
        (None, Some(_)) if computed.has_ended_turn => Err("the model has ended its turn at once".into()),
        (None, Some(transfer)) => {
            prefill.engine.transfers.set_uses_bootstrap(true);
            let params = transfer.decode_params(hand_over.upstream.clone(), computed.cached);
            hand_over
                .name_blocks(Box::pin(async { params.await.map(Blocks::Mooncake) }))
                .await
        }
        (None, None) => {
            prefill.engine.transfers.miss(hand_over.attempt.request.parsed.endpoint);
            Err("its response has no kv_transfer_params; give it a KV connector, and set `bootstrap` for MooncakeConnector".into())
        }
    }
}

fn failed(reason: String) -> Prefill {
    Prefill::Unserved(Box::new(Err(UpstreamError::Broken(reason))))
}

async fn run_decode(
    hand_over: HandOver<'_>,
    blocks: Option<&Blocks>,
    reservation: &Reservation,
) -> Result<Outcome, ApiError> {
    let HandOver {
        upstream,
        decode,
        attempt,
    } = hand_over;
    let span = DecodeSpan::begin(decode);
    let mut edits = attempt.edits(decode);
    edits.kv_transfer_params = blocks.map(|blocks| blocks.params().to_owned());
    let edited = attempt.edit(&edits)?;
    let mut to = recipient(attempt, attempt.expected(decode, &edited), reservation);
    to.records = attempt.asks_for_ids(decode);
    let request = attempt.engine_request(decode, &span.span, edited.body);
    let filter = without_params(decode, attempt);
    let sending = async {
        if let Some(blocks) = blocks {
            return hand_over.send(request, to, filter, blocks).await;
        }
        let mut response = forward::begin(upstream, request, to, filter).await?;
        response.open(to.expected, to.reservation).await?;
        Ok(response)
    };
    let sent = sending.instrument(span.span.clone()).await;
    Ok(decoded(attempt, decode, sent, span))
}

/// Removes the `kv_transfer_params` from a decode engine's response, and notes if the engine pins the named blocks.
fn without_params(worker: &Worker, attempt: &Attempt<'_>) -> FrameFilter {
    let parsed = &attempt.request.parsed;
    let engine = worker.engine.clone();
    let mut redaction = Redaction::new(parsed.streamed && parsed.endpoint.api().stream == StreamFormat::Responses);
    Box::new(move |frame| {
        let frame = redaction.apply(frame);
        if std::mem::take(&mut redaction.has_blocks) {
            if !engine.transfers.pins_blocks() {
                tracing::warn!(
                    engine = engine.url,
                    "the decode engine keeps the KV blocks of finished requests; start it without bidirectional_kv_xfer"
                );
            }
            engine.transfers.note_pinned_blocks();
        }
        frame
    })
}
