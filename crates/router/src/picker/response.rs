//! Follows an engine's response as the gateway shows it, and gives every chunk back.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::task::Poll;

use bytes::Bytes;
use cairn_index::WorkerId;
use cairn_routing::{AttemptResult, ExchangeEnd, Failure, Observed, Plan, Shown};
use http::{HeaderMap, StatusCode, header};
use tonic::Status;

use super::messages::{Edits, Head, Mode, Part, Reply, Side};
use super::stream::{Stream, out_of_order};
use crate::error::ApiError;
use crate::fleet::edit_tests::may_be_refusal;
use crate::fleet::hidden_aborts::AbortCheck;
use crate::front::Front;
use crate::metrics::Reason;
use crate::output::model_name::ModelName;
use crate::output::reader::{Expected, ResponseReader};
use crate::output::sse::Pieces;
use crate::pipeline::choose::Chosen;
use crate::pipeline::prepare::Prepared;
use crate::pipeline::send::Attempt;
use crate::pipeline::track::Exchange;
use crate::pipeline::track::response::{ResponseHead, TrackedResponse};
use crate::pipeline::track::watch::Watch;
use crate::proxy::no_response;

/// llm-d's response header with a request's time in the queue, in ms. Batch clients pace themselves by it.
const QUEUE_DURATION: &str = "x-llm-d-flow-queue-duration-ms";

/// A request that the gateway is sending to its engine.
pub(super) struct Sent {
    pub request: Prepared,
    pub chosen: Chosen,
    /// The span of the request to the engine.
    pub span: tracing::Span,
    pub expected: Expected,
    /// The request's time in the queue.
    pub waited: std::time::Duration,
}

/// Follows the response to its end. The inner error is for a client that has no response yet.
pub(super) async fn follow(
    front: &Front,
    stream: &mut Stream,
    sent: Sent,
    exchange: &mut Exchange,
) -> Result<Result<(), ApiError>, Status> {
    let Sent {
        request,
        mut chosen,
        span,
        expected,
        waited,
    } = sent;
    let tracker = &front.proxy.tracker;
    let mut watch = Watch::new(tracker, &chosen);
    if !request.routing.streamed && matches!(chosen.choice.plan, Plan::Split { .. }) {
        // The sidecar hides the end of the prefill.
        watch.expect_first_token(std::time::Duration::from_micros(chosen.choice.terms.ttft().0));
    }
    let Some(head) = await_head(stream, &chosen, &mut watch).await? else {
        record(front, &request, &chosen, exchange, span, Err(Failure::Stalled));
        return Ok(Err(no_response(Failure::Stalled, true)));
    };
    let (status, mut headers) = head.response()?;
    record(front, &request, &chosen, exchange, span, Ok(status.as_u16()));
    let picked = chosen.choice.answering_worker();
    let worker = responder(front, &request, &mut chosen, head.served(), status, exchange);
    if worker != Some(picked) {
        watch = Watch::new(tracker, &chosen);
    }
    let before = headers.clone();
    headers.insert(QUEUE_DURATION, (waited.as_millis() as u64).into());
    let reader = ResponseReader::new(expected, status, &headers);
    let abort_check = match worker.and_then(|id| chosen.fleet.worker(id)) {
        Some((_, worker)) if reader.may_doubt() => Some(AbortCheck::new(worker, &front.proxy.upstream)),
        Some(_) | None => None,
    };
    let response = ResponseHead {
        worker,
        is_of_sidecar: matches!(chosen.choice.plan, Plan::Split { .. }) && !status.is_success(),
        reader,
        headers: &mut headers,
        watch,
    };
    let tracked = TrackedResponse::new(tracker, exchange, &request, chosen, response);
    let alias = ModelName::of(request.parsed.alias(), &mut headers, tracked.has_events());
    crate::headers::repeat_request_id(request.head.uri.path(), &mut headers);
    drop(request);
    let added = headers
        .iter()
        .filter(|(name, value)| before.get_all(*name).iter().all(|old| old != value));
    let edits = Edits {
        set: added
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect::<HeaderMap>(),
        remove: (tracked.has_events() || alias.is_some())
            .then_some(header::CONTENT_LENGTH)
            .into_iter()
            .collect(),
        ..Edits::default()
    };
    stream.send(Side::Response, Reply::Head(edits)).await?;
    relay(stream, &head, Some(tracked), abort_check, alias).await.map(Ok)
}

