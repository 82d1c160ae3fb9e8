//! The proxy: carries requests to engines, and their responses back.

pub(crate) mod begin;
pub(crate) mod forward;
pub(crate) mod relay;
pub(crate) mod split;
pub(crate) mod upload;
pub(crate) mod upstream;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_routing::{Attempts, Failure, Plan, Verdict, WATCH_INTERVAL};
use http::{HeaderValue, Response, StatusCode, header};
use tracing::Instrument;

use crate::error::ApiError;
use crate::metrics::Metrics;
use crate::pipeline::choose::{Chooser, Chosen};
use crate::pipeline::prepare::{Prepared, Preparer};
use crate::pipeline::queue::Queue;
use crate::pipeline::send::Attempt;
use crate::pipeline::track::response::{ResponseHead, TrackedResponse};
use crate::pipeline::track::{Exchange, Tracker};
use crate::runtime::timers::CoarseTimers;
use forward::{Outcome, Sent, outcome, status_of};
use relay::Relay;
use upload::Upload;
use upstream::{Upstream, UpstreamError};

/// Parts of the messages with which engines reject a request that is too long for them.
const TOO_LONG: [&str; 4] = ["context length", "model length", "max_model_len", "too long"];

/// Makes the attempts of requests.
pub(crate) struct Proxy {
    pub preparer: Arc<Preparer>,
    pub chooser: Arc<Chooser>,
    pub queue: Arc<Queue>,
    pub tracker: Arc<Tracker>,
    pub upstream: Upstream,
    pub timers: Arc<CoarseTimers>,
    pub metrics: Metrics,
}

impl Proxy {
    /// Serves a request up to the first bytes of its response, with retries. `upload` is the whole body, if the request has only
    /// its start.
    pub(crate) async fn serve(
        &self,
        request: &mut Prepared,
        mut chosen: Chosen,
        mut upload: Option<Upload<'_>>,
        exchange: &mut Exchange,
    ) -> Result<Response<Box<Relay>>, ApiError> {
        let mut attempts = Attempts::default();
        loop {
            let outcome = {
                let may_move = upload.is_none();
                let sending = pin!(self.send(request, upload.as_mut(), exchange, &chosen, &attempts));
                self.watch(sending, request, &chosen, may_move.then_some(&attempts))
                    .await?
            };
            let can_repeat = !upload.as_ref().is_some_and(Upload::has_begun);
            let failure = failure_of(&outcome.sent);
            if let Some(failure) = failure {
                log_failure(&outcome, &chosen, exchange);
                self.chooser.failed(&chosen, outcome.worker, failure, &mut attempts);
                if can_repeat
                    && let Ok(fleet) = self.preparer.refresh(request, &mut exchange.journal).await
                    && self.chooser.retries(request, failure, &mut attempts)
                    && let Some(next) = self.chooser.choose_again(fleet, request, &attempts, exchange)
                {
                    exchange.journal.retry(failure.as_str());
                    chosen = next;
                    continue;
                }
            }
            let mut response = outcome.sent.map_err(|error| no_response(error.failure(), can_repeat))?;
            if let Some(Failure::Overloaded { after }) = failure {
                // A status of 429 with `retry-after` makes clients wait; after 503 without it, many repeat the request at once.
                if response.head.status != StatusCode::TOO_MANY_REQUESTS {
                    return Err(ApiError::overloaded(after.map(|after| after.0 / 1_000_000)));
                }
                // The engine's own message may name the limit that was reached.
                let retry_after = response.head.headers.entry(header::RETRY_AFTER);
                retry_after.or_insert(HeaderValue::from_static("1"));
            }
            let head = ResponseHead {
                worker: Some(outcome.worker),
                status: response.head.status,
                headers: &mut response.head.headers,
                strip_usage: outcome.strip_usage,
            };
            let tracked = TrackedResponse::new(&self.tracker, exchange, request, chosen, head);
            let relay = Relay {
                first: response.first,
                upstream: Some(response.rest),
                length: response.length.filter(|_| !tracked.has_events()),
                tracked,
                watch: None,
            };
            return Ok(Response::from_parts(response.head, Box::new(relay)));
        }
    }

