//! The checks of the invariants that `docs/architecture.md` lists.

use std::collections::BTreeMap;
use std::fmt;

use cairn_blocks::{Chain, Namespace};
use cairn_index::{
    BatchOutcome, Command, DegradedReason, Incarnation, LeaseState, Query, Reply, Seq, SourceId, SyncState, WorkerId,
    WorkerOverlap,
};
use cairn_routing::{Decision, DecisionRecord, MAX_FRAME_KEYS, MAX_FRAME_PREFIXES, RouterFrame};

use crate::agents::{engine_url, registered};
use crate::engines::block_size;
use crate::model::{Event, RemovedWorker};
use crate::requests::{Request, Stage};
use crate::world::{BLOCK, POOL, SEED, World};

/// Interval between periodic checks, in microseconds.
const CHECK_US: u64 = 250_000;
/// Number of prompts compared per agent and periodic check.
const PROBES: usize = 4;
/// Maximum number of unacknowledged batches per agent.
const UNACKED_MAX: u64 = 16;
/// Maximum number of blocks with unknown parent that an agent holds back.
const QUARANTINE_MAX: u64 = 16 << 10;
/// Maximum number of uncommitted entries on the leader.
const PENDING_MAX: usize = 4_200;
/// Longest wait in the queue of a router, in microseconds. Faults last for a few seconds.
const QUEUED_MAX_US: u64 = 10_000_000;

/// A violated invariant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// Id of the invariant, such as `INV-01`.
    pub invariant: &'static str,
    /// Time of the violation, in microseconds.
    pub at: u64,
    /// Description of the violation.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} at {:.3} ms: {}",
            self.invariant,
            self.at as f64 / 1_000.0,
            self.what
        )
    }
}

/// State of the checks.
#[derive(Debug, Default)]
pub(crate) struct CheckState {
    pub(crate) predicted_tokens: u64,
    pub(crate) cached_tokens: u64,
    pub(crate) checks: BTreeMap<&'static str, u64>,
    /// Highest acknowledged batch per source and incarnation.
    acked: BTreeMap<(SourceId, Incarnation), Seq>,
    /// Highest committed batch per source and incarnation.
    committed: BTreeMap<(SourceId, Incarnation), Seq>,
    /// Last applied index of each router's view, by router and generation.
    views: BTreeMap<(usize, u64), u64>,
}

impl World {
    pub(crate) fn violated(&mut self, invariant: &'static str, what: String) {
        if self.violation.is_none() {
            self.violation = Some(Violation {
                invariant,
                at: self.now,
                what,
            });
        }
    }

    pub(crate) fn count_check(&mut self, invariant: &'static str) {
        *self.check_state.checks.entry(invariant).or_default() += 1;
    }

    /// INV-01: replicas with equal applied index have equal digests.
    pub(crate) fn check_replica(&mut self, node: usize, at: u64) {
        self.count_check("INV-01");
        let digest = self.cluster.nodes[node].state.digest();
        if self.cluster.digest_at(at) != Some(digest) {
            self.violated(
                "INV-01",
                format!(
                    "node {node} at entry {at}: digest {digest:?}, expected {:?}",
                    self.cluster.digest_at(at)
                ),
            );
        }
    }

    /// INV-03: the state restored from a snapshot equals the state after applying the log up to it.
    pub(crate) fn check_restored(&mut self, node: usize) {
        self.count_check("INV-03");
        let state = &self.cluster.nodes[node].state;
        let (at, digest) = (state.applied().0, state.digest());
        if self.cluster.digest_at(at) != Some(digest) {
            self.violated(
                "INV-03",
                format!("node {node}: the snapshot at entry {at} differs from the state that the log gives"),
            );
        }
    }

    /// INV-02: a view equals the index at its applied index, which never decreases.
    pub(crate) fn check_view(&mut self, router: usize) {
        self.count_check("INV-02");
        let process = &self.routers[router];
        let (at, digest) = (process.view.applied().0, process.view.digest());
        let last = self.check_state.views.insert((router, process.generation.0), at);
        if self.cluster.digest_at(at) != Some(digest) {
            self.violated(
                "INV-02",
                format!("router {router}: the view at entry {at} differs from the index"),
            );
        } else if last.is_some_and(|last| at < last) {
            self.violated(
                "INV-02",
                format!("router {router}: the applied index of the view decreased to {at}"),
            );
        }
    }

