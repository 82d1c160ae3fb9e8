//! The keys of a store, the complete chunks, and the changes to report to the index.

use std::collections::{HashMap, HashSet, VecDeque};

use cairn_blocks::{BlockKey, ClusterSeed, Depth, chunk_root};
use cairn_index::{DegradedReason, HolderDigest, HolderId, Op, SyncState};
use smallvec::SmallVec;

use super::{ChunkId, ChunkPart, EventProof};
use crate::mirror::{Changes, Slot};
use crate::outbox::ReportedBlocks;

/// Most ops in one batch. Each stores or removes one chunk, and takes about 40 bytes.
const MAX_OPS: usize = 1 << 10;

/// A key that exists.
#[derive(Clone, Copy, Debug)]
struct Key {
    part: ChunkPart,
    /// Whether the current listing or an event since the listing's start has shown the key.
    is_seen: bool,
}

/// A chunk of which the store has a key, or the index an entry.
#[derive(Debug, Default)]
struct Chunk {
    /// In ascending order.
    keys: SmallVec<Key, 1>,
    /// Whether the keys of one layout are complete.
    is_complete: bool,
    /// Whether the index has the chunk after applying all batches.
    is_reported: bool,
    /// Whether the chunk is in the queue.
    is_queued: bool,
}

impl Chunk {
    fn has_all_keys(&self) -> bool {
        let mut layouts = self.keys.chunk_by(|one, next| one.part.layout == next.part.layout);
        layouts.any(|keys| keys.len() >= usize::from(keys[0].part.count))
    }

    fn is_unused(&self) -> bool {
        self.keys.is_empty() && !self.is_reported && !self.is_queued
    }
}

/// How the chunks are named in the index.
#[derive(Debug)]
struct Names {
    seed: ClusterSeed,
    pool: String,
    root: BlockKey,
}

/// Whether a store announces one kind of change.
#[derive(Debug, Default)]
struct Announcements {
    /// An event has arrived since the last comparison.
    has_event: bool,
    are_missing: bool,
}

impl Announcements {
    /// Records the end of a comparison. Finding no difference proves nothing unless a change of this kind occurred.
    fn compared(&mut self, differs: bool) {
        let has_event = std::mem::take(&mut self.has_event);
        self.are_missing = differs || self.are_missing && !has_event;
    }
}

/// A listing that should find no difference.
#[derive(Debug)]
struct Comparison {
    was_full: bool,
    /// Keys that the listing found before any event named them.
    unknown: Vec<(ChunkId, ChunkPart)>,
}

#[derive(Debug)]
pub(super) struct StoredChunks {
    chunks: HashMap<ChunkId, Chunk>,
    max_chunks: usize,
    keys: u64,
    complete: u64,
    /// Whether a listing has been completed. Before that, nothing is reported.
    is_listed: bool,
    is_listing: bool,
    /// Set if the current listing is a comparison.
    comparison: Option<Comparison>,
    writes: Announcements,
    removals: Announcements,
    pub(super) proof: EventProof,
    pub(super) is_mismatch: bool,
    pub(super) is_bounded: bool,
    /// Keys about which an event has said something since the listing began.
    changed: HashSet<(ChunkId, ChunkPart)>,
    /// Chunks were left out because of the limit.
    is_full: bool,
    names: Option<Names>,
    holder: Option<HolderId>,
    /// The index may have chunks that aren't known here.
    must_clear: bool,
    /// Chunks that may differ from what the index has.
    queue: VecDeque<ChunkId>,
    /// What the index holds after applying all batches.
    known: HolderDigest,
}

impl StoredChunks {
    /// Default limit on the number of chunks: 800 MB of memory at 100 bytes each. That number covers a store of 256 TB
    /// with chunks of 32 MB.
    pub(super) const MAX_CHUNKS: usize = 8 << 20;

