//! Routing for one router: takes worker facts and load, returns decisions, and tracks the requests in flight.

use std::collections::BTreeMap;

use cairn_index::WorkerId;

use crate::cache::{Caches, hand_over::HandOvers};
use crate::choice::shortlist::Screenings;
use crate::fleet::Fleet;
use crate::load::ledger::Ledger;
use crate::model::media_sizes::MediaSizes;
use crate::policy::Policies;
use crate::queue::Queues;
use crate::scaling::{arrivals::Arrivals, sizer::Sizer};
use crate::{
    Decision, Demand, FrameOutcome, Load, LoadReport, Media, Micros, PolicyConfig, PolicyError, PredictionError,
    QueueLimits, RetryBudget, RouterFrame, RouterName, Slot, Speeds, WorkerFacts,
};

mod aborts;
mod admission;
mod blame;
mod candidates;
mod classes;
mod decision;
mod frames;
mod request_lifecycle;
mod requests;
mod reserve;
mod responses;
mod status;
mod tasks;
mod ticket;
mod token_count;
mod turns;
mod verdict;
mod watch;
mod workers;

use aborts::Aborts;
use admission::Admission;
use blame::Health;
pub use blame::TimeLimits;
pub use frames::{MAX_FRAME_KEYS, MAX_FRAME_PREFIXES};
pub use request_lifecycle::CONFIRMATION_TTL;
pub use requests::{Action, RequestEvent, Sent};
pub use responses::{AttemptReport, ResponseEvent};
pub use status::Status;
pub use tasks::Task;
use tasks::Timers;
pub use ticket::Ticket;
pub use token_count::Shown;
pub use verdict::{Condition, Reach, Verdict, WATCH_INTERVAL};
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
    /// Seed of affinity hashes, shared by all routers of a cluster so that equal affinity keys map to the same worker.
    pub identity_seed: u64,
}

