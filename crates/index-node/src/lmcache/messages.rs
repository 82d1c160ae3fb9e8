//! The JSON bodies of LMCache's coordinator API, as LMCache 0.5.6 and 0.5.7 send and expect them (`v1/mp_coordinator/schemas.py` and
//! `api.py`).

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use cairn_blocks::parse_chunk_hash;
use serde::{Deserialize, Serialize};

/// Longest id of an instance in bytes. LMCache's default is a UUID.
const INSTANCE_BYTES_MAX: usize = 256;

/// Body of `POST /instances`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Registration {
    /// Id of the instance; empty: the index generates one.
    #[serde(default)]
    pub instance_id: String,
    /// Address of the instance's host.
    pub ip: String,
    /// Port of the instance's HTTP server.
    pub http_port: u16,
    /// Arbitrary metadata.
    #[serde(default)]
    pub metadata: BTreeMap<String, String>,
    /// Where other instances get chunks from this instance; empty: nowhere.
    #[serde(default)]
    pub p2p_advertised_url: String,
    /// Port for requests of other instances.
    #[serde(default)]
    pub mq_port: u16,
}

/// Response to `POST /instances`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registered {
    /// Id of the instance.
    pub instance_id: String,
    /// Whether the instance was registered before.
    pub re_registered: bool,
}

/// An instance in the response to `GET /instances`.
#[derive(Debug, Serialize)]
pub struct InstanceEntry {
    /// Id of the instance.
    pub instance_id: String,
    /// Address of the instance's host.
    pub ip: String,
    /// Port of the instance's HTTP server.
    pub http_port: u16,
    /// When the instance registered, in seconds since the Unix epoch.
    pub registration_time: f64,
    /// As registered.
    pub metadata: BTreeMap<String, String>,
    /// As registered.
    pub p2p_advertised_url: String,
    /// As registered.
    pub mq_port: u16,
}

/// Body of `PUT /config/chunk-size`, and the response.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkSize {
    /// Tokens in a chunk, as the server has agreed with the first engine.
    pub chunk_size: NonZeroU32,
}

/// Body of `POST /events`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Events {
    /// The batches, in each instance's order.
    #[serde(default)]
    pub batches: Vec<EventBatch>,
}

/// Response to `POST /events`.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventsResult {
    /// Batches that were applied.
    pub applied: u64,
    /// Batches that had been applied before.
    pub duplicates: u64,
    /// Batches of an earlier run of the instance.
    pub stale: u64,
}

/// What happened to the keys of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EventType {
    /// The keys were stored.
    Store,
    /// The keys were removed.
    Delete,
    /// The keys were read.
    Access,
    /// The batch declares a capacity and has no keys.
    Config,
}

/// A tier of an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CacheTier {
    /// CPU memory of the instance.
    L1,
    /// A store behind the L1.
    L2,
}

/// Events of one kind from one instance.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct EventBatch {
    /// Id of the instance.
    pub instance_id: String,
    /// Start of the instance; a restart has a greater number.
    pub incarnation: u64,
    /// Number of the batch within the incarnation, from 1.
    pub seq: u64,
    /// What happened.
    pub event_type: EventType,
    /// The tier.
    pub tier: CacheTier,
    /// The keys.
    #[serde(default)]
    pub entries: Vec<EventEntry>,
    /// Whether several instances use the store.
    #[serde(default)]
    pub shared: bool,
    /// The adapter type of an L2.
    #[serde(default)]
    pub backend: String,
}

impl EventBatch {
    /// Whether the keys are in a tier, Valkey or Redis. These stores evict values without telling LMCache.
    pub(super) fn is_of_redis(&self) -> bool {
        self.tier == CacheTier::L2 && matches!(&*self.backend, "valkey" | "resp")
    }
}

/// One key in a batch.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct EventEntry {
    /// The key.
    pub key: ObjectKey,
    /// The chunk's tokens; empty if unknown.
    #[serde(default)]
    pub token_ids: Vec<u32>,
    /// Position of the first token in the prompt; -1 if unknown.
    #[serde(default = "unknown_offset")]
    pub token_offset: i64,
}

fn unknown_offset() -> i64 {
    -1
}

