//! Read-only access to the routing state.

use cairn_index::WorkerId;

use super::{Decision, Routing, Ticket};
use crate::{
    Accuracy, BadPath, BreakerState, Candidate, Condition, DecisionRecord, Fingerprint, Load, Micros, Plan,
    PolicyConfig, PredictionError, QueueId, RequestFacts, ReusedPrefix, Speeds, WaitReason, WorkerFacts,
};

/// The state of routing at one time.
#[derive(Clone, Copy, Debug)]
pub struct Status<'a> {
    routing: &'a Routing,
    now: Micros,
}

impl Routing {
    /// A read-only view at `now`.
    #[must_use]
    pub fn status(&self, now: Micros) -> Status<'_> {
        Status { routing: self, now }
    }
}

/// Workers and pools.
impl<'a> Status<'a> {
    /// The facts of a worker.
    #[must_use]
    pub fn worker(self, worker: WorkerId) -> Option<&'a WorkerFacts> {
        self.routing.worker(worker)
    }

    /// The facts of all workers.
    pub fn workers(self) -> impl Iterator<Item = &'a WorkerFacts> {
        self.routing.fleet.workers().map(|(_, w)| &w.facts)
    }

    /// Whether a pool has a worker that is healthy, awake and not draining.
    #[must_use]
    pub fn has_usable_worker(self, pool: &str) -> bool {
        let fleet = &self.routing.fleet;
        fleet.states(fleet.pool(pool)).any(|state| state.is_usable())
    }

    /// The cache that would be lost with a worker: the unshared tokens of recent turns, with a half-life of 40 seconds.
    #[must_use]
    pub fn cache_in_use(self, worker: WorkerId) -> u64 {
        let state = self.routing.fleet.by_id(worker);
        state.map_or(0, |w| w.recent_tokens.get(self.now) as u64)
    }

    /// Whether a worker is lent to a batch job, while other requests have workers of their own.
    #[must_use]
    pub fn is_lent(self, worker: WorkerId) -> bool {
        let fleet = &self.routing.fleet;
        fleet.by_id(worker).is_some_and(|state| fleet.is_lent(state))
    }

    /// Whether a worker is lent, or shared with background prompts of this length.
    #[must_use]
    pub fn lends_to(self, worker: WorkerId, prompt_tokens: u32) -> bool {
        let state = self.routing.fleet.by_id(worker);
        state.is_some_and(|state| state.lends_to(prompt_tokens))
    }

    /// The load of a worker, separated by source.
    #[must_use]
    pub fn load(self, worker: WorkerId) -> Load {
        self.routing.load(self.now, worker)
    }

    /// The learned speeds of a worker.
    #[must_use]
    pub fn speeds(self, worker: WorkerId) -> Option<Speeds> {
        self.routing.speeds(worker)
    }

    /// A worker's sequence slots, declared or inferred; `None` if unknown.
    #[must_use]
    pub fn slots(self, worker: WorkerId) -> Option<u32> {
        let state = self.routing.fleet.by_id(worker);
        state.map(|w| w.slots).filter(|slots| *slots > 0)
    }

    /// The prefill concurrency: the number of long prompts that the queue gives a worker at once.
    #[must_use]
    pub fn depth(self, worker: WorkerId) -> Option<u32> {
        Some(self.routing.ledger.depth(self.routing.fleet.slot(worker)?))
    }

    /// The speeds of a whole request in a pool: prefill speeds from the role that computes prompts, and step times from
    /// the role that decodes.
    #[must_use]
    pub fn pool_speeds(self, pool: &str) -> Option<Speeds> {
        self.routing.fleet.model(pool).map(|model| model.speeds)
    }

    /// Number of measured times from which the speeds of a pool were learned.
    #[must_use]
    pub fn observations(self, pool: &str) -> u32 {
        self.routing.fleet.model(pool).map_or(0, |model| model.observations)
    }

    /// How well the model of a pool has predicted this router's latest responses.
    #[must_use]
    pub fn accuracy(self, pool: &str) -> Accuracy {
        let model = self.routing.fleet.model(pool);
        model.map_or_else(Accuracy::default, |model| Accuracy {
            first_token: model.first_token_errors.errors(),
            output_token: model.output_token_errors.errors(),
        })
    }

    /// Predicted against actual cached tokens of a worker.
    #[must_use]
    pub fn prediction_error(self, worker: WorkerId) -> Option<PredictionError> {
        self.routing.fleet.by_id(worker).map(|w| w.prediction_error)
    }

    /// The state of a worker's circuit breaker.
    #[must_use]
    pub fn breaker(self, worker: WorkerId) -> Option<BreakerState> {
        let state = self.routing.fleet.by_id(worker);
        state.map(|w| w.circuit_breaker.state(self.now))
    }

    /// A worker's health, judged by the outcomes of requests.
    #[must_use]
    pub fn condition(self, worker: WorkerId) -> Condition {
        self.routing.condition(self.now, worker)
    }

    /// The transfer paths of a pool that fail or are slow.
    #[must_use]
    pub fn bad_paths(self, pool: &str) -> Vec<BadPath> {
        let paths = self.routing.fleet.paths(pool);
        paths.map_or_else(Vec::new, |paths| paths.bad_paths(self.now))
    }

    /// Whether a pool has no worker left that generates responses, so that prefill workers serve whole requests where
    /// supported.
    #[must_use]
    pub fn lacks_decoders(self, pool: &str) -> bool {
        self.routing.fleet.lacks_decoders(self.routing.fleet.pool(pool))
    }

    /// The prefixes that saved the most prompt tokens on this router's requests, at most `limit`.
    #[must_use]
    pub fn most_reused_prefixes(self, limit: usize) -> Vec<ReusedPrefix> {
        self.routing.caches.hot_prefixes.most_reused(limit)
    }
}