    /// INV-05: batches of a source apply in sequence, and only those of its current incarnation.
    pub(crate) fn check_entry(
        &mut self,
        command: &Command,
        reply: &Reply,
        before: &BTreeMap<SourceId, (Incarnation, Seq)>,
    ) {
        let (Command::Batches(batches), Reply::Batches(outcomes)) = (command, reply) else {
            return;
        };
        let mut at = before.clone();
        for (batch, outcome) in batches.iter().zip(outcomes) {
            self.count_check("INV-05");
            if !matches!(outcome, BatchOutcome::Applied { .. }) {
                continue;
            }
            let Some((incarnation, seq)) = at.get_mut(&batch.source) else {
                self.violated(
                    "INV-05",
                    format!("a batch of the unknown source {} was applied", batch.source.0),
                );
                continue;
            };
            if *incarnation != batch.incarnation || batch.seq.0 != seq.0 + 1 {
                let what = format!(
                    "source {}: batch {} of incarnation {} was applied after batch {} of incarnation {}",
                    batch.source.0, batch.seq.0, batch.incarnation.0, seq.0, incarnation.0
                );
                self.violated("INV-05", what);
                continue;
            }
            *seq = batch.seq;
            self.check_state
                .committed
                .insert((batch.source, batch.incarnation), batch.seq);
        }
    }

    /// INV-04: remembers an acknowledged batch for [`World::check_acknowledged`].
    pub(crate) fn check_ack(&mut self, source: SourceId, incarnation: Incarnation, seq: Seq, outcome: &BatchOutcome) {
        if !matches!(outcome, BatchOutcome::Applied { .. } | BatchOutcome::Duplicate) {
            return;
        }
        self.count_check("INV-04");
        let key = (source, incarnation);
        let acked = self.check_state.acked.entry(key).or_default();
        *acked = (*acked).max(seq);
    }

    /// INV-04: the log contains all acknowledged batches.
    pub(crate) fn check_acknowledged(&mut self) {
        self.count_check("INV-04");
        let lost = self.check_state.acked.iter().find_map(|(key, acked)| {
            let last = self.check_state.committed.get(key).copied().unwrap_or_default();
            (last < *acked).then_some((*key, *acked, last))
        });
        if let Some(((source, incarnation), acked, last)) = lost {
            let what = format!(
                "source {} incarnation {}: batch {} was acknowledged, but the log ends at batch {}",
                source.0, incarnation.0, acked.0, last.0
            );
            self.violated("INV-04", what);
        }
    }

    /// INV-06: no state of a removed worker remains.
    pub(crate) fn check_removed(&mut self, removed: &RemovedWorker) {
        self.count_check("INV-06");
        let state = &self.cluster.reference;
        let registry = state.registry();
        let left = registry.sources.contains_key(&removed.source) || registry.workers.contains_key(&removed.worker);
        // Holder ids are reused, but never by the entry that removed them.
        let blocks: u64 = removed
            .holders
            .iter()
            .map(|h| state.residency().holder_blocks(*h))
            .sum();
        let listed = removed
            .holders
            .iter()
            .any(|h| registry.holders.get(h).is_some_and(|h| h.source == removed.source));
        if left || listed || blocks > 0 {
            self.violated(
                "INV-06",
                format!(
                    "worker {} was removed, but {blocks} of its blocks or its registration remain",
                    removed.worker.0
                ),
            );
        }
    }

    /// INV-07: an overlap consists of whole blocks and is shorter than the prompt.
    pub(crate) fn check_overlaps(&mut self, request: usize, overlaps: &[WorkerOverlap]) {
        self.count_check("INV-07");
        let prompt = self.requests[request].prompt.len() as u32;
        let unit = block_size(&self.plan);
        let wrong = overlaps.iter().find(|o| {
            let all = o.overlap.gpu + o.overlap.cpu + o.overlap.shared;
            // Only the rule that the last token is never cached may split a block.
            all >= prompt || (!o.overlap.gpu.is_multiple_of(unit) && all + 1 != prompt)
        });
        if let Some(wrong) = wrong.copied() {
            self.violated(
                "INV-07",
                format!("a prompt of {prompt} tokens has the overlap {wrong:?}"),
            );
        }
    }

