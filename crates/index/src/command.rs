//! Commands of the replicated log, and replies.

use cairn_blocks::ClusterSeed;

use crate::{Batch, Change, Effect, FeatureLevel, HolderId, Incarnation, Sealed, Seq, SourceId, SourceSpec, WorkerId};

/// A command in the replicated log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// Sets the name and the seed of the cluster. Only the first such command has an effect.
    InitCluster {
        /// Name of the cluster.
        cluster: String,
        /// Seed of the cluster's block keys.
        seed: ClusterSeed,
    },
    /// Registers a source, with a new incarnation or to resume the current incarnation.
    RegisterSource {
        /// Description of the source.
        spec: SourceSpec,
        /// The incarnation to resume, if a restarted agent still has its mirror.
        resume: Option<Incarnation>,
    },
    /// Block changes of any number of sources, which the leader groups into one command.
    Batches(Vec<Batch>),
    /// Marks the lease of a source as expired, because the agent sent no heartbeat for the duration of the lease.
    LapseLease {
        /// The source.
        source: SourceId,
        /// The source's incarnation.
        incarnation: Incarnation,
    },
    /// Restores an expired lease, because the agent sends heartbeats again.
    RestoreLease {
        /// The source.
        source: SourceId,
        /// The source's incarnation.
        incarnation: Incarnation,
    },
    /// Removes a source with its worker, holders and blocks.
    RemoveSource {
        /// The source.
        source: SourceId,
        /// The source's incarnation.
        incarnation: Incarnation,
    },
    /// Starts or ends draining of a worker. A draining worker gets no new requests.
    SetDraining {
        /// The worker.
        worker: WorkerId,
        /// Whether the worker drains.
        draining: bool,
    },
    /// Sets the default policy of a pool.
    SetPolicy {
        /// Name of the pool.
        pool: String,
        /// Name of the policy. Empty: Cairn's default policy.
        policy: String,
    },
    /// Permits the formats of a feature level. A level below the current level has no effect.
    SetFeatureLevel {
        /// The level, which all members and feed subscribers support.
        level: FeatureLevel,
    },
    /// Makes an operator's change, and lists it in the history. From [`FeatureLevel::OPERATIONS`] on.
    Operate {
        /// The entry of the history.
        change: Change,
        /// What changes.
        effect: Effect,
    },
    /// Adds a part of the next version of the configuration, for [`Effect::Configure`]. From [`FeatureLevel::OPERATIONS`] on.
    Stage {
        /// The number of bytes before this part.
        offset: u64,
        /// The bytes.
        part: Sealed,
    },
    /// Lists an event. From [`FeatureLevel::KEYS`] on.
    ListEvent(crate::Event),
}

/// Result of applying a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The command succeeded and has no other result.
    Done,
    /// Result of [`Command::RegisterSource`].
    Register(RegisterOutcome),
    /// Results of [`Command::Batches`], one per batch in the same order.
    Batches(Vec<BatchOutcome>),
    /// The source, worker or pool doesn't exist, or the incarnation or version is outdated.
    Unknown,
}

/// Result of a registration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RegisterOutcome {
    /// The source is registered and can send batches.
    Registered {
        /// Id of the source.
        source: SourceId,
        /// The source's incarnation, which is the requested incarnation if `resumed`.
        incarnation: Incarnation,
        /// Id of the source's worker.
        worker: WorkerId,
        /// Ids of the source's holders, in the order of the registration.
        holders: Vec<HolderId>,
        /// The last batch applied in this incarnation.
        seq: Seq,
        /// Whether the requested incarnation was resumed, with its blocks.
        resumed: bool,
    },
    /// Another agent owns the source or its worker, and has a valid lease.
    HeldBy {
        /// Id of that agent.
        agent: String,
    },
    /// The registration is invalid or conflicts with the pool.
    Invalid {
        /// The problem and the remedy.
        reason: String,
    },
}

/// Result of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BatchOutcome {
    /// The batch was applied. Stores with an unknown anchor had no effect.
    Applied {
        /// Indexes in `ops` of the stores with an unknown anchor. Send their chains again from the root.
        unknown_anchors: Vec<u32>,
    },
    /// The batch was applied earlier, and had no effect this time.
    Duplicate,
    /// Earlier batches are missing. The batch had no effect.
    OutOfOrder {
        /// The sequence number to continue with.
        expected: Seq,
    },
    /// The source has a newer incarnation. This sender must stop.
    Fenced {
        /// The current incarnation.
        current: Incarnation,
    },
    /// The source doesn't exist.
    UnknownSource,
}

impl BatchOutcome {
    /// The name in metrics and traces.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Applied { .. } => "applied",
            Self::Duplicate => "duplicate",
            Self::OutOfOrder { .. } => "out_of_order",
            Self::Fenced { .. } => "fenced",
            Self::UnknownSource => "unknown_source",
        }
    }
}
