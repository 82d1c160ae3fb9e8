//! Speculative prefixes: prefixes of requests in flight, which the index doesn't contain yet.
//!
//! An entry says that a worker will soon have certain blocks cached. Entries aren't part of the replicated view. An
//! entry expires soon, and is removed when the request fails, the worker is removed, or the view contains the blocks.
//! The time until the blocks exist isn't stored here: the computing request has a reservation on the worker, which adds
//! to the queue time of later requests.
//!
//! Only every [`STRIDE`]-th block key is stored, so the length of a shared prefix is rounded down to a multiple of the
//! stride.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasherDefault, Hasher};

use cairn_blocks::BlockKey;
use cairn_index::WorkerId;
use slotmap::{Key, SlotMap};
use smallvec::SmallVec;

use crate::ids::{RouterName, Slot};
use crate::{Media, Micros, seeded_random};

/// Blocks between two stored keys of a prompt. With blocks of 16 tokens, a stride is 128 tokens or a few milliseconds
/// of prefill.
pub const STRIDE: u32 = 8;

/// Maximum number of keys of one entry: 262,144 tokens with blocks of 16 tokens.
pub const MAX_KEYS_PER_ENTRY: usize = 2_048;

/// Longest lifetime that another router can request.
pub const MAX_TTL: Micros = Micros::from_ms(120_000);

/// Maximum number of entries per key. A prefix that 32 requests in flight are computing doesn't need more entries.
const MAX_PER_KEY: usize = 32;

/// A prefix of a request in flight.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SpeculativePrefix {
    /// The worker that computes the prefix.
    pub worker: WorkerId,
    /// Every `stride`-th block key of the prompt. The first key is at depth `stride * (first + 1)`.
    pub keys: Vec<BlockKey>,
    /// Distance between two keys, in blocks.
    pub stride: u32,
    /// Number of keys left out before `keys[0]` because the worker has their blocks cached.
    pub first: u32,
    /// Remaining lifetime. With 0, the prefix isn't speculative: the index won't show it, so receivers add it to their history.
    pub ttl: Micros,
    /// Whether the request had a first token: the blocks exist, and no reservation of the sender waits for the prefill.
    pub ready: bool,
}

/// Passes keys through unchanged, since they are hashes already.
#[derive(Default)]
pub(crate) struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(byte);
        }
    }

    fn write_u64(&mut self, value: u64) {
        self.0 = value;
    }
}

/// A map by block key.
pub(crate) type ByKey<T> = HashMap<BlockKey, T, BuildHasherDefault<KeyHasher>>;

/// Size limits of an overlay.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OverlayLimits {
    /// Maximum number of entries.
    pub entries: usize,
    /// Maximum number of stored keys in all entries.
    pub keys: usize,
}

slotmap::new_key_type! {
    /// Identifies an entry. Ids aren't reused after a removal.
    pub struct OverlayId;
}

#[derive(Debug)]
pub(crate) struct OverlayEntry {
    pub(crate) slot: Slot,
    /// The router that announced the prefix; `None` for this router.
    router: Option<RouterName>,
    /// Number of stored keys left out before `keys[0]`, which is at depth `(first + 1) * STRIDE`.
    pub(crate) first: u32,
    pub(crate) keys: Vec<BlockKey>,
    pub(crate) expires: Micros,
    /// Whether the request had a first token: the blocks exist, and no reservation waits for the prefill.
    pub(crate) ready: bool,
}

impl OverlayEntry {
    /// Depth of the last key, in blocks.
    fn end(&self) -> u32 {
        (self.first + self.keys.len() as u32) * STRIDE
    }
}

/// The entries that have one key.
#[derive(Debug, Default)]
struct Holders {
    ids: SmallVec<OverlayId, 2>,
    /// A hash of the set. Lookups compare it in place of `ids`, whose memory the CPU rarely has cached.
    hash: u64,
}

impl Holders {
    /// Notes that `id` was added or removed.
    fn toggle(&mut self, id: OverlayId) {
        self.hash ^= seeded_random::mix(id.data().as_ffi());
    }
}

/// Consecutive stored keys of a prompt that have the same entries.
struct Run<'a> {
    /// The depths of the first and the last key, in blocks.
    first: u32,
    last: u32,
    ids: &'a [OverlayId],
}

/// A set of speculative prefixes, by block key.
#[derive(Debug, Default)]
pub struct Overlay {
    limits: OverlayLimits,
    entries: SlotMap<OverlayId, OverlayEntry>,
    by_key: ByKey<Holders>,
    by_expiry: BTreeSet<(Micros, OverlayId)>,
    by_router: BTreeMap<RouterName, BTreeSet<OverlayId>>,
    keys: usize,
    /// For each slot, the number of reserved blocks that another reservation on the worker computes anyway.
    duplicates: Vec<u32>,
    /// For each slot, the number of entries.
    entries_of: Vec<u32>,
}

