//! Ids and sequence numbers that several crates use.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

/// Index of an entry in the replicated log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct LogIndex(pub u64);

/// Id of a source: one ordered stream of changes. Never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SourceId(pub u32);

/// Id of a worker: one data-parallel rank of an engine, which requests can be sent to. Never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, serde::Serialize, serde::Deserialize)]
pub struct WorkerId(pub u32);

/// A map with worker ids as keys. Routers read such maps many times per request. The iteration order must not affect
/// results.
pub type ByWorker<T> = HashMap<WorkerId, T, BuildHasherDefault<IdHasher>>;

/// Id of a holder: one cache that holds blocks. Ids are small and dense, and are reused after the holder is removed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct HolderId(pub u32);

/// Incarnation of a source: the log index of the registration, which is unique.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Incarnation(pub u64);

/// Sequence number of a batch in one incarnation. The first batch has number 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Seq(pub u64);

/// Multiplicative hasher for small integers. Cairn assigns the ids, so nobody can choose colliding ids.
#[derive(Clone, Default)]
pub struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0 ^ (self.0 >> 29)
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|&byte| self.write_u32(u32::from(byte)));
    }

    fn write_u32(&mut self, number: u32) {
        self.0 = (self.0.rotate_left(32) ^ u64::from(number)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}
