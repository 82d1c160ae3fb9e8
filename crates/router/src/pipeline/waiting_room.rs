//! Leads a request from its body to its first workers. On the way it may wait: for an engine of its model, and for its turn in the
//! queue. A request changes between the two as engines come and go.

pub(crate) mod register;
mod timeouts;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cairn_routing::{Claim, Exit, Micros, Refusal, RequestEvent, Setting, WaitReason};
use http::StatusCode;

use crate::api::Endpoint;
use crate::error::ApiError;
use crate::fleet::salts::harm::unread_engine;
use crate::metrics::Metrics;
use crate::metrics::exits::Left;
use crate::pipeline::aborts::Aborts;
use crate::pipeline::aborts::answer::aborted;
use crate::pipeline::admit::Admitted;
use crate::pipeline::admit::body_memory::HeldBody;
use crate::pipeline::admit::limit::Limit;
use crate::pipeline::admit::party::Party;
use crate::pipeline::choose::decision::{Decided, refused};
use crate::pipeline::choose::{Chooser, Chosen, Waited, decision_span, overlap_span};
use crate::pipeline::prepare::{ExplainOptions, Parsed, Prepared, Preparer, Received, RequestHead};
use crate::pipeline::queue::ttl::ttl_of;
use crate::pipeline::queue::{Place, Queue, claim};
use crate::pipeline::track::Exchange;
use crate::pipeline::track::targets::{RequestClass, TargetedRequest};
use crate::pipeline::track::timeliness::Timeliness;
use register::{Register, Seat, SeatId};
use timeouts::Timeouts;

/// Time between two looks for an engine.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two comparisons of a queued request's claim with the settings in force.
const RANKING_INTERVAL: Duration = Duration::from_secs(1);
/// Pause for a client whose request has outlived its TTL.
const RETRY_AFTER_TTL: Micros = Micros::from_ms(1_000);

/// Errors that follow from what the router remembers of its engines.
const MAY_BE_OUTDATED: [&str; 4] = ["model_not_found", "model_missing", "no_engine", "starting"];
/// Errors for a name that may be an adapter on demand.
const UNKNOWN_NAME: [&str; 2] = ["model_not_found", "starting"];

/// The stage in which requests wait.
pub(crate) struct WaitingRoom {
    preparer: Arc<Preparer>,
    chooser: Arc<Chooser>,
    metrics: Metrics,
    pub queue: Arc<Queue>,
    pub register: Arc<Register>,
    /// `None` unless the router is a trainer's.
    pub aborts: Option<Arc<Aborts>>,
    timeouts: Timeouts,
    is_stopping: AtomicBool,
}

/// How far a request has come.
#[expect(
    clippy::large_enum_variant,
    reason = "nearly all requests go at once, and a box would cost each an allocation"
)]
pub(crate) enum Entered {
    Chosen(Prepared, Chosen),
    Waiting(Box<Waiting>),
}

/// A request that waits. Dropping it frees its place.
pub(crate) struct Waiting {
    pub endpoint: Endpoint,
    pub is_streamed: bool,
    /// The time after which its client gives up, if it names that.
    pub timeout: Option<Duration>,
    /// The wait after which the queue rejects the request. As in llm-d, a wait for the pool's first engine may take longer.
    ttl: Option<Duration>,
    seat: Seat,
    stage: Stage,
}

#[expect(clippy::large_enum_variant, reason = "it is part of a box")]
enum Stage {
    /// Only engines have the tokenizer, so the routing core can't queue such a request. The request waits until this time.
    NoEngine(Received, Instant),
    Queued(Prepared, Place),
}

/// What an offer or a turn in the queue leads to.
#[expect(clippy::large_enum_variant, reason = "as for `Entered`")]
enum Offered {
    Chosen(Prepared, Chosen),
    Queued(Prepared, Place),
    Failed(Received, ApiError),
}

impl Waiting {
    pub(crate) fn seat(&self) -> SeatId {
        self.seat.id()
    }

    /// The longest time for which the working set may hold the request.
    pub(crate) fn longest_hold(&self) -> Duration {
        Duration::from_micros(self.seat.claim().max_wait.0)
    }
}