    /// Sends an attempt to the chosen workers. Splits and uploads are boxed, because few requests need them and every request's
    /// future would have to hold them.
    async fn send(
        &self,
        request: &Prepared,
        upload: Option<&mut Upload<'_>>,
        exchange: &Exchange,
        chosen: &Chosen,
        attempts: &Attempts,
    ) -> Result<Outcome, ApiError> {
        let attempt = Attempt {
            request,
            exchange,
            fleet: &chosen.fleet,
            is_repeated: !attempts.excluded.is_empty(),
        };
        let (upstream, headers, reservation) = (&self.upstream, &request.head.headers, &chosen.reservation);
        let worker = match chosen.choice.plan {
            Plan::Whole { worker } => attempt.worker(worker)?,
            Plan::Split { prefill, decode } => {
                let running = split::run(upstream, &self.metrics, (prefill, decode), &attempt, reservation);
                return Box::pin(running).await;
            }
        };
        let span = tracing::info_span!("forward", otel.kind = "client", worker = worker.name());
        let mut edits = attempt.edits(worker);
        edits.kv_transfer_params = chosen.kv_transfer_params.clone();
        let edited = attempt.edit(&edits)?;
        let to_engine = attempt.engine_request(worker, &span, edited.body);
        let sending = pin!(async {
            match upload {
                None => Ok(forward::send(upstream, to_engine, headers).await),
                Some(upload) => Box::pin(forward::send_upload(upstream, to_engine, headers, upload)).await,
            }
        });
        let sent = sending.instrument(span.clone()).await?;
        attempt.record(&span, worker, status_of(&sent));
        Ok(outcome(worker, sent, edited.strip_usage))
    }

    /// Waits for the outcome of an attempt, unless its worker stalls. `attempts` is `None` if the request can't be sent again.
    ///
    /// The first token of a response that isn't streamed can't be observed. After the expected time, the request stops
    /// counting as a waiting prefill.
    async fn watch(
        &self,
        mut sending: Pin<&mut impl Future<Output = Result<Outcome, ApiError>>>,
        request: &Prepared,
        chosen: &Chosen,
        attempts: Option<&Attempts>,
    ) -> Result<Outcome, ApiError> {
        let is_hidden = !request.parsed.streamed && matches!(chosen.choice.plan, Plan::Whole { .. });
        let mut first_token = is_hidden.then(|| Duration::from_micros(chosen.choice.terms.ttft().0));
        let interval = Duration::from_micros(WATCH_INTERVAL.0);
        loop {
            let (started, due) = (
                Instant::now(),
                self.timers.start(first_token.unwrap_or(interval).min(interval)),
            );
            tokio::select! {
                biased;
                outcome = sending.as_mut() => return outcome,
                () = due.notified() => {}
            }
            first_token = first_token.map(|left| left.saturating_sub(started.elapsed()));
            if first_token.take_if(|left| left.is_zero()).is_some() {
                chosen.reservation.assume_first_token();
            }
            let may_leave = |worker| {
                let spare = |attempts| self.chooser.spare(request, attempts, Some(worker));
                attempts.is_some_and(|attempts| spare(attempts).is_some_and(|spare| attempts.may_move(spare)))
            };
            let engine_of = |id| chosen.fleet.worker(id).map(|(_, worker)| &worker.engine);
            let worker = match chosen.reservation.watch(false, engine_of) {
                Verdict::Move(worker) if may_leave(worker) => worker,
                Verdict::GiveUp(worker) => worker,
                Verdict::Move(_) | Verdict::Wait => continue,
            };
            return Ok(Outcome {
                worker,
                sent: Err(UpstreamError::Stalled),
                strip_usage: false,
            });
        }
    }
}

fn failure_of(sent: &Sent) -> Option<Failure> {
    match sent {
        Ok(response) if response.head.status == StatusCode::BAD_REQUEST && response.says(&TOO_LONG) => {
            Some(Failure::TooLong)
        }
        Ok(response) => Failure::of_status(response.head.status.as_u16(), response.retry_after()),
        Err(error) => Some(error.failure()),
    }
}

fn log_failure(outcome: &Outcome, chosen: &Chosen, exchange: &Exchange) {
    if let (Err(error), Some((_, worker))) = (&outcome.sent, chosen.fleet.worker(outcome.worker)) {
        tracing::debug!(
            request_id = exchange.request_id.to_str().unwrap_or_default(),
            engine = worker.engine.url,
            kind = error.failure().as_str(),
            reason = error.reason(),
            "a request to an engine failed"
        );
    }
}

/// The error for a client whose last attempt got no response.
pub(crate) fn no_response(failure: Failure, can_repeat: bool) -> ApiError {
    if failure == Failure::Unreachable {
        let message = "no engine accepts connections at the moment; retry the request";
        return ApiError::unavailable("engines_unreachable", message);
    }
    let message = if failure == Failure::Stalled {
        "the engine stopped answering before it sent a response; retry the request"
    } else if can_repeat {
        "the engine failed before it sent a response; retry the request"
    } else {
        "the engine failed while it received the upload, which the router doesn't keep; send the request again"
    };
    ApiError::bad_gateway("engine_failed", message)
}
