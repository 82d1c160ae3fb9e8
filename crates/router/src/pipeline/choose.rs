//! Chooses and reserves the workers of each attempt, and records the decision.

pub(crate) mod decision;
pub(crate) mod decisions;
pub(crate) mod explain;
pub(crate) mod fetch;
pub(crate) mod kv_source;
pub(crate) mod notable_requests;
pub(crate) mod past_decision;
pub(crate) mod past_request;
pub(crate) mod policies;
pub(crate) mod reservation;

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_index::WorkerId;
use cairn_routing::{
    AttemptResult, Attempts, CandidateTerms, Choice, DecisionRecord, Failure, KeySource, Plan, PolicyConfig,
    RequestEvent, RequestFacts, Retry, WaitReason,
};

use crate::api::Endpoint;
use crate::body::EditPlan;
use crate::config::Config;
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::cluster::Cluster;
use crate::fleet::load_sync::LoadSync;
use crate::fleet::origin::Origin;
use crate::fleet::pool::Worker;
use crate::fleet::routing_core::RoutingCore;
use crate::metrics::{Metrics, PolicyLabel, Reason, TierLabel};
use crate::pipeline::prepare::Prepared;
use crate::pipeline::prepare::routing_request::RoutingRequest;
use crate::pipeline::track::Exchange;
use crate::pipeline::track::cache_feedback::announce_prompt;
use crate::pipeline::track::diagnosis::{Diagnoser, Diagnosis, PoolHit};
use decision::{Decided, Decision, Explained, Unsent};
use decisions::RecentDecisions;
use explain::Misses;
use fetch::FetchSummary;
use kv_source::KvSource;
use past_decision::PastDecision;
use reservation::Reservation;

/// Maximum number of candidates that are recorded as events of a `select_worker` span.
const SPAN_CANDIDATES_MAX: usize = 8;

/// The stage that chooses workers.
pub(crate) struct Chooser {
    pub config: Arc<Config>,
    pub cluster: Arc<Cluster>,
    pub routing: Arc<RoutingCore>,
    pub load_sync: Arc<LoadSync>,
    pub decisions: RecentDecisions,
    pub metrics: Metrics,
    pub diagnoser: Diagnoser,
}

/// The workers of one attempt.
pub(crate) struct Chosen {
    /// The fleet that the workers are part of.
    pub fleet: Arc<Fleet>,
    /// The workers and the reason.
    pub choice: Choice,
    /// The attempt's load on the workers.
    pub reservation: Reservation,
    /// The load of a copy, if the request stays on a draining worker.
    pub copy: Option<Box<Reservation>>,
}

impl Chosen {
    /// Names the peer that a worker should fetch blocks from, in the edits of a request that this worker serves as a whole.
    pub(crate) fn name_peer(&self, edits: &mut EditPlan) {
        if let (Plan::Whole { .. }, Some(fetch)) = (self.choice.plan, &self.reservation.fetch) {
            fetch.add_to(edits);
        }
    }
}

/// A request's wait in the queue.
#[derive(Clone, Copy)]
pub(crate) struct Waited {
    pub time: Duration,
    pub reason: WaitReason,
}

impl Waited {
    pub(crate) fn micros(self) -> cairn_routing::Micros {
        cairn_routing::Micros(self.time.as_micros() as u64)
    }
}

/// Why a request needs a further attempt.
#[derive(Clone, Copy)]
pub(crate) enum Cause {
    /// The last attempt has failed before the response began.
    Failure(Failure),
    /// The engine has rejected the request, and the router has removed the reason.
    Correction,
    /// The stream continues at another engine.
    BrokenStream,
}

impl Cause {
    fn as_str(self) -> &'static str {
        match self {
            Self::Failure(failure) => failure.as_str(),
            Self::Correction => "rejected",
            Self::BrokenStream => "broken_stream",
        }
    }
}

/// The span of a request's lookup in the view.
pub(crate) fn overlap_span(request: &RoutingRequest) -> tracing::Span {
    tracing::info_span!("overlap", blocks = request.keys.len())
}