impl WaitingRoom {
    pub(crate) fn new(preparer: Arc<Preparer>, chooser: Arc<Chooser>) -> Self {
        Self {
            metrics: chooser.metrics.clone(),
            register: Arc::new(Register::new(chooser.cluster.live.clone(), &chooser.metrics)),
            queue: Arc::new(Queue::new(chooser.clone())),
            aborts: chooser
                .config
                .training
                .enabled
                .then(|| Arc::new(Aborts::new(chooser.cluster.clone(), chooser.routing.clone()))),
            timeouts: Timeouts::new(preparer.clone()),
            preparer,
            chooser,
            is_stopping: AtomicBool::new(false),
        }
    }

    /// Ends all waits, because the router stops. Requests go to engines if there are any, else their clients ask another router.
    pub(crate) fn stop(&self) {
        self.chooser.routing.configure(Setting::Queue(None));
        self.is_stopping.store(true, Ordering::Release);
    }

    /// Why a request waits now; `None` if its wait is over.
    pub(crate) fn wait_reason(&self, seat: SeatId) -> Option<WaitReason> {
        self.register.wait_reason(seat, &self.chooser.routing)
    }

    /// Prepares a new request, and chooses its workers unless it has to wait.
    pub(crate) async fn enter(
        &self,
        head: RequestHead,
        held: HeldBody,
        exchange: &mut Exchange,
    ) -> Result<Entered, ApiError> {
        let waiting = |head: &RequestHead, parsed: &Parsed, pool: &str| {
            let ttl = ttl_of(&head.queue, &head.headers);
            let about = (parsed.endpoint, parsed.streamed, ttl);
            (
                about,
                claim::timeout_of(&head.headers),
                self.register.seat(pool, parsed),
            )
        };
        let mut request = Received::new(head, held)?;
        let party = self
            .preparer
            .admit(&request.head, &request.body, exchange.admitted.as_mut())?;
        // The announced length must not count against the body itself.
        request.held.portion = None;
        request.held.portion = self.preparer.take_body(&party, request.body.byte_len())?;
        request.head.party = party.clone();
        exchange.rollout = self
            .aborts
            .as_ref()
            .map(|aborts| aborts.follow(request.head.endpoint, &request.body, request.head.received));
        let offered = match self.offer(request, None, exchange).await {
            Offered::Failed(request, error) if MAY_BE_OUTDATED.contains(&error.code) => {
                // Boxed, because few requests need it and every request's future would have to hold it.
                Box::pin(self.offer_afresh(request, None, exchange)).await
            }
            offered => offered,
        };
        if let Offered::Chosen(request, _) | Offered::Queued(request, _) = &offered {
            self.preparer.share_adapter(request);
        }
        let (((endpoint, is_streamed, ttl), timeout, mut seat), stage) = match offered {
            Offered::Chosen(request, chosen) => {
                self.timeouts.on_dispatch(&request, exchange);
                return Ok(Entered::Chosen(request, chosen));
            }
            Offered::Queued(request, place) => {
                let about = waiting(&request.head, &request.parsed, &request.routing.pool.name);
                about.2.queued(place.id());
                (about, Stage::Queued(request, place))
            }
            Offered::Failed(request, error) => {
                let Some(pool) = &error.pool else { return Err(error) };
                let (mut parsed, _) = self.preparer.parse(&request.head, &request.body)?;
                let fleet = self.chooser.cluster.fleet();
                parsed.match_pattern(&fleet, &request.head);
                parsed.set_targets(fleet.targets_of(pool));
                let tenant = parsed.tenant.as_ref().map_or("", |tenant| &tenant.name);
                let account = self.metrics.savings.account(pool, tenant);
                exchange.journal.target(parsed.name(), &account, None);
                self.time(exchange, pool, &request.head, &parsed);
                self.register.note_demand(pool);
                let longest = self.longest_wait(&request.head, parsed.streamed);
                let until = self.engine_due(parsed.claim, longest, Duration::ZERO, error.clone())?;
                let mut about = waiting(&request.head, &parsed, pool);
                about.2.without_engine(error)?;
                (about, Stage::NoEngine(request, until))
            }
        };
        self.check_shares(&party, &mut seat, &stage, exchange)?;
        Ok(Entered::Waiting(Box::new(Waiting {
            endpoint,
            is_streamed,
            timeout,
            ttl,
            seat,
            stage,
        })))
    }

