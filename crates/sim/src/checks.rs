//! The checks of the invariants that `docs/architecture.md` lists.

mod routing;

use std::collections::BTreeMap;
use std::fmt;

use cairn_index::{
    BatchOutcome, Command, DegradedReason, Incarnation, IndexState, LeaseState, Reply, Seq, SourceId, SyncState,
    WorkerId,
};

use crate::agents::{engine_url, registered};
use crate::decisions::overlaps;
use crate::model::{Event, RemovedWorker};

use crate::simulation::Simulation;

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

impl CheckState {
    /// Forgets what a restore has undone.
    pub(crate) fn return_to(&mut self, backup: &IndexState) {
        let sources = backup.registry().sources.iter();
        self.committed = sources
            .map(|(id, source)| ((*id, source.incarnation), source.seq))
            .collect();
        self.acked.clear();
        self.views.clear();
    }
}

impl Simulation {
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

    /// INV-03: the state restored from a snapshot equals the state after applying the log up to the snapshot.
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

    /// INV-02: a view equals the index at the view's applied index, which never decreases.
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

    /// INV-05: batches of a source apply in sequence, and only for the current incarnation.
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

    /// INV-04: remembers an acknowledged batch for [`Simulation::check_acknowledged`].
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
        // Holder ids are reused, but never by the entry that removed the holders.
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

    /// INV-12: queues stay within the limits.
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
    /// the next restart the index may know fewer blocks than the engine holds, but never more (`docs/engines.md`).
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
        if !process.subscribed() || self.now < process.paused_until || !engine.up || !self.is_idle(process.engine) {
            return None;
        }
        let source = process.source.as_ref()?;
        let (id, incarnation) = registered(process)?;
        let stats = source.stats();
        let all_seen = stats.engine_seq.map_or(0, |s| s + 1) == engine.seq;
        // A checkpoint has no batches. Only the next registration shows whether the index lacks any.
        let is_sent = process.ready && stats.unacked == 0 && stats.outbox == 0;
        let quiet = is_sent && stats.quarantined == 0 && stats.buffered == 0;
        let found = self.cluster.reference.registry().sources.get(&id)?;
        let exact = found.incarnation == incarnation
            && found.sync_state == SyncState::Exact
            && found.lease == LeaseState::Live
            && source.sync_state() == SyncState::Exact;
        (all_seen && quiet && exact).then_some((found.worker, process.engine))
    }

    fn probe(&mut self, worker: WorkerId, engine: usize, at: usize) {
        self.count_check("INV-09");
        let text = &self.prompts[at];
        // One extra token, because the last token of a prompt is never cached and would exclude the last block.
        let overlaps = overlaps(&self.cluster.reference, &self.keys(text), text.tokens.len() as u32 + 1);
        let claimed = overlaps
            .iter()
            .find(|o| o.worker == worker)
            .map_or(0, |o| o.overlap.gpu);
        let held = self.fleet.engines[engine]
            .model
            .gpu_prefix(&text.tokens, None, text.salt.as_deref()) as u32;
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
        self.check_versions_at_the_end();
        if let Some(call) = self.fleet.open.first().map(|call| &self.fleet.calls[*call]) {
            self.violated("INV-13", format!("{call} never finished: {}", call.history()));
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

    /// Each engine has a source, which is exact or degraded for a permitted reason. `docs/troubleshooting.md` lists those states.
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
