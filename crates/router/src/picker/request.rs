//! Leads a gateway's request through the pipeline, and tells the gateway what to send to which engine.

use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_routing::Plan;
use futures::future::BoxFuture;
use http::{HeaderName, HeaderValue, Response, Uri, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use tonic::{Code, Status};
use tracing::Instrument;

use super::messages::{DESTINATION, Edits, Head, Mode, Part, Reply, Side};
use super::objectives::Classes;
use super::response::{self, Sent};
use super::stream::{Handler, Stream, out_of_order};
use crate::api::routes::resolve;
use crate::error::ApiError;
use crate::fleet::pool::Worker;
use crate::front::Front;
use crate::front::dispatch::{answer, forwarded_to};
use crate::headers::{DATA_PARALLEL_RANK, PREFILLER, REQUEST_ID, request_id, withheld};
use crate::metrics::Reason;
use crate::operator::endpoints::wants_debug_headers;
use crate::pipeline::admit::body_memory::HeldBody;
use crate::pipeline::admit::rejections::SHARE_EXCEEDED;
use crate::pipeline::choose::Chosen;
use crate::pipeline::prepare::gateway::Gateway;
use crate::pipeline::prepare::{Prepared, RequestHead};
use crate::pipeline::send::{Attempt, Split};
use crate::pipeline::track::Exchange;
use crate::pipeline::track::journal::RequestSummary;
use crate::pipeline::waiting_room::Entered;
use crate::proxy::read_body::ReadError;
use crate::proxy::response::{ResponseBody, error_at};

/// Says why a request was shed, as llm-d does.
const DROPPED_REASON: &str = "x-llm-d-request-dropped-reason";
/// Stands for the client, which isn't on this host only because its gateway is.
const CLIENT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// Serves the requests of gateways.
pub(super) struct Picker {
    pub front: Arc<Front>,
    pub classes: Arc<Classes>,
}

/// Why a request gets no engine's response.
enum Stop {
    /// The router answers it with an error.
    Rejected(ApiError),
    /// The gateway answers it, for example after a timeout of its own.
    Answered(Box<Head>),
    /// The stream has ended, or can't go on.
    Ended(Status),
}

impl From<ApiError> for Stop {
    fn from(error: ApiError) -> Self {
        Self::Rejected(error)
    }
}

impl From<ReadError> for Stop {
    fn from(error: ReadError) -> Self {
        Self::Rejected(error.into())
    }
}

impl From<Status> for Stop {
    fn from(status: Status) -> Self {
        Self::Ended(status)
    }
}

impl Stop {
    /// For a part that doesn't continue the request.
    fn at(part: (Side, Part)) -> Self {
        match part {
            (Side::Response, Part::Head(head)) => Self::Answered(head),
            _ => Self::Ended(out_of_order()),
        }
    }
}

/// How a request's body came, and thus how it is sent back.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Framing {
    NoBody,
    Buffered,
    Chunks,
    ChunksAndTrailers,
}

impl Handler for Picker {
    fn serve<'a>(&'a self, stream: &'a mut Stream) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(self.serve_stream(stream))
    }
}

impl Picker {
    async fn serve_stream(&self, stream: &mut Stream) -> Result<(), Status> {
        let front = &*self.front;
        let first = tokio::time::timeout(front.bodies.limits().timeout, stream.next()).await;
        let (Side::Request, Part::Head(sent)) = first.map_err(|_| Status::deadline_exceeded("no headers came"))??
        else {
            return Err(out_of_order());
        };
        let received = Instant::now();
        let (method, target, mut headers) = match sent.request() {
            Ok(parts) => parts,
            Err(error) => return send_own(stream, error_at("", &error)).await,
        };
        let resolved = resolve(&method, &target);
        let route = resolved.route;
        let uri = resolved.for_engines;
        let Some(endpoint) = forwarded_to(front, route, uri.path()) else {
            return send_own(stream, answer(front, route, &method, &uri, &headers, None)).await;
        };
        let id = request_id(&mut headers, false);
        let path = uri.path().to_owned();
        let debug = wants_debug_headers(&front.operator, &headers, CLIENT);
        let head = RequestHead {
            received,
            endpoint,
            method,
            uri,
            headers,
            is_http10: false,
            gateway: None,
            queue: Arc::clone(&front.cluster.live.sections().gateway_queue),
            clearance: Default::default(),
            passes_unknown_names: false,
            party: Default::default(),
        };
        let (mut exchange, span) = front.proxy.tracker.begin(&head, id, debug);
        // A gateway can't send a rejected request to another picker. So a router that stops takes all that still reach it.
        exchange.admitted = Some(front.admission.count());
        let served = async {
            let sent = self.pick(stream, (&sent, &target), head, &mut exchange).await?;
            Ok(response::follow(front, stream, sent, &mut exchange).await??)
        };
        match served.instrument(span).await {
            Ok(()) => Ok(()),
            Err(Stop::Ended(status)) => Err(status),
            Err(Stop::Answered(head)) => {
                exchange.journal.end(RequestSummary {
                    status: head.response()?.0.as_u16(),
                    error: Some("gateway_answered"),
                    ..RequestSummary::default()
                });
                response::pass(stream, &head).await
            }
            Err(Stop::Rejected(error)) => {
                front.proxy.tracker.reject(&mut exchange, endpoint, &error);
                send_own(stream, rejection(&path, &error, exchange.request_id)).await
            }
        }
    }