/// The span of a decision.
pub(crate) fn decision_span() -> tracing::Span {
    tracing::info_span!(
        "select_worker",
        policy = tracing::field::Empty,
        reason = tracing::field::Empty,
        worker = tracing::field::Empty,
        peer = tracing::field::Empty,
        predicted_tokens = tracing::field::Empty,
        others_at_risk = tracing::field::Empty,
        own_risk = tracing::field::Empty,
        view_age_ms = tracing::field::Empty
    )
}

impl Chooser {
    /// Chooses and reserves the workers for a request's next attempt, or lets the request wait. `span` covers the
    /// lookup in the view.
    pub(crate) fn decide(
        &self,
        routing: &RoutingRequest,
        endpoint: Endpoint,
        event: RequestEvent<'_>,
        span: tracing::Span,
    ) -> Result<Decided, Unsent> {
        let started = Instant::now();
        let overlaps = span.in_scope(|| routing.overlap(self.cluster.view()));
        drop(span);
        let facts = RequestFacts {
            kept_tokens: routing.kept_tokens(self.cluster.view()),
            ..routing.facts(&routing.unsuitable)
        };
        let source = KvSource::find(&self.cluster, routing, endpoint, &overlaps);
        let mut decided = match &source {
            None => self.routing.decide(started, &facts, overlaps.as_slice(), event)?,
            Some(source) => self.routing.decide(started, &facts, &source.reuse(&overlaps), event)?,
        };
        if let Decided::Goes(decision) = &mut decided {
            decision.reservation.fetch = source.and_then(|source| source.fetch(&decision.choice)).map(Box::new);
            decision.pool_hit = PoolHit::new(&overlaps, facts.kept_tokens);
        }
        Ok(decided)
    }

    /// Chooses the workers for a further attempt. After [`Chooser::failed`], that may take a check of the request's
    /// engines. `fleet` is the fleet that the request is up to date with.
    pub(crate) async fn retry(
        &self,
        fleet: Arc<Fleet>,
        request: &Prepared,
        attempts: &mut Attempts,
        cause: Cause,
        exchange: &mut Exchange,
    ) -> Result<Chosen, Unsent> {
        let span = decision_span();
        let routing = &request.routing;
        let claim = request.parsed.claim;
        exchange.past.fail_attempt(cause.as_str());
        // A trace shows only the first lookup.
        let mut lookup = Some(span.in_scope(|| overlap_span(routing)));
        loop {
            let event = match cause {
                Cause::Failure(_) | Cause::Correction => RequestEvent::Retry { claim, attempts },
                Cause::BrokenStream => RequestEvent::Continue { claim, attempts },
            };
            let lookup = lookup.take().unwrap_or_else(tracing::Span::none);
            let decision = match self.decide(routing, request.parsed.endpoint, event, lookup) {
                Ok(Decided::Goes(decision)) => decision,
                Ok(Decided::Waits(..)) => unreachable!("a retry never waits in the queue"),
                Err(Unsent::Later(time)) => {
                    tokio::time::sleep(time).await;
                    continue;
                }
                Err(unsent) => {
                    if let Unsent::GivenUp(retry) = unsent {
                        self.count_retry(Some(retry), cause);
                    }
                    return Err(unsent);
                }
            };
            self.count_retry(decision.retry, cause);
            return Ok(self.adopt(fleet, request, decision, None, exchange, &span));
        }
    }

    /// Reserves the `worker` to which a gateway has sent a request, instead of the chosen worker.
    pub(crate) fn follow_gateway(
        &self,
        fleet: Arc<Fleet>,
        request: &Prepared,
        worker: WorkerId,
        exchange: &mut Exchange,
    ) -> Option<Chosen> {
        let span = decision_span();
        let routing = &request.routing;
        let claim = request.parsed.claim;
        exchange.past.fail_attempt("gateway");
        let attempts = &mut Attempts::default();
        let ids = fleet.workers().map(|(_, other)| other.id);
        attempts.excluded.extend(ids.filter(|id| *id != worker));
        let event = RequestEvent::Retry { claim, attempts };
        let lookup = span.in_scope(|| overlap_span(routing));
        match self.decide(routing, request.parsed.endpoint, event, lookup) {
            Ok(Decided::Goes(decision)) => Some(self.adopt(fleet, request, decision, None, exchange, &span)),
            Ok(Decided::Waits(..)) | Err(_) => None,
        }
    }

