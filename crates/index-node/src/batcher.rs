//! Groups the batches of many agents into log entries, on the leader.
//!
//! Every member flushes its disk once per entry. An entry therefore collects batches for one window, up to a size that
//! suits disks (48-64 KiB). While earlier entries wait for the disk, entries grow to three times that size, so that a
//! backlog needs fewer flushes. Replies are sent in log order, after the entry is committed and applied.

use std::time::{Duration, Instant};

use bytes::Bytes;
use cairn_index::{Batch, BatchOutcome, Command, FeatureLevel, Op, Reply, codec};
use cairn_proto::BatchAnswer;
use cairn_raft_store::{Consensus, Pending, ProposeError};
use cairn_telemetry::TraceContext;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TryRecvError;
use tracing::Instrument;

use crate::metrics::Metrics;

/// Estimated size in bytes at which an entry is complete. Feature level 0 has no log entries above 64 KiB.
const ENTRY_BYTES_TARGET: usize = (64 << 10) - 256;
/// The entry size in bytes while there is a backlog, from feature level 1 on. A batch has at most 184 KiB, so an entry
/// stays below 256 KiB.
const ENTRY_BYTES_MAX: usize = 192 << 10;
/// Maximum number of batches that wait for an entry. Above that, streams stop reading, which slows the agents down.
const WAITING_MAX: usize = 1024;
/// Maximum number of entries that are proposed but not applied: two for each step from the leader's disk to the reply.
const IN_FLIGHT_MAX: usize = 8;
/// Number of in-flight entries that counts as a backlog.
const BACKLOG: usize = 2;
/// Maximum number of trace links of the span of an entry.
const LINKS_MAX: usize = 32;

/// The result of a batch, for the originating stream.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The index applied or rejected the batch, at this log position.
    Processed(BatchAnswer, u64),
    /// The batch may or may not be committed. The stream must end.
    Failed(ProposeError),
}

/// A batch that waits for an entry.
pub(crate) struct Submission {
    pub(crate) batch: Batch,
    pub(crate) trace: Option<TraceContext>,
    /// A reserved place in the reply queue, so that sending the reply never waits.
    pub(crate) reply: mpsc::OwnedPermit<Outcome>,
}

/// Handle to submit batches.
#[derive(Clone)]
pub(crate) struct Batcher {
    sender: mpsc::Sender<Submission>,
}

/// A proposed entry with its batches.
struct Proposed {
    pending: Result<Pending, ProposeError>,
    replies: Vec<(BatchAnswer, mpsc::OwnedPermit<Outcome>)>,
    begun: Instant,
    bytes: usize,
    span: tracing::Span,
}

impl Batcher {
    /// Starts the tasks that group batches and send replies. The tasks end when the last handle is dropped.
    pub(crate) fn start(consensus: Consensus, window: Duration, metrics: Metrics) -> Self {
        let (sender, waiting) = mpsc::channel(WAITING_MAX);
        let (proposed, committing) = mpsc::channel(IN_FLIGHT_MAX);
        tokio::spawn(group_batches(consensus, window, waiting, proposed));
        tokio::spawn(send_replies(committing, metrics));
        Self { sender }
    }

    /// Submits a batch; waits while too many batches wait.
    pub(crate) async fn submit(&self, submission: Submission) -> Result<(), ProposeError> {
        let stopped = |_| ProposeError::Stopped("the node is stopping".to_owned());
        self.sender.send(submission).await.map_err(stopped)
    }
}

/// Upper estimate of the encoded size of a batch in bytes. Integers take 1 to 10 bytes.
pub(crate) fn estimated_size(batch: &Batch) -> usize {
    let ops = batch.ops.iter().map(|op| match op {
        Op::Store { keys, .. } => 32 + 8 * keys.len(),
        Op::Remove { .. } => 26,
        Op::Clear { .. } | Op::SyncState(_) => 8,
    });
    24 + ops.sum::<usize>()
}

async fn group_batches(
    consensus: Consensus,
    window: Duration,
    mut waiting: mpsc::Receiver<Submission>,
    proposed: mpsc::Sender<Proposed>,
) {
    let mut next = None;
    loop {
        let first = match next.take() {
            Some(first) => first,
            None => match waiting.recv().await {
                Some(first) => first,
                None => return,
            },
        };
        // Batches that arrive while this waits go into the same entry.
        let Ok(slot) = proposed.reserve().await else { return };
        let in_flight = IN_FLIGHT_MAX - 1 - proposed.capacity();
        let may_grow = consensus.read(|state| state.registry().feature_level > FeatureLevel::FIRST);
        let limit = if may_grow && in_flight >= BACKLOG {
            ENTRY_BYTES_MAX
        } else {
            ENTRY_BYTES_TARGET
        };
        let group = fill(first, limit, window, &mut waiting, &mut next).await;
        slot.send(propose(&consensus, group).await);
    }
}