    /// Fails if a wait would exceed the party's share of the queue, or of a gateway's streams.
    fn check_shares(&self, party: &Party, seat: &mut Seat, stage: &Stage, exchange: &Exchange) -> Result<(), ApiError> {
        let shares = &self.preparer.shares;
        let taken = match exchange.admitted.as_ref().is_some_and(Admitted::exceeds_streams) {
            true => Err(shares.rejections.reject(party, Limit::Streams)),
            false => seat.take_portions(shares, party, matches!(stage, Stage::Queued(..))),
        };
        taken.inspect_err(|_| seat.left = Left::Full)
    }

    /// Offers a request again after the engines were read, and once more if one of them loads its adapter.
    async fn offer_afresh(&self, request: Received, waited: Option<Waited>, exchange: &mut Exchange) -> Offered {
        self.preparer.look_for_model(&request).await;
        match self.offer(request, waited, exchange).await {
            Offered::Failed(request, error) if UNKNOWN_NAME.contains(&error.code) => {
                match self.preparer.load_adapter(&request, error).await {
                    Ok(()) => self.offer(request, waited, exchange).await,
                    Err(error) => Offered::Failed(request, error),
                }
            }
            offered => offered,
        }
    }

    /// Waits until a request has its workers.
    pub(crate) async fn wait(
        &self,
        mut waiting: Box<Waiting>,
        exchange: &mut Exchange,
    ) -> Result<(Prepared, Chosen), ApiError> {
        loop {
            let rest = waiting
                .ttl
                .unwrap_or(Duration::MAX)
                .saturating_sub(waiting.seat.waited());
            let time = match &waiting.stage {
                Stage::Queued(..) if rest.is_zero() => {
                    return Err(waiting.seat.fail(refused(Refusal::Deadline(RETRY_AFTER_TTL))));
                }
                Stage::Queued(request, _) => match self.timeouts.next_check(request) {
                    Ok(check) => rest.min(check),
                    Err(error) => return Err(waiting.seat.fail(error)),
                },
                Stage::NoEngine(..) => rest.max(POLL_INTERVAL),
            };
            match self
                .wait_for(time.min(Duration::from_secs(3_600)), waiting, exchange)
                .await?
            {
                Entered::Chosen(request, chosen) => return Ok((request, chosen)),
                Entered::Waiting(still) => waiting = still,
            }
        }
    }

