//! openraft's network layer over a [`PeerTransport`].

mod peer_log;

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use openraft::Snapshot;
use openraft::error::{Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;

use self::peer_log::{PeerLog, Span};
use crate::codec::CodecError;
use crate::consensus::Contact;
use crate::types::{LogId, Peer, TypeConfig, Vote};
use crate::wire::{self, Envelope};

/// Size of a snapshot chunk.
const CHUNK_BYTES: usize = 1 << 20;
/// Snapshot chunks that are read from disk ahead of the transport.
const CHUNKS_AHEAD: usize = 2;
/// A request without a reply is sent again after this time. Longer than any disk should take to store the entries.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// A snapshot transfer without progress for this long is given up. There is no limit on the total time.
const STALLED_AFTER: Duration = Duration::from_secs(30);
/// The slowest rate at which a peer may load a received snapshot.
const LOADED_BYTES_PER_S: u64 = 4 << 20;
/// First and longest pause before an unreachable peer is contacted again.
const BACKOFF_FIRST: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(3);

/// Why a message got no reply.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TransportError {
    /// The peer can't be reached.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// The peer rejected the message.
    #[error("rejected: {0}")]
    Rejected(String),
}

/// The pending reply to a peer message.
pub type PeerFuture = Pin<Box<dyn Future<Output = Result<Bytes, TransportError>> + Send>>;
/// The chunks of a snapshot, in order; an error ends the stream.
pub type ChunkReceiver = tokio::sync::mpsc::Receiver<std::io::Result<Bytes>>;

/// Sends encoded messages to other nodes.
pub trait PeerTransport: Send + Sync + 'static {
    /// Sends entries or a heartbeat.
    fn append(&self, peer: &Peer, payload: Bytes, timeout: Duration) -> PeerFuture;
    /// Requests a vote.
    fn vote(&self, peer: &Peer, payload: Bytes, timeout: Duration) -> PeerFuture;
    /// Returns whether the peer would vote for this node.
    fn pre_vote(&self, peer: &Peer, payload: Bytes, timeout: Duration) -> PeerFuture;
    /// Requests that the peer takes over as leader.
    fn take_over(&self, peer: &Peer, payload: Bytes, timeout: Duration) -> PeerFuture;
    /// Sends a snapshot as a stream of chunks.
    fn snapshot(&self, peer: &Peer, chunks: ChunkReceiver) -> PeerFuture;
}

/// Creates the connections to peers.
pub(crate) struct Network {
    pub(crate) transport: Arc<dyn PeerTransport>,
    pub(crate) cluster: u64,
    pub(crate) node: u64,
    pub(crate) contact: Arc<Contact>,
    pub(crate) transfers: Arc<Transfers>,
}

/// Snapshots that are being sent, by receiver.
#[derive(Default)]
pub(crate) struct Transfers(Mutex<BTreeMap<u64, Instant>>);

impl Transfers {
    /// Records that a transfer to a peer progresses.
    fn progress(&self, peer: u64) {
        self.0.lock().insert(peer, Instant::now());
    }

    /// When a transfer to a peer last progressed.
    pub(crate) fn last_progress(&self, peer: u64) -> Option<Instant> {
        self.0.lock().get(&peer).copied()
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, peer: &Peer) -> Connection {
        Connection {
            transport: self.transport.clone(),
            cluster: self.cluster,
            node: self.node,
            target,
            peer: peer.clone(),
            contact: self.contact.clone(),
            transfers: self.transfers.clone(),
            pending: Mutex::default(),
            peer_log: PeerLog::default(),
        }
    }
}

/// An append request whose reply hasn't arrived.
struct PendingAppend {
    reply: PeerFuture,
    span: Span,
    sent: Instant,
}

/// A connection to one peer, for one term of this node as leader.
///
/// openraft drops an append request that takes longer than a heartbeat interval, and sends the entries again. On a slow
/// disk or link, every reply to entries comes that late. openraft also searches for the end of the peer's log with full
/// requests. The connection therefore waits for a dropped request at the next call, and learns from every reply. It sends
/// entries only if the peer lacks them and can append them. Requests without entries find that out, and are quick.
pub(crate) struct Connection {
    transport: Arc<dyn PeerTransport>,
    cluster: u64,
    node: u64,
    target: u64,
    peer: Peer,
    contact: Arc<Contact>,
    transfers: Arc<Transfers>,
    pending: Mutex<Option<PendingAppend>>,
    peer_log: PeerLog,
}

type RpcError = RPCError<u64, Peer, RaftError<u64>>;

fn span_of(request: &AppendEntriesRequest<TypeConfig>) -> Span {
    Span {
        prev: request.prev_log_id,
        last: request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id),
    }
}

/// A request without entries, whose reply says whether the peer has `entry`.
fn query(entry: Option<LogId>, request: &AppendEntriesRequest<TypeConfig>) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote: request.vote,
        prev_log_id: entry,
        leader_commit: request.leader_commit,
        entries: Vec::new(),
    }
}

fn rpc_failed(error: &TransportError) -> RpcError {
    RPCError::Unreachable(Unreachable::new(error))
}

fn not_readable(error: &CodecError) -> RpcError {
    RPCError::Network(NetworkError::new(error))
}

impl Connection {
    fn envelope(&self) -> Envelope {
        Envelope {
            cluster: self.cluster,
            from: self.node,
            to: self.target,
            store: self.peer.store,
            quorum_age_ms: self.contact.quorum_age_ms(),
        }
    }