    pub(super) fn new(max_chunks: usize) -> Self {
        Self {
            chunks: HashMap::new(),
            max_chunks,
            keys: 0,
            complete: 0,
            is_listed: false,
            is_listing: false,
            comparison: None,
            writes: Announcements::default(),
            removals: Announcements::default(),
            proof: EventProof::Settings,
            is_mismatch: false,
            is_bounded: false,
            changed: HashSet::new(),
            is_full: false,
            names: None,
            holder: None,
            must_clear: false,
            queue: VecDeque::new(),
            known: HolderDigest::default(),
        }
    }

    pub(super) fn chunks(&self) -> u64 {
        self.complete
    }

    pub(super) fn keys(&self) -> u64 {
        self.keys
    }

    pub(super) fn sync_state(&self) -> SyncState {
        if self.is_listing && self.comparison.is_none() || !self.is_listed {
            SyncState::Degraded(DegradedReason::Replaying)
        } else if self.is_mismatch {
            SyncState::Degraded(DegradedReason::Mismatch)
        } else if self.is_bounded
            || self.is_full
            || self.comparison.as_ref().is_some_and(|comparison| comparison.was_full)
        {
            SyncState::Degraded(DegradedReason::Bounded)
        } else if self.proof != EventProof::Settings && (self.writes.are_missing || self.removals.are_missing) {
            SyncState::Degraded(DegradedReason::Silent)
        } else if self.proof == EventProof::Missing {
            SyncState::Degraded(DegradedReason::NoEvents)
        } else {
            SyncState::Exact
        }
    }

    pub(super) fn set_keys(&mut self, seed: ClusterSeed, pool: &str) {
        self.names = Some(Names {
            seed,
            pool: pool.to_owned(),
            root: chunk_root(seed, pool),
        });
    }

    pub(super) fn begin_comparison(&mut self) {
        let (was_full, unknown) = (self.is_full, Vec::new());
        self.begin_listing();
        self.comparison = Some(Comparison { was_full, unknown });
    }

    pub(super) fn begin_listing(&mut self) {
        self.comparison = None;
        self.is_listing = true;
        self.is_full = false;
        self.changed.clear();
        for chunk in self.chunks.values_mut() {
            chunk.keys.iter_mut().for_each(|key| key.is_seen = false);
        }
    }

    pub(super) fn listed(&mut self, id: &ChunkId, part: ChunkPart) {
        if self.is_listing && !self.changed.contains(&(id.clone(), part)) {
            let known = self.keys;
            self.set(id, part, true);
            if let Some(comparison) = &mut self.comparison
                && self.keys > known
                && !comparison.was_full
            {
                comparison.unknown.push((id.clone(), part));
            }
        }
    }

    pub(super) fn end_listing(&mut self) {
        self.is_listing = false;
        self.is_listed = true;
        let changed = std::mem::take(&mut self.changed);
        let mut gone = Vec::new();
        for (id, chunk) in &self.chunks {
            gone.extend(
                chunk
                    .keys
                    .iter()
                    .filter(|key| !key.is_seen)
                    .map(|key| (id.clone(), key.part)),
            );
        }
        if let Some(Comparison { unknown, .. }) = self.comparison.take() {
            self.writes.compared(unknown.iter().any(|key| !changed.contains(key)));
            self.removals.compared(!gone.is_empty());
        }
        for (id, part) in gone {
            self.set(&id, part, false);
        }
    }

    pub(super) fn event(&mut self, id: &ChunkId, part: ChunkPart, exists: bool) {
        self.writes.has_event |= exists;
        self.removals.has_event |= !exists;
        if self.is_listing {
            if self.changed.len() < self.max_chunks {
                self.changed.insert((id.clone(), part));
            } else {
                self.is_full = true;
            }
        }
        self.set(id, part, exists);
    }

    /// Removes all keys. The listing, if one runs, continues.
    pub(super) fn forget_all(&mut self) {
        for (id, chunk) in &mut self.chunks {
            chunk.keys.clear();
            chunk.is_complete = false;
            if chunk.is_reported && !chunk.is_queued {
                chunk.is_queued = true;
                self.queue.push_back(id.clone());
            }
        }
        self.chunks.retain(|_, chunk| !chunk.is_unused());
        (self.keys, self.complete) = (0, 0);
    }

