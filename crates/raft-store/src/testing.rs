//! Internals for the storage tests and the fuzz targets.

use bytes::Bytes;

use crate::codec::{CodecError, Reader, Writer};
use crate::wire::{self, Envelope};

pub use crate::log::LogStore;
pub use crate::machine::Machine;
pub use crate::snapshot::SnapshotDir;
pub use crate::types::{Applied, Payload, TypeConfig};

/// What [`recode`] reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoded {
    /// A log entry on disk.
    Entry,
    /// A request with log entries.
    Append,
    /// The reply to an append request.
    AppendReply,
    /// A request for a vote.
    Vote,
    /// The reply to a vote request.
    VoteReply,
    /// The start of a snapshot.
    SnapshotHeader,
    /// The reply to a snapshot.
    SnapshotReply,
}

impl Encoded {
    /// Everything that is read.
    pub const ALL: [Self; 7] = [
        Self::Entry,
        Self::Append,
        Self::AppendReply,
        Self::Vote,
        Self::VoteReply,
        Self::SnapshotHeader,
        Self::SnapshotReply,
    ];
}

/// Decodes and re-encodes a value.
///
/// # Errors
/// When the value can't be decoded.
pub fn recode(what: Encoded, bytes: Bytes) -> Result<Bytes, CodecError> {
    Ok(match what {
        Encoded::Entry => {
            let mut reader = Reader::versioned(bytes)?;
            let entry = reader.entry()?;
            reader.finish()?;
            let mut writer = Writer::versioned();
            writer.entry(&entry);
            writer.0.into()
        }
        Encoded::Append => {
            let (envelope, reader) = Envelope::read(bytes)?;
            wire::put_append(envelope.open(), &wire::append(reader)?)
        }
        Encoded::AppendReply => wire::put_append_reply(&wire::append_reply(bytes)?),
        Encoded::Vote => {
            let (envelope, reader) = Envelope::read(bytes)?;
            wire::put_vote(envelope.open(), &wire::vote(reader)?)
        }
        Encoded::VoteReply => wire::put_vote_reply(&wire::vote_reply(bytes)?),
        Encoded::SnapshotHeader => {
            let (envelope, reader) = Envelope::read(bytes)?;
            let (vote, length, meta) = wire::snapshot_header(reader)?;
            wire::put_snapshot_header(envelope.open(), &vote, &meta, length)
        }
        Encoded::SnapshotReply => wire::put_snapshot_reply(&wire::snapshot_reply(bytes)?),
    })
}
