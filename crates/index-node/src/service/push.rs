//! Serves push streams on the leader: receives batches and sends acknowledgements.

use std::collections::BTreeSet;
use std::sync::Arc;

use cairn_index::{Batch, BatchOutcome, Incarnation, Seq, SourceId, WorkerId};
use cairn_proto::{BatchAnswer, check_push, v1};
use cairn_telemetry::TraceContext;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::forward::leadership_changed;
use super::{Replies, Service};
use crate::batcher::{Outcome, Submission};
use crate::metrics::Metrics;
use crate::node::Node;

/// Maximum number of batches of one stream that are in progress or whose acknowledgement isn't sent.
const BATCHES_IN_PROGRESS_MAX: usize = 512;
/// Maximum number of messages that wait for the agent.
const REPLIES_QUEUED_MAX: usize = 16;
/// Maximum number of acknowledgements in one message.
const ACKS_PER_REPLY: usize = 256;
/// A reply ends after this many reports of routers, or once they have this many keys.
const REPORTS_PER_REPLY: usize = 256;
const KEYS_PER_REPLY: usize = 32 << 10;

/// The sources whose leases a stream renews. The stream's agent gets the reports of reused blocks.
type OwnedSources = Arc<Mutex<BTreeSet<SourceId>>>;

impl Service {
    /// Serves a push stream on this node. Ends the stream with UNAVAILABLE when this node loses leadership or contact
    /// to a majority.
    pub(super) fn push_local(&self, requests: Streaming<v1::PushRequest>) -> Replies<v1::PushReply> {
        let (replies, stream) = mpsc::channel(REPLIES_QUEUED_MAX);
        let (outcomes, processed) = mpsc::channel(BATCHES_IN_PROGRESS_MAX);
        let node = self.node.clone();
        let ended = leadership_changed(
            node.leadership.clone(),
            node.current_leadership(),
            node.stopping.clone(),
        );
        let owned = OwnedSources::default();
        let reading = read(node.clone(), requests, outcomes, Arc::clone(&owned));
        tokio::spawn(async move {
            let writing = write(node, processed, replies.clone(), owned);
            tokio::pin!(reading, writing);
            let status = tokio::select! {
                status = ended => Some(status),
                // The agent has sent everything; the last acknowledgements follow.
                status = &mut reading => match status {
                    Ok(()) => {
                        writing.await;
                        None
                    }
                    Err(status) => Some(status),
                },
                () = &mut writing => None,
            };
            if let Some(status) = status {
                let _ = replies.send(Err(status)).await;
            }
        });
        Box::pin(ReceiverStream::new(stream))
    }
}

async fn read(
    node: Arc<Node>,
    mut requests: Streaming<v1::PushRequest>,
    outcomes: mpsc::Sender<Outcome>,
    owned: OwnedSources,
) -> Result<(), Status> {
    while let Some(message) = requests.message().await? {
        if let Err(error) = check_push(&message) {
            Metrics::count(&node.metrics.rejected, "push_invalid");
            return Err(error.into());
        }
        if !message.renew.is_empty() {
            *owned.lock() = message.renew.iter().map(|lease| SourceId(lease.source)).collect();
        }
        let applied = node.feed.applied();
        for answer in renew_leases(&node, &message.renew) {
            if outcomes.send(Outcome::Processed(answer, applied)).await.is_err() {
                return Ok(());
            }
        }
        for mut message in message.batches {
            let trace = TraceContext::parse(&std::mem::take(&mut message.traceparent)).filter(|trace| trace.sampled);
            let batch = Batch::try_from(message).inspect_err(|_| {
                Metrics::count(&node.metrics.rejected, "batch_invalid");
            })?;
            let Ok(reply) = outcomes.clone().reserve_owned().await else {
                return Ok(());
            };
            let submission = Submission { batch, trace, reply };
            node.batcher
                .submit(submission)
                .await
                .map_err(|error| node.not_committed(&error))?;
        }
    }
    Ok(())
}

/// A batch renews the source's lease, unless the incarnation is outdated.
fn renew_by_batch(node: &Node, answer: &BatchAnswer) {
    match &answer.outcome {
        BatchOutcome::Applied { .. } | BatchOutcome::Duplicate | BatchOutcome::OutOfOrder { .. } => {
            node.leases.renew(answer.source, answer.incarnation);
        }
        BatchOutcome::Fenced { .. } | BatchOutcome::UnknownSource => {}
    }
}