/// Names a part of a chunk: that of one worker and one group of layers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectKey {
    /// Hash of the chunk.
    pub chunk_hash_hex: String,
    /// The model, as named by the engine's `--model`.
    pub model_name: String,
    /// Four 8-bit fields: the worker count and this worker's number, then both values for this host.
    pub kv_rank: u64,
    /// Number of the group of layers.
    #[serde(default)]
    pub object_group_id: u64,
    /// Cache salt of the request.
    #[serde(default)]
    pub cache_salt: String,
}

impl ObjectKey {
    /// The first eight bytes of the chunk's hash, big endian; `None` for an invalid hash.
    #[must_use]
    pub fn hash(&self) -> Option<u64> {
        // The hash is written as bytes, so there is no sign.
        parse_chunk_hash(&self.chunk_hash_hex).filter(|_| !self.chunk_hash_hex.starts_with('-'))
    }

    /// Whether this is the part of the last worker on its host, which is stored last.
    #[must_use]
    pub fn is_last_on_host(&self) -> bool {
        let (workers, worker) = (self.kv_rank >> 8 & 0xff, self.kv_rank & 0xff);
        worker + 1 >= workers
    }
}

/// Body of `POST /directory/lookup`: either `keys`, or `token_ids` with the model.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Lookup {
    /// The keys.
    #[serde(default)]
    pub keys: Vec<ObjectKey>,
    /// A prompt from the first token on.
    #[serde(default)]
    pub token_ids: Vec<u32>,
    /// The model.
    #[serde(default)]
    pub model_name: String,
    /// Number of workers of the engine.
    #[serde(default = "one")]
    pub world_size: u64,
    /// Cache salt of the request.
    #[serde(default)]
    pub cache_salt: String,
}

fn one() -> u64 {
    1
}

/// Response to `POST /directory/lookup`.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct LookupResult {
    /// Number of chunks, or of keys if these were sent.
    pub chunks: usize,
    /// One entry for each key.
    pub results: Vec<KeyPlacements>,
}

/// Where a key is stored.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct KeyPlacements {
    /// The key.
    pub key: ObjectKey,
    /// The stores that have the key.
    pub placements: Vec<Placement>,
    /// The index keeps no tokens.
    pub token_ids: [u32; 0],
    /// The index doesn't count reads.
    pub access_count: u64,
}

/// A store that has a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Placement {
    /// Id of the instance, or the URL of another store.
    pub instance_id: String,
    /// The store's incarnation; 0 for a store that outlives restarts.
    pub incarnation: u64,
    /// The tier.
    pub tier: CacheTier,
    /// Kind of the store.
    pub backend: &'static str,
    /// Unknown, so 0.
    pub size_bytes: u64,
    /// Whether all engines can read the store.
    pub shared: bool,
}

/// Checks the id of an instance, which becomes part of URLs and of names in the index.
///
/// # Errors
/// What is wrong with the id.
pub fn check_instance(id: &str) -> Result<(), &'static str> {
    if id.is_empty() || id.len() > INSTANCE_BYTES_MAX {
        return Err("instance_id must have 1 to 256 bytes");
    }
    if id.chars().any(|c| c.is_control() || matches!(c, '/' | '#')) {
        return Err("instance_id must not have control characters, `/` or `#`");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_worker_of_a_host_is_found_in_its_rank() {
        let key = |kv_rank| ObjectKey {
            chunk_hash_hex: "00000000000000ff0102".to_owned(),
            model_name: "m".to_owned(),
            kv_rank,
            object_group_id: 0,
            cache_salt: String::new(),
        };
        assert_eq!(key(0).hash(), Some(0xff));
        // One worker; the last of 4 on the second of 2 hosts; the first one there.
        for (rank, is_last) in [(0x0100_0100, true), (0x0807_0403, true), (0x0804_0400, false)] {
            assert_eq!(key(rank).is_last_on_host(), is_last, "{rank:08x}");
        }
    }

    #[test]
    fn ids_that_break_a_url_are_rejected() {
        check_instance("3f0a5c1e-mp").unwrap();
        for id in ["", "a/b", "a#b", "a\nb", &"x".repeat(300)] {
            check_instance(id).unwrap_err();
        }
    }
}