/// The duplicate blocks that the entry `id`, in the state `is_ready`, adds to a key's `list`. Every entry that waits
/// for the key is a duplicate, except for the entry that computes the blocks.
fn duplicates(entries: &SlotMap<OverlayId, OverlayEntry>, list: &[OverlayId], id: OverlayId, is_ready: bool) -> u32 {
    let others = list.iter().filter(|other| **other != id).map(|other| &entries[*other]);
    let mut there = others.filter(|other| other.slot == entries[id].slot).peekable();
    if there.peek().is_some() && !(is_ready && there.any(|other| other.ready)) {
        STRIDE
    } else {
        0
    }
}

/// For each slot, how many leading blocks of one request are speculative. The buffer is reused between requests.
#[derive(Debug, Default)]
pub struct SpeculativeBlocks {
    workers: Vec<Computed>,
    touched: Vec<Slot>,
}

/// Leading blocks of a request on one worker.
#[derive(Clone, Copy, Debug)]
struct Computed {
    /// Blocks that will be cached; 0 if there are none.
    blocks: u32,
    /// Blocks cached before the running prefills began; `u32::MAX` if no such prefill runs.
    before: u32,
}

impl Computed {
    const NOTHING: Self = Self {
        blocks: 0,
        before: u32::MAX,
    };
}

impl SpeculativeBlocks {
    /// Leading blocks that will be cached on a worker; 0 if there are none.
    pub(crate) fn blocks(&self, slot: Slot) -> u32 {
        self.workers.get(slot.at()).map_or(0, |worker| worker.blocks)
    }

    /// The workers that will have leading blocks cached, with the number of blocks.
    pub(crate) fn all(&self) -> impl Iterator<Item = (Slot, u32)> {
        self.touched.iter().map(|slot| (*slot, self.blocks(*slot)))
    }

    /// The greatest number of leading blocks on any worker.
    pub(crate) fn max(&self) -> u32 {
        self.touched.iter().map(|slot| self.blocks(*slot)).max().unwrap_or(0)
    }

    /// The number of a worker's `cached` leading blocks that predate the running prefills. Engines cache a long prompt
    /// in chunks, so the view contains some blocks before all are computed.
    pub(crate) fn cached_before(&self, slot: Slot, cached: u32) -> u32 {
        let worker = self.workers.get(slot.at());
        worker.map_or(cached, |worker| cached.min(worker.before))
    }

    /// Turns the depths of keys into the blocks of a prompt with these `media`.
    pub(crate) fn stretch(&mut self, media: &Media) {
        for slot in &self.touched {
            let worker = &mut self.workers[slot.at()];
            worker.blocks = media.blocks_at(worker.blocks);
            if worker.before != u32::MAX {
                worker.before = media.blocks_at(worker.before);
            }
        }
    }

    fn clear(&mut self) {
        for slot in self.touched.drain(..) {
            self.workers[slot.at()] = Computed::NOTHING;
        }
    }

    fn raise(&mut self, slot: Slot, to: Computed) {
        if self.workers.len() <= slot.at() {
            self.workers.resize(slot.at() + 1, Computed::NOTHING);
        }
        let worker = &mut self.workers[slot.at()];
        if worker.blocks == 0 {
            self.touched.push(slot);
        }
        worker.blocks = worker.blocks.max(to.blocks);
        worker.before = worker.before.min(to.before);
    }
}

impl Overlay {
    /// Creates an empty overlay.
    #[must_use]
    pub fn new(limits: OverlayLimits) -> Self {
        Self {
            limits,
            ..Self::default()
        }
    }

    /// Adds an entry: `slot` will have the blocks of `keys` cached. The first `have` blocks are cached or speculative
    /// already.
    ///
    /// Returns `None` if the rest is shorter than [`STRIDE`].
    pub(crate) fn insert(&mut self, slot: Slot, keys: &[BlockKey], have: u32, expires: Micros) -> Option<OverlayId> {
        let first = have / STRIDE;
        let later = keys.iter().copied().skip(((first + 1) * STRIDE - 1) as usize);
        self.add(OverlayEntry {
            slot,
            router: None,
            first,
            keys: later.step_by(STRIDE as usize).take(MAX_KEYS_PER_ENTRY).collect(),
            expires,
            ready: false,
        })
    }

    /// Adds an entry with keys as in [`SpeculativePrefix`].
    pub(crate) fn insert_strided(&mut self, slot: Slot, first: u32, keys: &[BlockKey], expires: Micros) {
        self.add(OverlayEntry {
            slot,
            router: None,
            first: first.min(MAX_KEYS_PER_ENTRY as u32),
            keys: keys.iter().copied().take(MAX_KEYS_PER_ENTRY).collect(),
            expires,
            ready: false,
        });
    }