    fn set(&mut self, id: &ChunkId, part: ChunkPart, exists: bool) {
        if !self.chunks.contains_key(id) {
            if !exists {
                return;
            }
            if self.chunks.len() >= self.max_chunks {
                self.is_full = true;
                return;
            }
            self.chunks.insert(id.clone(), Chunk::default());
        }
        let Some(chunk) = self.chunks.get_mut(id) else { return };
        match (chunk.keys.binary_search_by_key(&part, |key| key.part), exists) {
            (Ok(at), true) => chunk.keys[at].is_seen = true,
            (Ok(at), false) => {
                chunk.keys.remove(at);
                self.keys -= 1;
            }
            (Err(at), true) => {
                chunk.keys.insert(at, Key { part, is_seen: true });
                self.keys += 1;
            }
            (Err(_), false) => {}
        }
        let is_complete = chunk.has_all_keys();
        if is_complete != chunk.is_complete {
            chunk.is_complete = is_complete;
            self.complete = if is_complete {
                self.complete + 1
            } else {
                self.complete - 1
            };
        }
        if chunk.is_complete != chunk.is_reported && !chunk.is_queued {
            chunk.is_queued = true;
            self.queue.push_back(id.clone());
        }
        if chunk.is_unused() {
            self.chunks.remove(id);
        }
    }

    /// Reports all chunks again.
    fn start_over(&mut self, clear: bool) {
        self.must_clear = clear;
        self.known = HolderDigest::default();
        self.queue.clear();
        for (id, chunk) in &mut self.chunks {
            chunk.is_reported = false;
            chunk.is_queued = chunk.is_complete;
            if chunk.is_complete {
                self.queue.push_back(id.clone());
            }
        }
        self.chunks.retain(|_, chunk| !chunk.is_unused());
    }
}

impl ReportedBlocks for StoredChunks {
    fn is_full_report_due(&self) -> bool {
        self.must_clear
    }

    fn start_reports(&mut self, holders: &[HolderId], clear: bool) {
        self.holder = holders.first().copied();
        self.start_over(clear);
    }

    fn repair(&mut self) {
        self.start_over(true);
    }

    fn known(&self) -> &[HolderDigest] {
        std::slice::from_ref(&self.known)
    }

    fn has_changes(&self) -> bool {
        self.is_listed && (self.must_clear || !self.queue.is_empty())
    }

    fn backlog(&self) -> u64 {
        self.queue.len() as u64 + u64::from(self.must_clear)
    }

    fn next_batch(&mut self) -> Changes {
        let mut changes = Changes::default();
        if self.is_listed && self.complete == 0 && self.known.blocks > 1 {
            // One op is enough for a store that was emptied.
            self.start_over(true);
        }
        let (Some(holder), Some(names), true) = (self.holder, &self.names, self.is_listed) else {
            return changes;
        };
        if std::mem::take(&mut self.must_clear) {
            changes.ops.push(Op::Clear { holder });
        }
        while changes.ops.len() < MAX_OPS
            && let Some(id) = self.queue.pop_front()
        {
            let Some(chunk) = self.chunks.get_mut(&id) else {
                continue;
            };
            chunk.is_queued = false;
            let key = id.key(names.seed, &names.pool);
            match (chunk.is_complete, chunk.is_reported) {
                (true, false) => {
                    changes.ops.push(Op::Store {
                        holder,
                        anchor: names.root,
                        anchor_depth: Depth(0),
                        skip: 0,
                        keys: vec![key],
                    });
                    self.known.add(key);
                }
                (false, true) => {
                    changes.ops.push(Op::Remove {
                        holder,
                        key,
                        depth: Depth(1),
                        count: 1,
                    });
                    self.known.remove(key);
                }
                (true, true) | (false, false) => {}
            }
            chunk.is_reported = chunk.is_complete;
            if chunk.is_unused() {
                self.chunks.remove(&id);
            }
        }
        changes.tails.resize(changes.ops.len(), None);
        changes
    }

    /// A chunk's anchor is the root, which the index always knows.
    fn repeat_chain(&mut self, _tail: Slot) {}
}