    /// INV-14: an engine that never got a request of a tenant has no overlap for it.
    pub(crate) fn check_tenancy(&mut self, engine: usize, salt: &str, predicted: u32) {
        self.count_check("INV-14");
        if predicted > 0 && !self.served.contains(&(engine, salt.to_owned())) {
            self.violated(
                "INV-14",
                format!(
                    "engine {engine} never got a request of this tenant, but {predicted} cached tokens are predicted"
                ),
            );
        }
    }

    /// INV-10: a router finds no worker only if no worker is eligible.
    pub(crate) fn check_refusal(&mut self, router: usize) {
        self.count_check("INV-10");
        let able = |w: &&cairn_routing::WorkerFacts| w.pool == POOL && w.healthy && !w.draining && !w.asleep;
        let worker = self.status(router).workers().find(able).map(|w| w.worker);
        if let Some(worker) = worker {
            self.violated(
                "INV-10",
                format!("router {router} found no worker, but worker {} is eligible", worker.0),
            );
        }
    }

    /// INV-10: the chosen worker is eligible, and the decision can be reproduced from its record. INV-11: more overlap
    /// never increases the cost.
    pub(crate) fn check_decision(&mut self, router: usize, choice: &Decision, record: Option<&DecisionRecord>) {
        self.count_check("INV-10");
        self.count_check("INV-11");
        let routing = self.status(router);
        let worse = choice.candidates().iter().find_map(|c| {
            let mut more = c.inputs;
            more.gpu_tokens += 64;
            let rounding = u64::from(c.inputs.speeds.prefill_ns_per_token) * 2 / 1_000 + 4;
            (more.terms().cost().0 > c.terms.cost().0 + rounding).then_some(c.worker)
        });
        let chosen = choice.prefill_worker();
        let well = routing
            .worker(chosen)
            .is_some_and(|w| w.healthy && !w.draining && w.pool == POOL);
        if let Some(worker) = worse {
            self.violated(
                "INV-11",
                format!("64 more cached tokens increase the cost of worker {}", worker.0),
            );
        } else if !well {
            self.violated("INV-10", format!("worker {} was chosen, but isn't eligible", chosen.0));
        } else if let Some(Err(error)) = record.map(DecisionRecord::verify) {
            self.violated("INV-10", format!("a decision differs from its record: {error}"));
        }
    }

    /// INV-12: frames between routers have a limited size.
    pub(crate) fn check_frame(&mut self, router: usize, frame: &RouterFrame) {
        self.count_check("INV-12");
        let keys: usize = frame.prefixes.iter().map(|p| p.keys.len()).sum();
        if frame.prefixes.len() > MAX_FRAME_PREFIXES || keys > MAX_FRAME_KEYS {
            self.violated("INV-12", format!("router {router} sent {keys} keys in one frame"));
        }
    }

    /// INV-08: reports that an audit found a difference between the agent's mirror and the index, with no batch in
    /// flight.
    pub(crate) fn report_mismatch(&mut self, agent: usize) {
        self.violated("INV-08", format!("agent {agent}: the mirror differs from the index"));
    }

    /// Runs all periodic checks.
    pub(crate) fn check(&mut self) {
        self.after(CHECK_US, Event::Check);
        self.check_reservations();
        self.check_queues();
        self.check_waiting();
        self.check_acknowledged();
        self.check_claims();
    }

    /// INV-13: each request in progress has exactly one reservation, and there are no others.
    fn check_reservations(&mut self) {
        self.count_check("INV-13");
        for router in 0..self.routers.len() {
            let on_their_way = |r: &&Request| r.reserved() && r.router == router;
            let expected = if self.routers[router].up {
                self.requests.iter().filter(on_their_way).count()
            } else {
                0
            };
            let routing = self.status(router);
            let (reserved, twice) = (routing.reservations(), routing.released_twice());
            if reserved != expected || twice > 0 {
                let what = format!(
                    "router {router}: {expected} requests in progress, {reserved} reservations, {twice} released twice"
                );
                return self.violated("INV-13", what);
            }
        }
    }

