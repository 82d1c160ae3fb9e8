//! The agent's connection to the index: calls, and one stream for the batches, leases and acknowledgements of all
//! sources.

mod ack_timeout;
mod stream;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_blocks::BlockKey;
use cairn_index::{Batch, BatchOutcome, Incarnation, Seq, SourceId, SourceSpec};
use cairn_ingest::HolderAudit;
use cairn_net::cause_of;
use cairn_proto::{RegisterAnswer, limits, v1};
use dashmap::DashMap;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::clock::Backoff;
use crate::metrics::Metrics;
use crate::nodes::{IndexNode, IndexNodes};

/// Timeout of a call. After a timeout, the next call goes to another node. Elections take less time.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest timeout of a registration. Each attempt gets twice the time of the previous attempt, because a registration
/// needs a commit, and an index with very slow disks can't finish that in [`CALL_TIMEOUT`].
const REGISTER_TIMEOUT_MAX: Duration = Duration::from_secs(24);
/// Maximum number of batches that wait for the stream. Each has at most 256 KiB.
const QUEUE_BATCHES: usize = 256;
/// Maximum number of messages that wait for one source. A source has far fewer batches without an acknowledgement.
const QUEUE_MESSAGES: usize = 4096;

/// A batch to send.
pub struct OutgoingBatch {
    /// Number of the stream for which the source sent the batch. On a later stream the batch is dropped, because the
    /// source sends it again there.
    pub stream: u64,
    /// The block changes to send.
    pub batch: Batch,
    /// `traceparent` of the batch's span; empty if not sampled.
    pub traceparent: String,
}

/// A message of the index to one source.
#[derive(Debug)]
pub enum IndexMessage {
    /// Acknowledgement of a batch.
    Ack {
        /// Incarnation of the source.
        incarnation: Incarnation,
        /// Sequence number of the batch.
        seq: Seq,
        /// What the index did with the batch.
        outcome: BatchOutcome,
    },
    /// How much of a prompt was cached, as a router has read in the engine's response.
    CachedPrefix {
        /// Root key of the prompt's namespace, if sent by the router.
        root: Option<BlockKey>,
        /// The prompt's block keys, from the first block on.
        keys: Vec<BlockKey>,
        /// Number of cached tokens.
        tokens: u32,
    },
    /// The end of a prompt that a router has sent to the engine.
    Prompt(cairn_ingest::PromptEnd),
    /// An engine lacked a block that the index listed in a cache of this source outside of the GPU.
    MissedBlock(BlockKey),
    /// Block counts and digests of the source in the index, for comparison.
    Audit {
        /// Incarnation of the source.
        incarnation: Incarnation,
        /// Sequence number of the last batch that the digests include.
        seq: Seq,
        /// One entry per holder.
        holders: Vec<HolderAudit>,
    },
}

/// State of the stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StreamState {
    /// Number of the current or last stream, counted from 1; 0 before the first stream.
    pub number: u64,
    /// Whether the stream is open.
    pub up: bool,
}

/// A registered source that receives messages and whose lease is renewed.
struct AttachedSource {
    incarnation: Incarnation,
    messages: mpsc::Sender<IndexMessage>,
}

struct Shared {
    nodes: Arc<IndexNodes>,
    metrics: Metrics,
    sources: DashMap<SourceId, AttachedSource>,
    /// Notified of each new entry of `sources`.
    attached: Notify,
    /// Length of a lease in milliseconds, as reported by the index; 0 until the first registration.
    lease_ms: std::sync::atomic::AtomicU32,
}

/// The agent's connection to the index; cheap to clone.
#[derive(Clone)]
pub struct Uplink {
    shared: Arc<Shared>,
    outgoing: mpsc::Sender<OutgoingBatch>,
    state: watch::Receiver<StreamState>,
    _tasks: Arc<[AbortOnDropHandle<()>; 2]>,
}

