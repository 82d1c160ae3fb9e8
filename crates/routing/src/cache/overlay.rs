//! Speculative prefixes: prefixes of requests in flight, which the index doesn't contain yet.
//!
//! An entry says that a worker will soon have certain blocks cached. Entries aren't part of the replicated view. They
//! expire soon, and are removed when their request fails, their worker is removed, or the view contains the blocks. The
//! time until the blocks exist isn't stored here: the request that computes them has a reservation on the worker, which
//! adds to the queue time of later requests.
//!
//! Only every [`STRIDE`]-th block key is stored, so the length of a shared prefix is rounded down to a multiple of it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasherDefault, Hasher};

use cairn_blocks::BlockKey;
use smallvec::SmallVec;

use crate::Micros;
use crate::ids::{RouterName, Slot};

/// Blocks between two stored keys of a prompt. With blocks of 16 tokens, these are 128 tokens or a few milliseconds of
/// prefill.
pub const STRIDE: u32 = 8;

/// Maximum number of keys of one entry: 262,144 tokens with blocks of 16 tokens.
pub const MAX_KEYS_PER_ENTRY: usize = 2_048;

/// Longest lifetime that another router can request.
pub const MAX_TTL: Micros = Micros::from_ms(120_000);

/// Maximum number of entries per key. A prefix that this many requests in flight are computing doesn't need more of
/// them.
const MAX_PER_KEY: usize = 32;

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

type KeyMap = ByKey<SmallVec<[u32; 2]>>;

/// Size limits of an overlay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OverlayLimits {
    /// Maximum number of entries.
    pub entries: usize,
    /// Maximum number of stored keys in all entries.
    pub keys: usize,
}

/// Identifies an entry. The generation detects ids of removed entries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct OverlayId {
    index: u32,
    generation: u32,
}

/// Numbers of entries added and removed, by reason.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OverlayCounters {
    /// Entries added.
    pub inserted: u64,
    /// Entries removed because the view contains their blocks.
    pub confirmed: u64,
    /// Entries removed because their request failed or their worker was removed.
    pub withdrawn: u64,
    /// Entries removed because their lifetime was over.
    pub expired: u64,
    /// Entries removed, shortened or rejected because of a limit.
    pub over_limit: u64,
}

#[derive(Debug)]
struct Prefix {
    slot: Slot,
    /// The router that announced the prefix; `None` for this router.
    router: Option<RouterName>,
    /// Number of stored keys left out before `keys[0]`, which is at depth `(first + 1) * STRIDE`.
    first: u32,
    keys: Vec<BlockKey>,
    expires: Micros,
    /// Whether the request had its first token: the blocks exist, and no reservation waits for them.
    ready: bool,
}

impl Prefix {
    /// Depth of the last key, in blocks.
    fn end(&self) -> u32 {
        (self.first + self.keys.len() as u32) * STRIDE
    }
}

#[derive(Debug, Default)]
struct SlabEntry {
    generation: u32,
    live: Option<Prefix>,
}

/// A set of speculative prefixes, by block key.
#[derive(Debug)]
pub struct Overlay {
    limits: OverlayLimits,
    slab: Vec<SlabEntry>,
    free: Vec<u32>,
    by_key: KeyMap,
    by_expiry: BTreeSet<(Micros, u32)>,
    by_router: BTreeMap<RouterName, BTreeSet<u32>>,
    keys: usize,
    /// For each slot, the number of reserved blocks that another reservation on it computes anyway.
    duplicates: Vec<u32>,
    counters: OverlayCounters,
    confirmed: Vec<u32>,
}

/// Number of entries in `list` that wait for `slot` to compute a key although the blocks exist or another entry waits
/// for them too.
fn duplicates(slab: &[SlabEntry], list: &[u32], slot: Slot) -> u32 {
    let (mut pending, mut ready) = (0u32, false);
    for prefix in list
        .iter()
        .filter_map(|at| slab[*at as usize].live.as_ref())
        .filter(|p| p.slot == slot)
    {
        if prefix.ready {
            ready = true;
        } else {
            pending += 1;
        }
    }
    if ready { pending } else { pending.saturating_sub(1) }
}

