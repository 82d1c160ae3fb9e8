//! openraft's type configuration; private to this crate.

use bytes::Bytes;
use cairn_index::Reply;

/// Address and data directory of a member, as stored in the replicated membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// Address at which other nodes reach the member, `host:port`.
    pub address: String,
    /// Random number that identifies the member's data directory. A node that lost its directory gets another number,
    /// and so can't vote under the old id.
    pub store: u64,
}

/// One encoded command.
#[derive(Clone, PartialEq, Eq)]
pub struct Payload(pub Bytes);

impl std::fmt::Debug for Payload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Payload({} bytes)", self.0.len())
    }
}

/// The reply to an applied entry; `None` for entries without a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied(pub Option<Reply>);

/// A snapshot, passed between openraft and this crate as a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotFile {
    /// Path of the file.
    pub path: std::path::PathBuf,
}

openraft::declare_raft_types!(
    /// The types that openraft is instantiated with.
    pub TypeConfig:
        D = Payload,
        R = Applied,
        NodeId = u64,
        Node = Peer,
        Entry = openraft::Entry<TypeConfig>,
        SnapshotData = SnapshotFile,
        AsyncRuntime = openraft::TokioRuntime,
);

pub(crate) type LogId = openraft::LogId<u64>;
pub(crate) type Vote = openraft::Vote<u64>;
pub(crate) type Entry = openraft::Entry<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, Peer>;
pub(crate) type StoredMembership = openraft::StoredMembership<u64, Peer>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<u64, Peer>;
pub(crate) type StorageError = openraft::StorageError<u64>;
pub(crate) type Raft = openraft::Raft<TypeConfig>;
