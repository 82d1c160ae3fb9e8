//! The routing core of `cairn-routing` behind a lock, with the clock that it needs and the reservations that it gives.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use cairn_index::WorkerId;
use cairn_routing::{
    Admission, Attempts, Choice, ChoiceError, Claim, DecisionRecord, Ending, Exit, Failure, Fingerprint, Fit, Micros,
    Plan, PolicyConfig, QueueId, Reach, Refusal, RequestFacts, Retry, RetryBudget, ReuseByWorker, Routing, Speeds,
    Ticket, Times, Verdict, WaitReason, Waiting,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::error::ApiError;
use crate::metrics::exits::Left;
use crate::pipeline::choose::origin::Origin;

/// With more workers than this, a decision's record is too large to be kept for every request.
const RECORD_WORKERS_MAX: usize = 128;
/// Candidates that are kept of the other decisions.
const BEST_CANDIDATES: usize = 8;
/// Shortest time between two records that are larger.
const LARGE_RECORD_INTERVAL: Micros = Micros::from_ms(1_000);

/// The shared routing core.
pub(crate) struct RoutingCore {
    /// Zero of the clock.
    started: Instant,
    routing: Mutex<Routing>,
    /// Evaluated for each request, but never used to route.
    shadow_policy: Option<PolicyConfig>,
    retries: Mutex<RetryBudget>,
    /// Notified when this router's reservations changed.
    reservations_changed: Notify,
    /// Notified when a worker may have room again.
    room_changed: Notify,
    /// Notified when a worker has to be examined.
    suspects_changed: Notify,
    /// Where the requests came from that the routing core suspects of killing engines.
    suspects: Mutex<HashMap<Fingerprint, Arc<Origin>>>,
    /// Time in µs from which the next large record may be made.
    next_large_record: AtomicU64,
}

impl RoutingCore {
    /// Starts the clock. The options of `shadow_policy` must be valid.
    pub(crate) fn new(routing: Routing, shadow_policy: Option<PolicyConfig>) -> Self {
        Self {
            started: Instant::now(),
            routing: Mutex::new(routing),
            shadow_policy,
            retries: Mutex::new(RetryBudget::default()),
            reservations_changed: Notify::new(),
            room_changed: Notify::new(),
            suspects_changed: Notify::new(),
            suspects: Mutex::default(),
            next_large_record: AtomicU64::new(0),
        }
    }

    /// The current time of the router's monotonic clock.
    pub(crate) fn now(&self) -> Micros {
        self.at(Instant::now())
    }

    fn at(&self, when: Instant) -> Micros {
        let since = when.saturating_duration_since(self.started);
        Micros(u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
    }

    /// Locks the routing core for several calls in a row.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Routing> {
        self.routing.lock()
    }

    /// Waits until this router's reservations have changed.
    pub(crate) async fn reservations_changed(&self) {
        self.reservations_changed.notified().await;
    }

    /// Waits until a worker may have room again.
    pub(crate) async fn room_changed(&self) {
        self.room_changed.notified().await;
    }

    /// Has the next frame sent to the other routers soon.
    pub(crate) fn want_frame(&self) {
        self.reservations_changed.notify_one();
    }

    /// Waits until a worker has to be examined.
    pub(crate) async fn suspects_changed(&self) {
        self.suspects_changed.notified().await;
    }

    /// Follows the routing core's regular review of suspected workers and requests.
    pub(crate) fn review_suspects(&self) {
        let routing = self.routing.lock();
        let mut suspects = self.suspects.lock();
        if routing.has_suspects() {
            self.suspects_changed.notify_one();
        }
        suspects.retain(|request, _| routing.suspects_request(*request));
        if !suspects.is_empty() {
            self.want_frame();
        }
    }

    /// The requests of this router that are refused because engines died with them, and for how much longer.
    pub(crate) fn quarantined(&self) -> Vec<(Arc<Origin>, Micros)> {
        let (routing, now) = (self.routing.lock(), self.now());
        let suspects = self.suspects.lock();
        let rest = |(request, origin): (&Fingerprint, &Arc<Origin>)| {
            Some((origin.clone(), routing.quarantined(now, *request)?))
        };
        suspects.iter().filter_map(rest).collect()
    }

    /// Number of this router's active reservations.
    pub(crate) fn reservations(&self) -> usize {
        self.routing.lock().reservations()
    }

    /// Chooses a worker and reserves it, or lets the request wait. `started` is when the decision began, for its measured duration.
    pub(crate) fn decide(
        self: &Arc<Self>,
        started: Instant,
        request: &RequestFacts<'_>,
        overlaps: &(impl ReuseByWorker + ?Sized),
        step: Step<'_>,
    ) -> Result<Decided, ApiError> {
        let now = self.at(started);
        let mut routing = self.routing.lock();
        let admission = match step {
            Step::Offer(claim) => routing.offer(now, request, overlaps, claim),
            Step::Examine(waiting) => routing.examine(now, waiting, request, overlaps),
            Step::AtOnce => Admission::Send(routing.decide(now, request, overlaps)?),
        };
        let choice = match admission {
            Admission::Send(choice) => choice,
            Admission::Wait(id, reason) => return Ok(Decided::Waits(id, reason)),
            Admission::Refuse(refusal) => return Err(refused(refusal)),
        };
        let ticket = routing.reserve(now, &choice, request).ok_or_else(|| {
            ApiError::unavailable(
                "too_many_requests_in_flight",
                "this router has reached its limit of requests in flight; retry the request",
            )
        })?;
        let copy = routing.reserve_copy(now, &choice, request, overlaps);
        let shadow = self
            .shadow_policy
            .as_ref()
            .and_then(|policy| evaluate_shadow(&routing, now, &choice, request, policy));
        let workers = choice.candidates().len();
        let is_complete = workers <= RECORD_WORKERS_MAX || self.large_record_is_due(now);
        let mut record = routing.record_of(
            now,
            &choice,
            request,
            if is_complete { choice.candidates() } else { &[] },
        );
        drop(routing);
        if !is_complete {
            record.candidates = choice.best_candidates(BEST_CANDIDATES);
        }
        self.reservations_changed.notify_one();
        Ok(Decided::Goes(Decision {
            choice: choice.choice,
            exit: choice.exit(),
            reservation: self.reservation(ticket, true),
            copy: copy.map(|ticket| Box::new(self.reservation(ticket, false))),
            record: Some(record),
            workers,
            shadow,
            took: started.elapsed(),
            kv_transfer_params: None,
        }))
    }

    fn reservation(self: &Arc<Self>, ticket: Ticket, keeps_times: bool) -> Reservation {
        Reservation {
            core: Arc::clone(self),
            ticket: Mutex::new(Some(ticket)),
            prefill_cached: Mutex::new(None),
            origin: None,
            times: keeps_times.then(Arc::default),
        }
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

    /// Chooses a worker without reserving it.
    pub(crate) fn explain(
        &self,
        request: &RequestFacts<'_>,
        overlaps: &(impl ReuseByWorker + ?Sized),
        claim: Claim,
    ) -> Result<Explained, ChoiceError> {
        let (mut routing, now) = (self.routing.lock(), self.now());
        let (decision, fits) = routing.explain(now, request, overlaps, claim)?;
        Ok((routing.record(now, &decision, request), fits))
    }

    /// Excludes workers until a health check of their engine passes.
    pub(crate) fn mark_unhealthy(&self, workers: impl Iterator<Item = WorkerId>) {
        let mut routing = self.routing.lock();
        for worker in workers {
            routing.update_worker(worker, |facts| facts.healthy = false);
        }
    }

    /// Adds a new request's share to the retry budget.
    pub(crate) fn count_request(&self) {
        self.retries.lock().on_request(self.now());
    }

    /// Decides about a retry after a failure at a worker.
    pub(crate) fn retry(
        &self,
        request: &RequestFacts<'_>,
        failed: (WorkerId, Failure),
        attempts: &mut Attempts,
    ) -> Retry {
        let mut routing = self.routing.lock();
        routing.retry(self.now(), request, failed, attempts, &mut self.retries.lock())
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

/// Why a request is decided.
#[derive(Clone, Copy)]
pub(crate) enum Step<'a> {
    /// It is new, or an attempt has failed.
    Offer(Claim),
    /// It has its turn in the queue.
    Examine(&'a Waiting),
    /// It needs no GPU, so it doesn't wait.
    AtOnce,
}

/// What happens with a request now.
#[expect(
    clippy::large_enum_variant,
    reason = "nearly all requests go at once, and a box would cost each an allocation"
)]
pub(crate) enum Decided {
    Goes(Decision),
    Waits(QueueId, WaitReason),
}

/// A decision and its reservation.
pub(crate) struct Decision {
    /// `kv_transfer_params` for an engine that serves the whole request and fetches blocks from another one.
    pub kv_transfer_params: Option<String>,
    /// The chosen workers and the reason.
    pub choice: Choice,
    /// Why the queue has let it go.
    pub exit: Option<Exit>,
    /// The reservation.
    pub reservation: Reservation,
    /// That of a copy, if the request stays on a draining worker.
    pub copy: Option<Box<Reservation>>,
    /// The inputs of the decision, until they are recorded. Most decisions in large pools keep only the best candidates.
    pub record: Option<DecisionRecord>,
    /// Number of all candidates.
    pub workers: usize,
    /// What the shadow policy would have chosen.
    pub shadow: Option<ShadowChoice>,
    /// Duration of the decision, including the lookup in the view.
    pub took: Duration,
}

/// What the shadow policy would have chosen.
#[derive(Clone, Copy)]
pub(crate) struct ShadowChoice {
    /// The worker that would have computed the prompt.
    pub worker: WorkerId,
    /// Prompt tokens that it would have computed.
    pub new_tokens: u32,
}

fn evaluate_shadow(
    routing: &Routing,
    now: Micros,
    choice: &cairn_routing::Decision,
    request: &RequestFacts<'_>,
    policy: &PolicyConfig,
) -> Option<ShadowChoice> {
    let (Plan::Whole { worker } | Plan::Split { prefill: worker, .. }) =
        routing.shadow(now, choice, request, policy)?;
    let candidate = choice.candidate(worker)?;
    Some(ShadowChoice {
        worker,
        new_tokens: candidate.terms.new_tokens,
    })
}

/// A request's load on its workers, as the routing core counts it. Dropping it releases it as cancelled.
pub(crate) struct Reservation {
    core: Arc<RoutingCore>,
    /// `None` once it is released.
    ticket: Mutex<Option<Ticket>>,
    /// Cached tokens that the prefill engine of a disaggregated request reported.
    prefill_cached: Mutex<Option<u64>>,
    /// `None` until the request has adopted the decision.
    pub origin: Option<Origin>,
    /// Gets the real times of a complete response, if the decision is kept.
    pub times: Option<Arc<OnceLock<Times>>>,
}

impl Reservation {
    /// The first token arrived, or the whole response.
    pub(crate) fn first_token(&self) {
        self.update(|routing, now, ticket| routing.first_token(now, ticket));
    }

    /// The first token is due. Used for responses that don't show when the prefill ends.
    pub(crate) fn assume_first_token(&self) {
        self.update(|routing, now, ticket| routing.assume_first_token(now, ticket));
    }

    /// The prefill engine of a disaggregated request is done, and reported this number of cached tokens.
    pub(crate) fn prefill_done(&self, cached: Option<u64>) {
        *self.prefill_cached.lock() = cached;
        self.update(|routing, now, ticket| routing.prefill_done(now, ticket));
    }

    /// The response has this many tokens.
    pub(crate) fn set_output(&self, tokens: u32) {
        if let Some(ticket) = &mut *self.ticket.lock() {
            ticket.set_output(tokens);
        }
    }

    /// Its stream has had this many events with output.
    pub(crate) fn set_events(&self, events: u64) {
        if let Some(ticket) = &mut *self.ticket.lock() {
            ticket.set_events(u32::try_from(events).unwrap_or(u32::MAX));
        }
    }

    /// Whether to wait further. `has_output`: there was output since the last call. A stream has had so many `events`.
    pub(crate) fn watch(&self, has_output: bool, events: u64, reach: impl Fn(WorkerId) -> Reach) -> Verdict {
        let Some(ticket) = &mut *self.ticket.lock() else {
            return Verdict::Wait;
        };
        let (mut routing, now) = (self.core.routing.lock(), self.core.now());
        routing.on_events(now, ticket, u32::try_from(events).unwrap_or(u32::MAX));
        routing.watch(now, ticket, has_output, reach)
    }

    /// Whether the awaited worker shows no progress at the moment.
    pub(crate) fn is_silent(&self) -> bool {
        let is_silent = |ticket| self.core.routing.lock().is_silent(self.core.now(), ticket);
        self.ticket.lock().as_ref().is_some_and(is_silent)
    }

    fn update(&self, change: impl FnOnce(&mut Routing, Micros, &mut Ticket)) {
        if let Some(ticket) = &mut *self.ticket.lock() {
            change(&mut self.core.routing.lock(), self.core.now(), ticket);
            self.core.reservations_changed.notify_one();
            self.core.room_changed.notify_one();
        }
    }

    /// The transfer from the prefill engine to the decode engine failed.
    pub(crate) fn transfer_failed(&self) {
        if let Some(ticket) = &*self.ticket.lock() {
            self.core.routing.lock().transfer_failed(self.core.now(), ticket);
        }
    }

    /// Prompt tokens that the worker that computed the prompt had cached. `reported` is the number in the response: that of
    /// a disaggregated request counts all tokens that were transferred to the decode engine.
    pub(crate) fn cached(&self, reported: Option<u64>) -> Option<u64> {
        match self.plan() {
            Some(Plan::Split { .. }) => *self.prefill_cached.lock(),
            Some(Plan::Whole { .. }) | None => reported,
        }
    }

    /// Its workers; `None` once it is released.
    pub(crate) fn plan(&self) -> Option<Plan> {
        self.ticket.lock().as_ref().map(Ticket::plan)
    }

    /// Prompt tokens that the chosen worker had cached according to the view.
    pub(crate) fn predicted(&self) -> u32 {
        self.ticket.lock().as_ref().map_or(0, Ticket::predicted)
    }

    /// Releases the reservation, once. `responsible` is the worker that caused the ending. Returns the learned speeds of the
    /// worker that computed the prompt.
    pub(crate) fn finish(&self, ending: Ending, responsible: Option<WorkerId>) -> Option<Speeds> {
        let ticket = self.ticket.lock().take()?;
        let (Plan::Whole { worker } | Plan::Split { prefill: worker, .. }) = ticket.plan();
        let ending = match (ending, &self.origin) {
            (Ending::Cancelled, Some(origin)) if origin.has_gateway => Ending::Interrupted,
            _ => ending,
        };
        let core = &self.core;
        let (mut routing, request) = (core.routing.lock(), ticket.fingerprint());
        let now = core.now();
        if let (Some(times), Ending::Done { .. }) = (&self.times, ending) {
            times.get_or_init(|| ticket.times(now));
        }
        routing.finish(now, ticket, ending, responsible);
        if let Some(origin) = self.origin.as_ref().filter(|_| !matches!(ending, Ending::Done { .. })) {
            if ending.failure().is_some() {
                origin
                    .engines()
                    .for_each(|engine| engine.set_last_failed(origin.endpoint, origin.is_streamed));
            }
            if routing.has_suspects() {
                core.suspects_changed.notify_one();
            }
            if routing.suspects_request(request) {
                core.suspects.lock().insert(request, Arc::new(origin.clone()));
            }
        }
        let speeds = routing.speeds(worker);
        drop(routing);
        core.reservations_changed.notify_one();
        core.room_changed.notify_one();
        speeds
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.finish(Ending::Cancelled, None);
    }
}
