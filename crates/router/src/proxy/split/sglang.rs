//! SGLang's protocol: both engines get the same request at the same time. The engines find each other through the
//! prefill engine's bootstrap server, by a number that the router gives to both (`bootstrap_room`).

use std::ops::ControlFlow;

use cairn_routing::{AttemptResult, Failure};
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body_util::BodyExt;
use tokio::time::timeout;
use tracing::Instrument;

use super::protocol::{PREFILL_TIMEOUT, Pair, SplitProtocol, decoded, recipient};
use crate::api::Endpoint;
use crate::error::ApiError;
use crate::fleet::pool::Worker;
use crate::output::reader::Expected;
use crate::pipeline::choose::reservation::Reservation;
use crate::pipeline::send::Attempt;
use crate::pipeline::track::decode_span::DecodeSpan;
use crate::proxy::forward::{self, Outcome, StartedResponse, ending_of, has_broken, outcome, status_of};
use crate::upstream::{Upstream, UpstreamError};

/// SGLang's default port of the bootstrap server.
const BOOTSTRAP_PORT: u16 = 8998;

/// See the module.
pub(super) struct Sglang;

impl SplitProtocol for Sglang {
    async fn run(
        upstream: &Upstream,
        Pair { prefill, decode }: Pair<'_>,
        attempt: &Attempt<'_>,
        reservation: &Reservation,
    ) -> Result<(Outcome, &'static str), ApiError> {
        check_choices([prefill, decode], attempt)?;
        let outcome = run_both(upstream, prefill, decode, attempt, reservation).await?;
        let has_failed = outcome.sent.is_err() || has_broken(&outcome.sent);
        let reason = if has_failed { "bootstrap_failed" } else { "done" };
        Ok((outcome, reason))
    }
}

/// Rejects a request that would hang: the Rust front end gives all choices of a completion one room, and transfers only
/// one choice.
fn check_choices(pair: [&Worker; 2], attempt: &Attempt<'_>) -> Result<(), ApiError> {
    let is_rust = |worker: &&Worker| worker.engine.settings().is_some_and(|settings| settings.is_sglang_rust);
    let request = attempt.request;
    let endpoint = request.parsed.endpoint;
    let shares_a_room = match endpoint {
        Endpoint::Completions => true,
        Endpoint::Chat
        | Endpoint::Responses
        | Endpoint::Messages
        | Endpoint::Generate
        | Endpoint::Embeddings
        | Endpoint::Tokens
        | Endpoint::Other => false,
    };
    if shares_a_room && request.routing.choices > 1 && pair.iter().any(is_rust) {
        let message = "SGLang's disaggregated engines can't serve a completion with n > 1; send separate requests, or add an \
                       aggregated engine to the pool";
        return Err(ApiError::invalid("unsupported_value", message).at("n"));
    }
    Ok(())
}

/// Host and port of a prefill engine's bootstrap server. By default the server runs on the engine's host.
fn bootstrap_address(prefill: &Worker) -> (&str, u16) {
    match &prefill.spec.description.bootstrap {
        Some(address) => match address.rsplit_once(':') {
            Some((host, port)) => (host, port.parse().unwrap_or(BOOTSTRAP_PORT)),
            None => (address, BOOTSTRAP_PORT),
        },
        None => (prefill.engine.origin.hostname(), BOOTSTRAP_PORT),
    }
}

/// A random room for a prefill on `rank` of `ranks`. Both engines expect the prefill on the rank that is the room's
/// remainder. At most 62 bits: engines parse the room as a signed number, and add the position of each sequence.
fn room(random: u64, rank: u32, ranks: u32) -> u64 {
    let ranks = u64::from(ranks.max(1));
    let random = random >> 2;
    random - random % ranks + u64::from(rank) % ranks
}

/// The headers that SGLang reads in place of members, with `SGLANG_ENABLE_REQUEST_HEADER_OVERRIDES`.
fn as_headers(members: Vec<(&str, String)>) -> HeaderMap {
    let header = |(key, json): (&str, String)| {
        let name = HeaderName::try_from(format!("x-override-{}", key.replace('_', "-")));
        name.ok().zip(HeaderValue::from_str(json.trim_matches('"')).ok())
    };
    members.into_iter().filter_map(header).collect()
}