/// What a frame contains about one of this router's prefixes, besides its keys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnPrefix {
    pub(crate) first: u32,
    pub(crate) expires: Micros,
    pub(crate) ready: bool,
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
    /// Those that will be cached; 0 if there are none.
    blocks: u32,
    /// Those that the worker had before it began to compute further ones; the maximum if it computes none now.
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

    /// The greatest number of leading blocks on any worker.
    pub(crate) fn max(&self) -> u32 {
        self.touched.iter().map(|slot| self.blocks(*slot)).max().unwrap_or(0)
    }

    /// Of the `cached` leading blocks of a worker, those that it had before the prefills that run there now. Engines cache a
    /// long prompt in chunks, so the view contains some of its blocks before all are computed.
    pub(crate) fn cached_before(&self, slot: Slot, cached: u32) -> u32 {
        let worker = self.workers.get(slot.at());
        worker.map_or(cached, |worker| cached.min(worker.before))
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
            slab: Vec::new(),
            free: Vec::new(),
            by_key: KeyMap::default(),
            by_expiry: BTreeSet::new(),
            by_router: BTreeMap::new(),
            keys: 0,
            duplicates: Vec::new(),
            counters: OverlayCounters::default(),
            confirmed: Vec::new(),
        }
    }

    /// Numbers of entries added and removed.
    #[cfg(test)]
    pub fn counters(&self) -> OverlayCounters {
        self.counters
    }

    /// Adds an entry: `slot` will have the blocks of `keys` cached. The first `have` blocks are cached or speculative
    /// already.
    ///
    /// Returns `None` if the rest is shorter than [`STRIDE`].
    pub(crate) fn insert(&mut self, slot: Slot, keys: &[BlockKey], have: u32, expires: Micros) -> Option<OverlayId> {
        let first = have / STRIDE;
        let stored = keys
            .iter()
            .copied()
            .skip(((first + 1) * STRIDE - 1) as usize)
            .step_by(STRIDE as usize);
        let stored: Vec<BlockKey> = stored.take(MAX_KEYS_PER_ENTRY).collect();
        self.add(Prefix {
            slot,
            router: None,
            first,
            keys: stored,
            expires,
            ready: false,
        })
    }

    fn add(&mut self, mut prefix: Prefix) -> Option<OverlayId> {
        if prefix.keys.len() > MAX_KEYS_PER_ENTRY {
            prefix.keys.truncate(MAX_KEYS_PER_ENTRY);
            self.counters.over_limit += 1;
        }
        if prefix.keys.is_empty() || prefix.keys.len() > self.limits.keys || self.limits.entries == 0 {
            return None;
        }
        while self.by_expiry.len() >= self.limits.entries || self.keys + prefix.keys.len() > self.limits.keys {
            let (_, oldest) = *self
                .by_expiry
                .first()
                .expect("a limit is reached, so there are entries");
            self.counters.over_limit += 1;
            self.remove(oldest);
        }
        let index = self.free.pop().unwrap_or_else(|| {
            self.slab.push(SlabEntry::default());
            (self.slab.len() - 1) as u32
        });
        self.keys += prefix.keys.len();
        self.by_expiry.insert((prefix.expires, index));
        if let Some(router) = &prefix.router {
            self.by_router.entry(router.clone()).or_default().insert(index);
        }
        self.counters.inserted += 1;
        let slot = prefix.slot;
        if self.duplicates.len() <= slot.at() {
            self.duplicates.resize(slot.at() + 1, 0);
        }
        let (keys, entry) = (prefix.keys.clone(), &mut self.slab[index as usize]);
        let generation = entry.generation;
        entry.live = Some(prefix);
        for key in &keys {
            let list = self.by_key.entry(*key).or_default();
            if list.len() >= MAX_PER_KEY {
                self.counters.over_limit += 1;
                continue;
            }
            let before = if list.is_empty() {
                0
            } else {
                duplicates(&self.slab, list, slot)
            };
            list.push(index);
            let after = if list.len() == 1 {
                0
            } else {
                duplicates(&self.slab, list, slot)
            };
            self.duplicates[slot.at()] = self.duplicates[slot.at()] + after * STRIDE - before * STRIDE;
        }
        Some(OverlayId { index, generation })
    }

    fn remove(&mut self, index: u32) {
        // The entry stays in the slab while its keys are removed, because `duplicates` looks at it.
        let Some(prefix) = self.slab[index as usize].live.as_ref() else {
            return;
        };
        let slot = prefix.slot;
        for key in &prefix.keys {
            let Some(list) = self.by_key.get_mut(key) else { continue };
            if let Some(at) = list.iter().position(|at| *at == index) {
                let before = duplicates(&self.slab, list, slot);
                list.remove(at);
                let after = duplicates(&self.slab, list, slot);
                self.duplicates[slot.at()] = self.duplicates[slot.at()] + after * STRIDE - before * STRIDE;
            }
            if list.is_empty() {
                self.by_key.remove(key);
            }
        }
        let entry = &mut self.slab[index as usize];
        entry.generation = entry.generation.wrapping_add(1);
        let Some(prefix) = entry.live.take() else { return };
        self.free.push(index);
        self.by_expiry.remove(&(prefix.expires, index));
        self.keys -= prefix.keys.len();
        if let Some(router) = &prefix.router
            && let Some(list) = self.by_router.get_mut(router)
        {
            list.remove(&index);
            if list.is_empty() {
                self.by_router.remove(router);
            }
        }
    }

    fn live(&self, id: OverlayId) -> bool {
        self.slab
            .get(id.index as usize)
            .is_some_and(|c| c.generation == id.generation && c.live.is_some())
    }

    /// Removes an entry whose request failed.
    pub fn withdraw(&mut self, id: OverlayId) {
        if self.live(id) {
            self.counters.withdrawn += 1;
            self.remove(id.index);
        }
    }

    /// Removes all entries of a worker that was removed or whose cache was cleared.
    pub(crate) fn withdraw_worker(&mut self, slot: Slot) {
        for index in 0..self.slab.len() as u32 {
            if self.slab[index as usize].live.as_ref().is_some_and(|p| p.slot == slot) {
                self.counters.withdrawn += 1;
                self.remove(index);
            }
        }
    }

    /// Marks an entry whose request had its first token. It is kept until `expires`, by when the view contains the
    /// blocks.
    pub(crate) fn set_ready(&mut self, id: OverlayId, expires: Micros) {
        if self.live(id) {
            self.set_expiry(id, expires);
            self.mark_ready(id.index);
        }
    }

    fn mark_ready(&mut self, index: u32) {
        let Some(prefix) = self.slab[index as usize].live.as_mut().filter(|p| !p.ready) else {
            return;
        };
        prefix.ready = true;
        let slot = prefix.slot;
        let keys = std::mem::take(&mut prefix.keys);
        for key in &keys {
            let Some(list) = self.by_key.get(key).filter(|l| l.contains(&index)) else {
                continue;
            };
            let after = duplicates(&self.slab, list, slot);
            if let Some(prefix) = self.slab[index as usize].live.as_mut() {
                prefix.ready = false;
            }
            let before = duplicates(&self.slab, list, slot);
            if let Some(prefix) = self.slab[index as usize].live.as_mut() {
                prefix.ready = true;
            }
            self.duplicates[slot.at()] = self.duplicates[slot.at()] + after * STRIDE - before * STRIDE;
        }
        if let Some(prefix) = self.slab[index as usize].live.as_mut() {
            prefix.keys = keys;
        }
    }

    /// Number of blocks in reservations on a slot that another reservation computes anyway, because several routers
    /// sent the same prefix there.
    pub(crate) fn duplicate_blocks(&self, slot: Slot) -> u32 {
        self.duplicates.get(slot.at()).copied().unwrap_or(0)
    }

    /// Changes the time at which an entry expires.
    pub(crate) fn set_expiry(&mut self, id: OverlayId, expires: Micros) {
        if !self.live(id) {
            return;
        }
        if let Some(prefix) = self.slab[id.index as usize].live.as_mut() {
            self.by_expiry.remove(&(prefix.expires, id.index));
            prefix.expires = expires;
            self.by_expiry.insert((expires, id.index));
        }
    }

    /// Removes expired entries.
    pub fn expire(&mut self, now: Micros) {
        while let Some(&(at, index)) = self.by_expiry.first() {
            if at > now {
                return;
            }
            self.counters.expired += 1;
            self.remove(index);
        }
    }

    /// Replaces the entries of another router. Entries that it announces again are kept and get the new expiry time.
    pub(crate) fn replace_router<'a>(
        &mut self,
        now: Micros,
        router: &RouterName,
        prefixes: impl Iterator<Item = (Slot, &'a crate::SpeculativePrefix)>,
    ) {
        let mut old: Vec<u32> = self
            .by_router
            .get(router)
            .map(|l| l.iter().copied().collect())
            .unwrap_or_default();
        for (slot, announced) in prefixes {
            let expires = now.plus(Micros(announced.ttl.0.min(MAX_TTL.0)));
            let same = old.iter().position(|&index| {
                self.slab[index as usize].live.as_ref().is_some_and(|p| {
                    p.slot == slot
                        && p.first == announced.first
                        && p.keys.last() == announced.keys.last()
                        && p.keys.len() == announced.keys.len()
                })
            });
            if let Some(at) = same {
                let index = old.swap_remove(at);
                let generation = self.slab[index as usize].generation;
                self.set_expiry(OverlayId { index, generation }, expires);
                if announced.ready {
                    self.mark_ready(index);
                }
            } else if announced.stride == STRIDE {
                let keys = announced.keys.iter().copied().take(MAX_KEYS_PER_ENTRY).collect();
                let first = announced.first.min(MAX_KEYS_PER_ENTRY as u32);
                self.add(Prefix {
                    slot,
                    router: Some(router.clone()),
                    first,
                    keys,
                    expires,
                    ready: announced.ready,
                });
            } else {
                self.counters.over_limit += 1;
            }
        }
        for index in old {
            self.remove(index);
        }
    }

    /// This router's entries for a frame, the newest first and at most `max`.
    pub(crate) fn own_prefixes(&self, max: usize) -> impl Iterator<Item = (Slot, &[BlockKey], OwnPrefix)> {
        let live = self
            .by_expiry
            .iter()
            .rev()
            .filter_map(|&(_, index)| self.slab[index as usize].live.as_ref());
        live.filter(|p| p.router.is_none()).take(max).map(|p| {
            (
                p.slot,
                p.keys.as_slice(),
                OwnPrefix {
                    first: p.first,
                    expires: p.expires,
                    ready: p.ready,
                },
            )
        })
    }

    /// Finds the speculative blocks of a request with these `keys`. `committed` returns how many leading blocks a
    /// worker has cached.
    ///
    /// Speculative blocks count only if all blocks before them are cached or speculative too. Entries whose blocks are
    /// all cached are removed.
    pub(crate) fn look_up(&mut self, keys: &[BlockKey], committed: impl Fn(Slot) -> u32, out: &mut SpeculativeBlocks) {
        out.clear();
        if self.by_expiry.is_empty() {
            return;
        }
        for at in (STRIDE as usize - 1..keys.len()).step_by(STRIDE as usize) {
            let Some(list) = self.by_key.get(&keys[at]) else {
                continue;
            };
            let depth = at as u32 + 1;
            for &index in list {
                let Some(prefix) = self.slab[index as usize].live.as_ref() else {
                    continue;
                };
                let held = committed(prefix.slot);
                if held >= prefix.end() {
                    if !self.confirmed.contains(&index) {
                        self.confirmed.push(index);
                    }
                } else if held.max(out.blocks(prefix.slot)) + STRIDE >= depth {
                    let before = if prefix.ready { u32::MAX } else { prefix.first * STRIDE };
                    out.raise(prefix.slot, Computed { blocks: depth, before });
                }
            }
        }
        while let Some(index) = self.confirmed.pop() {
            self.counters.confirmed += 1;
            self.remove(index);
        }
    }
}

#[cfg(test)]
mod tests;
