//! Routing for one router: takes worker facts and load, returns decisions, and tracks the requests in flight.

use std::collections::{BTreeMap, BTreeSet};

use cairn_index::WorkerId;

use crate::conversations::{Conversations, Prompt};
use crate::decision_record::{AvoidedPair, RECORD_VERSION};
use crate::fleet::Fleet;
use crate::health::circuit_breaker::BreakerState;
use crate::health::quarantine::Quarantine;
use crate::health::transfer_health::TransferHealth;
use crate::hot_prefixes::{HotPrefixes, KnownPrefix, ReusedPrefix};
use crate::ledger::Ledger;
use crate::overlay::{Overlay, OverlayLimits, SpeculativeBlocks};
use crate::policy::{Candidate, PolicyConfig, PolicyError};
use crate::queue::Line;
use crate::queue_limits::QueueLimits;
use crate::selection::{PairRule, Scratch, choose};
use crate::{
    Choice, ChoiceError, DecisionRecord, FrameOutcome, LedgerCounters, Load, LoadReport, Micros, Plan, PredictionError,
    RequestFacts, Reuse, ReuseByWorker, RouterFrame, RouterName, Speeds, WorkerFacts, seeded_random,
};

mod admission;
mod blame;
mod candidates;
mod demand;
mod frames;
mod prefix_replication;
mod request_lifecycle;
mod turns;
mod watch;