/// Gives a response of the gateway itself back as it is.
pub(super) async fn pass(stream: &mut Stream, head: &Head) -> Result<(), Status> {
    stream.send(Side::Response, Reply::Head(Edits::default())).await?;
    relay(stream, head, None, None, None).await
}

/// `None` if the engine is given up. Unlike the proxy, the picker can't move a request to another one.
async fn await_head(stream: &mut Stream, chosen: &Chosen, watch: &mut Watch) -> Result<Option<Box<Head>>, Status> {
    loop {
        let part = tokio::select! {
            biased;
            part = stream.next() => part?,
            worker = poll_fn(|cx| watch.poll_given_up(cx, &chosen.reservation, Shown::default())) => {
                let ending = Observed::without_response(ExchangeEnd::GivenUp).ending();
                chosen.reservation.finish(ending.unwrap_or(AttemptResult::Cancelled), Some(worker));
                return Ok(None);
            }
        };
        match part {
            (Side::Response, Part::Head(head)) => return Ok(Some(head)),
            // Trailers follow the reply to a buffered body.
            (Side::Request, Part::Trailers) => stream.send(Side::Request, Reply::Trailers).await?,
            _ => return Err(out_of_order()),
        }
    }
}

/// Completes the span of the request to the engine. Has a refusal examined, so that later requests are spared its cause.
fn record(
    front: &Front,
    request: &Prepared,
    chosen: &Chosen,
    exchange: &Exchange,
    span: tracing::Span,
    status: Result<u16, Failure>,
) {
    let attempt = Attempt {
        request,
        exchange,
        fleet: &chosen.fleet,
        is_repeated: false,
        split: None,
    };
    if let Ok(worker) = attempt.worker(chosen.choice.answering_worker()) {
        // A span ends when it was last entered.
        span.in_scope(|| attempt.record(&span, worker, status));
    }
    if status.is_ok_and(may_be_refusal) {
        let prefill = chosen.choice.prefill_worker();
        let last = chosen.choice.answering_worker();
        let ids = [Some(last), (prefill != last).then_some(prefill)].into_iter().flatten();
        for worker in ids.filter_map(|id| attempt.worker(id).ok()) {
            tokio::spawn(attempt.test_edits(worker, b"", &front.proxy.upstream));
        }
    }
}

/// The worker that a response counts for. If the gateway has used another endpoint than the chosen one, the load moves there.
fn responder(
    front: &Front,
    request: &Prepared,
    chosen: &mut Chosen,
    served: Option<SocketAddr>,
    status: StatusCode,
    exchange: &mut Exchange,
) -> Option<WorkerId> {
    let fleet = chosen.fleet.clone();
    let (_, picked) = fleet.worker(chosen.choice.answering_worker())?;
    let is_split = matches!(chosen.choice.plan, Plan::Split { .. });
    let moved_to = served.filter(|served| Some(*served) != picked.engine.origin.address());
    if moved_to.is_some() || status.is_server_error() || status == StatusCode::NOT_FOUND {
        picked.engine.check_now();
    }
    let Some(served) = moved_to else {
        if is_split && request.routing.streamed && status.is_success() {
            // The sidecar calls the decode engine after the prefill. Only some of its versions report the prefill's cached tokens.
            chosen.reservation.prefill_done(None);
        }
        return Some(picked.id);
    };
    chosen.reservation.finish(AttemptResult::Cancelled, None);
    exchange.journal.retry("gateway");
    let retries = &front.proxy.metrics.retries;
    retries.get_or_create(&Reason { reason: "gateway" }).inc();
    let fleet = front.cluster.fleet();
    let worker = fleet.workers().map(|(_, worker)| worker).find(|worker| {
        worker.engine.origin.address() == Some(served)
            && (worker.spec.ranks < 2 || worker.spec.rank == picked.spec.rank)
    });
    exchange
        .journal
        .served_by(|| worker.map_or_else(|| served.to_string(), |worker| worker.name()));
    // The work of a response that isn't streamed is over, and that of a split is unknown.
    if !request.parsed.streamed || is_split {
        return None;
    }
    let worker = worker?.id;
    *chosen = front.proxy.chooser.follow_gateway(fleet, request, worker, exchange)?;
    // The prefill began earlier, so its time says nothing about the worker's speed.
    chosen.reservation.assume_first_token();
    Some(chosen.choice.answering_worker())
}