    fn count_retry(&self, retry: Option<Retry>, cause: Cause) {
        let (Some(retry), Cause::Failure(failure)) = (retry, cause) else {
            return;
        };
        let reason = match (retry, failure) {
            (Retry::FromBudget, _) | (Retry::Free, Failure::Overloaded { .. } | Failure::Stalled) => failure.as_str(),
            (Retry::NoBudget, _) => "no_budget",
            (Retry::Free | Retry::Later | Retry::LimitReached | Retry::NoWorker, _) => return,
        };
        self.metrics.retries.get_or_create(&Reason { reason }).inc();
    }

    /// Records a decision, whose span is `span`.
    pub(crate) fn adopt(
        &self,
        mut fleet: Arc<Fleet>,
        request: &Prepared,
        mut decision: Decision,
        waited: Option<Waited>,
        exchange: &mut Exchange,
        span: &tracing::Span,
    ) -> Chosen {
        let _entered = span.enter();
        let choice = &decision.choice;
        if fleet.worker(choice.prefill_worker()).is_none() || fleet.worker(choice.answering_worker()).is_none() {
            // The worker joined during the decision.
            fleet = self.cluster.fleet();
        }
        exchange.journal.chosen(choice, || chosen_worker(&fleet, choice));
        exchange.journal.fetches_from(decision.fetch().map(|fetch| fetch.peer));
        if let Some(record) = &decision.record {
            let diagnosis = self.diagnose(request, &fleet, record, decision.pool_hit);
            exchange.journal.diagnose(diagnosis);
        }
        if let Some(followed) = &mut exchange.journal.followed {
            followed.send(&request.routing, choice, &fleet, self.cluster.view());
        }
        let engine_of = |id| fleet.worker(id).map(|(_, worker)| Arc::clone(&worker.engine));
        let engines = [choice.prefill_worker(), choice.answering_worker()].map(engine_of);
        exchange.journal.timeliness.sent_to(&engines);
        decision.reservation.origin = Some(Origin {
            request_id: exchange.request_id.clone(),
            tenant: request.parsed.tenant.clone(),
            endpoint: request.parsed.endpoint,
            is_streamed: request.parsed.streamed,
            has_gateway: request.head.gateway.is_some(),
            engines,
            predicted: decision.record.as_ref().and_then(DecisionRecord::predicted),
        });
        let copy = decision.copy.as_ref().and_then(|copy| copy.plan());
        let copy = copy.map(|(Plan::Whole { worker } | Plan::Split { prefill: worker, .. })| worker);
        let prefill = choice.prefill_worker();
        let decode = Some(choice.answering_worker()).filter(|decode| *decode != prefill);
        for (_, worker) in [Some(prefill), decode, copy]
            .into_iter()
            .filter_map(|id| fleet.worker(id?))
        {
            let cached = choice.predicted.gpu + choice.predicted.cpu + choice.predicted.shared;
            let cached = cached.saturating_sub(choice.inferred_tokens);
            announce_prompt(request.routing.at(worker.id), worker, cached, &self.load_sync);
        }
        self.record(&fleet, request, &mut decision, waited, exchange, span);
        Chosen {
            fleet,
            choice: decision.choice,
            reservation: decision.reservation,
            copy: decision.copy,
        }
    }

    /// Decides a request without reserving a worker. Also returns the peer fetch that the request would ask for.
    pub(crate) fn explain(&self, request: &Prepared) -> Result<(Explained, Option<FetchSummary>), ApiError> {
        let routing = &request.routing;
        let claim = request.parsed.claim;
        let view = self.cluster.view();
        let overlaps = routing.overlap(view);
        let facts = routing.facts(&routing.unsuitable);
        let source = KvSource::find(&self.cluster, routing, request.parsed.endpoint, &overlaps);
        let ((record, fits), choice) = match &source {
            None => self.routing.explain(&facts, overlaps.as_slice(), claim)?,
            Some(source) => self.routing.explain(&facts, &source.reuse(&overlaps), claim)?,
        };
        let pool_hit = PoolHit::new(&overlaps, routing.kept_tokens(view));
        let fleet = self.cluster.fleet();
        if let Some(diagnosis) = self.diagnose(request, &fleet, &record, pool_hit) {
            diagnosis.predict();
        }
        let fetch = source.and_then(|source| source.fetch(&choice));
        Ok(((record, fits), fetch.map(|fetch| fetch.summary)))
    }

