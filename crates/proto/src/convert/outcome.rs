//! Converts the results of registrations and batches.

use cairn_blocks::ClusterSeed;
use cairn_index::{BatchOutcome, HolderId, Incarnation, RegisterOutcome, Seq, SourceId, WorkerId};

use super::{WireError, count, limits};
use crate::v1;

/// The result of a registration, with the settings that the agent needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RegisterAnswer {
    /// The result.
    pub outcome: RegisterOutcome,
    /// Seed for the block keys of the cluster.
    pub seed: ClusterSeed,
    /// The lease expires after this time without a message from the agent, in milliseconds.
    pub lease_ms: u32,
}

impl From<RegisterAnswer> for v1::RegisterReply {
    fn from(answer: RegisterAnswer) -> Self {
        use v1::register_reply::Outcome;
        Self {
            outcome: Some(match answer.outcome {
                RegisterOutcome::Registered {
                    source,
                    incarnation,
                    worker,
                    holders,
                    seq,
                    resumed,
                } => Outcome::Registered(v1::Registered {
                    source: source.0,
                    incarnation: incarnation.0,
                    worker: worker.0,
                    holders: holders.into_iter().map(|holder| holder.0).collect(),
                    seq: seq.0,
                    resumed,
                    cluster_seed: answer.seed.0,
                    lease_ms: answer.lease_ms,
                }),
                RegisterOutcome::HeldBy { agent } => Outcome::HeldBy(agent),
                RegisterOutcome::Invalid { reason } => Outcome::Invalid(reason),
            }),
        }
    }
}

impl TryFrom<v1::RegisterReply> for RegisterAnswer {
    type Error = WireError;

    /// `seed` and `lease_ms` are 0 if the registration was rejected.
    fn try_from(reply: v1::RegisterReply) -> Result<Self, WireError> {
        use v1::register_reply::Outcome;
        let rejected = |outcome| RegisterAnswer {
            outcome,
            seed: ClusterSeed(0),
            lease_ms: 0,
        };
        match reply.outcome.ok_or(WireError::Missing { field: "outcome" })? {
            Outcome::Registered(message) => {
                count("registered.holders", message.holders.len(), limits::HOLDERS_MAX)?;
                Ok(RegisterAnswer {
                    outcome: RegisterOutcome::Registered {
                        source: SourceId(message.source),
                        incarnation: Incarnation(message.incarnation),
                        worker: WorkerId(message.worker),
                        holders: message.holders.into_iter().map(HolderId).collect(),
                        seq: Seq(message.seq),
                        resumed: message.resumed,
                    },
                    seed: ClusterSeed(message.cluster_seed),
                    lease_ms: message.lease_ms,
                })
            }
            Outcome::HeldBy(agent) => Ok(rejected(RegisterOutcome::HeldBy { agent })),
            Outcome::Invalid(reason) => Ok(rejected(RegisterOutcome::Invalid { reason })),
        }
    }
}

/// The result of a batch, with the batch's identity.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BatchAnswer {
    /// Source of the batch.
    pub source: SourceId,
    /// Incarnation of the source.
    pub incarnation: Incarnation,
    /// Sequence number of the batch.
    pub seq: Seq,
    /// The result.
    pub outcome: BatchOutcome,
}

impl From<BatchAnswer> for v1::BatchAck {
    fn from(answer: BatchAnswer) -> Self {
        use v1::batch_ack::Outcome;
        Self {
            source: answer.source.0,
            incarnation: answer.incarnation.0,
            seq: answer.seq.0,
            outcome: Some(match answer.outcome {
                BatchOutcome::Applied { unknown_anchors } => Outcome::Applied(v1::Applied { unknown_anchors }),
                BatchOutcome::Duplicate => Outcome::Duplicate(true),
                BatchOutcome::OutOfOrder { expected } => Outcome::ExpectedSeq(expected.0),
                BatchOutcome::Fenced { current } => Outcome::FencedBy(current.0),
                BatchOutcome::UnknownSource => Outcome::UnknownSource(true),
            }),
        }
    }
}

impl TryFrom<v1::BatchAck> for BatchAnswer {
    type Error = WireError;

    fn try_from(ack: v1::BatchAck) -> Result<Self, WireError> {
        use v1::batch_ack::Outcome;
        Ok(Self {
            source: SourceId(ack.source),
            incarnation: Incarnation(ack.incarnation),
            seq: Seq(ack.seq),
            outcome: match ack.outcome.ok_or(WireError::Missing { field: "ack.outcome" })? {
                Outcome::Applied(applied) => {
                    let anchors = applied.unknown_anchors;
                    count("ack.unknown_anchors", anchors.len(), limits::BATCH_OPS_MAX)?;
                    BatchOutcome::Applied {
                        unknown_anchors: anchors,
                    }
                }
                Outcome::Duplicate(_) => BatchOutcome::Duplicate,
                Outcome::ExpectedSeq(expected) => BatchOutcome::OutOfOrder {
                    expected: Seq(expected),
                },
                Outcome::FencedBy(current) => BatchOutcome::Fenced {
                    current: Incarnation(current),
                },
                Outcome::UnknownSource(_) => BatchOutcome::UnknownSource,
            },
        })
    }
}