    pub(crate) fn get(&self, id: OverlayId) -> Option<&OverlayEntry> {
        self.entries.get(id)
    }

    fn add(&mut self, prefix: OverlayEntry) -> Option<OverlayId> {
        if prefix.keys.is_empty() || prefix.keys.len() > self.limits.keys {
            return None;
        }
        while self.by_expiry.len() >= self.limits.entries || self.keys + prefix.keys.len() > self.limits.keys {
            self.withdraw(self.by_expiry.first()?.1);
        }
        let at = prefix.slot.at();
        let id = self.entries.insert(prefix);
        let prefix = &self.entries[id];
        self.keys += prefix.keys.len();
        self.by_expiry.insert((prefix.expires, id));
        if let Some(router) = &prefix.router {
            self.by_router.entry(router.clone()).or_default().insert(id);
        }
        self.duplicates.resize(self.duplicates.len().max(at + 1), 0);
        self.entries_of.resize(self.duplicates.len(), 0);
        self.entries_of[at] += 1;
        for key in &prefix.keys {
            let list = self.by_key.entry(*key).or_default();
            if list.ids.len() < MAX_PER_KEY && list.ids.last() != Some(&id) {
                self.duplicates[at] += duplicates(&self.entries, &list.ids, id, prefix.ready);
                list.ids.push(id);
                list.toggle(id);
            }
        }
        Some(id)
    }

    /// Removes an entry, if it still exists.
    pub fn withdraw(&mut self, id: OverlayId) {
        let Some(prefix) = self.entries.get(id) else { return };
        for key in &prefix.keys {
            let Some(list) = self.by_key.get_mut(key) else { continue };
            if let Some(at) = list.ids.iter().position(|other| *other == id) {
                let sum = &mut self.duplicates[prefix.slot.at()];
                *sum = sum.saturating_sub(duplicates(&self.entries, &list.ids, id, prefix.ready));
                list.ids.remove(at);
                list.toggle(id);
            }
            if list.ids.is_empty() {
                self.by_key.remove(key);
            }
        }
        self.by_expiry.remove(&(prefix.expires, id));
        self.keys -= prefix.keys.len();
        self.entries_of[prefix.slot.at()] -= 1;
        if let Some(router) = &prefix.router
            && (self.by_router.get_mut(router)).is_some_and(|ids| ids.remove(&id) && ids.is_empty())
        {
            self.by_router.remove(router);
        }
        self.entries.remove(id);
    }

    /// Removes all entries of a worker that was removed or whose cache was cleared.
    pub(crate) fn withdraw_worker(&mut self, slot: Slot) {
        // A sleeping worker loses its cache with each load report.
        if self.entries_of.get(slot.at()).is_none_or(|count| *count == 0) {
            return;
        }
        let ids = Vec::from_iter(self.entries.keys().filter(|id| self.entries[*id].slot == slot));
        ids.into_iter().for_each(|id| self.withdraw(id));
    }

    /// Marks an entry whose request had its first token. The entry is kept until `expires`, by when the view contains
    /// the blocks.
    pub(crate) fn set_ready(&mut self, id: OverlayId, expires: Micros) {
        self.set_expiry(id, expires);
        let Some(prefix) = self.entries.get(id).filter(|prefix| !prefix.ready) else {
            return;
        };
        let lists = prefix.keys.iter().filter_map(|key| self.by_key.get(key));
        for list in lists.map(|list| &list.ids).filter(|list| list.contains(&id)) {
            let [before, after] = [false, true].map(|is_ready| duplicates(&self.entries, list, id, is_ready));
            self.duplicates[prefix.slot.at()] = self.duplicates[prefix.slot.at()].saturating_sub(before - after);
        }
        self.entries[id].ready = true;
    }

    /// Whether a slot has computed the block with this key for an entry that expires by `time`.
    pub(crate) fn is_ready_until(&self, slot: Slot, key: BlockKey, time: Micros) -> bool {
        let ids = self.by_key.get(&key).into_iter().flat_map(|list| &list.ids);
        let mut entries = ids.map(|id| &self.entries[*id]);
        entries.any(|prefix| prefix.slot == slot && prefix.ready && prefix.expires <= time)
    }

    /// Number of blocks in reservations on a slot that another reservation computes anyway, because several routers
    /// sent the same prefix there.
    pub(crate) fn duplicate_blocks(&self, slot: Slot) -> u32 {
        self.duplicates.get(slot.at()).copied().unwrap_or(0)
    }