/// Requests.
impl Status<'_> {
    /// Number of the other routers that send frames.
    #[must_use]
    pub fn other_routers(self) -> u64 {
        self.routing.ledger.other_routers()
    }

    /// Number of reservations that haven't been released.
    #[must_use]
    pub fn reservations(self) -> usize {
        self.routing.ledger.live()
    }

    /// How often a reservation was released again.
    #[must_use]
    pub fn released_twice(self) -> u64 {
        self.routing.ledger.released_twice
    }

    /// Number of requests that wait, in all pools.
    #[must_use]
    pub fn waiting(self) -> usize {
        let lines = self.routing.queues.lines();
        lines.map(|(_, line)| line.backlog.all() as usize).sum()
    }

    /// Why a request waits now; `None` if the request has left the queue.
    #[must_use]
    pub fn wait_reason(self, pool: &str, id: QueueId) -> Option<WaitReason> {
        self.routing.wait_reason(pool, id)
    }

    /// The remaining quarantine time of a request that crashed engines; `None` if not quarantined.
    #[must_use]
    pub fn quarantined(self, request: Fingerprint) -> Option<Micros> {
        self.routing.quarantined(self.now, request)
    }

    /// Whether a request has lately failed, or was on an engine that died.
    #[must_use]
    pub fn suspects_request(self, request: Fingerprint) -> bool {
        self.routing.health.quarantine.knows(request)
    }

    /// Whether the worker that a request waits for shows no progress at the moment, so that the request may still have to move.
    #[must_use]
    pub fn is_silent(self, ticket: &Ticket) -> bool {
        let state = self.routing.fleet.by_id(ticket.awaited.worker);
        state.is_some_and(|state| !state.facts.asleep && !state.progress.is_recent(self.now))
    }

    /// Whether a [`crate::Task::Abort`] has concerned, or may still concern, a request that `arrived` then. A request between two
    /// attempts waits for that answer.
    #[must_use]
    pub fn may_abort(self, pool: &str, arrived: Micros) -> bool {
        self.routing.aborts.may_abort(pool, arrived)
    }
}

/// Decisions.
impl Status<'_> {
    /// A decision with all inputs, for logs and for [`DecisionRecord::verify`].
    #[must_use]
    pub fn record(self, decision: &Decision, request: &RequestFacts<'_>) -> DecisionRecord {
        self.record_of(decision, request, decision.candidates())
    }

    /// Like [`Status::record`], but only with some of the candidates. Such a record explains the decision, but can't be
    /// verified.
    #[must_use]
    pub fn record_of(
        self,
        decision: &Decision,
        request: &RequestFacts<'_>,
        candidates: &[Candidate],
    ) -> DecisionRecord {
        self.routing.record_of(self.now, decision, request, candidates)
    }

    /// The plan that `policy`, whose options must be valid, would have chosen from the candidates of a decision.
    #[must_use]
    pub fn shadow(self, decision: &Decision, request: &RequestFacts<'_>, policy: &PolicyConfig) -> Option<Plan> {
        self.routing.shadow(decision, request, policy)
    }
}