    /// INV-15: a router's queue holds exactly the requests that wait there, and none of them starves.
    fn check_waiting(&mut self) {
        let mut expected = vec![0; self.routers.len()];
        let mut oldest = self.now;
        for request in &self.requests {
            if let Stage::Queued(since) = request.stage {
                expected[request.router] += 1;
                oldest = oldest.min(since);
            }
        }
        let found: Vec<usize> = (0..self.routers.len())
            .map(|router| self.status(router).waiting())
            .collect();
        if found != expected {
            self.violated(
                "INV-15",
                format!("{expected:?} requests wait, but the queues have {found:?}"),
            );
        } else if self.now - oldest > QUEUED_MAX_US {
            self.violated("INV-15", format!("a request has waited in a queue since {oldest} us"));
        }
    }

    /// INV-12: queues stay within their limits.
    fn check_queues(&mut self) {
        self.count_check("INV-12");
        let pending = self.cluster.pending();
        if pending > PENDING_MAX {
            self.violated("INV-12", format!("{pending} entries are uncommitted"));
        }
        for agent in 0..self.agents.len() {
            let Some(stats) = self.agents[agent].source.as_ref().map(cairn_ingest::Source::stats) else {
                continue;
            };
            if stats.unacked > UNACKED_MAX || stats.quarantined > QUARANTINE_MAX {
                let what = format!(
                    "agent {agent}: {} unacknowledged batches, {} blocks held back",
                    stats.unacked, stats.quarantined
                );
                return self.violated("INV-12", what);
            }
        }
    }

    /// INV-08: for an exact source without pending changes, the index claims exactly the blocks that the engine holds.
    fn check_claims(&mut self) {
        for agent in 0..self.agents.len() {
            self.track_gaps(agent);
            if let Some((worker, engine)) = self.synchronized_source(agent) {
                self.count_check("INV-08");
                for _ in 0..PROBES {
                    if !self.prompts.is_empty() {
                        let at = self.rng.index(self.prompts.len());
                        self.probe(worker, engine, at);
                    }
                }
            }
        }
    }

    /// Marks engines whose agent lost events permanently. Engines never repeat the events of stored blocks, so until
    /// the next restart the index may know fewer blocks than the engine holds, but never more.
    pub(crate) fn track_gaps(&mut self, agent: usize) {
        let process = &self.agents[agent];
        let gaps = process.source.as_ref().map_or(0, |s| s.stats().gaps);
        if gaps > process.gaps_seen {
            let engine = process.engine;
            self.engines[engine].lost_events = true;
        }
        self.agents[agent].gaps_seen = gaps;
    }

    /// The worker and engine of an agent whose source is exact and has no pending changes.
    fn synchronized_source(&self, agent: usize) -> Option<(WorkerId, usize)> {
        let process = &self.agents[agent];
        let engine = &self.engines[process.engine];
        if !process.subscribed() || self.now < process.paused_until || !engine.up || !engine.idle() {
            return None;
        }
        let source = process.source.as_ref()?;
        let (id, incarnation) = registered(process)?;
        let stats = source.stats();
        let all_seen = stats.engine_seq.map_or(0, |s| s + 1) == engine.seq;
        let quiet = stats.unacked == 0 && stats.outbox == 0 && stats.quarantined == 0 && stats.buffered == 0;
        let found = self.cluster.reference.registry().sources.get(&id)?;
        let exact = found.incarnation == incarnation
            && found.sync_state == SyncState::Exact
            && found.lease == LeaseState::Live
            && source.sync_state() == SyncState::Exact;
        (all_seen && quiet && exact).then_some((found.worker, process.engine))
    }

