//! Handles Raft messages from other members.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use cairn_index::codec;
use openraft::raft::AppendEntriesRequest;
use openraft::{EntryPayload, Snapshot};
use tokio::io::AsyncWriteExt;

use super::Consensus;
use crate::codec::{CodecError, Reader};
use crate::network::ChunkReceiver;
use crate::snapshot;
use crate::types::{SnapshotFile, TypeConfig};
use crate::wire::{self, Envelope};

/// Largest snapshot that is accepted, in bytes. A state of a hundred million block locations takes about 1 GB.
const SNAPSHOT_BYTES_MAX: u64 = 16 << 30;

/// Why a message from a peer is rejected.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The message can't be decoded.
    #[error("can't decode the message: {0}")]
    Unreadable(String),
    /// The message comes from another cluster.
    #[error("the message comes from another cluster; correct `cluster` or the addresses in `initial_members`")]
    OtherCluster,
    /// The message is addressed to another node.
    #[error(
        "the message is addressed to node {wanted}, but this is node {node}; correct the addresses in `initial_members`"
    )]
    OtherNode {
        /// The addressed node.
        wanted: u64,
        /// This node.
        node: u64,
    },
    /// The message is addressed to an earlier data directory of this node.
    #[error(
        "node {node} became a member with another data directory; start it with that one, or with an empty one to join again"
    )]
    OtherStore {
        /// This node.
        node: u64,
    },
    /// A newer version wrote an entry.
    #[error("node {node} can't read log entry {index}: {problem}; upgrade it, its data is unchanged")]
    Newer {
        /// This node.
        node: u64,
        /// Position of the entry.
        index: u64,
        /// The unknown version.
        problem: String,
    },
    /// A snapshot transfer failed.
    #[error("the snapshot transfer failed: {0}")]
    Snapshot(String),
    /// Raft has stopped on this node.
    #[error("this node has stopped: {0}")]
    Stopped(String),
}

impl From<CodecError> for ReceiveError {
    fn from(error: CodecError) -> Self {
        Self::Unreadable(error.to_string())
    }
}

impl Consensus {
    pub(super) fn open_envelope(&self, payload: Bytes) -> Result<(Envelope, Reader), ReceiveError> {
        let (envelope, reader) = Envelope::read(payload)?;
        let identity = self.identity();
        if envelope.cluster != self.inner.cluster {
            return Err(ReceiveError::OtherCluster);
        }
        if envelope.to != identity.node {
            return Err(ReceiveError::OtherNode {
                wanted: envelope.to,
                node: identity.node,
            });
        }
        if envelope.store != identity.store {
            return Err(ReceiveError::OtherStore { node: identity.node });
        }
        Ok((envelope, reader))
    }

    /// Handles entries or a heartbeat from the leader; returns the encoded reply.
    ///
    /// # Errors
    /// [`ReceiveError`] if the message is invalid or meant for another node, or if Raft has stopped.
    pub async fn receive_append(&self, payload: Bytes) -> Result<Bytes, ReceiveError> {
        let (envelope, reader) = self.open_envelope(payload)?;
        let request = wire::append(reader)?;
        self.check_supported(&request)?;
        let (is_leader, committed) = (request.vote.committed, request.leader_commit.map_or(0, |id| id.index));
        let reply = self.inner.raft().append_entries(request).await;
        let reply = reply.map_err(|error| ReceiveError::Stopped(self.inner.why_stopped(&error)))?;
        match reply {
            openraft::raft::AppendEntriesResponse::HigherVote(_) => {}
            openraft::raft::AppendEntriesResponse::Success
            | openraft::raft::AppendEntriesResponse::PartialSuccess(_)
            | openraft::raft::AppendEntriesResponse::Conflict => {
                self.inner.contact.quorum_known(envelope.quorum_age_ms);
                if is_leader {
                    let applied = self.inner.machine.applied();
                    self.inner.contact.hear_leader();
                    self.inner.contact.committed(committed, applied, envelope.quorum_age_ms);
                }
            }
        }
        Ok(wire::put_append_reply(&reply))
    }