    /// Like [`WaitingRoom::wait`], but gives the request back after `time`.
    pub(crate) async fn wait_for(
        &self,
        time: Duration,
        mut waiting: Box<Waiting>,
        exchange: &mut Exchange,
    ) -> Result<Entered, ApiError> {
        let rest = |timeout: Duration| timeout.saturating_sub(waiting.seat.waited());
        let gives_up = waiting.timeout.map(rest).filter(|rest| *rest <= time);
        let until = Instant::now() + gives_up.unwrap_or(time);
        while Instant::now() < until {
            let seat = &mut waiting.seat;
            let mut exit = None;
            let (offered, engine_due) = match waiting.stage {
                Stage::NoEngine(request, due) => {
                    self.follow_name(seat);
                    self.check_not_retired(seat).map_err(|error| seat.fail(error))?;
                    let looking = self.look_for_engine(seat.pool(), due);
                    let has_engine = unless_aborted(exchange, seat.pool(), looking).await;
                    let has_engine = has_engine.unwrap_or_else(|| Err(aborted(waiting.endpoint, &request.body)));
                    let waited = seat.note(WaitReason::NoEngine, &mut exchange.journal);
                    if !has_engine.map_err(|error| seat.fail(error))? {
                        waiting.stage = Stage::NoEngine(request, due);
                        continue;
                    }
                    let offered = match Box::pin(self.offer(request, Some(waited), exchange)).await {
                        // The new engine may load the request's adapter on demand.
                        Offered::Failed(request, error) if UNKNOWN_NAME.contains(&error.code) => {
                            Box::pin(self.offer_afresh(request, Some(waited), exchange)).await
                        }
                        offered => offered,
                    };
                    (offered, Some(due))
                }
                Stage::Queued(mut request, mut place) => {
                    let time = until.saturating_duration_since(Instant::now()).min(RANKING_INTERVAL);
                    let leaving = tokio::time::timeout(time, place.leave());
                    let left = unless_aborted(exchange, seat.pool(), leaving).await;
                    let left = left.unwrap_or_else(|| Ok(Err(aborted(waiting.endpoint, &request.body))));
                    let waited = seat.note(place.reason(), &mut exchange.journal);
                    let offered = match left {
                        Err(_) => {
                            self.preparer.renew_ranking(&mut request);
                            if seat.set_claim(request.parsed.claim) && place.withdraw() {
                                drop(place);
                                Box::pin(self.offer_prepared(request, Some(waited), exchange)).await
                            } else {
                                Offered::Queued(request, place)
                            }
                        }
                        Ok(Err(error)) if error.pool.is_some() && self.follow_name(seat) => {
                            Box::pin(self.offer(request.into(), Some(waited), exchange)).await
                        }
                        Ok(Err(error)) => Offered::Failed(request.into(), error),
                        Ok(Ok(decision)) => {
                            exit = decision.exit;
                            let fleet = self.chooser.cluster.fleet();
                            let span = decision_span();
                            let chosen = self
                                .chooser
                                .adopt(fleet, &request, decision, Some(waited), exchange, &span);
                            Offered::Chosen(request, chosen)
                        }
                    };
                    (offered, None)
                }
            };
            waiting.stage = match (offered, engine_due) {
                (Offered::Chosen(request, chosen), _) => {
                    seat.left = Left::Sent(exit.unwrap_or(Exit::Turn));
                    self.timeouts.on_dispatch(&request, exchange);
                    return Ok(Entered::Chosen(request, chosen));
                }
                (Offered::Queued(request, place), _) => {
                    seat.move_to(&request.routing.pool.name);
                    seat.queued(place.id());
                    seat.set_claim(request.parsed.claim);
                    Stage::Queued(request, place)
                }
                (Offered::Failed(_, error), _) if error.pool.is_none() => return Err(seat.fail(error)),
                (Offered::Failed(request, _), Some(due)) => Stage::NoEngine(request, due),
                (Offered::Failed(request, error), None) => {
                    let longest = self.longest_wait(&request.head, waiting.is_streamed);
                    let due = self.engine_due(seat.claim(), longest, seat.waited(), error.clone());
                    let due = due.map_err(|error| seat.fail(error))?;
                    seat.without_engine(error)?;
                    Stage::NoEngine(request, due)
                }
            };
        }
        match gives_up {
            Some(_) => {
                waiting.seat.left = Left::TimedOut;
                Err(timed_out())
            }
            None => Ok(Entered::Waiting(waiting)),
        }
    }

    /// Lets a request wait whose attempt has found the last engine of its pool gone. Returns whether there is one again.
    pub(crate) async fn await_engine(&self, request: &Prepared, exchange: &Exchange) -> bool {
        let pool = &request.routing.pool.name;
        // The client may get no keep-alive meanwhile.
        let silent_wait = self.longest_wait(&request.head, false);
        let due = self.engine_due(
            request.parsed.claim,
            self.longest_wait(&request.head, request.parsed.streamed)
                .min(silent_wait),
            request.head.received.elapsed(),
            no_engine(pool),
        );
        let Ok(due) = due else { return false };
        if self.chooser.routing.lock().status().has_usable_worker(pool) {
            return false;
        }
        let mut seat = self.register.seat(pool, &request.parsed);
        let mut found = seat.without_engine(no_engine(pool)).map(|()| false);
        while found == Ok(false) {
            if let Some(rollout) = &exchange.rollout
                && rollout.has_missed_abort(pool).await
            {
                seat.left = Left::Aborted;
                return false;
            }
            self.follow_name(&mut seat);
            found = self.look_for_engine(seat.pool(), due).await;
        }
        seat.left = found.as_ref().map_or(Left::NoWorker, |_| Left::Sent(Exit::Turn));
        found.is_ok()
    }

    /// The longest time for which a request's connection may wait for an engine. Only a stream gets a keep-alive meanwhile.
    fn longest_wait(&self, head: &RequestHead, is_streamed: bool) -> Duration {
        let queue = &head.queue;
        Duration::from_millis(if is_streamed {
            queue.max_wait_ms
        } else {
            queue.max_silent_wait_ms
        })
    }

