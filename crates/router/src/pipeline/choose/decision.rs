//! Calls the routing core for a decision, and keeps the parts of the result that the router needs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cairn_index::WorkerId;
use cairn_routing::{
    Action, Choice, ChoiceError, Claim, DecisionRecord, Exit, Fit, Micros, Plan, PolicyConfig, QueueId, Refusal,
    RequestEvent, RequestFacts, Retry, ReuseByWorker, Status, WaitReason,
};

use crate::error::ApiError;
use crate::fleet::routing_core::RoutingCore;
use crate::metrics::exits::Left;
use crate::pipeline::choose::reservation::Reservation;
use crate::pipeline::track::diagnosis::PoolHit;

/// With more workers than this, a decision's record is too large to be kept for every request. A shortlist is always smaller.
const RECORD_WORKERS_MAX: usize = 128;
/// Candidates that are kept of the other decisions.
const BEST_CANDIDATES: usize = 8;
/// Shortest time between two records that are larger.
const LARGE_RECORD_INTERVAL: Micros = Micros::from_ms(1_000);

impl RoutingCore {
    /// Chooses and reserves a worker, or lets the request wait. `started` is when the decision began, for the measured
    /// duration.
    pub(crate) fn decide(
        self: &Arc<Self>,
        started: Instant,
        request: &RequestFacts<'_>,
        overlaps: &(impl ReuseByWorker + ?Sized),
        event: RequestEvent<'_>,
    ) -> Result<Decided, Unsent> {
        let now = self.at(started);
        let mut routing = self.lock();
        let sent = match routing.handle_request(now, request, overlaps, event) {
            Action::Send(sent) => sent,
            Action::Wait(id, reason) => return Ok(Decided::Waits(id, reason)),
            Action::Refuse(refusal) => return Err(Unsent::Refused(refusal)),
            Action::AtLimit => return Err(Unsent::AtLimit),
            Action::Later(time) => return Err(Unsent::Later(Duration::from_micros(time.since(now).0))),
            Action::GiveUp(retry) => return Err(Unsent::GivenUp(retry)),
        };
        let choice = sent.decision;
        let status = (*routing).status(now);
        let shadow = self
            .shadow_policy
            .as_ref()
            .and_then(|policy| evaluate_shadow(status, &choice, request, policy));
        let workers = choice.candidates().len();
        let is_complete = workers <= RECORD_WORKERS_MAX || self.large_record_is_due(now);
        let mut record = status.record_of(&choice, request, if is_complete { choice.candidates() } else { &[] });
        let is_urgent = choice.is_urgent() && status.other_routers() > 0;
        drop(routing);
        if !is_complete {
            record.candidates = choice.best_candidates(BEST_CANDIDATES);
        }
        self.want_frame();
        if is_urgent {
            self.hurry_frame();
        }
        Ok(Decided::Goes(Decision {
            choice: choice.choice,
            exit: sent.exit,
            reservation: Reservation::new(self, sent.ticket, true),
            copy: sent.copy.map(|ticket| Box::new(Reservation::new(self, ticket, false))),
            retry: sent.retry,
            record: Some(record),
            workers,
            shadow,
            took: started.elapsed(),
            pool_hit: PoolHit::default(),
        }))
    }

    /// Whether a decision among many workers is recorded. Called with the routing core locked.
    fn large_record_is_due(&self, now: Micros) -> bool {
        let is_due = now.0 >= self.next_large_record.load(Ordering::Relaxed);
        if is_due {
            let next = now.0 + LARGE_RECORD_INTERVAL.0;
            self.next_large_record.store(next, Ordering::Relaxed);
        }
        is_due
    }

    /// Chooses a worker without making a reservation.
    pub(crate) fn explain(
        &self,
        request: &RequestFacts<'_>,
        overlaps: &(impl ReuseByWorker + ?Sized),
        claim: Claim,
    ) -> Result<(Explained, Choice), ChoiceError> {
        let mut routing = self.lock();
        let now = self.now();
        let (decision, fits) = routing.explain(now, request, overlaps, claim)?;
        let record = (*routing).status(now).record(&decision, request);
        Ok(((record, fits), decision.choice))
    }
}

pub(crate) fn refused(refusal: Refusal) -> ApiError {
    let left = Some(Left::of(&refusal));
    ApiError {
        left,
        ..error_of(refusal)
    }
}