    /// Reads and prepares a request, waits for its turn, and gives it back to the gateway. `target` is the gateway's.
    async fn pick(
        &self,
        stream: &mut Stream,
        (sent, target): (&Head, &Uri),
        mut head: RequestHead,
        exchange: &mut Exchange,
    ) -> Result<Sent, Stop> {
        let tenants = &self.front.proxy.preparer.tenants;
        tenants.check_known()?;
        exchange.journal.sender(tenants, &head.headers);
        self.front.proxy.preparer.check_engine_key(&head.headers)?;
        stream.modes = sent.modes()?;
        self.classes.check_objective(&head.headers, head.received);
        head.gateway = Some(Arc::new(Gateway {
            subset: sent.subset(),
            buffers_response: stream.modes.1 == Mode::Buffered,
        }));
        let announced = self.front.proxy.preparer.expect_body(&head)?;
        let (mut held, framing) = self.read_body(stream, sent, &head).await?;
        held.portion = announced;
        let room = &self.front.waiting_room;
        let choosing = async {
            match room.enter(head, held, exchange).await? {
                Entered::Chosen(request, chosen) => Ok::<_, ApiError>((request, chosen, Duration::ZERO)),
                Entered::Waiting(waiting) => {
                    let since = Instant::now();
                    let (request, chosen) = Box::pin(room.wait(waiting, exchange)).await?;
                    Ok((request, chosen, since.elapsed()))
                }
            }
        };
        let (request, chosen, waited) = tokio::select! {
            biased;
            chosen = choosing => chosen?,
            part = stream.next() => return Err(Stop::at(part?)),
        };
        self.send(stream, (framing, target), request, chosen, waited, exchange)
            .await
    }

    async fn read_body(
        &self,
        stream: &mut Stream,
        sent: &Head,
        head: &RequestHead,
    ) -> Result<(HeldBody, Framing), Stop> {
        let max = self.front.bodies.limits().bytes_max;
        let length = head.headers.get(header::CONTENT_LENGTH);
        if length.and_then(|length| length.to_str().ok()?.parse::<usize>().ok()) > Some(max) {
            return Err(ReadError::TooLarge { max }.into());
        }
        let mut framing = match stream.modes.0 {
            _ if sent.is_last => Framing::NoBody,
            Mode::Duplex => Framing::Chunks,
            Mode::Buffered | Mode::Streamed => Framing::Buffered,
        };
        if framing == Framing::Buffered {
            // The body comes only after this reply. The headers can still be changed then.
            let edits = Edits {
                remove: vec![HeaderName::from_static(DESTINATION)],
                ..Edits::default()
            };
            stream.send(Side::Request, Reply::Head(edits)).await?;
        }
        let state = (stream, &mut framing, sent.is_last);
        let chunks = futures::stream::try_unfold(state, move |(stream, framing, is_whole)| async move {
            if is_whole {
                return Ok(None);
            }
            match stream.next().await {
                Ok((Side::Request, Part::Body { data, is_last })) => {
                    let is_whole = is_last || *framing == Framing::Buffered;
                    Ok(Some((Frame::data(data), (stream, framing, is_whole))))
                }
                Ok((Side::Request, Part::Trailers)) if *framing == Framing::Chunks => {
                    *framing = Framing::ChunksAndTrailers;
                    Ok(None)
                }
                Ok(other) => Err(Stop::at(other)),
                // The message is larger than the service accepts.
                Err(status) if status.code() == Code::OutOfRange => Err(ReadError::TooLarge { max }.into()),
                Err(status) => Err(status.into()),
            }
        });
        let held = self
            .front
            .bodies
            .collect(&mut pin!(StreamBody::new(chunks)), |_| false)
            .await?;
        Ok((held, framing))
    }