async fn run_both(
    upstream: &Upstream,
    prefill: &Worker,
    decode: &Worker,
    attempt: &Attempt<'_>,
    reservation: &Reservation,
) -> Result<Outcome, ApiError> {
    let (host, port) = bootstrap_address(prefill);
    // With the Rust front end, each rank has a separate port. The decode engine needs the rank's number among all
    // ranks.
    let of_engine = prefill.engine.settings().and_then(|settings| settings.ranks_of_engine);
    let rank = prefill.number();
    let ranks = of_engine.unwrap_or(prefill.spec.ranks).max(rank.saturating_add(1));
    let mut transfer = vec![
        ("bootstrap_host", serde_json::Value::from(host).to_string()),
        ("bootstrap_port", port.to_string()),
        ("bootstrap_room", room(rand::random(), rank, ranks).to_string()),
    ];
    if ranks > 1 || prefill.group().is_some() {
        // Further sequences of a request have the following rooms, whose remainders name other ranks.
        transfer.push(("disagg_prefill_dp_rank", rank.to_string()));
    }
    let headers = if attempt.request.parsed.endpoint.api().takes_extra_members {
        HeaderMap::new()
    } else {
        as_headers(std::mem::take(&mut transfer))
    };
    let edited_for = |worker: &Worker| {
        let mut edits = attempt.edits(worker);
        edits.extra.extend_from_slice(&transfer);
        attempt.edit(&edits)
    };
    let for_prefill = edited_for(prefill)?;
    let for_decode = edited_for(decode)?;
    let prefill_span = tracing::info_span!("prefill", otel.kind = "client", worker = prefill.name());
    let decode_span = DecodeSpan::begin(decode);
    let to_router = recipient(attempt, Expected::ANYTHING, reservation);
    let to_client = recipient(attempt, attempt.expected(decode, &for_decode), reservation);
    let mut prefill_request = attempt.engine_request(prefill, &prefill_span, for_prefill.body);
    let mut decode_request = attempt.engine_request(decode, &decode_span.span, for_decode.body);
    prefill_request.set.extend(headers.clone());
    decode_request.set.extend(headers);
    let mut prefill_head = forward::begin(upstream, prefill_request, to_router, Box::new(|data| data));
    // `None` until the head has arrived.
    let mut prefill_response = None;
    let begun = {
        // The future owns the span, which therefore ends with the prefill.
        let prefilling = async {
            let span = prefill_span;
            let opening = async {
                let response = prefill_response.insert((&mut prefill_head).await?);
                response.open(to_router.expected, to_router.reservation).await
            };
            let opened = opening.instrument(span.clone()).await;
            let sent = opened.and_then(|()| {
                let missing = || UpstreamError::Broken("the prefill engine sent no response".into());
                prefill_response.take().ok_or_else(missing)
            });
            attempt.record(&span, prefill, status_of(&sent));
            sent
        };
        let decoding = forward::send(upstream, decode_request, to_client).instrument(decode_span.span.clone());
        tokio::pin!(prefilling, decoding);

        // Each return drops the other engine's future, which cancels that request.
        let prefilled = tokio::select! {
            sent = &mut prefilling => ControlFlow::Continue(sent),
            sent = &mut decoding => ControlFlow::Break(sent),
        };
        match prefilled {
            ControlFlow::Break(sent) => decoded(attempt, decode, sent, decode_span),
            ControlFlow::Continue(Ok(response)) if response.head.status.is_success() => {
                reservation.prefill_done(None);
                tokio::spawn(read_to_end(response));
                return Ok(decoded(attempt, decode, decoding.await, decode_span));
            }
            ControlFlow::Continue(sent) => {
                // The prefill engine sends the blocks, and so may be the first to report a failed transfer.
                if ending_of(&sent) == Some(AttemptResult::Failed(Failure::Errored)) {
                    reservation.transfer_failed();
                }
                return Ok(outcome(prefill, sent));
            }
        }
    };

    // The decode engine's first output says nothing about the other prompts of a list.
    if matches!(ending_of(&begun.sent), None | Some(AttemptResult::Done { .. })) {
        tokio::spawn(async move {
            if let Some(response) = prefill_response {
                read_to_end(response).await;
            } else if let Ok(Ok(response)) = timeout(PREFILL_TIMEOUT, prefill_head).await {
                read_to_end(response).await;
            }
        });
    }
    Ok(begun)
}

/// Discards the rest of a prefill engine's response. If its client leaves, the engine aborts the prompts that it hasn't
/// computed yet.
async fn read_to_end(response: StartedResponse) {
    let Some(mut rest) = response.rest else { return };
    while let Ok(Some(Ok(_))) = timeout(PREFILL_TIMEOUT, rest.frame()).await {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remainder_of_the_room_is_the_rank() {
        for random in [0, 1, u64::MAX / 3, u64::MAX - 1, u64::MAX] {
            for (rank, ranks) in [(0, 1), (0, 8), (3, 8), (7, 8), (2, 3)] {
                let room = room(random, rank, ranks);
                assert_eq!(room % u64::from(ranks), u64::from(rank), "{random}");
                assert!(i64::try_from(room + 1_024).is_ok());
            }
        }
    }
}