    /// Rejects entries that this version can't apply, so that the node continues and only lags behind until upgraded.
    fn check_supported(&self, request: &AppendEntriesRequest<TypeConfig>) -> Result<(), ReceiveError> {
        let unsupported = request.entries.iter().find_map(|entry| match &entry.payload {
            EntryPayload::Normal(payload) => Some((entry.log_id.index, codec::check_supported(&payload.0).err()?)),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        });
        let outdated = unsupported.map(|(index, problem)| ReceiveError::Newer {
            node: self.identity().node,
            index,
            problem: problem.to_string(),
        });
        let reason = outdated.as_ref().map(ToString::to_string);
        self.inner.outdated.send_if_modified(|known| {
            let changed = *known != reason;
            if let (true, Some(reason)) = (changed, &reason) {
                tracing::error!(reason, "this version can't follow the cluster");
            }
            *known = reason;
            changed
        });
        outdated.map_or(Ok(()), Err)
    }

    /// Handles a vote request of a candidate; returns the encoded reply.
    ///
    /// # Errors
    /// [`ReceiveError`] if the message is invalid or meant for another node, or if Raft has stopped.
    pub async fn receive_vote(&self, payload: Bytes) -> Result<Bytes, ReceiveError> {
        let (_, reader) = self.open_envelope(payload)?;
        let reply = self.inner.raft().vote(wire::vote(reader)?).await;
        let reply = reply.map_err(|error| ReceiveError::Stopped(self.inner.why_stopped(&error)))?;
        Ok(wire::put_vote_reply(&reply))
    }

    /// Receives and installs a snapshot from the leader: first a header message, then the file in chunks.
    ///
    /// Continues to the end if the caller drops the future, so that an interrupted transfer leaves no file.
    ///
    /// # Errors
    /// [`ReceiveError`]; the state of the node is unchanged.
    pub async fn receive_snapshot(&self, chunks: ChunkReceiver) -> Result<Bytes, ReceiveError> {
        let consensus = self.clone();
        let receiving = tokio::spawn(async move { consensus.receive_and_install(chunks).await });
        match receiving.await {
            Ok(result) => result,
            Err(error) => Err(ReceiveError::Snapshot(error.to_string())),
        }
    }

    async fn receive_and_install(&self, mut chunks: ChunkReceiver) -> Result<Bytes, ReceiveError> {
        let header = match chunks.recv().await {
            Some(Ok(header)) => header,
            Some(Err(error)) => return Err(ReceiveError::Snapshot(error.to_string())),
            None => return Err(ReceiveError::Snapshot("the stream is empty".to_owned())),
        };
        let (_, reader) = self.open_envelope(header)?;
        let (vote, len, meta) = wire::snapshot_header(reader)?;
        if len > SNAPSHOT_BYTES_MAX {
            return Err(ReceiveError::Snapshot(format!(
                "its size of {len} bytes is over the limit of {SNAPSHOT_BYTES_MAX}"
            )));
        }
        let part = Part(self.inner.machine.part());
        let heard = || self.inner.contact.hear_leader();
        let received = receive_file(&part.0, len, &mut chunks, heard).await;
        received.map_err(|error| ReceiveError::Snapshot(error.to_string()))?;
        let snapshot = Snapshot {
            meta,
            snapshot: Box::new(SnapshotFile { path: part.0.clone() }),
        };
        let reply = self.inner.raft().install_full_snapshot(vote, snapshot).await;
        let reply = reply.map_err(|error| ReceiveError::Stopped(self.inner.why_stopped(&error)))?;
        Ok(wire::put_snapshot_reply(&reply))
    }
}

/// A partly received file, removed on drop. Installing the snapshot renames the file, so that nothing is left to
/// remove.
struct Part(PathBuf);

impl Drop for Part {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%error, path = %self.0.display(), "can't remove the file of a snapshot transfer");
        }
    }
}

