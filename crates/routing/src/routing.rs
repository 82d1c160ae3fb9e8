//! Routing for one router: takes worker facts and load, returns decisions, and tracks the requests in flight.

use std::collections::{BTreeMap, BTreeSet};

use cairn_index::WorkerId;

use crate::cache::conversations::Conversations;
use crate::cache::hot_prefixes::{HotPrefixes, ReusedPrefix};
use crate::cache::overlay::{Overlay, OverlayLimits};
use crate::choice::policy::{PolicyConfig, PolicyError};
use crate::fleet::Fleet;
use crate::health::circuit_breaker::BreakerState;
use crate::health::quarantine::Quarantine;
use crate::health::transfer_health::TransferHealth;
use crate::load::ledger::Ledger;
use crate::queue::limits::QueueLimits;
use crate::queue::line::Line;
use crate::queue::peers::Peers;
use crate::scaling::arrivals::Arrivals;
use crate::{
    Accuracy, FrameOutcome, LedgerCounters, Load, LoadReport, Micros, PredictionError, RouterFrame, RouterName, Speeds,
    WorkerFacts,
};

mod admission;
mod blame;
mod candidates;
mod decision;
mod demand;
mod dispatch;
mod frames;
mod hand_over;
mod prefix_replication;
mod request_lifecycle;
mod room;
mod suitability;
mod targets;
mod turns;
mod watch;

pub use admission::{Admission, Refusal};
pub use blame::TimeLimits;
pub use decision::Decision;
pub use demand::{Demand, IN_USE_FOR};
pub use dispatch::{DISPATCH_INTERVAL, Waiting};
pub use frames::{MAX_FRAME_KEYS, MAX_FRAME_PREFIXES};
pub use hand_over::{DrainPhase, DrainProgress, HandOver, MAX_FRAME_HAND_OVERS};
pub use request_lifecycle::{CONFIRMATION_TTL, Ticket};
pub use watch::{Condition, Reach, Verdict, WATCH_INTERVAL};

/// Limits for prefixes that requests in flight are computing: a few seconds' worth at thousands of requests per second.
const SPECULATIVE: OverlayLimits = OverlayLimits {
    entries: 8_192,
    keys: 262_144,
};

/// Limits for prefixes sent to workers that report no KV events: minutes' worth.
const APPROXIMATE: OverlayLimits = OverlayLimits {
    entries: 16_384,
    keys: 1_048_576,
};

/// Initial estimate of the prefill work, in tokens, of a waiting request that no router has reserved.
const INITIAL_TYPICAL_WORK: u64 = 512;

/// Whether the router's view of the index is up to date.
///
/// The router's status JSON contains the variant names in lowercase, so they can't be renamed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ViewState {
    /// The feed is connected and the view is up to date.
    #[default]
    Current,
    /// The feed is disconnected. Decisions use the last view and the prefixes that this router has sent since.
    Last,
    /// The router has no view yet.
    Absent,
}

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

/// Routing state of one router process. The caller provides the lock.
#[derive(Debug)]
pub struct Routing {
    config: RoutingConfig,
    fleet: Fleet,
    ledger: Ledger,
    speculative: Overlay,
    approximate: Overlay,
    transfer_health: TransferHealth,
    quarantine: Quarantine,
    /// The workers that are still to be examined.
    suspects: BTreeSet<WorkerId>,
    time_limits: TimeLimits,
    /// Policies by name, for requests that name one.
    policies: BTreeMap<&'static str, PolicyConfig>,
    pool_policies: BTreeMap<String, PolicyConfig>,
    view: ViewState,
    ordinal: u64,
    frame_n: u64,
    typical_work: u64,
    buffers: candidates::Buffers,
    hot_prefixes: HotPrefixes,
    conversations: Conversations,
    /// `None` while the queue is off.
    queue_limits: Option<QueueLimits>,
    /// The waiting requests by pool.
    lines: BTreeMap<String, Line>,
    peers: Peers,
    /// What arrives for each pool, if there are latency targets.
    arrivals: BTreeMap<String, Arrivals>,
    hand_overs: hand_over::HandOvers,
    /// Number of requests that have ever waited.
    queued: u64,
}

impl Routing {
    /// Creates the state without any workers.
    pub fn new(config: RoutingConfig) -> Result<Self, PolicyError> {
        let mut policies = BTreeMap::new();
        for name in PolicyConfig::NAMES {
            policies.insert(name, PolicyConfig::by_name(name)?);
        }
        Ok(Self {
            config,
            fleet: Fleet::default(),
            ledger: Ledger::default(),
            speculative: Overlay::new(SPECULATIVE),
            approximate: Overlay::new(APPROXIMATE),
            transfer_health: TransferHealth::default(),
            quarantine: Quarantine::default(),
            suspects: BTreeSet::new(),
            time_limits: TimeLimits::default(),
            policies,
            pool_policies: BTreeMap::new(),
            view: ViewState::Current,
            ordinal: 0,
            frame_n: 0,
            typical_work: INITIAL_TYPICAL_WORK,
            buffers: candidates::Buffers::default(),
            hot_prefixes: HotPrefixes::default(),
            conversations: Conversations::default(),
            queue_limits: Some(QueueLimits::default()),
            lines: BTreeMap::new(),
            peers: Peers::default(),
            arrivals: BTreeMap::new(),
            hand_overs: hand_over::HandOvers::default(),
            queued: 0,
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
            self.speculative.withdraw_worker(slot);
            self.approximate.withdraw_worker(slot);
            self.transfer_health.remove(worker);
        }
    }

    /// Drops everything that was assumed about a worker's cache, because the engine restarted, was reset or went to
    /// sleep.
    pub fn forget_cache(&mut self, worker: WorkerId) {
        if let Some(slot) = self.fleet.slot(worker) {
            self.speculative.withdraw_worker(slot);
            self.approximate.withdraw_worker(slot);
            if let Some(state) = self.fleet.get_mut(slot) {
                state.prediction_error = PredictionError::default();
                state.cached_since = self.conversations.latest().plus(Micros(1));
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
        self.hot_prefixes.most_reused(limit)
    }

    /// Number of reservations that haven't been released.
    #[must_use]
    pub fn reservations(&self) -> usize {
        self.ledger.live()
    }

    /// How often the ledger rejected or ignored something.
    #[must_use]
    pub fn ledger_counters(&self) -> LedgerCounters {
        self.ledger.counters()
    }

    /// Sets whether the view of the index is up to date.
    pub fn set_view(&mut self, view: ViewState) {
        self.view = view;
    }

    /// Sets the policy of a pool; `None` for the default policy.
    pub fn set_pool_policy(&mut self, pool: &str, policy: Option<PolicyConfig>) -> Result<(), PolicyError> {
        match policy {
            None => {
                self.pool_policies.remove(pool);
            }
            Some(config) => {
                config.build()?;
                self.pool_policies.insert(pool.to_owned(), config);
            }
        }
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
        let arrivals = self.arrivals_in(now, frame);
        let outcome = frames::apply(self, now, frame);
        if outcome == FrameOutcome::Applied {
            self.count(now, arrivals);
        }
        outcome
    }

    /// Builds the frame with this router's load and prefixes for the other routers.
    pub fn frame(&mut self, now: Micros) -> RouterFrame {
        self.catch_up(now);
        frames::build(self, now)
    }

    /// Ends the prefills whose first token is hidden and due.
    fn catch_up(&mut self, now: Micros) {
        for prefix in self.ledger.advance(now) {
            self.speculative.set_ready(prefix, now.plus(CONFIRMATION_TTL));
        }
    }
}