/// Why a call to the index failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The node returned an error or didn't reply in time.
    #[error("index node {address}: {}", cause_of(status))]
    Node {
        /// Address of the node.
        address: String,
        /// The error.
        status: Box<Status>,
    },
    /// The node's reply is invalid.
    #[error("index node {address} sent an invalid reply: {source}")]
    Reply {
        /// Address of the node.
        address: String,
        /// What is wrong with the reply.
        source: cairn_proto::WireError,
    },
}

impl Uplink {
    /// Starts the tasks for the stream and for audits.
    #[must_use]
    pub fn start(nodes: Arc<IndexNodes>, metrics: Metrics, audit_interval: Duration) -> Self {
        let shared = Arc::new(Shared {
            nodes,
            metrics,
            sources: DashMap::new(),
            attached: Notify::new(),
            lease_ms: std::sync::atomic::AtomicU32::new(0),
        });
        let (outgoing, queue) = mpsc::channel(QUEUE_BATCHES);
        let (state_sender, state) = watch::channel(StreamState::default());
        let tasks = Arc::new([
            AbortOnDropHandle::new(tokio::spawn(stream::run(shared.clone(), queue, state_sender))),
            AbortOnDropHandle::new(tokio::spawn(audit(shared.clone(), audit_interval))),
        ]);
        Self {
            shared,
            outgoing,
            state,
            _tasks: tasks,
        }
    }

    /// The state of the stream, for reading and for waiting for changes.
    #[must_use]
    pub fn state(&self) -> watch::Receiver<StreamState> {
        self.state.clone()
    }

    /// The queue of batches to send.
    #[must_use]
    pub fn outgoing(&self) -> &mpsc::Sender<OutgoingBatch> {
        &self.outgoing
    }

    /// Address of the current index node.
    #[must_use]
    pub fn node(&self) -> String {
        self.shared.nodes.current().address
    }

    /// Timeouts for successive attempts to register a source.
    #[must_use]
    pub fn register_timeouts() -> Backoff {
        Backoff::new(CALL_TIMEOUT, REGISTER_TIMEOUT_MAX)
    }

    /// Registers a source: in the incarnation `resume` if still known to the index, otherwise in a new incarnation.
    ///
    /// # Errors
    /// When the current node fails. The next call goes to another node.
    pub async fn register(
        &self,
        spec: SourceSpec,
        resume: Option<Incarnation>,
        limit: Duration,
    ) -> Result<RegisterAnswer, CallError> {
        let request = v1::RegisterRequest::from((spec, resume));
        let node = self.shared.nodes.current();
        let reply = match timeout(limit, node.ingest().register(request)).await {
            Ok(Ok(reply)) => reply.into_inner(),
            Ok(Err(status)) => return Err(self.call_failed(node, status)),
            Err(_) => return Err(self.call_failed(node, timed_out())),
        };
        let reply = RegisterAnswer::try_from(reply).map_err(|source| CallError::Reply {
            address: node.address,
            source,
        })?;
        if reply.lease_ms > 0 {
            self.shared
                .lease_ms
                .store(reply.lease_ms, std::sync::atomic::Ordering::Relaxed);
        }
        Ok(reply)
    }

    /// Renews the lease of a registered source and receives its messages, until the guard is dropped.
    #[must_use]
    pub fn attach_source(
        &self,
        source: SourceId,
        incarnation: Incarnation,
    ) -> (SourceGuard, mpsc::Receiver<IndexMessage>) {
        let (messages, receiver) = mpsc::channel(QUEUE_MESSAGES);
        self.shared
            .sources
            .insert(source, AttachedSource { incarnation, messages });
        self.shared.attached.notify_one();
        (
            SourceGuard {
                shared: self.shared.clone(),
                source,
                incarnation,
            },
            receiver,
        )
    }

    /// Removes a source and its blocks from the index.
    ///
    /// # Errors
    /// When the current node fails. The next call goes to another node.
    pub async fn remove(&self, source: SourceId, incarnation: Incarnation) -> Result<(), CallError> {
        let node = self.shared.nodes.current();
        let request = v1::RemoveRequest {
            source: source.0,
            incarnation: incarnation.0,
            ..v1::RemoveRequest::default()
        };
        self.send_remove(node, request).await
    }

