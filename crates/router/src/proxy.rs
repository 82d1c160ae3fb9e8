//! The proxy: carries requests to engines, and the responses back.

mod body_clock;
pub(crate) mod client_body;
pub(crate) mod continuation;
mod copy;
mod dropped_salt;
pub(crate) mod forward;
pub(crate) mod http2_body;
pub(crate) mod pass_through;
pub(crate) mod read_body;
pub(crate) mod relay;
pub(crate) mod response;
pub(crate) mod split;
mod state;
pub(crate) mod upload;
pub(crate) mod upload_memory;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Instant;

use cairn_index::WorkerId;
use cairn_routing::{AttemptResult, Attempts, Failure, Plan, Refusal, Shown};
use http::{HeaderValue, Response, StatusCode, header};
use tracing::Instrument;

use self::dropped_salt::dropping_salt;
use crate::api::routes::{Route, route};
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::examine::survives;
use crate::fleet::hidden_aborts::AbortCheck;
use crate::metrics::Reason;
use crate::metrics::interruption::Interruption;
use crate::output::model_name::ModelName;
use crate::pipeline::aborts::answer::aborted;
use crate::pipeline::choose::decision::{Unsent, refused};
use crate::pipeline::choose::{Cause, Chosen};
use crate::pipeline::prepare::Prepared;
use crate::pipeline::send::Attempt;
use crate::pipeline::track::Exchange;
use crate::pipeline::track::response::{ResponseHead, TrackedResponse};
use crate::pipeline::track::watch::Watch;
use crate::upstream::UpstreamError;
use continuation::Continuation;
use continuation::standby::Eligible;
use forward::{Outcome, Recipient, ending_of, outcome, status_of};
use relay::Relay;
pub(crate) use state::Proxy;
use upload::Upload;

/// An attempt that was refused or has failed.
struct Unserved<'a> {
    outcome: &'a Outcome,
    /// `None` if the engine says that the request is invalid.
    failure: Option<Failure>,
    /// When the attempt began.
    since: Instant,
    /// Whether the router still has the whole body.
    can_repeat: bool,
}

