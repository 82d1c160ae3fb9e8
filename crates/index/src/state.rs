//! The replicated state machine, which applies commands to the registry and the residency.

use std::sync::OnceLock;

use crate::digest::scramble;
use crate::reach::ReachTables;
use crate::{
    Batch, BatchOutcome, Command, DegradedReason, FeatureLevel, HolderDigest, HolderId, Incarnation, LeaseState,
    LogIndex, Op, Query, READ_AHEAD, Registry, Reply, Residency, Seq, SourceId, Stored, SyncState, WorkerId,
    WorkerOverlap,
};

/// Digest of an [`IndexState`], without the applied index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct StateDigest(pub u64);

/// The index's view of one source, for comparison with the agent's mirror.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SourceAudit {
    /// The current incarnation.
    pub incarnation: Incarnation,
    /// The last applied batch.
    pub seq: Seq,
    /// Digest of each holder, in the order of the registration.
    pub holders: Vec<(HolderId, HolderDigest)>,
}

/// The index as a deterministic state machine.
#[derive(Clone, Debug, Default)]
pub struct IndexState {
    pub(crate) registry: Registry,
    pub(crate) residency: Residency,
    pub(crate) applied: LogIndex,
    pub(crate) next_source: u32,
    pub(crate) next_worker: u32,
    /// Digest of the registry without the sequence numbers. Computed on first use after a change of the registry.
    registry_digest: OnceLock<u64>,
    /// The holders that each worker can read. Computed on first use after a change of the registry.
    reach: OnceLock<ReachTables>,
}

impl IndexState {
    /// The initial state, before the first command.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Restores a state from the content of a snapshot.
    pub(crate) fn restored(
        registry: Registry,
        residency: Residency,
        applied: LogIndex,
        next_source: u32,
        next_worker: u32,
    ) -> Self {
        Self {
            registry,
            residency,
            applied,
            next_source,
            next_worker,
            ..Self::default()
        }
    }

    /// Applies the command at log index `at`. Call this once per command, in log order.
    pub fn apply(&mut self, at: LogIndex, command: &Command) -> Reply {
        self.applied = at;
        match command {
            Command::InitCluster { cluster, seed } => {
                if self.registry.seed.is_none() {
                    self.registry.seed = Some(*seed);
                    self.registry.cluster.clone_from(cluster);
                    self.registry_changed();
                }
                Reply::Done
            }
            Command::RegisterSource { spec, resume } => Reply::Register(self.register(at, spec, *resume)),
            Command::Batches(batches) => Reply::Batches(batches.iter().map(|b| self.apply_batch(b)).collect()),
            Command::LapseLease { source, incarnation } => {
                self.set_lease(*source, *incarnation, LeaseState::Lapsed(at))
            }
            Command::RestoreLease { source, incarnation } => self.set_lease(*source, *incarnation, LeaseState::Live),
            Command::RemoveSource { source, incarnation } => self.remove_source(*source, *incarnation),
            Command::SetDraining { worker, draining } => self.set_draining(*worker, *draining),
            Command::SetPolicy { pool, policy } => self.set_policy(pool, policy),
            Command::SetFeatureLevel { level } => {
                if *level > self.registry.feature_level {
                    if self.registry.feature_level < FeatureLevel::OPERATIONS && *level >= FeatureLevel::OPERATIONS {
                        self.registry.adopt_drains();
                    }
                    self.registry.feature_level = *level;
                    self.registry_changed();
                }
                Reply::Done
            }
            Command::Operate { change, effect } => self.operate(change, effect),
            Command::Stage { offset, part } => {
                let is_allowed = self.registry.feature_level >= FeatureLevel::OPERATIONS;
                if !is_allowed || !self.registry.configurations.stage(*offset, part) {
                    return Reply::Unknown;
                }
                // Routers have nothing to rebuild yet.
                self.registry_digest = OnceLock::new();
                Reply::Done
            }
            Command::ListEvent(_) if self.registry.feature_level < FeatureLevel::KEYS => Reply::Unknown,
            Command::ListEvent(event) => {
                self.registry.events.push(event.clone());
                // Routers have nothing to rebuild.
                self.registry_digest = OnceLock::new();
                Reply::Done
            }
        }
    }

