//! gRPC channels to other nodes, and the transport of Raft messages.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_net::cause_of;
use cairn_net::security::{AuthChannel, Credentials, SecurityError};
use cairn_proto::limits::MESSAGE_BYTES_MAX;
use cairn_proto::v1;
use cairn_raft_store::{ChunkReceiver, Peer, PeerFuture, PeerTransport, TransportError};
use dashmap::DashMap;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status};

/// Largest Raft message that is decoded, in bytes. Append messages have about 2 MiB, and one entry has at most 256 KiB.
pub(crate) const RAFT_BYTES_MAX: usize = 16 << 20;
/// Time limit of a probe.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(700);
/// Metadata key that marks a call forwarded by another node, to prevent further forwarding.
pub(crate) const FORWARDED: &str = "cairn-forwarded";
/// Maximum number of cached channels. Addresses come from the membership and from operators.
const CHANNELS_MAX: usize = 256;

/// Channels by address. A channel connects at the first call, and again after an error.
#[derive(Clone)]
pub(crate) struct Peers {
    credentials: Arc<Credentials>,
    channels: Arc<DashMap<String, AuthChannel>>,
    /// Newer addresses of members than in the membership, by data directory.
    moved: Arc<DashMap<u64, String>>,
}

impl Peers {
    pub(crate) fn new(credentials: Arc<Credentials>) -> Self {
        Self {
            credentials,
            channels: Arc::default(),
            moved: Arc::default(),
        }
    }

