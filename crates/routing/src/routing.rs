//! Routing for one router: takes worker facts and load, returns decisions, and tracks the requests in flight.

use std::collections::BTreeMap;

use cairn_index::WorkerId;

use crate::aborts::Aborts;
use crate::cache::{Caches, hand_over::HandOvers};
use crate::fleet::Fleet;
use crate::health::blame::Health;
use crate::load::ledger::Ledger;
use crate::policy::Policies;
use crate::queue::Queues;
use crate::scaling::{arrivals::Arrivals, sizer::Sizer};
use crate::{
    Accuracy, BreakerState, Demand, FrameOutcome, Load, LoadReport, Micros, PolicyConfig, PolicyError, PredictionError,
    QueueLimits, RetryBudget, ReusedPrefix, RouterFrame, RouterName, Speeds, ViewState, WorkerFacts,
};

mod admission;
mod decision;
mod frames;
mod request_lifecycle;
mod requests;
mod responses;
mod status;
mod tasks;
mod ticket;
mod turns;
mod watch;
mod workers;

pub use admission::Admission;
pub use decision::Decision;
pub use frames::{MAX_FRAME_KEYS, MAX_FRAME_PREFIXES};
pub use request_lifecycle::CONFIRMATION_TTL;
pub use requests::{Action, RequestEvent, Sent};
pub use responses::{Ended, ResponseEvent};
pub use status::Status;
pub use tasks::Task;
use tasks::Timers;
pub use ticket::Ticket;
pub use workers::{Setting, WorkerEvent};

/// Configuration of [`Routing`].
#[derive(Clone, Debug)]
pub struct RoutingConfig {
    /// The name of this router.
    pub router: RouterName,
    /// Start time of this router process; greater after each restart.
    pub boot: u64,
    /// Seed of this router's random numbers.
    pub seed: u64,
    /// Seed of affinity hashes. All routers of a cluster share it, so that they map equal affinity keys to the same
    /// worker.
    pub identity_seed: u64,
}

/// Connects the parts of one router process. The caller provides the lock.
#[derive(Debug)]
pub struct Routing {
    config: RoutingConfig,
    fleet: Fleet,
    ledger: Ledger,
    caches: Caches,
    health: Health,
    policies: Policies,
    queues: Queues,
    arrivals: BTreeMap<String, Arrivals>,
    hand_overs: HandOvers,
    aborts: Aborts,
    budget: RetryBudget,
    timers: Timers,
    ordinal: u64,
    frame_n: u64,
}

impl Routing {
    /// Creates the state without any workers.
    pub fn new(config: RoutingConfig) -> Result<Self, PolicyError> {
        let named = Result::from_iter(PolicyConfig::NAMES.map(PolicyConfig::by_name))?;
        let (mut queues, by_pool) = (Queues::default(), BTreeMap::new());
        queues.limits = Some(QueueLimits::default());
        Ok(Self {
            config,
            fleet: Fleet::default(),
            ledger: Ledger::default(),
            caches: Caches::new(),
            health: Health::default(),
            policies: Policies { named, by_pool },
            queues,
            arrivals: BTreeMap::new(),
            hand_overs: HandOvers::default(),
            aborts: Aborts::default(),
            budget: RetryBudget::default(),
            timers: Timers::START,
            ordinal: 0,
            frame_n: 0,
        })
    }

    /// Adds a worker or replaces its facts. Its load stays as it is.
    pub fn set_worker(&mut self, now: Micros, facts: WorkerFacts) {
        self.fleet.set(now, facts, &mut self.ledger);
    }

    /// Changes a worker's facts in place; returns `false` if the worker is unknown.
    pub fn update_worker(&mut self, worker: WorkerId, change: impl FnOnce(&mut WorkerFacts)) -> bool {
        let Some(state) = self.fleet.by_id_mut(worker) else {
            return false;
        };
        let (id, pool) = (state.facts.worker, state.facts.pool.clone());
        change(&mut state.facts);
        state.facts.adapters.sort_unstable();
        // `change` can't move the worker to another id or pool; `set_worker` does that.
        state.facts.worker = id;
        state.facts.pool = pool;
        state.on_facts();
        self.fleet.update_slots(worker, &mut self.ledger);
        true
    }

    /// Removes a worker. Its requests in flight still have to be finished.
    pub fn remove_worker(&mut self, now: Micros, worker: WorkerId) {
        if let Some(slot) = self.fleet.remove(now, worker) {
            self.caches.forget(slot);
            self.health.transfers.remove(worker);
        }
    }

    /// Drops everything that was assumed about a worker's cache, because the engine restarted, was reset or went to
    /// sleep.
    pub fn forget_cache(&mut self, worker: WorkerId) {
        if let Some(slot) = self.fleet.slot(worker) {
            self.caches.forget(slot);
            if let Some(state) = self.fleet.get_mut(slot) {
                state.prediction_error = PredictionError::default();
                state.cached_since = self.caches.conversations.latest().plus(Micros(1));
            }
        }
    }

    /// The facts of a worker.
    #[must_use]
    pub fn worker(&self, worker: WorkerId) -> Option<&WorkerFacts> {
        self.fleet.by_id(worker).map(|w| &w.facts)
    }