    /// Advances the applied index past log entries without a command (blank and membership entries).
    pub fn skip_to(&mut self, at: LogIndex) {
        self.applied = self.applied.max(at);
    }

    /// The registry: pools, workers, sources and holders.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// The residency: which holder holds which block.
    #[must_use]
    pub fn residency(&self) -> &Residency {
        &self.residency
    }

    /// Index of the last applied log entry.
    #[must_use]
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Digest of the registry, the sequence numbers and the blocks. The digest is equal on all replicas with the same
    /// applied index (INV-01).
    ///
    /// Takes a few nanoseconds per source and holder.
    #[must_use]
    pub fn digest(&self) -> StateDigest {
        let mut digest = *self.registry_digest.get_or_init(|| crate::codec::registry_digest(self));
        for (id, source) in &self.registry.sources {
            digest = scramble(digest ^ u64::from(id.0));
            digest = scramble(digest ^ source.incarnation.0);
            digest = scramble(digest ^ source.seq.0);
        }
        for id in self.registry.holders.keys() {
            let holder = self.residency.holder_digest(*id);
            digest = scramble(digest ^ u64::from(id.0));
            digest = scramble(digest ^ holder.blocks);
            digest = scramble(digest ^ holder.digest);
        }
        StateDigest(digest)
    }

    /// Computes how much of a prompt each worker of the pool can reuse.
    ///
    /// Replaces the content of `out` with one entry per worker that serves requests, in ascending order of id,
    /// including workers without overlap. `out` is empty if the pool doesn't exist.
    pub fn overlap(&self, query: &Query<'_>, out: &mut Vec<WorkerOverlap>) {
        let reach = self.reach.get_or_init(|| ReachTables::new(&self.registry));
        reach.overlap(&self.residency, query, out);
    }

    /// What each worker of the pool has of a prompt in its own CPU cache, in the order of [`Self::overlap`]. A reader has the
    /// first `have` tokens, so a cache may lack them.
    #[must_use]
    pub fn own_tiers(&self, query: &Query<'_>, have: u32) -> Vec<crate::OwnTier> {
        let reach = self.reach.get_or_init(|| ReachTables::new(&self.registry));
        reach.own_tiers(&self.residency, query, have)
    }

    /// The leading tokens of a prompt that some cache has kept, even if no hit can end there. 0 unless the pool has a worker with
    /// [`crate::ReuseRule::sparse`]: the overlaps of other workers show all that they keep.
    #[must_use]
    pub fn kept_tokens(&self, query: &Query<'_>) -> u32 {
        let reach = self.reach.get_or_init(|| ReachTables::new(&self.registry));
        reach.kept_tokens(&self.residency, query)
    }

    /// The index's view of one source, for comparison with the agent's mirror.
    #[must_use]
    pub fn audit(&self, source: SourceId) -> Option<SourceAudit> {
        let source = self.registry.sources.get(&source)?;
        let holders = source
            .holders
            .iter()
            .map(|&h| (h, self.residency.holder_digest(h)))
            .collect();
        Some(SourceAudit {
            incarnation: source.incarnation,
            seq: source.seq,
            holders,
        })
    }

    /// Must be called after each change of the registry, except for sequence numbers. Invalidates the derived values.
    pub(crate) fn registry_changed(&mut self) {
        self.registry.version += 1;
        self.registry_digest = OnceLock::new();
        self.reach = OnceLock::new();
    }