/// Gives the body back, as `tracked` and `alias` change it.
async fn relay(
    stream: &mut Stream,
    head: &Head,
    mut tracked: Option<TrackedResponse>,
    mut abort_check: Option<AbortCheck>,
    mut alias: Option<ModelName>,
) -> Result<(), Status> {
    let mut renamed = |data: Bytes| match alias.as_mut() {
        Some(alias) => alias.push(data),
        None => data,
    };
    let end = |tracked: &mut Option<TrackedResponse>, how| {
        tracked.as_mut().map(|tracked| tracked.end(how)).unwrap_or_default()
    };
    if head.is_last {
        end(&mut tracked, ExchangeEnd::Complete);
        return Ok(());
    }
    let is_duplex = stream.modes.1 == Mode::Duplex;
    loop {
        let given_up = poll_fn(|cx| {
            tracked
                .as_mut()
                .map_or(Poll::Pending, |tracked| tracked.poll_given_up(cx))
        });
        let part = tokio::select! {
            biased;
            part = stream.next() => Some(part?),
            () = given_up => None,
        };
        match part {
            Some((Side::Response, Part::Body { mut data, is_last })) => {
                if let Some(tracked) = tracked.as_mut()
                    && !data.is_empty()
                {
                    data = tracked.chunk(data);
                    if let Some(check) = &mut abort_check
                        && tracked.is_in_doubt()
                    {
                        let is_aborted = poll_fn(|cx| check.poll(cx)).await;
                        data = tracked.settle(data, is_aborted);
                    }
                }
                if is_last {
                    let mut all = Pieces::default();
                    all.add(data);
                    all.add(end(&mut tracked, ExchangeEnd::Complete));
                    check_whole(tracked.as_ref())?;
                    return stream.send_body(Side::Response, renamed(all.into()), true).await;
                }
                stream.send_body(Side::Response, renamed(data), false).await?;
            }
            Some((Side::Response, Part::Trailers)) => {
                let last = end(&mut tracked, ExchangeEnd::Complete);
                check_whole(tracked.as_ref())?;
                if is_duplex {
                    stream.send_body(Side::Response, renamed(last), false).await?;
                }
                return stream.send(Side::Response, Reply::Trailers).await;
            }
            // The rest of a request that the gateway has answered itself.
            Some((Side::Request, Part::Body { .. } | Part::Trailers)) => {}
            Some((_, Part::Head(_))) => return Err(out_of_order()),
            None => {
                let error_event = end(&mut tracked, ExchangeEnd::GivenUp);
                if is_duplex && !error_event.is_empty() {
                    return stream.send_body(Side::Response, error_event, true).await;
                }
                return Err(Status::aborted("the engine stopped before the end of the response"));
            }
        }
    }
}

/// Fails for a response that only looks whole, so that the gateway breaks it off.
fn check_whole(tracked: Option<&TrackedResponse>) -> Result<(), Status> {
    if tracked.is_some_and(TrackedResponse::is_unfinished) {
        return Err(Status::aborted("the engine has aborted the request"));
    }
    Ok(())
}