    /// The facts of all workers.
    pub fn workers(&self) -> impl Iterator<Item = &WorkerFacts> {
        self.fleet.workers().map(|(_, w)| &w.facts)
    }

    /// Whether a pool has a worker that is healthy, awake and not draining.
    #[must_use]
    pub fn has_usable_worker(&self, pool: &str) -> bool {
        self.fleet.states(self.fleet.pool(pool)).any(|state| state.is_usable())
    }

    /// How much its conversations would lose without a worker: their own tokens, with a half-life of 40 seconds.
    #[must_use]
    pub fn cache_in_use(&self, now: Micros, worker: WorkerId) -> u64 {
        self.fleet.by_id(worker).map_or(0, |w| w.recent_tokens.work(now))
    }

    /// The demand on a pool. It contains the requests of all routers.
    pub fn demand(&mut self, now: Micros, pool: &str) -> Demand {
        self.catch_up(now);
        self.update_gate(now, pool);
        self.sizer(now).demand(pool)
    }

    fn sizer(&mut self, now: Micros) -> Sizer<'_> {
        Sizer {
            now,
            arrivals: &mut self.arrivals,
            fleet: &self.fleet,
            ledger: &self.ledger,
            queues: &self.queues,
            policies: &self.policies,
        }
    }

    /// The load of a worker, separated by source.
    #[must_use]
    pub fn load(&self, now: Micros, worker: WorkerId) -> Load {
        self.fleet
            .slot(worker)
            .map(|slot| self.ledger.load(now, slot))
            .unwrap_or_default()
    }

    /// The learned speeds of a worker.
    #[must_use]
    pub fn speeds(&self, worker: WorkerId) -> Option<Speeds> {
        self.fleet.by_id(worker).map(|w| w.speeds)
    }

    /// A worker's sequence slots, as named or learned; `None` if they are unknown.
    #[must_use]
    pub fn slots(&self, worker: WorkerId) -> Option<u32> {
        self.fleet.by_id(worker).map(|w| w.slots).filter(|slots| *slots > 0)
    }

    /// Number of measured times from which the speeds of a pool were learned.
    #[must_use]
    pub fn observations(&self, pool: &str) -> u32 {
        self.fleet.model(pool).map_or(0, |model| model.observations)
    }

    /// How well the model of a pool has predicted this router's latest responses.
    #[must_use]
    pub fn accuracy(&self, pool: &str) -> Accuracy {
        self.fleet.model(pool).map_or_else(Accuracy::default, |model| Accuracy {
            first_token: model.first_token_errors.errors(),
            output_token: model.output_token_errors.errors(),
        })
    }

    /// Predicted against actual cached tokens of a worker.
    #[must_use]
    pub fn prediction_error(&self, worker: WorkerId) -> Option<PredictionError> {
        self.fleet.by_id(worker).map(|w| w.prediction_error)
    }

    /// The state of a worker's circuit breaker.
    #[must_use]
    pub fn breaker(&self, now: Micros, worker: WorkerId) -> Option<BreakerState> {
        self.fleet.by_id(worker).map(|w| w.circuit_breaker.state(now))
    }

    /// The prefixes that saved the most prompt tokens on this router's requests, at most `limit`.
    #[must_use]
    pub fn most_reused_prefixes(&self, limit: usize) -> Vec<ReusedPrefix> {
        self.caches.hot_prefixes.most_reused(limit)
    }

    /// Number of reservations that haven't been released.
    #[must_use]
    pub fn reservations(&self) -> usize {
        self.ledger.live()
    }

    /// How often a reservation was released again.
    #[must_use]
    pub fn released_twice(&self) -> u64 {
        self.ledger.released_twice
    }

    /// Sets whether the view of the index is up to date.
    pub fn set_view(&mut self, view: ViewState) {
        self.caches.view = view;
    }

    /// Sets the policy of a pool; `None` for the default policy.
    pub fn set_pool_policy(&mut self, pool: &str, policy: Option<PolicyConfig>) -> Result<(), PolicyError> {
        policy.as_ref().map(PolicyConfig::build).transpose()?;
        self.policies
            .by_pool
            .insert(pool.to_owned(), policy.unwrap_or_default());
        Ok(())
    }

    /// Applies a load report of an engine.
    pub fn on_load_report(&mut self, now: Micros, worker: WorkerId, report: &LoadReport) {
        if let Some(slot) = self.fleet.slot(worker) {
            self.catch_up(now);
            self.ledger.on_report(now, slot, report);
            self.fleet.observe_report(now, slot, report, &mut self.ledger);
        }
    }

    /// Applies the load and the prefixes that another router sent.
    pub fn on_router_frame(&mut self, now: Micros, frame: &RouterFrame) -> FrameOutcome {
        self.catch_up(now);
        frames::apply(self, now, frame)
    }

    /// Builds the frame with this router's load and prefixes for the other routers.
    pub fn frame(&mut self, now: Micros) -> RouterFrame {
        self.catch_up(now);
        frames::build(self, now)
    }

    /// Ends the prefills whose first token is hidden and due.
    fn catch_up(&mut self, now: Micros) {
        for prefix in self.ledger.advance(now) {
            self.caches.speculative.set_ready(prefix, now.plus(CONFIRMATION_TTL));
        }
    }
}