impl Proxy {
    /// Serves a request up to the first bytes of the response, with retries. `upload` is the whole body, if the request
    /// has only the start.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        request: &mut Prepared,
        mut chosen: Chosen,
        mut upload: Option<Upload<'_>>,
        exchange: &mut Exchange,
    ) -> Result<Response<Box<Relay>>, ApiError> {
        let mut attempts = Attempts::default();
        let continues = self.tracker.config.continue_streams && request.parsed.streamed;
        // Boxed, to keep every request's future small.
        let eligible = continues.then(|| Eligible::check(self, request).map(Box::new));
        exchange.wants_ids = matches!(eligible, Some(Ok(_)));
        loop {
            self.send_copy(request, &mut chosen, exchange);
            let mut watch = Watch::new(&self.tracker, &chosen);
            let mut outcome = {
                let movable = upload.is_none().then_some(&attempts);
                let sending = pin!(self.send(request, upload.as_mut(), exchange, &chosen, &attempts));
                self.wait_for_outcome(sending, &mut watch, request, &chosen, movable)
                    .await?
            };
            let abort_check = self.settle_first_bytes(&chosen.fleet, &mut outcome).await;
            let can_repeat = !upload.as_ref().is_some_and(Upload::has_begun);
            let ending = ending_of(&outcome.sent);
            let mut failure = ending.and_then(AttemptResult::failure);
            if ending == Some(AttemptResult::Interrupted) {
                exchange
                    .rollout
                    .iter()
                    .for_each(|rollout| rollout.on_aborted(outcome.worker, &chosen.reservation));
                failure = Box::pin(self.cause_of_abort(&chosen.fleet, outcome.worker)).await;
            }
            if ending == Some(AttemptResult::Refused) || failure.is_some() {
                let unserved = Unserved {
                    outcome: &outcome,
                    failure,
                    since: watch.since,
                    can_repeat,
                };
                // Boxed, so that this rare path doesn't enlarge every request's future.
                if let Some(next) = Box::pin(self.next(request, &chosen, unserved, &mut attempts, exchange)).await? {
                    chosen = next;
                    continue;
                }
            }
            let no_response = |_| no_response(failure.unwrap_or(Failure::Broken), can_repeat);
            let mut response = outcome.sent.map_err(no_response)?;
            if let Some(Failure::Overloaded { after }) = failure {
                // A status of 429 with `retry-after` makes clients wait; after 503 without the header, many repeat the
                // request at once.
                if response.head.status != StatusCode::TOO_MANY_REQUESTS {
                    return Err(ApiError::overloaded(after.map(|after| after.0 / 1_000_000)));
                }
                // The engine's own message may name the limit that was reached.
                let retry_after = response.head.headers.entry(header::RETRY_AFTER);
                retry_after.or_insert(HeaderValue::from_static("1"));
            }
            let eligible = if response.reader.has_events() { eligible } else { None };
            let standby = eligible.map(|eligible| match eligible? {
                _ if response.reader.recorder.is_none() => Err(Interruption::NoIds),
                _ if failure.is_some() => Err(Interruption::Attempts),
                eligible => eligible
                    .keep(self, request, exchange, outcome.worker, attempts)
                    .map(Box::new),
            });
            let alias = ModelName::of(
                request.parsed.alias(),
                &mut response.head.headers,
                response.reader.has_events(),
            );
            let head = ResponseHead {
                worker: Some(outcome.worker),
                is_of_sidecar: false,
                headers: &mut response.head.headers,
                reader: response.reader,
                watch,
            };
            let mut relay = Relay {
                first: response.first,
                upstream: response.rest,
                length: response.length,
                tracked: TrackedResponse::new(&self.tracker, exchange, request, chosen, head),
                continuation: None,
                abort_check,
                alias,
            };
            relay.tracked.set_decode_span(outcome.decode_span);
            if let Some(standby) = standby {
                relay
                    .tracked
                    .set_interruption(*standby.as_ref().err().unwrap_or(&Interruption::Attempts));
                relay.continuation = standby.ok().map(Continuation::Recorded);
            }
            return Ok(Response::from_parts(response.head, Box::new(relay)));
        }
    }

    /// Finds out whether an end in the first bytes hides an abort. Returns the check for later bytes, if they need one.
    async fn settle_first_bytes(&self, fleet: &Fleet, outcome: &mut Outcome) -> Option<Box<AbortCheck>> {
        let response = outcome
            .sent
            .as_mut()
            .ok()
            .filter(|response| response.reader.may_doubt())?;
        let mut check = Box::new(AbortCheck::new(fleet.worker(outcome.worker)?.1, &self.upstream));
        if response.reader.is_in_doubt() {
            let is_aborted = poll_fn(|cx| check.poll(cx)).await;
            response.settle(is_aborted);
        }
        Some(check)
    }

    /// `None` if a worker has aborted a request because the trainer wanted that. The trainer then gets the response
    /// unchanged.
    async fn cause_of_abort(&self, fleet: &Fleet, worker: WorkerId) -> Option<Failure> {
        let Some((_, worker)) = fleet.worker(worker) else {
            return Some(Failure::Broken);
        };
        if !survives(&worker.engine, &self.upstream).await {
            return Some(Failure::Broken);
        }
        // A pause often comes with the abort, and the trainer's next requests must not reach a paused engine.
        self.preparer.cluster.read_again().await;
        None
    }

    /// The workers for a retry of an unserved attempt; `None` if the client gets the unserved attempt's result.
    async fn next(
        &self,
        request: &mut Prepared,
        chosen: &Chosen,
        unserved: Unserved<'_>,
        attempts: &mut Attempts,
        exchange: &mut Exchange,
    ) -> Result<Option<Chosen>, ApiError> {
        let worker = unserved.outcome.worker;
        let (failure, reason) = if self.has_model_elsewhere(request, unserved.outcome).await {
            chosen.reservation.finish(AttemptResult::Refused, Some(worker));
            attempts.excluded.push(worker);
            (None, "model_moved")
        } else if let Some(dropping) = dropping_salt(request, &chosen.fleet, unserved.outcome) {
            chosen.reservation.finish(AttemptResult::Refused, Some(worker));
            attempts.excluded.extend(dropping?);
            (None, "edit")
        } else if self.has_corrected_edits(request, chosen, &unserved, exchange).await {
            chosen.reservation.finish(AttemptResult::Refused, Some(worker));
            (None, "edit")
        } else if let Some(failure) = unserved.failure {
            log_failure(unserved.outcome, failure, chosen, exchange);
            self.chooser.failed(chosen, worker, failure, attempts);
            (Some(failure), failure.as_str())
        } else {
            return Ok(None);
        };
        // The request may have changed the engine's state.
        let is_unlisted = route(&request.head.method, request.head.uri.path()) == Route::Unlisted;
        if !unserved.can_repeat || (is_unlisted && failure == Some(Failure::Errored)) {
            return Ok(None);
        }
        if failure == Some(Failure::Paused) {
            // The other engines are probably paused too. From here on, the engines' states say where the request can
            // go.
            self.preparer.cluster.read_again().await;
            attempts.excluded.retain(|other| *other != worker);
        }
        // No engine has begun the request, which therefore waits for an engine like a new request.
        if matches!(failure, Some(Failure::Unreachable | Failure::Paused))
            && self.waiting_room.await_engine(request, exchange).await
        {
            attempts.excluded.clear();
        }
        if let Some(rollout) = &exchange.rollout
            && rollout.has_missed_abort(&request.routing.pool.name).await
        {
            return Err(aborted(request.parsed.endpoint, &request.body));
        }
        let Ok(fleet) = self.preparer.refresh(request, &mut exchange.journal).await else {
            return Ok(None);
        };
        if failure.is_none() {
            self.metrics.retries.get_or_create(&Reason { reason }).inc();
        }
        let cause = failure.map_or(Cause::Correction, Cause::Failure);
        match self.chooser.retry(fleet, request, attempts, cause, exchange).await {
            Ok(next) => {
                exchange.journal.retry(reason);
                Ok(Some(next))
            }
            Err(Unsent::Refused(refusal @ Refusal::Quarantined(_))) if failure.is_some() => Err(refused(refusal)),
            Err(_) => Ok(None),
        }
    }

    /// Whether an engine has rejected a request for lack of the model or adapter, which another engine has by now.
    async fn has_model_elsewhere(&self, request: &Prepared, outcome: &Outcome) -> bool {
        let parsed = &request.parsed;
        let cluster = &self.preparer.cluster;
        let adapter = Some(&request.routing.adapter)
            .filter(|name| !name.is_empty())
            .or(parsed.adapter_in_body.as_ref());
        let (Ok(response), Some(name)) = (&outcome.sent, adapter.map(String::as_str).or(parsed.served_name())) else {
            return false;
        };
        // vLLM answers 404, and SGLang 400. Both name the missing model.
        let status = response.head.status;
        let may_lack = status == StatusCode::NOT_FOUND || (status == StatusCode::BAD_REQUEST && adapter.is_some());
        if !may_lack || memchr::memmem::find(&response.first, name.as_bytes()).is_none() {
            return false;
        }
        cluster.look_for(name).await;
        let fleet = cluster.fleet();
        let holders = || {
            fleet
                .workers()
                .filter(|(_, worker)| worker.engine.served().is_some_and(|served| served.has(name)))
        };
        holders().next().is_some() && holders().all(|(_, worker)| worker.id != outcome.worker)
    }

    /// Whether the engine has rejected an edit of the router, which is now left out.
    async fn has_corrected_edits(
        &self,
        request: &Prepared,
        chosen: &Chosen,
        unserved: &Unserved<'_>,
        exchange: &Exchange,
    ) -> bool {
        let refusal = unserved.outcome.sent.as_ref().ok();
        let Some((refusal, (_, worker))) = refusal.zip(chosen.fleet.worker(unserved.outcome.worker)) else {
            return false;
        };
        let attempt = Attempt {
            request,
            exchange,
            fleet: &chosen.fleet,
            is_repeated: false,
            split: None,
        };
        if !attempt.may_be_refused(worker, refusal.head.status, &refusal.first) {
            return false;
        }
        attempt.test_edits(worker, &refusal.first, &self.upstream).await;
        worker.engine.edits.has_changed_since(unserved.since)
    }

    /// Sends an attempt to the chosen workers. Splits and uploads are boxed, so that these rare paths don't enlarge
    /// every request's future.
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
            split: None,
        };
        let upstream = &self.upstream;
        let headers = &request.head.headers;
        let reservation = &chosen.reservation;
        let worker = match chosen.choice.plan {
            Plan::Whole { worker } => attempt.worker(worker)?,
            Plan::Split { prefill, decode } => {
                let running = split::run(upstream, &self.metrics, (prefill, decode), &attempt, reservation);
                return Box::pin(running).await;
            }
        };
        let span = tracing::info_span!("forward", otel.kind = "client", worker = worker.name());
        let mut edits = attempt.edits(worker);
        chosen.name_peer(&mut edits);
        let edited = attempt.edit(&edits)?;
        let to = Recipient {
            headers,
            expected: attempt.expected(worker, &edited),
            reservation: Some(reservation),
            records: attempt.asks_for_ids(worker),
        };
        let to_engine = attempt.engine_request(worker, &span, edited.body);
        let sending = pin!(async {
            match upload {
                None => Ok(forward::send(upstream, to_engine, to).await),
                Some(upload) => {
                    upload.set_start(to_engine.body.clone());
                    Box::pin(forward::send_upload(upstream, to_engine, to, upload)).await
                }
            }
        });
        let sent = sending.instrument(span.clone()).await?;
        attempt.record(&span, worker, status_of(&sent));
        Ok(outcome(worker, sent))
    }

    /// Waits for the outcome of an attempt, unless the worker stalls. `attempts` is `None` if the request can't be sent
    /// again.
    async fn wait_for_outcome(
        &self,
        mut sending: Pin<&mut impl Future<Output = Result<Outcome, ApiError>>>,
        watch: &mut Watch,
        request: &Prepared,
        chosen: &Chosen,
        attempts: Option<&Attempts>,
    ) -> Result<Outcome, ApiError> {
        let movable = attempts.map(|attempts| (&request.routing, attempts));
        poll_fn(|cx| {
            if let Poll::Ready(outcome) = sending.as_mut().poll(cx) {
                return Poll::Ready(outcome);
            }
            let worker = ready!(watch.poll(cx, &chosen.reservation, Shown::default(), movable));
            let sent = Err(UpstreamError::Stalled);
            Poll::Ready(Ok(Outcome {
                worker,
                sent,
                decode_span: None,
            }))
        })
        .await
    }
}

fn log_failure(outcome: &Outcome, failure: Failure, chosen: &Chosen, exchange: &Exchange) {
    if let (Err(error), Some((_, worker))) = (&outcome.sent, chosen.fleet.worker(outcome.worker)) {
        tracing::debug!(
            request_id = exchange.request_id.to_str().unwrap_or_default(),
            engine = worker.engine.url,
            kind = failure.as_str(),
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
