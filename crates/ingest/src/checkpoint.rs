//! Stores a source on disk, so that an agent can restart without losing the mirror.
//!
//! Layout, little-endian: magic, version, length of the body, CRC-32 of the body, body. The body contains no salts, no
//! adapter names and no tokens of complete canonical blocks: namespaces and blocks are stored as keys. The body does
//! contain the tokens of a canonical block that the engine has only filled in part.

mod bytes;
mod parts;
mod reuse;

use crate::outbox::ReportedBlocks;
use crate::{Millis, Source, SourceConfig};
use bytes::{Reader, Writer};

const MAGIC: [u8; 8] = *b"CAIRNCKP";
/// Version of checkpoints without the part [`reuse`].
const FIRST_VERSION: u32 = 2;
/// Version of checkpoints with the part [`reuse`].
const REUSE_VERSION: u32 = 3;
/// The version that agents write. Its part [`reuse`] has any set of cache groups.
const GROUPS_VERSION: u32 = 4;
const HEADER: usize = 8 + 4 + 8 + 4;
/// Largest body that is read: the largest mirror at 64 bytes per block.
const MAX_BODY: usize = 1 << 30;

/// Why a checkpoint can't be used. The source must then start without a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CheckpointError {
    /// The magic bytes are missing.
    #[error(
        "not a checkpoint of a source: remove the file, or check that no other program uses the agent's data directory"
    )]
    NotOne,
    /// Another version wrote the checkpoint.
    #[error(
        "the checkpoint has version {0}, but this agent reads versions {FIRST_VERSION} to {GROUPS_VERSION}: the source starts without it, \
         and learns its blocks from the engine again"
    )]
    Version(u32),
    /// The checkpoint is from an earlier version that didn't track the model's cache groups.
    #[error(
        "the checkpoint lacks the sliding-window blocks of this model: the source starts without it, and learns its blocks \
         from the engine again"
    )]
    NoWindows,
    /// The checkpoint's length differs from the header, or exceeds the limit.
    #[error("the checkpoint's length doesn't match its header: the file is truncated or damaged, remove it")]
    Length,
    /// The checkpoint's bytes don't match the checksum.
    #[error("the checkpoint's checksum is wrong: the file is damaged, remove it")]
    Checksum,
    /// A field contradicts other fields.
    #[error("the checkpoint has an invalid value ({0}): remove the file")]
    Invalid(&'static str),
    /// The checkpoint was written with other settings, so the block keys are wrong.
    #[error(
        "the checkpoint was written for another {0}, so its block keys can't be used: the source starts without it"
    )]
    Other(&'static str),
}

impl Source {
    /// Serializes the source.
    #[must_use]
    pub fn checkpoint(&self) -> Vec<u8> {
        let mut body = Writer::default();
        parts::write_identity(&mut body, &self.config);
        parts::write_session(&mut body, &self.session);
        parts::write_outbox(&mut body, &self.outbox, self.mirror.has_changes());
        parts::write_unknown(&mut body, self.unknown);
        parts::write_mirror(&mut body, &self.mirror);
        reuse::write(&mut body, &self.mirror);
        let body = body.into_bytes();
        let mut out = Vec::with_capacity(HEADER + body.len());
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&GROUPS_VERSION.to_le_bytes());
        out.extend_from_slice(&(body.len() as u64).to_le_bytes());
        out.extend_from_slice(&crc32fast::hash(&body).to_le_bytes());
        out.extend_from_slice(&body);
        out
    }

    /// Restores a source from a checkpoint.
    ///
    /// # Errors
    /// [`CheckpointError`] if the bytes can't be used. Create the source with [`Source::new`] then.
    pub fn restore(config: SourceConfig, now: Millis, bytes: &[u8]) -> Result<Self, CheckpointError> {
        let mut header = Reader::new(bytes);
        if header.array::<8>().map_err(|_| CheckpointError::NotOne)? != MAGIC {
            return Err(CheckpointError::NotOne);
        }
        let version = header.u32("version")?;
        if !(FIRST_VERSION..=GROUPS_VERSION).contains(&version) {
            return Err(CheckpointError::Version(version));
        }
        let length = header.u64("length")?;
        let crc = header.u32("checksum")?;
        let body = &bytes[HEADER..];
        if body.len() > MAX_BODY || body.len() as u64 != length {
            return Err(CheckpointError::Length);
        }
        if crc32fast::hash(body) != crc {
            return Err(CheckpointError::Checksum);
        }
        let mut body = Reader::new(body);
        parts::check_identity(&mut body, &config)?;
        let session = parts::read_session(&mut body, config.replay, now)?;
        let (outbox, lost_changes) = parts::read_outbox(&mut body)?;
        let unknown = parts::read_unknown(&mut body)?;
        let holders = outbox
            .registration()
            .filter(|_| !lost_changes)
            .map(|r| r.holders.as_slice());
        let (mirror, lacks_groups) = parts::read_mirror(&mut body, &config, holders, version)?;
        body.end()?;
        let mut source = Self::from_parts(config, session, mirror, outbox, unknown);
        if lacks_groups {
            source.begin_gap(true);
        }
        Ok(source)
    }
}