/// `heard` is called for each chunk.
async fn receive_file(path: &Path, len: u64, chunks: &mut ChunkReceiver, heard: impl Fn()) -> std::io::Result<()> {
    let mut file = tokio::fs::File::create(path).await?;
    let mut written = 0u64;
    while let Some(chunk) = chunks.recv().await {
        let chunk = chunk?;
        heard();
        written += chunk.len() as u64;
        if written > len {
            return Err(std::io::Error::other("the stream has more bytes than announced"));
        }
        file.write_all(&chunk).await?;
    }
    if written != len {
        return Err(std::io::Error::other(format!(
            "the stream ended after {written} of {len} bytes"
        )));
    }
    file.sync_all().await?;
    drop(file);
    let path = path.to_owned();
    let checked = tokio::task::spawn_blocking(move || snapshot::check(&path)).await;
    checked.map_err(std::io::Error::other)?.map_err(std::io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use cairn_blocks::ClusterSeed;
    use cairn_index::{Command, codec};
    use openraft::CommittedLeaderId;

    use super::*;
    use crate::machine::{AppliedEntry, Observer};
    use crate::network::{PeerFuture, PeerTransport, TransportError};
    use crate::types::{Entry, LogId, Payload, Peer, Vote};
    use crate::{DiskLimits, Options};

    struct Nobody;

    impl Observer for Nobody {
        fn applied(&self, _entry: &AppliedEntry<'_>) {}
        fn installed(&self, _index: u64, _digest: u64) {}
    }

    impl Nobody {
        fn reply() -> PeerFuture {
            Box::pin(async { Err(TransportError::Unreachable("nobody".to_owned())) })
        }
    }

    impl PeerTransport for Nobody {
        fn append(&self, _: &Peer, _: Bytes, _: Duration) -> PeerFuture {
            Self::reply()
        }
        fn vote(&self, _: &Peer, _: Bytes, _: Duration) -> PeerFuture {
            Self::reply()
        }
        fn pre_vote(&self, _: &Peer, _: Bytes, _: Duration) -> PeerFuture {
            Self::reply()
        }
        fn take_over(&self, _: &Peer, _: Bytes, _: Duration) -> PeerFuture {
            Self::reply()
        }
        fn snapshot(&self, _: &Peer, _: ChunkReceiver) -> PeerFuture {
            Self::reply()
        }
    }

    #[tokio::test]
    async fn entry_of_a_newer_version_is_rejected_and_the_node_continues() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            disk: DiskLimits {
                free_bytes_min: 0,
                quota_bytes: None,
            },
            ..Options::new(dir.path().to_owned(), "c", 1, 7)
        };
        let node = Consensus::open(options, Arc::new(Nobody), Arc::new(Nobody))
            .await
            .unwrap();
        let append = |index, command: Vec<u8>| {
            let id = |index| LogId::new(CommittedLeaderId::new(1, 2), index);
            let request = AppendEntriesRequest::<TypeConfig> {
                vote: Vote::new_committed(1, 2),
                prev_log_id: (index > 0).then(|| id(index - 1)),
                entries: vec![Entry {
                    log_id: id(index),
                    payload: EntryPayload::Normal(Payload(command.into())),
                }],
                leader_commit: Some(id(index)),
            };
            let envelope = Envelope {
                cluster: node.inner.cluster,
                from: 2,
                to: 1,
                store: 7,
                quorum_age_ms: 0,
            };
            node.receive_append(wire::put_append(envelope.open(), &request))
        };
        let known = codec::encode_command(&Command::InitCluster {
            cluster: "c".to_owned(),
            seed: ClusterSeed(1),
        });
        append(0, known.clone()).await.unwrap();
        let mut newer = known.clone();
        newer[1] = 200;
        let error = append(1, newer).await.unwrap_err().to_string();
        assert!(error.contains("upgrade") && error.contains("entry 1"), "{error}");
        let view = node.view();
        assert_eq!((view.stopped, view.paused), (None, Some(error)));
        // After the upgrade, or if the entry is replaced, the node follows again.
        append(1, known).await.unwrap();
        assert_eq!(node.view().paused, None);
    }
}