    /// Begins to find the causes of the tokens that a decision leaves to compute.
    fn diagnose(&self, request: &Prepared, fleet: &Fleet, record: &DecisionRecord, hit: PoolHit) -> Option<Diagnosis> {
        if !request.parsed.uses_cache {
            return None;
        }
        let tenant = request.parsed.tenant.as_ref().map_or("", |tenant| &tenant.name);
        let view = self.cluster.view();
        self.diagnoser.begin(&request.routing, tenant, fleet, view, record, hit)
    }

    /// Ends an attempt that failed at `worker`. Excludes that worker, or all ranks of the engine if the other ranks
    /// would fail too.
    pub(crate) fn failed(&self, chosen: &Chosen, worker: WorkerId, failure: Failure, attempts: &mut Attempts) {
        chosen.reservation.finish(AttemptResult::Failed(failure), Some(worker));
        attempts.record_plan(chosen.choice.plan);
        self.exclude(&chosen.fleet, worker, failure, attempts);
    }

    /// Like [`Chooser::failed`], for an attempt whose reservation is released.
    pub(crate) fn exclude(&self, fleet: &Fleet, worker: WorkerId, failure: Failure, attempts: &mut Attempts) {
        attempts.record(worker, failure);
        let Some((pool, worker)) = fleet.worker(worker) else {
            return;
        };
        // If the worker has died, the sibling ranks hang.
        if matches!(
            failure,
            Failure::Unreachable | Failure::Broken | Failure::Errored | Failure::Empty
        ) {
            attempts.excluded.extend(pool.replaceable_siblings(worker));
        }
        let engine = &worker.engine;
        let workers = fleet.workers();
        let ranks = workers.filter_map(|(_, other)| (other.engine.url == engine.url).then_some(other.id));
        match failure {
            Failure::Unreachable => {
                engine.mark_unreachable();
                self.routing.mark_unhealthy(ranks);
            }
            Failure::NotFound => {
                engine.check_now();
                attempts.excluded.extend(ranks);
            }
            Failure::Broken => engine.check_now(),
            Failure::TooLong => {
                let is_short = |other: &Worker| other.engine.max_model_len() <= engine.max_model_len();
                let workers = fleet.workers().map(|(_, other)| other);
                attempts
                    .excluded
                    .extend(workers.filter(|other| is_short(other)).map(|other| other.id));
            }
            Failure::Errored | Failure::Empty | Failure::Overloaded { .. } | Failure::Stalled | Failure::Paused => {}
        }
    }

