//! Binary format of a snapshot of the complete state.

use std::io::{self, Read, Write};

use xxhash_rust::xxh3::Xxh3;

use super::events::events;
use super::registry::{put_registry, registry};
use super::wire::{DecodeError, Decoder, Encoder};
use crate::{FeatureLevel, IndexState, LogIndex, Residency};

/// Latest version of the snapshot format. Version 2 adds the feature level, version 3 stores, version 4 operators' changes, and version 5
/// events. The cluster's feature level determines which version is written, so that all members can read the snapshot.
pub const SNAPSHOT_VERSION: u32 = 5;
const FIRST_VERSION: u32 = 1;
/// The first bytes of every snapshot.
const MAGIC: &[u8; 8] = b"CAIRNIDX";

/// Writes the complete state. `to` should be buffered, because this makes many small writes.
pub fn encode_snapshot<W: Write>(state: &IndexState, to: &mut W) -> io::Result<()> {
    let mut hashing = Hashing {
        inner: &mut *to,
        hasher: Xxh3::new(),
    };
    let mut out = Encoder::new(&mut hashing);
    out.bytes(MAGIC)?;
    out.varint(match state.registry.feature_level {
        FeatureLevel::FIRST => FIRST_VERSION,
        level if level < FeatureLevel::STORES => 2,
        FeatureLevel::STORES => 3,
        _ if state.registry.events.is_empty() => 4,
        _ => SNAPSHOT_VERSION,
    })?;
    out.varint(state.applied.0)?;
    put_registry(&mut out, state, true)?;
    state.residency.put(&mut out)?;
    out.bytes(&state.digest().0.to_le_bytes())?;
    let sum = hashing.hasher.digest();
    to.write_all(&sum.to_le_bytes())
}

/// Reads a snapshot and verifies the checksum and the state digest. `from` should be buffered.
pub fn decode_snapshot<R: Read>(from: R) -> Result<IndexState, DecodeError> {
    let mut input = Decoder::new(Hashing {
        inner: from,
        hasher: Xxh3::new(),
    });
    let mut magic = [0u8; 8];
    input.fill(&mut magic, "a snapshot")?;
    if magic != *MAGIC {
        return Err(DecodeError::NoSnapshot);
    }
    let version = input.varint("a snapshot")?;
    if !(u64::from(FIRST_VERSION)..=u64::from(SNAPSHOT_VERSION)).contains(&version) {
        let known = u64::from(SNAPSHOT_VERSION);
        return Err(DecodeError::Version {
            what: "snapshot",
            found: version,
            known,
        });
    }
    let applied = LogIndex(input.varint("the applied index")?);
    let (mut registry, next_source, next_worker) = registry(&mut input, version > u64::from(FIRST_VERSION))?;
    if version >= 5 {
        registry.events = events(&mut input)?;
    }
    let residency = Residency::read(&mut input, registry.holders.keys().copied())?;
    let state = IndexState::restored(registry, residency, applied, next_source, next_worker);
    let written = input.word("the snapshot's digest")?;
    let found = state.digest().0;
    if found != written {
        return Err(DecodeError::Digest { found, written });
    }
    let Hashing { inner, hasher } = input.into_inner();
    let found = hasher.digest();
    let written = Decoder::new(inner).word("the snapshot's checksum")?;
    if found == written {
        Ok(state)
    } else {
        Err(DecodeError::Checksum { found, written })
    }
}

/// Hashes all bytes that are read or written.
struct Hashing<T> {
    inner: T,
    hasher: Xxh3,
}

impl<W: Write> Write for Hashing<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.hasher.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<R: Read> Read for Hashing<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(bytes)?;
        self.hasher.update(&bytes[..read]);
        Ok(read)
    }
}