/// Takes the events of one router process, and returns actions. The caller provides the lock.
#[derive(Debug)]
pub struct Routing {
    config: RoutingConfig,
    fleet: Fleet,
    ledger: Ledger,
    caches: Caches,
    media_sizes: MediaSizes,
    health: Health,
    policies: Policies,
    queues: Queues,
    arrivals: BTreeMap<String, Arrivals>,
    /// The screenings of large pools, and whether decisions do without them.
    screenings: BTreeMap<String, Screenings>,
    rates_all: bool,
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
        let mut queues = Queues::default();
        let by_pool = BTreeMap::new();
        queues.limits = Some(QueueLimits::default());
        Ok(Self {
            config,
            fleet: Fleet::default(),
            ledger: Ledger::default(),
            caches: Caches::new(),
            media_sizes: MediaSizes::default(),
            health: Health::default(),
            policies: Policies { named, by_pool },
            queues,
            arrivals: BTreeMap::new(),
            screenings: BTreeMap::new(),
            rates_all: false,
            hand_overs: HandOvers::default(),
            aborts: Aborts::default(),
            budget: RetryBudget::default(),
            timers: Timers::START,
            ordinal: 0,
            frame_n: 0,
        })
    }

    /// Adds a worker or replaces the worker's facts, without changing the load.
    fn set_worker(&mut self, now: Micros, facts: WorkerFacts) {
        if self.worker(facts.worker).is_some_and(|old| old.pool != facts.pool) {
            self.forget_cache(facts.worker);
        }
        self.fleet.set(now, facts, &mut self.ledger);
    }

    /// Changes a worker's facts in place.
    fn update_worker(&mut self, worker: WorkerId, change: impl FnOnce(&mut WorkerFacts)) {
        let Some(state) = self.fleet.by_id_mut(worker) else {
            return;
        };
        let id = state.facts.worker;
        let pool = state.facts.pool.clone();
        change(&mut state.facts);
        state.facts.adapters.sort_unstable();
        // `change` can't move the worker to another id or pool; `set_worker` does that.
        state.facts.worker = id;
        state.facts.pool = pool;
        state.on_facts();
        self.fleet.update_slots(worker, &mut self.ledger);
        self.fleet.note_limit(worker);
    }

    /// Removes a worker. The worker's requests in flight still have to be finished.
    fn remove_worker(&mut self, now: Micros, worker: WorkerId) {
        if let Some(slot) = self.fleet.remove(now, worker) {
            self.ledger.set_group(now, slot, None);
            self.caches.forget(slot);
            self.fleet.forget_paths(worker);
        }
    }

    /// Drops everything that was assumed about a worker's cache, because the engine restarted, was reset or went to
    /// sleep.
    fn forget_cache(&mut self, worker: WorkerId) {
        if let Some(slot) = self.fleet.slot(worker) {
            self.caches.forget(slot);
            self.ledger.note_restart(slot);
            self.fleet.forget_paths(worker);
            if let Some(state) = self.fleet.get_mut(slot) {
                state.prediction_error = PredictionError::default();
                state.recency = None;
                state.contradictions = crate::Contradictions::default();
                state.cached_since = self.caches.conversations.latest().plus(Micros(1));
            }
        }
    }

    /// The facts of a worker.
    fn worker(&self, worker: WorkerId) -> Option<&WorkerFacts> {
        self.fleet.by_id(worker).map(|w| &w.facts)
    }

    /// Gives the media of a prompt their latest sizes. A request that has waited may have become much longer or shorter.
    pub fn size_media(&self, media: &mut Media) {
        self.media_sizes.size(media);
    }

    /// The demand on a pool, including the requests of all routers.
    pub fn demand(&mut self, now: Micros, pool: &str) -> Demand {
        self.catch_up(now);
        self.update_gate(now, pool);
        self.update_classes(now, pool);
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
    fn load(&self, now: Micros, worker: WorkerId) -> Load {
        self.fleet
            .slot(worker)
            .map(|slot| self.ledger.load(now, slot))
            .unwrap_or_default()
    }

    /// The learned speeds of a worker.
    fn speeds(&self, worker: WorkerId) -> Option<Speeds> {
        self.fleet.by_id(worker).map(|w| w.speeds)
    }

    /// Sets the policy of a pool; `None` for the default policy.
    fn set_pool_policy(&mut self, pool: &str, policy: Option<PolicyConfig>) -> Result<(), PolicyError> {
        policy.as_ref().map(PolicyConfig::build).transpose()?;
        self.policies
            .by_pool
            .insert(pool.to_owned(), policy.unwrap_or_default());
        Ok(())
    }

    /// Applies a load report of an engine.
    fn on_load_report(&mut self, now: Micros, worker: WorkerId, report: &LoadReport) {
        if let Some(slot) = self.fleet.slot(worker) {
            self.catch_up(now);
            // Requests that wait for an adapter's slot don't show that the engine is full.
            let has_adapter_wait = self
                .fleet
                .get(slot)
                .is_some_and(|state| state.adapter_slots.waiting() > 0);
            let report = &LoadReport {
                waiting: if has_adapter_wait { 0 } else { report.waiting },
                ..*report
            };
            self.ledger.on_report(now, slot, report);
            self.fleet.observe_report(now, slot, report, &mut self.ledger);
            if self.media_sizes.needs_reports() {
                self.size_media_by_report(now, slot, report.running);
            }
            let pool = self.fleet.get(slot).map(|state| &state.facts.pool);
            if let Some(pool) = pool.filter(|pool| self.fleet.are_classes_due(now, pool)).cloned() {
                self.update_classes(now, &pool);
            }
        }
    }

    /// Attributes the KV memory that a worker's reservations don't explain to media of an assumed size.
    fn size_media_by_report(&mut self, now: Micros, slot: Slot, running: u32) {
        let Some(state) = self.fleet.get(slot) else { return };
        let load = self.ledger.load(now, slot);
        if load.own.requests == 0 || load.unexplained_running > 0 {
            return;
        }

        let used = state.facts.capacity_tokens * u64::from(load.kv_usage) / 1024;
        let reserved = [load.own, load.others].map(|sums| sums.context_tokens + sums.coming_tokens);
        let excess = used.saturating_sub(reserved.into_iter().sum());
        self.media_sizes.on_report(excess, running);
    }

    /// Applies the load and the prefixes that another router sent.
    pub fn handle_frame(&mut self, now: Micros, frame: &RouterFrame) -> FrameOutcome {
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