    /// Until when a request that has `waited` of its `longest` wait waits for an engine. Fails with `error` if it doesn't.
    fn engine_due(
        &self,
        claim: Claim,
        longest: Duration,
        waited: Duration,
        error: ApiError,
    ) -> Result<Instant, ApiError> {
        let start = Micros::from_ms(self.chooser.cluster.live.sections().queue.wait_for_engine_ms);
        let rest = longest.saturating_sub(waited);
        let wait = Duration::from_micros(start.0).min(rest);
        let shed_after = if claim.is_sheddable { claim.ttft_slo } else { None };
        let limits = [claim.deadline, shed_after];
        let fleet = self.chooser.cluster.fleet();
        let paused = error.pool.as_ref().and_then(|pool| fleet.pool(pool)?.paused_for());
        // The engines would hold the request too, so only its own deadline shortens this wait.
        let for_pause = paused.map_or(Duration::ZERO, |age| {
            let rest =
                Duration::from_millis(self.chooser.cluster.live.sections().queue.wait_for_pause_ms).saturating_sub(age);
            let own = limits
                .into_iter()
                .flatten()
                .map(|limit| Duration::from_micros(limit.0).saturating_sub(waited));
            own.fold(rest, Duration::min)
        });
        let wait = if for_pause.is_zero() { wait } else { for_pause };
        let due = if !wait.is_zero() {
            Instant::now().checked_add(wait)
        } else {
            None
        };
        match due {
            None => Err(error),
            Some(_) if for_pause.is_zero() && limits.into_iter().flatten().any(|limit| limit < start) => {
                Err(refused(Refusal::Deadline(start)))
            }
            Some(due) => Ok(due),
        }
    }

    /// Moves a waiting request to the pool that its name refers to by now. Returns whether that is another pool.
    fn follow_name(&self, seat: &mut Seat) -> bool {
        let fleet = self.chooser.cluster.fleet();
        let Some(meaning) = seat.model.as_deref().and_then(|name| fleet.meaning(name)) else {
            return false;
        };
        let is_usable = |pool: &&str| self.chooser.routing.lock().status().has_usable_worker(pool);
        let usable = meaning.pools.iter().copied().find(is_usable);
        seat.move_to(usable.unwrap_or(meaning.pools[0]))
    }

    /// Fails if the model of a request that waits for an engine has been retired.
    fn check_not_retired(&self, seat: &Seat) -> Result<(), ApiError> {
        let fleet = self.chooser.cluster.fleet();
        let is_forgotten = |name: &str| fleet.meaning(name).is_none() && fleet.meaning(seat.pool()).is_none();
        match seat.model.as_deref() {
            Some(name) if is_forgotten(name) => fleet.target_of(Some(name)).map(drop),
            Some(_) | None => Ok(()),
        }
    }

    /// Waits a moment, and returns whether the pool has an engine. Fails if the wait is over.
    async fn look_for_engine(&self, pool: &str, due: Instant) -> Result<bool, ApiError> {
        if self.is_stopping.load(Ordering::Acquire) {
            let message = "this router is shutting down; send the request to another one";
            return Err(ApiError::unavailable("draining", message));
        }
        let rest = due
            .checked_duration_since(Instant::now())
            .ok_or_else(|| self.still_no_engine(pool))?;
        tokio::time::sleep(rest.min(POLL_INTERVAL)).await;
        Ok(self.chooser.routing.lock().status().has_usable_worker(pool))
    }

    /// The error at the end of a wait for an engine.
    fn still_no_engine(&self, name: &str) -> ApiError {
        let fleet = self.chooser.cluster.fleet();
        let mut workers = fleet.pool(name).into_iter().flat_map(|pool| &pool.workers);
        if workers.any(|worker| worker.missing_facts().is_some()) {
            return unread_engine(name);
        }
        no_engine(name)
    }