    /// Records a decision: in the span, in metrics, and for operators.
    fn record(
        &self,
        fleet: &Fleet,
        prepared: &Prepared,
        decision: &mut Decision,
        waited: Option<Waited>,
        exchange: &Exchange,
        span: &tracing::Span,
    ) {
        let request = &prepared.routing;
        let choice = &decision.choice;
        let fetch = decision.fetch();
        let metrics = &self.metrics;
        let view = self.cluster.view();
        let basis = match request.key_source {
            KeySource::Text => "text",
            KeySource::PartialTokens => "partial_tokens",
            KeySource::Exact => "tokens",
        };
        let name = request.policy;
        let name = name.unwrap_or_else(|| policies::pool_policy_name(&self.config, &request.pool));
        let policy = PolicyConfig::by_name(name).map_or("kv", |policy| policy.name());
        metrics.decisions.inc(&PolicyLabel { policy, basis });
        if !span.is_disabled() {
            span.record("reason", choice.reason.as_str());
            span.record("worker", chosen_worker(fleet, choice).as_str());
            span.record("peer", fetch.as_ref().map(|fetch| &*fetch.peer));
            span.record("predicted_tokens", choice.predicted.tokens());
            span.record("view_age_ms", view.age_ms());
            let [others, own] = choice.risk.misses(choice.terms.ttft());
            span.record("others_at_risk", others);
            span.record("own_risk", own);
        }
        metrics.overlap_tokens.inc_by(u64::from(choice.predicted.tokens()));
        let reuse = choice.predicted;
        let tiers = [
            ("gpu", reuse.gpu),
            ("cpu", reuse.cpu),
            ("peer", reuse.peer),
            ("shared", reuse.shared),
        ];
        for (tier, tokens) in tiers.into_iter().filter(|(_, tokens)| *tokens > 0) {
            let counter = metrics.overlap_tier_tokens.get_or_create(&TierLabel { tier });
            counter.inc_by(u64::from(tokens));
        }
        metrics.prompt_tokens.inc_by(u64::from(request.prompt_tokens));
        if let Some(shadow) = decision.shadow {
            let same = shadow.worker == choice.prefill_worker();
            let reason = if same { "same" } else { "other" };
            metrics.shadow.get_or_create(&Reason { reason }).inc();
            metrics.shadow_new_tokens.inc_by(u64::from(shadow.new_tokens));
            metrics.new_tokens.inc_by(u64::from(choice.terms.new_tokens));
        }
        let Some(record) = decision.record.take() else { return };
        span.record("policy", record.policy.name());
        if tracing::enabled!(target: "cairn::trace", tracing::Level::INFO) {
            record_candidates(fleet, &record);
        }
        let workers = [Some(record.chosen), record.decode].map(|id| Some(Arc::clone(&fleet.worker(id?)?.1.spec)));
        let past = Arc::new(PastDecision {
            waited: waited.map(|waited| (waited.time, waited.reason.as_str())),
            at_ms: crate::runtime::now_ms(),
            endpoint: prepared.parsed.endpoint.label(),
            degraded: request.degraded,
            applied: view.applied(),
            took_us: u64::try_from(decision.took.as_micros()).unwrap_or(u64::MAX),
            shadow: decision.shadow.map(|shadow| shadow.worker),
            times: decision.reservation.times.clone().unwrap_or_default(),
            class: exchange.journal.class.clone(),
            targets: exchange.targets.clone(),
            workers: decision.workers,
            fetch,
            misses: Misses::new(view, fleet, request, &record),
            record,
        });
        exchange.past.add_attempt(&past, workers);
        self.decisions.push(past, Arc::clone(&exchange.past));
    }
}

/// Name of the worker that will send the response; empty if the worker was just removed.
fn chosen_worker(fleet: &Fleet, choice: &Choice) -> String {
    let worker = fleet.worker(choice.answering_worker());
    worker.map(|(_, worker)| worker.name()).unwrap_or_default()
}

/// Records the cheapest candidates as events of the current span.
fn record_candidates(fleet: &Fleet, record: &DecisionRecord) {
    let mut rows: Vec<CandidateTerms> = record.candidates.iter().map(CandidateTerms::from).collect();
    rows.sort_by(|a, b| a.cost_ms.total_cmp(&b.cost_ms));
    for row in rows.iter().take(SPAN_CANDIDATES_MAX) {
        let worker = fleet.worker(WorkerId(row.worker)).map(|(_, worker)| worker.name());
        tracing::event!(
            target: "cairn::trace",
            tracing::Level::INFO,
            worker = worker.unwrap_or_default(),
            eligible = row.eligible,
            why_not = row.ineligible_reason.map_or("", |reason| reason.as_str()),
            gpu_tokens = row.gpu_tokens,
            cpu_tokens = row.cpu_tokens,
            peer_tokens = row.peer_tokens,
            shared_tokens = row.shared_tokens,
            inferred_tokens = row.inferred_tokens,
            speculative_tokens = row.speculative_tokens,
            in_flight = row.in_flight,
            queue_ms = row.queue_ms,
            fetch_ms = row.fetch_ms,
            prefill_ms = row.prefill_ms,
            risk_ms = row.risk_ms,
            cost_ms = row.cost_ms,
            "candidate"
        );
    }
}