    /// Changes the time at which an entry expires.
    pub(crate) fn set_expiry(&mut self, id: OverlayId, expires: Micros) {
        if let Some(prefix) = self.entries.get_mut(id) {
            self.by_expiry.remove(&(prefix.expires, id));
            prefix.expires = expires;
            self.by_expiry.insert((expires, id));
        }
    }

    /// Removes expired entries.
    pub fn expire(&mut self, now: Micros) {
        while let Some(&(_, id)) = self.by_expiry.first().filter(|(at, _)| *at <= now) {
            self.withdraw(id);
        }
    }

    /// Replaces the entries of another router. Repeated entries are kept and get the new expiry time.
    pub(crate) fn replace_router<'a>(
        &mut self,
        now: Micros,
        router: &RouterName,
        prefixes: impl Iterator<Item = (Slot, &'a SpeculativePrefix)>,
    ) {
        let mut old = Vec::from_iter(self.by_router.get(router).into_iter().flatten().copied());
        for (slot, announced) in prefixes {
            let expires = now.plus(Micros(announced.ttl.0.min(MAX_TTL.0)));
            let wanted = (slot, announced.first, announced.keys.last(), announced.keys.len());
            let is_same = |p: &OverlayEntry| (p.slot, p.first, p.keys.last(), p.keys.len()) == wanted;
            if let Some(at) = old.iter().position(|id| self.entries.get(*id).is_some_and(is_same)) {
                match announced.ready {
                    true => self.set_ready(old.swap_remove(at), expires),
                    false => self.set_expiry(old.swap_remove(at), expires),
                }
            } else if announced.stride == STRIDE {
                let keys = announced.keys.iter().copied().take(MAX_KEYS_PER_ENTRY).collect();
                let first = announced.first.min(MAX_KEYS_PER_ENTRY as u32);
                self.add(OverlayEntry {
                    slot,
                    router: Some(router.clone()),
                    first,
                    keys,
                    expires,
                    ready: announced.ready,
                });
            }
        }
        old.into_iter().for_each(|id| self.withdraw(id));
    }

    /// This router's entries, the newest first.
    pub(crate) fn own_prefixes(&self) -> impl Iterator<Item = &OverlayEntry> {
        let all = self.by_expiry.iter().rev().map(|(_, id)| &self.entries[*id]);
        all.filter(|prefix| prefix.router.is_none())
    }

    /// Calls `each` for the runs of a prompt's keys that have entries. Each turn of a conversation is an entry, so runs are long.
    fn for_each_run(&self, keys: &[BlockKey], mut each: impl FnMut(Run<'_>)) {
        if self.by_expiry.is_empty() {
            return;
        }
        // A loop of its own lets the CPU wait for the memory of several keys at once.
        let strided = keys.iter().skip(STRIDE as usize - 1).step_by(STRIDE as usize);
        let lists = Vec::from_iter(strided.map(|key| self.by_key.get(key)));

        let mut last = 0;
        for run in lists.chunk_by(|a, b| a.map(|list| list.hash) == b.map(|list| list.hash)) {
            let first = last + STRIDE;
            last += run.len() as u32 * STRIDE;
            if let Some(Holders { ids, .. }) = run[0] {
                each(Run { first, last, ids });
            }
        }
    }

    /// Finds each worker's deepest key of a request. A key stands for all earlier blocks, also if no entry has theirs.
    pub(crate) fn look_up_deepest(&self, keys: &[BlockKey], out: &mut SpeculativeBlocks) {
        out.clear();
        self.for_each_run(keys, |Run { last: blocks, ids, .. }| {
            for id in ids {
                out.raise(self.entries[*id].slot, Computed { blocks, before: 0 });
            }
        });
    }

    /// Finds the speculative blocks of a request with these `keys`. `committed` returns how many leading blocks a
    /// worker has cached.
    ///
    /// Speculative blocks count only if all earlier blocks are cached or speculative too. Entries whose blocks are all
    /// cached are removed.
    pub(crate) fn look_up(&mut self, keys: &[BlockKey], committed: impl Fn(Slot) -> u32, out: &mut SpeculativeBlocks) {
        out.clear();
        let mut confirmed = SmallVec::<OverlayId, 4>::new();
        self.for_each_run(keys, |Run { first, last, ids }| {
            for id in ids {
                let prefix = &self.entries[*id];
                let held = committed(prefix.slot);
                if held >= prefix.end() {
                    confirmed.extend((!confirmed.contains(id)).then_some(*id));
                } else if held.max(out.blocks(prefix.slot)) + STRIDE >= first {
                    let before = if prefix.ready { u32::MAX } else { prefix.first * STRIDE };
                    out.raise(prefix.slot, Computed { blocks: last, before });
                }
            }
        });
        confirmed.into_iter().rev().for_each(|id| self.withdraw(id));
    }
}

#[cfg(test)]
mod tests;