    /// Removes all sources of this agent from the index, except the sources of engines at the URLs in `served` and
    /// `leaving`.
    ///
    /// # Errors
    /// When the current node fails. The next call goes to another node.
    pub async fn remove_unserved(
        &self,
        agent: &str,
        served: Vec<String>,
        leaving: Vec<String>,
    ) -> Result<(), CallError> {
        let node = self.shared.nodes.current();
        let request = v1::RemoveRequest {
            agent: agent.to_owned(),
            keep_engines: served,
            keep_leaving: leaving,
            ..v1::RemoveRequest::default()
        };
        self.send_remove(node, request).await
    }

    async fn send_remove(&self, node: IndexNode, request: v1::RemoveRequest) -> Result<(), CallError> {
        match timeout(CALL_TIMEOUT, node.ingest().remove(request)).await {
            Ok(Ok(_)) => Ok(()),
            // The source is removed already.
            Ok(Err(status)) if status.code() == tonic::Code::NotFound => Ok(()),
            Ok(Err(status)) => Err(self.call_failed(node, status)),
            Err(_) => Err(self.call_failed(node, timed_out())),
        }
    }

    fn call_failed(&self, node: IndexNode, status: Status) -> CallError {
        self.shared.nodes.failed(&node, &status);
        CallError::Node {
            address: node.address,
            status: Box::new(status),
        }
    }
}

fn timed_out() -> Status {
    Status::deadline_exceeded("no reply in time")
}

/// Keeps a source attached to the stream. Dropping the guard detaches the source.
pub struct SourceGuard {
    shared: Arc<Shared>,
    source: SourceId,
    incarnation: Incarnation,
}

impl Drop for SourceGuard {
    fn drop(&mut self) {
        self.shared
            .sources
            .remove_if(&self.source, |_, attached| attached.incarnation == self.incarnation);
    }
}

impl Shared {
    /// The leases of all attached sources.
    fn leases(&self) -> Vec<v1::Lease> {
        self.sources
            .iter()
            .map(|s| v1::Lease {
                source: s.key().0,
                incarnation: s.value().incarnation.0,
            })
            .collect()
    }

    /// Passes a message to its source. Returns `false` if the source's queue is full.
    fn deliver(&self, source: SourceId, incarnation: Incarnation, message: IndexMessage) -> bool {
        let Some(attached) = self.sources.get(&source).filter(|s| s.incarnation == incarnation) else {
            self.metrics.unmatched_replies.inc();
            return true;
        };
        !matches!(
            attached.messages.try_send(message),
            Err(mpsc::error::TrySendError::Full(_))
        )
    }
}

/// Reads the block counts and digests of all sources from the index, once per interval.
async fn audit(shared: Arc<Shared>, interval: Duration) {
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let leases = shared.leases();
        for part in leases.chunks(limits::AUDIT_SOURCES_MAX) {
            let node = shared.nodes.current();
            let request = v1::AuditRequest { sources: part.to_vec() };
            // The stream detects a failed node, too, and then switches to another node.
            let Ok(Ok(reply)) = timeout(CALL_TIMEOUT, node.ingest().audit(request)).await else {
                continue;
            };
            for audit in reply.into_inner().sources {
                deliver_audit(&shared, audit);
            }
        }
    }
}

fn deliver_audit(shared: &Shared, audit: v1::SourceAudit) {
    if !audit.found || audit.holders.len() > limits::HOLDERS_MAX {
        return;
    }
    // The map removes duplicates, in case a node lists a holder twice.
    let holders: BTreeMap<u32, HolderAudit> = audit
        .holders
        .into_iter()
        .map(|h| {
            let holder = cairn_index::HolderId(h.holder);
            (
                h.holder,
                HolderAudit {
                    holder,
                    blocks: h.blocks,
                    digest: h.digest,
                },
            )
        })
        .collect();
    let incarnation = Incarnation(audit.incarnation);
    let message = IndexMessage::Audit {
        incarnation,
        seq: Seq(audit.seq),
        holders: holders.into_values().collect(),
    };
    shared.deliver(SourceId(audit.source), incarnation, message);
}