    /// Sends an append request. If the caller drops the future, the request stays pending.
    async fn send_append(
        &mut self,
        request: &AppendEntriesRequest<TypeConfig>,
        timeout: Duration,
    ) -> Result<AppendEntriesResponse<u64>, RpcError> {
        let payload = wire::put_append(self.envelope().open(), request);
        *self.pending.get_mut() = Some(PendingAppend {
            reply: self.transport.append(&self.peer, payload, timeout),
            span: span_of(request),
            sent: Instant::now(),
        });
        let reply = self.pending_reply().await;
        reply.unwrap_or_else(|| Err(rpc_failed(&TransportError::Unreachable("no reply".to_owned()))))
    }

    /// Waits for the reply to the pending request, if there is one, and learns from it.
    async fn pending_reply(&mut self) -> Option<Result<AppendEntriesResponse<u64>, RpcError>> {
        let pending = self.pending.get_mut();
        let request = pending.as_mut()?;
        let reply = (&mut request.reply).await;
        let span = request.span;
        *pending = None;

        let reply = reply.map_err(|error| rpc_failed(&error));
        let reply = reply.and_then(|bytes| wire::append_reply(bytes).map_err(|error| not_readable(&error)));
        Some(reply.inspect(|reply| self.peer_log.record(span, reply)))
    }

    /// Returns once a transfer of `bytes` makes no progress for too long. After the last chunk, the peer loads the snapshot.
    async fn stall(&self, bytes: u64) -> TransportError {
        let loading = Duration::from_secs(bytes / LOADED_BYTES_PER_S);
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let last = self.transfers.last_progress(self.target);
            if last.is_some_and(|last| last.elapsed() > STALLED_AFTER + loading) {
                return TransportError::Unreachable("the snapshot transfer made no progress".to_owned());
            }
        }
    }
}

impl RaftNetwork<TypeConfig> for Connection {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RpcError> {
        let pending = self.pending.get_mut();
        pending.take_if(|dropped| dropped.sent.elapsed() > REPLY_TIMEOUT);
        // openraft counts any other reply as a sign of life from the moment of this call, so those must be fresh.
        if let Some(Ok(deposed @ AppendEntriesResponse::HigherVote(_))) = self.pending_reply().await {
            return Ok(deposed);
        }

        let timeout = option.hard_ttl();
        if request.entries.is_empty() {
            return self.send_append(&request, timeout).await;
        }

        let span = span_of(&request);
        if !self.peer_log.reaches(span) {
            match self.send_append(&query(span.prev, &request), timeout).await? {
                reply @ (AppendEntriesResponse::Conflict | AppendEntriesResponse::HigherVote(_)) => return Ok(reply),
                AppendEntriesResponse::Success | AppendEntriesResponse::PartialSuccess(_) => {}
            }
        }

        while let entry @ Some(_) = self.peer_log.may_have(&request.entries) {
            match self.send_append(&query(entry, &request), timeout).await? {
                // openraft calls again with the rest.
                AppendEntriesResponse::Success if entry < span.last => {
                    return Ok(AppendEntriesResponse::PartialSuccess(entry));
                }
                reply @ (AppendEntriesResponse::Success | AppendEntriesResponse::HigherVote(_)) => return Ok(reply),
                AppendEntriesResponse::PartialSuccess(_) | AppendEntriesResponse::Conflict => {}
            }
        }
        self.send_append(&request, timeout).await
    }

    async fn vote(&mut self, request: VoteRequest<u64>, option: RPCOption) -> Result<VoteResponse<u64>, RpcError> {
        let payload = wire::put_vote(self.envelope().open(), &request);
        match self.transport.vote(&self.peer, payload, option.hard_ttl()).await {
            Ok(reply) => wire::vote_reply(reply).map_err(|error| not_readable(&error)),
            Err(error) => Err(rpc_failed(&error)),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<TypeConfig>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<TypeConfig, Fatal<u64>>> {
        let unreachable = |error: &TransportError| StreamingError::Unreachable(Unreachable::new(error));
        let path = snapshot.snapshot.path;
        let opened = async {
            let file = tokio::fs::File::open(&path).await?;
            let len = file.metadata().await?.len();
            Ok::<_, std::io::Error>((file, len))
        };
        // A newer snapshot may have replaced the file in the meantime. openraft then retries with the newer file.
        let (mut file, len) = opened
            .await
            .map_err(|error| StreamingError::Network(NetworkError::new(&error)))?;
        let header = wire::put_snapshot_header(self.envelope().open(), &vote, &snapshot.meta, len);
        let (sender, receiver) = tokio::sync::mpsc::channel(CHUNKS_AHEAD);
        let (transfers, target) = (self.transfers.clone(), self.target);
        transfers.progress(target);
        let reading = tokio::spawn(async move {
            if sender.send(Ok(header)).await.is_err() {
                return;
            }
            loop {
                let mut chunk = bytes::BytesMut::with_capacity(CHUNK_BYTES);
                let read = async {
                    while chunk.len() < CHUNK_BYTES && file.read_buf(&mut chunk).await? > 0 {}
                    Ok(chunk.freeze())
                };
                let chunk: std::io::Result<Bytes> = read.await;
                let end = chunk.as_ref().map_or(true, Bytes::is_empty);
                if chunk.as_ref().is_ok_and(Bytes::is_empty) || sender.send(chunk).await.is_err() || end {
                    return;
                }
                transfers.progress(target);
            }
        });
        let sending = self.transport.snapshot(&self.peer, receiver);
        let result = tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = sending => match sent {
                Ok(reply) => {
                    wire::snapshot_reply(reply).map_err(|error| StreamingError::Network(NetworkError::new(&error)))
                }
                Err(error) => Err(unreachable(&error)),
            },
            stalled = self.stall(len) => Err(unreachable(&stalled)),
        };
        reading.abort();
        result
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::successors(Some(BACKOFF_FIRST), |pause| {
            Some((*pause * 2).min(BACKOFF_MAX))
        }))
    }
}