    /// Notes a request's class, and has the request judged by its targets. Only the first call for a request with a target counts.
    pub(crate) fn time(&self, exchange: &mut Exchange, pool: &str, head: &RequestHead, parsed: &Parsed) {
        let targets = [parsed.claim.ttft_slo, parsed.claim.tpot_slo];
        let is_judged = targets != [None; 2] && parsed.endpoint != Endpoint::Other;
        let queue = &head.queue;
        if exchange.targets.is_some() || (!is_judged && queue.classes.is_empty()) {
            return;
        }
        let number = parsed.claim.class;
        let sources = (&head.headers, parsed.tier_class.as_deref());
        let name = claim::class_name(queue, sources, parsed.tenant.as_deref(), number).map(Arc::from);
        let class = RequestClass { number, name };
        exchange.journal.class = Some(class.clone());
        if !is_judged {
            return;
        }
        let request = Arc::new(TargetedRequest {
            request_id: exchange.request_id.clone(),
            trace: exchange.trace,
            pool: pool.to_owned(),
            tenant: parsed.tenant.clone(),
            class,
            targets: targets.map(|time| time.map(|Micros(us)| Duration::from_micros(us))),
            outcome: Default::default(),
        });
        let metrics = &self.metrics.targets;
        let unsent = &self.chooser.decisions.unsent;
        exchange.journal.timeliness = Timeliness::new(&request, metrics, unsent, head.received, parsed.streamed);
        exchange.targets = Some(request);
    }

    /// Offers a request to the routing core. `waited` is the request's wait so far.
    async fn offer(&self, request: Received, waited: Option<Waited>, exchange: &mut Exchange) -> Offered {
        let options = ExplainOptions::default();
        let journal = Some(&mut exchange.journal);
        match self.preparer.prepare(request, &options, journal).await {
            Ok(request) => self.offer_prepared(request, waited, exchange).await,
            Err(failed) => Offered::Failed(failed.0, failed.1),
        }
    }

    async fn offer_prepared(&self, mut request: Prepared, waited: Option<Waited>, exchange: &mut Exchange) -> Offered {
        exchange.journal.prompt_tokens(request.routing.prompt_tokens);
        let fleet = match self.preparer.refresh(&mut request, &mut exchange.journal).await {
            Ok(fleet) => fleet,
            Err(error) => return Offered::Failed(request.into(), error),
        };
        let is_light = request.routing.is_light;
        // SkyRL detokenizes its aborted rollouts during the pause.
        request.routing.ignores_pause = is_light && self.aborts.is_some();
        let head = &request.head;
        let routing = &request.routing;
        let parsed = &request.parsed;
        let span = decision_span();
        self.time(exchange, &routing.pool.name, head, parsed);
        let event = match is_light {
            true => RequestEvent::Light,
            false => RequestEvent::Arrived(Claim {
                waited: waited.map_or(Micros(0), Waited::micros),
                is_unrecognised: routing.degraded == Some(crate::tokenize::Degraded::Budget),
                ..parsed.claim
            }),
        };
        let received = head.received;
        let lookup = span.in_scope(|| overlap_span(routing));
        let offered = match span.in_scope(|| self.chooser.decide(routing, parsed.endpoint, event, lookup)) {
            Ok(Decided::Goes(decision)) => {
                let chosen = self.chooser.adopt(fleet, &request, decision, waited, exchange, &span);
                Offered::Chosen(request, chosen)
            }
            Ok(Decided::Waits(id, reason)) => {
                let place = self.queue.join(id, reason, &request, exchange.rollout.clone());
                Offered::Queued(request, place)
            }
            Err(unsent) => {
                let error = unsent.error(&routing.pool.name);
                // A request that has waited is counted with its seat.
                if let (Some(left @ (Left::Deadline | Left::Full)), None) = (error.left, waited) {
                    self.metrics.queue.count_exit(&routing.pool.name, left);
                }
                return Offered::Failed(request.into(), error);
            }
        };
        let time = received
            .elapsed()
            .saturating_sub(waited.map_or(Duration::ZERO, |waited| waited.time));
        self.metrics.router_seconds.observe(time.as_secs_f64());
        offered
    }
}

/// `None` if a trainer aborts the request during the `wait`.
async fn unless_aborted<T>(exchange: &Exchange, pool: &str, wait: impl Future<Output = T>) -> Option<T> {
    let Some(rollout) = &exchange.rollout else {
        return Some(wait.await);
    };
    tokio::select! {
        biased;
        () = rollout.aborted(pool) => None,
        ended = wait => Some(ended),
    }
}

fn no_engine(pool: &str) -> ApiError {
    let message = "no engine has become ready for this model in time; retry the request";
    ApiError::unavailable("no_engine", message).of_pool(pool)
}

fn timed_out() -> ApiError {
    let message = "the request has waited in the router's queue for as long as the client's timeout; retry it, or raise the timeout";
    ApiError::new(StatusCode::GATEWAY_TIMEOUT, "timeout_error", "client_timeout", message)
}