    /// Returns the channel to an address, created if needed.
    pub(crate) fn channel(&self, address: &str) -> Result<AuthChannel, SecurityError> {
        if let Some(channel) = self.channels.get(address) {
            return Ok(channel.clone());
        }
        let channel = self.credentials.client_channel(address)?;
        if self.channels.len() >= CHANNELS_MAX {
            self.channels.clear();
        }
        self.channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    pub(crate) fn raft(&self, address: &str) -> Result<v1::raft_client::RaftClient<AuthChannel>, SecurityError> {
        let client = v1::raft_client::RaftClient::new(self.channel(address)?);
        Ok(client
            .max_decoding_message_size(RAFT_BYTES_MAX)
            .max_encoding_message_size(RAFT_BYTES_MAX))
    }

    pub(crate) fn ingest(&self, address: &str) -> Result<v1::ingest_client::IngestClient<AuthChannel>, Status> {
        let client =
            v1::ingest_client::IngestClient::new(self.channel(address).map_err(|error| invalid_channel(&error))?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    pub(crate) fn admin(&self, address: &str) -> Result<v1::admin_client::AdminClient<AuthChannel>, Status> {
        let client =
            v1::admin_client::AdminClient::new(self.channel(address).map_err(|error| invalid_channel(&error))?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    pub(crate) fn configure(
        &self,
        address: &str,
    ) -> Result<v1::configure_client::ConfigureClient<AuthChannel>, Status> {
        let channel = self.channel(address).map_err(|error| invalid_channel(&error))?;
        Ok(v1::configure_client::ConfigureClient::new(channel))
    }

    pub(crate) fn load_sync(&self, address: &str) -> Result<v1::soft_client::SoftClient<AuthChannel>, Status> {
        Ok(v1::soft_client::SoftClient::new(
            self.channel(address).map_err(|error| invalid_channel(&error))?,
        ))
    }

    /// The latest known address of a member.
    pub(crate) fn address_of(&self, peer: &Peer) -> String {
        let moved = self.moved.get(&peer.store).map(|address| address.clone());
        moved.unwrap_or_else(|| peer.address.clone())
    }

    /// Remembers the address at which the member with this data directory was reached, or that the member announced.
    pub(crate) fn learn(&self, store: u64, address: &str) {
        self.moved.insert(store, address.to_owned());
    }

    /// Queries the identity and the state of a node.
    pub(crate) async fn probe(&self, address: &str, cluster: &str) -> Result<v1::ProbeReply, Status> {
        self.probe_as(address, cluster, None).await
    }

    /// Like [`Peers::probe`], and also sends this node's current address.
    pub(crate) async fn announce(
        &self,
        address: &str,
        cluster: &str,
        sender: v1::MemberStore,
    ) -> Result<v1::ProbeReply, Status> {
        self.probe_as(address, cluster, Some(sender)).await
    }

    async fn probe_as(
        &self,
        address: &str,
        cluster: &str,
        sender: Option<v1::MemberStore>,
    ) -> Result<v1::ProbeReply, Status> {
        let mut client = self.raft(address).map_err(|error| invalid_channel(&error))?;
        let request = v1::ProbeRequest {
            cluster: cluster.to_owned(),
            sender,
        };
        match tokio::time::timeout(PROBE_TIMEOUT, client.probe(request)).await {
            Ok(reply) => reply.map(tonic::Response::into_inner),
            Err(_) => Err(Status::deadline_exceeded(format!("no reply within {PROBE_TIMEOUT:?}"))),
        }
    }
}

fn invalid_channel(error: &SecurityError) -> Status {
    Status::failed_precondition(error.to_string())
}

/// A request that is marked as forwarded.
pub(crate) fn forwarded<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert(FORWARDED, tonic::metadata::AsciiMetadataValue::from_static("1"));
    request
}

/// Like [`forwarded`], for an operator's call. It keeps its author.
pub(crate) fn forwarded_change<T>(request: Request<T>) -> Request<T> {
    let author = cairn_proto::author_of(&request);
    cairn_proto::with_author(forwarded(request.into_inner()), &author)
}

/// The status for the caller of a forwarded call that has failed.
///
/// A broken connection has codes such as UNKNOWN. Passed on, they would look like the leader's rejection, and the caller
/// wouldn't retry. Only such a status has a source.
pub(crate) fn forwarding_failed(status: Status) -> Status {
    if std::error::Error::source(&status).is_none() {
        return status;
    }
    Status::unavailable(format!("the connection to the leader failed: {}", cause_of(&status)))
}

fn failed(status: &Status) -> TransportError {
    let text = status.message().to_owned();
    match status.code() {
        Code::Unauthenticated | Code::PermissionDenied | Code::FailedPrecondition | Code::InvalidArgument => {
            TransportError::Rejected(text)
        }
        _ => TransportError::Unreachable(text),
    }
}

fn no_channel(error: &SecurityError) -> TransportError {
    TransportError::Rejected(error.to_string())
}

/// The calls with one message in each direction.
enum Call {
    Append,
    Vote,
    PreVote,
    TakeOver,
}

impl Peers {
    fn call(&self, peer: &Peer, call: Call, payload: Bytes) -> PeerFuture {
        let client = self.raft(&self.address_of(peer));
        Box::pin(async move {
            let mut client = client.map_err(|error| no_channel(&error))?;
            let message = v1::RaftMessage { payload };
            let reply = match call {
                Call::Append => client.append(message).await,
                Call::Vote => client.vote(message).await,
                Call::PreVote => client.pre_vote(message).await,
                Call::TakeOver => client.take_over(message).await,
            };
            reply
                .map(|reply| reply.into_inner().payload)
                .map_err(|status| failed(&status))
        })
    }
}

impl PeerTransport for Peers {
    fn append(&self, peer: &Peer, payload: Bytes, _timeout: Duration) -> PeerFuture {
        self.call(peer, Call::Append, payload)
    }

    fn vote(&self, peer: &Peer, payload: Bytes, _timeout: Duration) -> PeerFuture {
        self.call(peer, Call::Vote, payload)
    }

    fn pre_vote(&self, peer: &Peer, payload: Bytes, _timeout: Duration) -> PeerFuture {
        self.call(peer, Call::PreVote, payload)
    }

    fn take_over(&self, peer: &Peer, payload: Bytes, _timeout: Duration) -> PeerFuture {
        self.call(peer, Call::TakeOver, payload)
    }

    fn snapshot(&self, peer: &Peer, chunks: ChunkReceiver) -> PeerFuture {
        let client = self.raft(&self.address_of(peer));
        Box::pin(async move {
            let mut client = client.map_err(|error| no_channel(&error))?;
            // A read error ends the stream early. The receiver then rejects the incomplete snapshot.
            let chunks = ReceiverStream::new(chunks)
                .map_while(Result::ok)
                .map(|payload| v1::RaftMessage { payload });
            let reply = client.snapshot(chunks).await.map_err(|status| failed(&status))?;
            Ok(reply.into_inner().payload)
        })
    }
}
