//! Follows an engine's response as the gateway shows it, and gives every chunk back.

use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use cairn_index::WorkerId;
use cairn_routing::{Attempts, BodyEnd, Ending, Failure, Plan, Verdict, WATCH_INTERVAL};
use http::{HeaderMap, StatusCode, header};
use tokio::time::{Instant, Sleep};
use tonic::Status;

use super::messages::{Edits, Head, Mode, Part, Reply, Side};
use super::stream::{Stream, out_of_order};
use crate::error::ApiError;
use crate::front::Front;
use crate::metrics::Reason;
use crate::pipeline::choose::Chosen;
use crate::pipeline::prepare::Prepared;
use crate::pipeline::send::Attempt;
use crate::pipeline::track::Exchange;
use crate::pipeline::track::response::{ResponseHead, TrackedResponse};
use crate::proxy::no_response;

/// A request that the gateway is sending to its engine.
pub(super) struct Sent {
    pub request: Prepared,
    pub chosen: Chosen,
    /// The span of the request to the engine.
    pub span: tracing::Span,
    /// Whether to remove the usage event, because the client didn't request it.
    pub strip_usage: bool,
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
        strip_usage,
    } = sent;
    let expected = Duration::from_micros(chosen.choice.terms.ttft().0);
    let mut watch = Watch::new((!request.routing.streamed).then_some(expected));
    let Some(head) = await_head(stream, &chosen, &mut watch).await? else {
        record(&request, &chosen, exchange, span, Err(Failure::Stalled));
        return Ok(Err(no_response(Failure::Stalled, true)));
    };
    let (status, mut headers) = head.response()?;
    record(&request, &chosen, exchange, span, Ok(status.as_u16()));
    let worker = responder(front, &request, &mut chosen, head.served(), status, exchange);
    let before = headers.clone();
    let response = ResponseHead {
        worker,
        status,
        headers: &mut headers,
        strip_usage,
    };
    let tracked = TrackedResponse::new(&front.proxy.tracker, exchange, &request, chosen, response);
    drop(request);
    let added = headers
        .iter()
        .filter(|(name, value)| before.get_all(*name).iter().all(|old| old != value));
    let edits = Edits {
        set: added
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect::<HeaderMap>(),
        remove: tracked
            .has_events()
            .then_some(header::CONTENT_LENGTH)
            .into_iter()
            .collect(),
        ..Edits::default()
    };
    stream.send(Side::Response, Reply::Head(edits)).await?;
    relay(stream, &head, Some(tracked), watch).await.map(Ok)
}

/// Gives a response of the gateway itself back as it is.
pub(super) async fn pass(stream: &mut Stream, head: &Head) -> Result<(), Status> {
    stream.send(Side::Response, Reply::Head(Edits::default())).await?;
    relay(stream, head, None, Watch::new(None)).await
}

/// `None` if the engine is given up. Unlike the proxy, the picker can't move a request to another one.
async fn await_head(stream: &mut Stream, chosen: &Chosen, watch: &mut Watch) -> Result<Option<Box<Head>>, Status> {
    loop {
        match watch.next(stream).await? {
            Event::Part(Side::Response, Part::Head(head)) => return Ok(Some(head)),
            // They follow the reply to a buffered body.
            Event::Part(Side::Request, Part::Trailers) => stream.send(Side::Request, Reply::Trailers).await?,
            Event::Part(..) => return Err(out_of_order()),
            Event::FirstTokenDue => chosen.reservation.assume_first_token(),
            Event::LookDue => {
                let engine_of = |id| chosen.fleet.worker(id).map(|(_, worker)| &worker.engine);
                if let Verdict::GiveUp(worker) = chosen.reservation.watch(false, engine_of) {
                    chosen.reservation.finish(Failure::Stalled.ending(), Some(worker));
                    return Ok(None);
                }
            }
        }
    }
}