    fn set_lease(&mut self, source: SourceId, incarnation: Incarnation, lease: LeaseState) -> Reply {
        match self.registry.sources.get_mut(&source) {
            Some(found) if found.incarnation == incarnation => {
                let was_live = found.lease == LeaseState::Live;
                if was_live != (lease == LeaseState::Live) {
                    found.lease = lease;
                    self.registry_changed();
                }
                Reply::Done
            }
            Some(_) | None => Reply::Unknown,
        }
    }

    fn set_draining(&mut self, worker: WorkerId, draining: bool) -> Reply {
        // The end of an agent's drain doesn't end an operator's.
        let known = self.registry.workers.get(&worker);
        let draining = draining || known.is_some_and(|known| self.registry.has_drain(known));
        let Some(found) = self.registry.workers.get_mut(&worker) else {
            return Reply::Unknown;
        };
        if found.draining != draining {
            found.draining = draining;
            self.registry_changed();
        }
        Reply::Done
    }

    pub(crate) fn set_policy(&mut self, pool: &str, policy: &str) -> Reply {
        if policy.len() > crate::register::NAME_BYTES_MAX {
            return Reply::Unknown;
        }
        let Some(found) = self.registry.pools.get_mut(pool) else {
            return Reply::Unknown;
        };
        if found.policy != policy {
            policy.clone_into(&mut found.policy);
            self.registry_changed();
        }
        Reply::Done
    }

    fn apply_batch(&mut self, batch: &Batch) -> BatchOutcome {
        let Some(source) = self.registry.sources.get_mut(&batch.source) else {
            return BatchOutcome::UnknownSource;
        };
        if batch.incarnation != source.incarnation {
            return BatchOutcome::Fenced {
                current: source.incarnation,
            };
        }
        if batch.seq <= source.seq {
            return BatchOutcome::Duplicate;
        }
        let expected = Seq(source.seq.0.saturating_add(1));
        if batch.seq != expected {
            return BatchOutcome::OutOfOrder { expected };
        }
        source.seq = batch.seq;
        let mut unknown_anchors = Vec::new();
        let mut sync_state = source.sync_state;
        let mut full = false;
        for (position, op) in (0u32..).zip(&batch.ops) {
            let at = position as usize;
            if at.is_multiple_of(READ_AHEAD) {
                self.residency.approach(&batch.ops[at..]);
            }
            match op {
                Op::Store {
                    holder,
                    anchor,
                    anchor_depth,
                    skip,
                    keys,
                } if source.holders.contains(holder) => {
                    let stored =
                        self.residency
                            .store_beside(*holder, &source.holders, *anchor, *anchor_depth, *skip, keys);
                    match stored {
                        Stored::UnknownAnchor => unknown_anchors.push(position),
                        Stored::Full => full = true,
                        Stored::Done { .. } | Stored::Refused | Stored::UnknownHolder => {}
                    }
                }
                Op::Remove {
                    holder,
                    key,
                    depth,
                    count,
                } if source.holders.contains(holder) => {
                    self.residency.remove(*holder, *key, *depth, *count);
                }
                Op::Clear { holder } if source.holders.contains(holder) => self.residency.clear(*holder),
                // The holder belongs to another source.
                Op::Store { .. } | Op::Remove { .. } | Op::Clear { .. } => {}
                Op::SyncState(said) => sync_state = *said,
            }
        }
        if full {
            sync_state = SyncState::Degraded(DegradedReason::Bounded);
        }
        if sync_state != source.sync_state {
            source.sync_state = sync_state;
            self.registry_changed();
        }
        BatchOutcome::Applied { unknown_anchors }
    }
}

impl crate::Source {
    /// The sync state of the source, taking the lease into account: degraded if the lease expired, else as reported by
    /// the agent.
    #[must_use]
    pub fn effective_sync_state(&self) -> SyncState {
        match self.lease {
            LeaseState::Live => self.sync_state,
            LeaseState::Lapsed(_) => SyncState::Degraded(DegradedReason::LeaseLapsed),
        }
    }
}
