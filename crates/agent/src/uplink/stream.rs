//! Keeps a push stream to an index node open. The stream carries batches and lease renewals to the node, and
//! acknowledgements back.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_blocks::BlockKey;
use cairn_index::{Incarnation, SourceId};
use cairn_net::cause_of;
use cairn_proto::{BatchAnswer, check_reused, limits, v1};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::ack_timeout::AckTimeout;
use super::{CALL_TIMEOUT, IndexMessage, OutgoingBatch, Shared, StreamState, timed_out};
use crate::clock::Backoff;
use crate::nodes::IndexNode;

/// Maximum number of messages that wait for the transport. The queue is small, so that backpressure reaches the
/// sources.
const QUEUE_PUSHES: usize = 8;
/// Maximum number of batches per message. Such a message has some hundred KiB at most, and so doesn't delay lease
/// renewals.
const BATCHES_PER_PUSH: usize = 32;
/// Length of a lease until the index reports the real length.
const LEASE_DEFAULT: Duration = Duration::from_secs(3);
/// Number of renewals per lease. A lease stays valid if two in succession are lost.
const RENEWALS_PER_LEASE: u32 = 4;
/// A node passes on routers' reports only for the sources of the last renewal. So new sources are renewed after this time, all at once.
const FIRST_RENEWAL_AFTER: Duration = Duration::from_millis(50);
/// Delays between attempts to open a stream.
const RECONNECT_FIRST: Duration = Duration::from_millis(50);
const RECONNECT_LAST: Duration = Duration::from_secs(2);
/// Time without a stream after which an operator should know. An election takes less.
const OUTAGE: Duration = Duration::from_secs(5);

/// Opens and uses a stream until a failure, and starts again with the next node.
pub(super) async fn run(
    shared: Arc<Shared>,
    mut queue: mpsc::Receiver<OutgoingBatch>,
    state: watch::Sender<StreamState>,
) {
    let mut backoff = Backoff::new(RECONNECT_FIRST, RECONNECT_LAST);
    let mut acks = AckTimeout::new();
    // Why a node rejected the agent last. Each reason is logged once, since only an operator can fix the cause.
    let mut rejection = String::new();
    // Since when there is no stream; `None` once that is logged.
    let mut lost = Some(Instant::now());
    loop {
        let node = shared.nodes.current();
        let (pushes, messages) = mpsc::channel(QUEUE_PUSHES);
        // The first message makes the node respond to the call. That message also renews leases that may be about to
        // expire because there was no stream.
        let _ = pushes.try_send(v1::PushRequest {
            batches: Vec::new(),
            renew: renewals(&shared),
        });
        let opening = timeout(CALL_TIMEOUT, async {
            node.ingest().push(ReceiverStream::new(messages)).await
        })
        .await;
        let status = match opening {
            Ok(Ok(replies)) => {
                backoff.reset();
                rejection.clear();
                shared.metrics.index_connected.set(1);
                tracing::info!(node = %node.address, "connected to the index");
                state.send_modify(|state| {
                    *state = StreamState {
                        number: state.number + 1,
                        up: true,
                    }
                });
                let number = state.borrow().number;
                acks.reset();
                let status = serve(
                    &shared,
                    &mut queue,
                    (&node, number),
                    &pushes,
                    replies.into_inner(),
                    &mut acks,
                )
                .await;
                state.send_modify(|state| state.up = false);
                lost = Some(Instant::now());
                shared.metrics.index_connected.set(0);
                shared.metrics.index_losses.inc();
                status
            }
            Ok(Err(status)) => status,
            Err(_) => timed_out(),
        };
        tracing::debug!(
            node = %node.address, code = ?status.code(), message = status.message(), "stream to the index node failed"
        );
        if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) && rejection != status.message() {
            status.message().clone_into(&mut rejection);
            tracing::warn!(node = %node.address, reason = rejection, "an index node rejects this agent");
        } else if rejection.is_empty() && lost.is_some_and(|since| since.elapsed() >= OUTAGE) {
            lost = None;
            tracing::warn!(
                node = %node.address,
                reason = cause_of(&status),
                "no index node accepts this agent's reports; trying them again in turn. Compare `index` with their `listen`"
            );
        }
        shared.nodes.failed(&node, &status);
        tokio::time::sleep(backoff.delay()).await;
    }
}