pub use admission::{Admission, DISPATCH_INTERVAL, Refusal};
pub use blame::TimeLimits;
pub use demand::{Demand, IN_USE_FOR};
pub use frames::{MAX_FRAME_KEYS, MAX_FRAME_PREFIXES};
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
    scratch: Scratch,
    candidates: Vec<Candidate>,
    /// Blocks of the current request that requests in flight are computing.
    speculative_blocks: SpeculativeBlocks,
    /// Blocks of the current request that were sent to workers without KV events.
    approximate_blocks: SpeculativeBlocks,
    hot_prefixes: HotPrefixes,
    /// Hot prefixes of the current request.
    known_prefixes: Vec<KnownPrefix>,
    /// Blocks of the current request that some worker can reuse; 0 if its prefix is still being computed for the first
    /// time.
    reusable_blocks: u32,
    conversations: Conversations,
    /// The earlier prompt that the current request continues.
    conversation: Option<Prompt>,
    /// `None` while the queue is off.
    queue_limits: Option<QueueLimits>,
    /// The waiting requests by pool.
    lines: BTreeMap<String, Line>,
    /// Number of requests that have ever waited.
    queued: u64,
    /// Work that waits for certain workers and has its turn before the current request.
    ahead: Vec<(WorkerId, u64)>,
    /// The same for the request that is examined next.
    passed: Vec<(WorkerId, u64)>,
    admitted: Option<admission::Admitted>,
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
            scratch: Scratch::default(),
            candidates: Vec::new(),
            speculative_blocks: SpeculativeBlocks::default(),
            approximate_blocks: SpeculativeBlocks::default(),
            hot_prefixes: HotPrefixes::default(),
            known_prefixes: Vec::new(),
            reusable_blocks: 0,
            conversations: Conversations::default(),
            conversation: None,
            queue_limits: Some(QueueLimits::default()),
            lines: BTreeMap::new(),
            queued: 0,
            ahead: Vec::new(),
            passed: Vec::new(),
            admitted: None,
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
        self.fleet.by_id(worker).map(|w| w.learned_speeds.current())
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
            self.ledger.on_report(now, slot, report);
        }
    }

    /// Applies the load and the prefixes that another router sent.
    pub fn on_router_frame(&mut self, now: Micros, frame: &RouterFrame) -> FrameOutcome {
        frames::apply(self, now, frame)
    }

    /// Builds the frame with this router's load and prefixes for the other routers.
    pub fn frame(&mut self, now: Micros) -> RouterFrame {
        frames::build(self, now)
    }

    /// Decides like [`Routing::decide`], but doesn't count the decision.
    pub fn explain(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
    ) -> Result<(Choice, DecisionRecord), ChoiceError> {
        let choice = self.consider(now, request, reuse)?;
        Ok((choice, self.record(now, &choice, request)))
    }

    /// Chooses a worker. [`Routing::candidates`] and [`Routing::record`] describe this decision until the next call.
    pub fn decide(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
    ) -> Result<Choice, ChoiceError> {
        let choice = self.consider(now, request, reuse)?;
        self.commit(&choice, request);
        Ok(choice)
    }

    /// Chooses a worker, and leaves it to [`Routing::commit`] to count that.
    fn consider(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
    ) -> Result<Choice, ChoiceError> {
        self.fleet.observe_utilization(now, request.pool, &self.ledger);
        let has_held = self.lines.get(request.pool).is_some_and(|line| line.held > 0);
        self.fleet.update_working_set(now, request.pool, has_held);
        self.decide_as(now, request, reuse, self.ordinal)
    }

    fn commit(&mut self, choice: &Choice, request: &RequestFacts<'_>) {
        self.ordinal += 1;
        self.account_replication(choice, request);
        for worker in [choice.prefill_worker(), choice.answering_worker()] {
            if let Some(state) = self.fleet.by_id_mut(worker) {
                state.last_chosen = Some(choice.ordinal);
            }
        }
    }

    fn policy_for(&self, request: &RequestFacts<'_>) -> &PolicyConfig {
        policy_of(&self.policies, &self.pool_policies, request)
    }

    /// The candidates of the last decision, sorted by worker.
    #[must_use]
    pub fn candidates(&self) -> &[Candidate] {
        &self.candidates
    }

    fn decide_as(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
        ordinal: u64,
    ) -> Result<Choice, ChoiceError> {
        self.ledger.expire(now);
        self.speculative.expire(now);
        self.approximate.expire(now);
        self.fill_candidates(now, request, reuse, ordinal);
        let draw = seeded_random::hash_pair(self.config.seed, ordinal);
        let policy = policy_of(&self.policies, &self.pool_policies, request).policy();
        let identity = policy.identity(request, self.config.identity_seed);
        let (transfers, fleet) = (&self.transfer_health, &self.fleet);
        let selection = choose(
            policy,
            &self.candidates,
            ordinal,
            draw,
            identity,
            request.may_split.then_some(PairRule::BothQueues),
            |prefill, decode| avoids_pair(transfers, fleet, now, prefill, decode),
            &mut self.scratch,
        )?;
        let prefill_worker = match selection.plan {
            Plan::Whole { worker } => worker,
            Plan::Split { prefill, .. } => prefill,
        };
        let at = self.candidates.binary_search_by_key(&prefill_worker, |c| c.worker);
        let inputs = at.map(|at| self.candidates[at].inputs).ok();
        Ok(Choice {
            plan: selection.plan,
            runner_up: selection.runner_up,
            reason: selection.reason,
            predicted: inputs.map_or_else(Reuse::default, |i| {
                // An engine reads its own tiers in any case, but another engine's cache only if the request names it.
                let reads_peer = i.peer_tokens == 0 || selection.terms.fetch_us > 0;
                let (shared, peer) = if reads_peer {
                    (i.shared_tokens, i.peer_tokens)
                } else {
                    (0, 0)
                };
                Reuse {
                    gpu: i.gpu_tokens,
                    cpu: i.cpu_tokens,
                    shared,
                    peer,
                }
            }),
            speculative_tokens: inputs.map_or(0, |i| i.speculative_tokens),
            terms: selection.terms,
            ordinal,
            draw,
        })
    }

    /// The last decision with all its inputs, for logs and for [`DecisionRecord::verify`].
    #[must_use]
    pub fn record(&self, now: Micros, choice: &Choice, request: &RequestFacts<'_>) -> DecisionRecord {
        let policy = policy_of(&self.policies, &self.pool_policies, request);
        let (chosen, decode) = match choice.plan {
            Plan::Whole { worker } => (worker, None),
            Plan::Split { prefill, decode } => (prefill, Some(decode)),
        };
        let mut avoided = Vec::new();
        for p in self.candidates.iter().filter(|c| request.may_split && c.prefill_leg) {
            for d in self.candidates.iter().filter(|c| c.decode_leg) {
                if avoids_pair(&self.transfer_health, &self.fleet, now, p.worker, d.worker) {
                    avoided.push(AvoidedPair {
                        prefill: p.worker,
                        decode: d.worker,
                    });
                }
            }
        }
        DecisionRecord {
            version: RECORD_VERSION,
            at_us: now,
            pool: request.pool.to_owned(),
            policy: policy.clone(),
            ordinal: choice.ordinal,
            draw: choice.draw,
            identity: policy.policy().identity(request, self.config.identity_seed),
            prompt_tokens: request.prompt_tokens,
            key_source: request.key_source,
            priority: request.priority,
            may_split: request.may_split,
            avoided,
            candidates: self.candidates.clone(),
            chosen,
            decode,
            runner_up: choice.runner_up,
            reason: choice.reason,
        }
    }

    /// What `policy`, whose options must be valid, would have chosen from the candidates of the last decision.
    pub fn shadow(
        &mut self,
        now: Micros,
        choice: &Choice,
        request: &RequestFacts<'_>,
        policy: &PolicyConfig,
    ) -> Option<Plan> {
        let policy = policy.policy();
        let identity = policy.identity(request, self.config.identity_seed);
        let (transfers, fleet) = (&self.transfer_health, &self.fleet);
        let avoided = |prefill, decode| avoids_pair(transfers, fleet, now, prefill, decode);
        let (ordinal, draw) = (choice.ordinal, choice.draw);
        let split = request.may_split.then_some(PairRule::BothQueues);
        choose(
            policy,
            &self.candidates,
            ordinal,
            draw,
            identity,
            split,
            avoided,
            &mut self.scratch,
        )
        .ok()
        .map(|selection| selection.plan)
    }
}

/// Whether blocks shouldn't be transferred from `prefill` to `decode`: that fails often, or their sizes or tokens differ.
fn avoids_pair(transfers: &TransferHealth, fleet: &Fleet, now: Micros, prefill: WorkerId, decode: WorkerId) -> bool {
    let blocks = |worker| {
        fleet
            .by_id(worker)
            .map(|state| (state.facts.engine_block_tokens, state.facts.variant))
    };
    let differ = |((from, ours), (to, theirs))| ours != theirs || (from != to && from > 0 && to > 0);
    blocks(prefill).zip(blocks(decode)).is_some_and(differ) || transfers.avoided(now, prefill, decode)
}

/// The policy that the request names, else the pool's, else the default. A name stands for the pool's own policy with its
/// options if that has the same name.
fn policy_of<'a>(
    policies: &'a BTreeMap<&'static str, PolicyConfig>,
    pools: &'a BTreeMap<String, PolicyConfig>,
    request: &RequestFacts<'_>,
) -> &'a PolicyConfig {
    let pool = pools.get(request.pool);
    let is_named = |own: &&PolicyConfig| request.policy.is_none_or(|name| name == own.name());
    let named = || request.policy.and_then(|name| policies.get(name));
    pool.filter(is_named)
        .or_else(named)
        .or(pool)
        .unwrap_or_else(|| &policies["kv"])
}