fn error_of(refusal: Refusal) -> ApiError {
    let (code, message, pause) = match refusal {
        Refusal::NoWorker(error) => return error.into(),
        // Clients repeat requests after 429 and 5xx.
        Refusal::Quarantined(rest) => {
            let message = format!(
                "this request was on several engines when they died, so it is refused for {} s; change it, or send it again later",
                rest.0.div_ceil(1_000_000)
            );
            let status = http::StatusCode::UNPROCESSABLE_ENTITY;
            return ApiError::new(status, "invalid_request_error", "quarantined", message);
        }
        Refusal::Deadline(pause) | Refusal::Shed(pause) => (
            "deadline",
            "the first token would come after the deadline; retry the request later",
            pause,
        ),
        Refusal::Full(pause) => (
            "queue_full",
            "the router's queue is full; retry the request later",
            pause,
        ),
    };
    let seconds = pause.0.div_ceil(1_000_000).clamp(1, 60) as u32;
    ApiError::new(http::StatusCode::TOO_MANY_REQUESTS, "rate_limit_error", code, message).retry_after(seconds)
}

/// A decision that sends nothing, and how the request fits each worker.
pub(crate) type Explained = (DecisionRecord, BTreeMap<WorkerId, Fit>);

/// Why a request neither goes nor waits in the queue.
pub(crate) enum Unsent {
    Refused(Refusal),
    /// The router has too many requests in flight.
    AtLimit,
    /// The retry depends on an engine check, and has to be requested again after this time.
    Later(Duration),
    /// The request gets no retry.
    GivenUp(Retry),
}

impl Unsent {
    /// The error for the client of a request for a `pool`.
    pub(crate) fn error(self, pool: &str) -> ApiError {
        let error = match self {
            Self::Refused(refusal) => refused(refusal),
            Self::AtLimit => ApiError::unavailable(
                "too_many_requests_in_flight",
                "this router has reached its limit of requests in flight; retry the request",
            ),
            Self::Later(_) | Self::GivenUp(_) => {
                ApiError::bad_gateway("engine_failed", "the engine has failed; retry the request")
            }
        };
        error.of_pool(pool)
    }
}

/// Whether a request is dispatched now or waits.
#[expect(
    clippy::large_enum_variant,
    reason = "nearly all requests go at once, and a box would cost each an allocation"
)]
pub(crate) enum Decided {
    Goes(Decision),
    Waits(QueueId, WaitReason),
}

impl Decision {
    /// The peer fetch that the request asks for.
    pub(crate) fn fetch(&self) -> Option<super::fetch::FetchSummary> {
        self.reservation.fetch.as_ref().map(|fetch| fetch.summary.clone())
    }
}

/// A decision and its reservation.
pub(crate) struct Decision {
    /// What the whole pool has cached of the prompt.
    pub pool_hit: PoolHit,
    /// The chosen workers and the reason.
    pub choice: Choice,
    /// Why the queue has dispatched the request.
    pub exit: Option<Exit>,
    /// The reservation.
    pub reservation: Reservation,
    /// The reservation of a copy, if the request stays on a draining worker.
    pub copy: Option<Box<Reservation>>,
    /// Why the request gets another attempt after a failure.
    pub retry: Option<Retry>,
    /// The inputs of the decision, until recorded. Most decisions in large pools keep only the best candidates.
    pub record: Option<DecisionRecord>,
    /// Number of all candidates.
    pub workers: usize,
    /// The shadow policy's choice.
    pub shadow: Option<ShadowChoice>,
    /// Duration of the decision, including the lookup in the view.
    pub took: Duration,
}

/// The choice that the shadow policy would have made.
#[derive(Clone, Copy)]
pub(crate) struct ShadowChoice {
    /// The worker that would have computed the prompt.
    pub worker: WorkerId,
    /// Prompt tokens that the worker would have computed.
    pub new_tokens: u32,
}

fn evaluate_shadow(
    status: Status<'_>,
    choice: &cairn_routing::Decision,
    request: &RequestFacts<'_>,
    policy: &PolicyConfig,
) -> Option<ShadowChoice> {
    let (Plan::Whole { worker } | Plan::Split { prefill: worker, .. }) = status.shadow(choice, request, policy)?;
    let candidate = choice.candidate(worker)?;
    Some(ShadowChoice {
        worker,
        new_tokens: candidate.terms.new_tokens,
    })
}