/// Uses a stream until it fails, and returns the reason.
async fn serve(
    shared: &Shared,
    queue: &mut mpsc::Receiver<OutgoingBatch>,
    (node, number): (&IndexNode, u64),
    pushes: &mpsc::Sender<v1::PushRequest>,
    mut replies: Streaming<v1::PushReply>,
    acks: &mut AckTimeout,
) -> Status {
    let mut waiting: VecDeque<v1::Batch> = VecDeque::with_capacity(BATCHES_PER_PUSH);
    let mut lease = lease(shared);
    let mut renew = renewal_ticks(lease);
    let mut renews_early = false;
    loop {
        let ack_deadline = acks.deadline(lease);
        tokio::select! {
            reply = replies.message() => match reply {
                Ok(Some(reply)) => {
                    // Rejected lease renewals have the sequence number 0 and belong to no batch.
                    acks.acked(Instant::now(), reply.acks.iter().filter(|ack| ack.seq != 0).count());
                    if let Err(status) = deliver_reply(shared, reply) { return status }
                }
                Ok(None) => return Status::unavailable("the node closed the stream"),
                Err(status) => return status,
            },
            permit = pushes.reserve(), if !waiting.is_empty() => match permit {
                Ok(permit) => {
                    acks.sent(Instant::now(), waiting.len());
                    permit.send(v1::PushRequest { batches: waiting.drain(..).collect(), renew: Vec::new() });
                }
                Err(_) => return Status::unavailable("the stream was closed"),
            },
            outgoing = queue.recv(), if waiting.len() < BATCHES_PER_PUSH => {
                let Some(outgoing) = outgoing else { return Status::cancelled("the agent is stopping") };
                add_batch(&mut waiting, number, outgoing);
                while waiting.len() < BATCHES_PER_PUSH {
                    let Ok(outgoing) = queue.try_recv() else { break };
                    add_batch(&mut waiting, number, outgoing);
                }
            },
            () = sleep_until(ack_deadline.unwrap_or_else(Instant::now)), if ack_deadline.is_some() => {
                tracing::warn!(node = %node.address, "no acknowledgement from the index node; reconnecting");
                acks.expired(lease);
                return Status::deadline_exceeded("no acknowledgement in time");
            }
            () = shared.attached.notified(), if !renews_early => {
                renews_early = true;
                renew.reset_after(FIRST_RENEWAL_AFTER);
            },
            _ = renew.tick() => {
                renews_early = false;
                // If the queue is full, this renewal is skipped. The next renewal is still in time.
                let _ = pushes.try_send(v1::PushRequest { batches: Vec::new(), renew: renewals(shared) });
                let current = self::lease(shared);
                if current != lease {
                    lease = current;
                    renew = renewal_ticks(lease);
                }
            },
        }
    }
}

/// Ticks [`RENEWALS_PER_LEASE`] times per lease, the first time after one interval.
fn renewal_ticks(lease: Duration) -> tokio::time::Interval {
    let interval = lease / RENEWALS_PER_LEASE;
    let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + interval, interval);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    ticks
}

/// Adds a batch to the next message, unless meant for an earlier stream.
fn add_batch(waiting: &mut VecDeque<v1::Batch>, number: u64, outgoing: OutgoingBatch) {
    if outgoing.stream == number {
        let mut batch = v1::Batch::from(outgoing.batch);
        batch.traceparent = outgoing.traceparent;
        waiting.push_back(batch);
    }
}

/// Passes acknowledgements and cached prefixes to their sources.
fn deliver_reply(shared: &Shared, reply: v1::PushReply) -> Result<(), Status> {
    for ack in reply.acks {
        let ack = match BatchAnswer::try_from(ack) {
            Ok(ack) => ack,
            Err(error) => {
                shared.metrics.unmatched_replies.inc();
                tracing::debug!(%error, "ignoring an invalid acknowledgement");
                continue;
            }
        };
        let BatchAnswer {
            source,
            incarnation,
            seq,
            outcome,
        } = ack;
        let message = IndexMessage::Ack {
            incarnation,
            seq,
            outcome,
        };
        if !shared.deliver(source, incarnation, message) {
            // Without this acknowledgement the source would wait forever. On a new stream the source sends the batches
            // again.
            return Err(Status::resource_exhausted(
                "a source processes its acknowledgements too slowly",
            ));
        }
    }
    for reused in reply.reused {
        if check_reused(&reused).is_err() {
            shared.metrics.unmatched_replies.inc();
            continue;
        }
        let message = match (reused.missed, reused.end) {
            (0, Some(end)) => IndexMessage::Prompt(cairn_ingest::PromptEnd {
                root: BlockKey(reused.root),
                skipped: end.skipped,
                keys: end.keys.into_iter().map(BlockKey).collect(),
                hit: end.predicted.map(|predicted| (predicted, reused.tokens)),
            }),
            (0, None) => IndexMessage::CachedPrefix {
                root: (reused.root != 0).then_some(BlockKey(reused.root)),
                keys: reused.keys.into_iter().map(BlockKey).collect(),
                tokens: reused.tokens,
            },
            (key, _) => IndexMessage::MissedBlock(BlockKey(key)),
        };
        // A busy source may miss this message. Unverified blocks are dropped later in any case.
        shared.deliver(SourceId(reused.source), Incarnation(reused.incarnation), message);
    }
    Ok(())
}

fn renewals(shared: &Shared) -> Vec<v1::Lease> {
    let mut leases = shared.leases();
    leases.truncate(limits::PUSH_RENEWALS_MAX);
    leases
}

fn lease(shared: &Shared) -> Duration {
    match shared.lease_ms.load(Ordering::Relaxed) {
        0 => LEASE_DEFAULT,
        ms => Duration::from_millis(u64::from(ms).max(100)),
    }
}