    /// Tells the gateway the engine, the headers and the body. For a split, that is the decode engine, whose sidecar calls the
    /// prefill engine.
    async fn send(
        &self,
        stream: &Stream,
        (framing, target): (Framing, &Uri),
        request: Prepared,
        mut chosen: Chosen,
        waited: Duration,
        exchange: &Exchange,
    ) -> Result<Sent, Stop> {
        self.front.proxy.send_copy(&request, &mut chosen, exchange);
        let attempt = Attempt {
            request: &request,
            exchange,
            fleet: &chosen.fleet,
            is_repeated: false,
            split: match chosen.choice.plan {
                Plan::Whole { .. } => None,
                Plan::Split { prefill, decode } => Some(Split {
                    workers: [prefill, decode],
                    has_one_body: true,
                }),
            },
        };
        let worker = attempt.worker(chosen.choice.answering_worker())?;
        let span = tracing::info_span!("forward", otel.kind = "client", worker = worker.name());
        let mut plan = attempt.edits(worker);
        chosen.name_peer(&mut plan);
        let edited = attempt.edit(&plan)?;
        let expected = attempt.expected(worker, &edited);
        let to_engine = attempt.engine_request(worker, &span, edited.body);
        let mut edits = Edits {
            remove: withheld(&request.head.headers)
                .cloned()
                .chain(to_engine.remove)
                .collect(),
            set: to_engine.set,
            path: Some(to_engine.path).filter(|path| path != target),
            destination: Some(address(&request, worker)?),
        };
        let engines_id = request.head.headers.get(REQUEST_ID).cloned();
        edits.set.extend(engines_id.map(|id| (REQUEST_ID, id)));
        if framing != Framing::NoBody {
            edits.set.insert(header::CONTENT_LENGTH, to_engine.body.len().into());
        }
        if let Plan::Split { prefill, .. } = chosen.choice.plan {
            let prefill = attempt.worker(prefill)?;
            if prefill.rank_header() != worker.rank_header() {
                // The sidecar gives both engines the same headers.
                edits.set.remove(DATA_PARALLEL_RANK);
            }
            let prefiller = address(&request, prefill)?.to_string();
            let prefiller = HeaderValue::try_from(prefiller).expect("an address is a valid header value");
            for name in PREFILLER {
                edits.set.insert(name, prefiller.clone());
            }
            let splits = &self.front.proxy.metrics.splits;
            splits.get_or_create(&Reason { reason: "sidecar" }).inc();
        }
        if framing == Framing::Buffered {
            stream.send(Side::Request, Reply::Body(to_engine.body, edits)).await?;
        } else {
            stream.send(Side::Request, Reply::Head(edits)).await?;
            if framing != Framing::NoBody {
                stream
                    .send_body(Side::Request, to_engine.body, framing == Framing::Chunks)
                    .await?;
            }
            if framing == Framing::ChunksAndTrailers {
                stream.send(Side::Request, Reply::Trailers).await?;
            }
        }
        Ok(Sent {
            request,
            chosen,
            span,
            expected,
            waited,
        })
    }
}

/// The address of a chosen worker. A worker that joined while the request waited may be out of the gateway's reach.
fn address(request: &Prepared, worker: &Worker) -> Result<SocketAddr, ApiError> {
    let is_reached = request
        .head
        .gateway
        .as_ref()
        .is_some_and(|gateway| gateway.reaches(worker));
    let address = if is_reached {
        worker.engine.origin.address()
    } else {
        None
    };
    address.ok_or_else(|| ApiError::unavailable("no_endpoint", "the engines have just changed; retry the request"))
}

fn rejection(path: &str, error: &ApiError, id: HeaderValue) -> Response<ResponseBody> {
    let mut response = error_at(path, error);
    let headers = response.headers_mut();
    headers.insert(REQUEST_ID, id);
    crate::headers::repeat_request_id(path, headers);
    let reason = match error.code {
        "queue_full" | SHARE_EXCEEDED => "rejected-saturated",
        "deadline" => "rejected-ttl-expired",
        "no_engine" | "no_endpoint" => "rejected-no-endpoints",
        "draining" => "rejected-shutting-down",
        _ => return response,
    };
    headers.insert(DROPPED_REASON, HeaderValue::from_static(reason));
    response
}

async fn send_own(stream: &Stream, response: Response<ResponseBody>) -> Result<(), Status> {
    let (head, body) = response.into_parts();
    let body = body
        .collect()
        .await
        .map_err(|error| Status::internal(error.to_string()))?;
    stream
        .send(Side::Request, Reply::Own(Response::from_parts(head, body.to_bytes())))
        .await
}
