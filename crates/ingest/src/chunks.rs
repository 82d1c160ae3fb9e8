//! Follows the chunks in one store, from the store's keys to batches for the index.
//!
//! An engine's KV connector stores a chunk under one key, or under one key for each worker and part. The index learns of a chunk
//! while all these keys exist. Chunks are independent of each other: the index has each as a chain of one block.

mod stored;

use std::sync::Arc;

use cairn_blocks::{BlockKey, ClusterSeed, chunk_key};
use cairn_index::{Batch, BatchOutcome, Directory, HolderDigest, Incarnation, Seq, SyncState};

use crate::outbox::{NextStep, Outbox, ReportedBlocks};
use crate::{AuditOutcome, Effect, HolderAudit, Millis, Registration};
use stored::StoredChunks;

/// A chunk's identity in a store's keys.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct ChunkId {
    /// The first eight bytes of the chunk's hash, big endian.
    pub hash: u64,
    /// Cache salt of the request that stored the chunk, if the store separates chunks by salt.
    pub salt: Option<Arc<str>>,
}

impl ChunkId {
    /// Stands in the place of a salt. Directories have their salts in the hashes.
    const END: &str = "\0end";

    /// The entry that says that a hit can end with a chunk of a directory. The index has it under [`cairn_index::Directory::end_key`].
    #[must_use]
    pub fn end_of(hash: u64) -> Self {
        let salt = Some(Self::END.into());
        Self { hash, salt }
    }

    fn key(&self, seed: ClusterSeed, pool: &str) -> BlockKey {
        match self.salt.as_deref() {
            Some(Self::END) => Directory::end_key(chunk_key(seed, pool, None, self.hash)),
            salt => chunk_key(seed, pool, salt, self.hash),
        }
    }
}

/// One of the keys that make up a chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ChunkPart {
    /// Number of the layout. Engines with other data types or another number of workers store the same chunk once more.
    pub layout: u16,
    /// Position of this key, from 0.
    pub position: u16,
    /// Number of keys of a complete chunk in this layout. At least 1.
    pub count: u16,
}

/// The evidence that a store sends events.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EventProof {
    /// The settings of all nodes of the store enable events.
    Settings,
    /// An event from each node whose settings can't be read. Other kinds of events may still be missing.
    Received,
    /// Nothing yet.
    Missing,
}

/// Counters and gauges of a chunk source.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ChunkStats {
    /// Complete chunks.
    pub chunks: u64,
    /// Keys of the store, including the keys of incomplete chunks.
    pub keys: u64,
    /// Upper bound of the changes that aren't in a batch yet.
    pub outbox: u64,
    /// Batches that the index hasn't acknowledged.
    pub unacked: u64,
    /// Batches that were sent again.
    pub resent: u64,
    /// Times that a batch had to wait because too many were unacknowledged.
    pub window_full: u64,
    /// Audits that found a difference between the index and this source.
    pub mismatches: u64,
}

/// The chunks of one pool in one store.
#[derive(Debug)]
pub struct ChunkSource {
    pool: String,
    stored: StoredChunks,
    outbox: Outbox,
}

impl ChunkSource {
    /// A source for a store whose keys aren't known yet. Nothing is reported before [`ChunkSource::end_listing`].
    #[must_use]
    pub fn new(pool: &str) -> Self {
        Self {
            pool: pool.to_owned(),
            stored: StoredChunks::new(StoredChunks::MAX_CHUNKS),
            outbox: Outbox::default(),
        }
    }

    /// Starts a listing of all keys. Call this method after subscribing to the store's events, so that no change is
    /// missed.
    pub fn begin_listing(&mut self) {
        self.stored.begin_listing();
    }

    /// Starts a listing that should find no difference, so that the source keeps the sync state meanwhile. Pass on the
    /// events of all changes that the listing may have seen before [`ChunkSource::end_listing`]: other differences show
    /// that events are missing.
    pub fn begin_comparison(&mut self) {
        self.stored.begin_comparison();
    }