    fn probe(&mut self, worker: WorkerId, engine: usize, at: usize) {
        self.count_check("INV-09");
        let (prompt, salt) = self.prompts[at].clone();
        let seed = SEED;
        let root = Namespace {
            seed,
            pool: POOL,
            block_size: BLOCK,
            adapter: "",
            salt: salt.as_deref().unwrap_or(""),
        };
        let salted = self.plan.bug != Some(crate::plan::Bug::SaltIgnored);
        let root = if salted {
            root.root()
        } else {
            Namespace { salt: "", ..root }.root()
        };
        let chain = Chain::new(root, BLOCK, &prompt, &[]);
        let mut overlaps = Vec::new();
        // One extra token, because the last token of a prompt is never cached and would exclude the last block.
        let query = Query {
            pool: POOL,
            keys: &chain.keys,
            prompt_tokens: prompt.len() as u32 + 1,
            block_size: BLOCK,
            chunks: &[],
        };
        self.cluster.reference.overlap(&query, &mut overlaps);
        let claimed = overlaps
            .iter()
            .find(|o| o.worker == worker)
            .map_or(0, |o| o.overlap.gpu);
        let held = self.engines[engine].model.gpu_prefix(&prompt, None, salt.as_deref()) as u32;
        if claimed > held {
            let what = format!(
                "worker {} (engine {engine}): the index claims {claimed} cached tokens, the engine has {held}",
                worker.0
            );
            self.violated("INV-08", what);
        } else if claimed == 0 && held > 0 && !self.engines[engine].lost_events {
            let what = format!(
                "worker {} (engine {engine}): the index doesn't know the first block, but the engine has {held} cached tokens",
                worker.0
            );
            self.violated("INV-09", what);
        } else if claimed < held && !self.engines[engine].lost_events {
            let what = format!(
                "worker {} (engine {engine}): the source is exact, but the index knows only {claimed} of {held} cached tokens",
                worker.0
            );
            self.violated("INV-08", what);
        }
    }

    /// Runs the final checks, after all faults and requests have ended: replicas and views are up to date, no request
    /// is unfinished, and index and engines agree on all known prompts.
    pub(crate) fn check_at_the_end(&mut self) {
        let end = self.cluster.len();
        self.apply_remaining_entries();
        for node in 0..self.plan.nodes {
            let state = &self.cluster.nodes[node].state;
            if state.applied().0 != end {
                self.violated(
                    "INV-01",
                    format!(
                        "node {node} applied only {} of {end} entries",
                        self.cluster.nodes[node].state.applied().0
                    ),
                );
            }
        }
        for router in 0..self.plan.routers {
            let at = self.routers[router].view.applied().0;
            // The last entries may be in flight.
            if at + 64 < end {
                self.violated(
                    "INV-02",
                    format!("router {router}: the view has only {at} of {end} entries"),
                );
            }
        }
        let unfinished = self
            .requests
            .iter()
            .filter(|r| r.reserved() || matches!(r.stage, Stage::Queued(..)))
            .count();
        if unfinished > 0 {
            let engines: Vec<_> = self
                .engines
                .iter()
                .map(|e| (e.up, e.jobs.len(), e.model.gauges()))
                .collect();
            self.violated(
                "INV-13",
                format!("{unfinished} requests never finished; engines: {engines:?}"),
            );
        }
        self.check_reservations();
        self.check_acknowledged();
        for engine in 0..self.engines.len() {
            self.check_engine_at_the_end(engine);
        }
        for agent in 0..self.agents.len() {
            self.track_gaps(agent);
            if let Some((worker, engine)) = self.synchronized_source(agent) {
                for at in 0..self.prompts.len() {
                    self.probe(worker, engine, at);
                }
            }
        }
    }

    /// Each engine has a source, which is exact or degraded for a permitted reason.
    fn check_engine_at_the_end(&mut self, engine: usize) {
        let url = engine_url(engine);
        let Some(worker) = self.worker_of(&url) else {
            return self.violated("INV-04", format!("engine {engine} is running, but has no source"));
        };
        let registry = self.cluster.reference.registry();
        let Some(source) = registry
            .workers
            .get(&worker)
            .and_then(|w| registry.sources.get(&w.source))
        else {
            return self.violated("INV-06", format!("worker {} has no source", worker.0));
        };
        let lasting = match source.effective_sync_state() {
            SyncState::Exact => true,
            // Lasts until the cache contents were replaced completely, which needs more traffic than some runs have.
            SyncState::Degraded(DegradedReason::Gap) => true,
            // An engine whose requests add no new block publishes no events.
            SyncState::Degraded(DegradedReason::Silent) => true,
            SyncState::Degraded(
                DegradedReason::Replaying
                | DegradedReason::Hybrid
                | DegradedReason::NoEvents
                | DegradedReason::Mismatch
                | DegradedReason::LeaseLapsed
                | DegradedReason::Bounded,
            ) => false,
        };
        if !lasting {
            self.violated(
                "INV-04",
                format!(
                    "engine {engine}: the final state of the source is {:?}",
                    source.effective_sync_state()
                ),
            );
        }
    }
}