/// Collects the batches of one entry, which arrive within `window`, up to `limit` bytes.
async fn fill(
    first: Submission,
    limit: usize,
    window: Duration,
    waiting: &mut mpsc::Receiver<Submission>,
    next: &mut Option<Submission>,
) -> Vec<Submission> {
    let closes = tokio::time::Instant::now() + window;
    let mut bytes = estimated_size(&first.batch);
    let mut group = vec![first];
    while bytes < limit {
        let more = match waiting.try_recv() {
            Ok(more) => more,
            Err(TryRecvError::Disconnected) => break,
            Err(TryRecvError::Empty) => match tokio::time::timeout_at(closes, waiting.recv()).await {
                Ok(Some(more)) => more,
                Ok(None) | Err(_) => break,
            },
        };
        let size = estimated_size(&more.batch);
        if bytes + size > limit {
            *next = Some(more);
            break;
        }
        bytes += size;
        group.push(more);
    }
    group
}

async fn propose(consensus: &Consensus, group: Vec<Submission>) -> Proposed {
    let span = tracing::info_span!(
        "raft.apply",
        batches = group.len(),
        bytes = tracing::field::Empty,
        index = tracing::field::Empty
    );
    let mut replies = Vec::with_capacity(group.len());
    let mut batches = Vec::with_capacity(group.len());
    let mut links = 0;
    for Submission { batch, trace, reply } in group {
        if let (Some(context), true) = (trace, links < LINKS_MAX) {
            cairn_telemetry::propagation::add_link(&span, context);
            links += 1;
        }
        let answer = BatchAnswer {
            source: batch.source,
            incarnation: batch.incarnation,
            seq: batch.seq,
            outcome: BatchOutcome::UnknownSource,
        };
        replies.push((answer, reply));
        batches.push(batch);
    }
    let command = Bytes::from(codec::encode_command(&Command::Batches(batches)));
    let bytes = command.len();
    span.record("bytes", bytes);
    let begun = Instant::now();
    let pending = consensus.propose(command).instrument(span.clone()).await;
    Proposed {
        pending,
        replies,
        begun,
        bytes,
        span,
    }
}

async fn send_replies(mut committing: mpsc::Receiver<Proposed>, metrics: Metrics) {
    while let Some(Proposed {
        pending,
        replies,
        begun,
        bytes,
        span,
    }) = committing.recv().await
    {
        let committed = match pending {
            Ok(pending) => pending.wait().await,
            Err(error) => Err(error),
        };
        let failed = match committed {
            Ok(committed) => match committed.reply {
                Reply::Batches(outcomes) if outcomes.len() == replies.len() => {
                    span.record("index", committed.index);
                    metrics.entries.inc();
                    metrics.entry_bytes.inc_by(bytes as u64);
                    metrics.commit_seconds.observe(begun.elapsed().as_secs_f64());
                    for ((mut answer, slot), outcome) in replies.into_iter().zip(outcomes) {
                        Metrics::count(&metrics.batches, outcome.as_str());
                        answer.outcome = outcome;
                        slot.send(Outcome::Processed(answer, committed.index));
                    }
                    continue;
                }
                Reply::Batches(_) | Reply::Done | Reply::Register(_) | Reply::Unknown => ProposeError::Unknown,
            },
            Err(error) => error,
        };
        for (_, slot) in replies {
            Metrics::count(&metrics.batches, "not_committed");
            slot.send(Outcome::Failed(failed.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_blocks::{BlockKey, Depth};
    use cairn_index::{HolderId, Incarnation, Seq, SourceId};
    use cairn_proto::limits::{BATCH_KEYS_MAX, BATCH_OPS_MAX};

    use super::*;

    #[test]
    fn size_estimate_covers_the_largest_batch() {
        let (max, big) = (u64::MAX, u32::MAX);
        let store = |keys: usize| Op::Store {
            holder: HolderId(big),
            anchor: BlockKey(max),
            anchor_depth: Depth(big),
            skip: big,
            keys: vec![BlockKey(max); keys],
        };
        let remove = Op::Remove {
            holder: HolderId(big),
            key: BlockKey(max),
            depth: Depth(big),
            count: big,
        };
        let mut ops = vec![store(BATCH_KEYS_MAX - 1), store(1)];
        ops.resize(BATCH_OPS_MAX, remove);
        let batch = Batch {
            source: SourceId(big),
            incarnation: Incarnation(max),
            seq: Seq(max),
            ops,
        };
        let estimate = estimated_size(&batch);
        let actual = codec::encode_command(&Command::Batches(vec![batch])).len();
        assert!(actual <= estimate + 16, "{actual} bytes, estimated {estimate}");
        assert!(estimate.max(ENTRY_BYTES_MAX) + 256 < cairn_raft_store::VALUE_BYTES_MAX);
    }
}