    /// Sets the evidence that the store sends events. The initial value is `EventProof::Settings`.
    pub fn set_event_proof(&mut self, proof: EventProof) {
        self.stored.proof = proof;
    }

    /// Sets whether the chunks' names differ from the names that routers compute for the same prompts.
    pub fn set_mismatch(&mut self, is_mismatch: bool) {
        self.stored.is_mismatch = is_mismatch;
    }

    /// Sets whether the store is beyond a limit that the caller keeps.
    pub fn set_bounded(&mut self, is_bounded: bool) {
        self.stored.is_bounded = is_bounded;
    }

    /// The listing found a key. If an event has already said something about the key since the listing began, the event counts.
    pub fn listed(&mut self, chunk: &ChunkId, part: ChunkPart) {
        self.stored.listed(chunk, part);
    }

    /// The listing is complete. Keys missing from the listing are gone.
    pub fn end_listing(&mut self) {
        self.stored.end_listing();
    }

    /// An event says that a key was written.
    pub fn stored(&mut self, chunk: &ChunkId, part: ChunkPart) {
        self.stored.event(chunk, part, true);
    }

    /// An event says that a key is gone.
    pub fn removed(&mut self, chunk: &ChunkId, part: ChunkPart) {
        self.stored.event(chunk, part, false);
    }

    /// No key can be read any more: the store is unreachable or was emptied.
    pub fn forget_all(&mut self) {
        self.stored.forget_all();
    }

    /// What the index may claim about the source.
    #[must_use]
    pub fn sync_state(&self) -> SyncState {
        self.stored.sync_state()
    }

    /// The current registration.
    #[must_use]
    pub fn registration(&self) -> Option<&Registration> {
        self.outbox.registration()
    }

    /// The index accepted a registration. `seed` is the seed of the cluster's block keys.
    pub fn registered(&mut self, registration: Registration, seed: ClusterSeed) {
        self.stored.set_keys(seed, &self.pool);
        self.outbox.registered(registration, &mut self.stored);
    }

    /// The next batch to send, like [`crate::Source::next_batch`].
    pub fn next_batch(&mut self) -> Option<&Batch> {
        let sync_state = self.stored.sync_state();
        self.outbox.next_batch(&mut self.stored, sync_state)
    }

    /// The index replied to a batch. Returns what the caller must do.
    pub fn acked(&mut self, incarnation: Incarnation, seq: Seq, outcome: &BatchOutcome) -> Option<Effect> {
        match self.outbox.acked(incarnation, seq, outcome, &mut self.stored) {
            NextStep::Continue => None,
            NextStep::Reregister => {
                self.outbox.reset();
                Some(Effect::Reregister)
            }
            NextStep::Stop(current) => Some(Effect::Stop { current }),
        }
    }

    /// The connection to the index broke. Unacknowledged batches are sent again after the next registration.
    pub fn push_stream_lost(&mut self) {
        self.outbox.resend();
    }

    /// Compares what the index holds after batch `seq` with what was reported, and reports all chunks again on a
    /// mismatch.
    pub fn audit(&mut self, now: Millis, seq: Seq, holders: &[HolderAudit]) -> AuditOutcome {
        self.outbox.audit(now, seq, holders, &mut self.stored)
    }

    /// Number and digest of the chunks that the index holds after applying everything that was reported.
    #[must_use]
    pub fn reported(&self) -> HolderDigest {
        self.stored.known()[0]
    }

    /// Counters and gauges for metrics.
    #[must_use]
    pub fn stats(&self) -> ChunkStats {
        let outbox = self.outbox.stats();
        ChunkStats {
            chunks: self.stored.chunks(),
            keys: self.stored.keys(),
            outbox: self.stored.backlog(),
            unacked: self.outbox.in_flight() as u64,
            resent: outbox.resent,
            window_full: outbox.window_full,
            mismatches: outbox.mismatches,
        }
    }
}