/// Renews leases. Returns an answer for each lease with an unknown source or an outdated incarnation, so that the agent
/// stops.
fn renew_leases(node: &Node, leases: &[v1::Lease]) -> Vec<BatchAnswer> {
    if leases.is_empty() {
        return Vec::new();
    }
    let current: Vec<Option<Incarnation>> = node.consensus.read(|state| {
        let sources = &state.registry().sources;
        leases
            .iter()
            .map(|lease| sources.get(&SourceId(lease.source)).map(|source| source.incarnation))
            .collect()
    });
    let mut rejected = Vec::new();
    for (lease, current) in leases.iter().zip(current) {
        let (source, incarnation) = (SourceId(lease.source), Incarnation(lease.incarnation));
        let outcome = match current {
            Some(current) if current == incarnation => {
                node.leases.renew(source, incarnation);
                continue;
            }
            Some(current) => BatchOutcome::Fenced { current },
            None => BatchOutcome::UnknownSource,
        };
        rejected.push(BatchAnswer {
            source,
            incarnation,
            seq: Seq(0),
            outcome,
        });
    }
    rejected
}

/// Adds source and incarnation to a report of reused blocks; `None` if another stream owns the source.
fn for_this_agent(node: &Node, owned: &OwnedSources, report: &v1::Reused) -> Option<v1::Reused> {
    let (source, incarnation) = node.consensus.read(|state| {
        let registry = state.registry();
        let source = registry.workers.get(&WorkerId(report.worker))?.source;
        Some((source, registry.sources.get(&source)?.incarnation))
    })?;
    owned.lock().contains(&source).then(|| v1::Reused {
        source: source.0,
        incarnation: incarnation.0,
        ..report.clone()
    })
}

/// The next reports for this agent. Routers send one for each prompt of a directory, which would overflow the queue as single replies.
fn reports_of_reply(
    node: &Node,
    owned: &OwnedSources,
    arrived: impl Iterator<Item = Arc<v1::Reused>>,
) -> Vec<v1::Reused> {
    let mut reports = Vec::new();
    let mut keys = 0;
    for report in arrived
        .take(REPORTS_PER_REPLY)
        .filter_map(|report| for_this_agent(node, owned, &report))
    {
        keys += report.keys.len() + report.end.as_ref().map_or(0, |end| end.keys.len());
        reports.push(report);
        if keys >= KEYS_PER_REPLY {
            break;
        }
    }
    reports
}

async fn write(
    node: Arc<Node>,
    mut processed: mpsc::Receiver<Outcome>,
    replies: mpsc::Sender<Result<v1::PushReply, Status>>,
    owned: OwnedSources,
) {
    let mut group = Vec::with_capacity(ACKS_PER_REPLY);
    let mut reports = node.loads.subscribe_reused();
    loop {
        tokio::select! {
            count = processed.recv_many(&mut group, ACKS_PER_REPLY) => if count == 0 { return },
            report = reports.recv() => {
                // Without a report, a block stays unverified until the engine has replaced the whole cache.
                let arrived = report.into_iter().chain(std::iter::from_fn(|| reports.try_recv().ok()));
                let reused = reports_of_reply(&node, &owned, arrived);
                if !reused.is_empty() {
                    let reply = v1::PushReply { reused, ..v1::PushReply::default() };
                    // Doesn't wait: acknowledgements are more important for a slow agent.
                    if replies.try_send(Ok(reply)).is_err() {
                        Metrics::count(&node.metrics.load_frames, "reused_full");
                    }
                }
                continue;
            }
        }
        let mut reply = v1::PushReply::default();
        let mut failed = None;
        for outcome in group.drain(..) {
            match outcome {
                Outcome::Processed(answer, index) => {
                    renew_by_batch(&node, &answer);
                    reply.applied_index = reply.applied_index.max(index);
                    reply.acks.push(answer.into());
                }
                Outcome::Failed(error) => {
                    failed = Some(node.not_committed(&error));
                    break;
                }
            }
        }
        if !reply.acks.is_empty() && replies.send(Ok(reply)).await.is_err() {
            return;
        }
        if let Some(status) = failed {
            let _ = replies.send(Err(status)).await;
            return;
        }
    }
}