/// Completes the span of the request to the engine.
fn record(request: &Prepared, chosen: &Chosen, exchange: &Exchange, span: tracing::Span, status: Result<u16, Failure>) {
    let attempt = Attempt {
        request,
        exchange,
        fleet: &chosen.fleet,
        is_repeated: false,
    };
    if let Ok(worker) = attempt.worker(chosen.choice.answering_worker()) {
        // A span ends when it was last entered.
        span.in_scope(|| attempt.record(&span, worker, status));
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
    chosen.reservation.finish(Ending::Cancelled, None);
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
    let worker = worker.filter(|_| request.parsed.streamed && !is_split)?.id;
    let mut attempts = Attempts::default();
    let ids = fleet.workers().map(|(_, other)| other.id);
    attempts.excluded.extend(ids.filter(|id| *id != worker));
    *chosen = front.proxy.chooser.choose_again(fleet, request, &attempts, exchange)?;
    // The prefill began earlier, so its time says nothing about the worker's speed.
    chosen.reservation.assume_first_token();
    Some(chosen.choice.answering_worker())
}

/// Gives the body back, as `tracked` changes it.
async fn relay(
    stream: &mut Stream,
    head: &Head,
    mut tracked: Option<TrackedResponse>,
    mut watch: Watch,
) -> Result<(), Status> {
    let end = |tracked: &mut Option<TrackedResponse>, how| {
        tracked.as_mut().map(|tracked| tracked.end(how)).unwrap_or_default()
    };
    if head.is_last {
        end(&mut tracked, BodyEnd::Complete);
        return Ok(());
    }
    let is_duplex = stream.modes.1 == Mode::Duplex;
    loop {
        match watch.next(stream).await? {
            Event::Part(Side::Response, Part::Body { mut data, is_last }) => {
                if let Some(tracked) = tracked.as_mut().filter(|_| !data.is_empty()) {
                    data = tracked.chunk(data);
                }
                if is_last {
                    let data = joined(data, end(&mut tracked, BodyEnd::Complete));
                    return stream.send_body(Side::Response, data, true).await;
                }
                stream.send_body(Side::Response, data, false).await?;
            }
            Event::Part(Side::Response, Part::Trailers) => {
                let last = end(&mut tracked, BodyEnd::Complete);
                if is_duplex {
                    stream.send_body(Side::Response, last, false).await?;
                }
                return stream.send(Side::Response, Reply::Trailers).await;
            }
            // The rest of a request that the gateway has answered itself.
            Event::Part(Side::Request, Part::Body { .. } | Part::Trailers) => {}
            Event::Part(_, Part::Head(_)) => return Err(out_of_order()),
            Event::FirstTokenDue => tracked.iter().for_each(TrackedResponse::assume_first_token),
            Event::LookDue if tracked.as_mut().is_some_and(TrackedResponse::is_given_up) => {
                let error_event = end(&mut tracked, BodyEnd::Broken);
                if is_duplex && !error_event.is_empty() {
                    return stream.send_body(Side::Response, error_event, true).await;
                }
                return Err(Status::aborted("the engine stopped before the end of the response"));
            }
            Event::LookDue => {}
        }
    }
}

fn joined(data: Bytes, more: Bytes) -> Bytes {
    match more.is_empty() {
        true => data,
        false => [data, more].concat().into(),
    }
}

/// What happens next with an open request.
enum Event {
    Part(Side, Part),
    /// The first token is expected by now, and can't be seen.
    FirstTokenDue,
    /// It is time to look at the engine's progress.
    LookDue,
}

/// The timers of an open request.
struct Watch {
    first_token: Option<Pin<Box<Sleep>>>,
    look: Pin<Box<Sleep>>,
}

impl Watch {
    const INTERVAL: Duration = Duration::from_micros(WATCH_INTERVAL.0);

    fn new(first_token: Option<Duration>) -> Self {
        Self {
            first_token: first_token.map(|after| Box::pin(tokio::time::sleep(after))),
            look: Box::pin(tokio::time::sleep(Self::INTERVAL)),
        }
    }

    async fn next(&mut self, stream: &mut Stream) -> Result<Event, Status> {
        tokio::select! {
            biased;
            part = stream.next() => part.map(|(side, part)| Event::Part(side, part)),
            Some(()) = futures::future::OptionFuture::from(self.first_token.as_mut()) => {
                self.first_token = None;
                Ok(Event::FirstTokenDue)
            }
            () = &mut self.look => {
                self.look.as_mut().reset(Instant::now() + Self::INTERVAL);
                Ok(Event::LookDue)
            }
        }
    }
}
