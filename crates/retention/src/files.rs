//! Decides which chunks a directory keeps.
//!
//! A directory differs from a store in two ways:
//!
//! - Files appear some time after their prompt, and in any order. So [`Retention`] gets all chunks of a prompt at once, and missing ones
//!   count with the usual size.
//! - An engine doesn't write a deleted file again while its own caches have the chunk, so all later turns would find a gap. So the most
//!   recently used chunks are protected, up to half of the directory.
//!
//! A chunk stays while it is protected or kept by `Retention`.
//!
//! With sliding windows or states, a hit needs a file that exists only where a prompt ends. The chunks since the previous end or branch are
//! useless without it. So they form a *segment*, which goes as a whole, and leaves its space to prompts that can still hit.

use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use crate::Retention;

/// Most keys of recent prompts: about 70 MB if no key has a file. Repeated prompts protect no further bytes, so only this limit ends them.
const RECENT_KEYS_MAX: usize = 1 << 20;
/// Most missing chunks whose files are awaited: 16 seconds of the fastest engines' writes.
const AWAITED_MAX: usize = 1 << 15;
/// Number of chunks that are assumed to fit before the first file shows their size.
const ASSUMED_CHUNKS: u64 = 1 << 15;

/// A chunk that has files, is kept, is awaited, or is in a recent prompt.
#[derive(Clone, Copy, Debug, Default)]
struct Chunk {
    bytes: u64,
    /// Number of the last prompt that had the chunk, and the position there.
    last_use: (u64, Reverse<u32>),
    /// Number of recent prompts that have the chunk.
    prompts: u32,
    /// Number of entries in [`FileRetention::awaited`].
    awaited: u32,
    /// The size with which the retention keeps the chunk; 0 if it doesn't.
    kept_bytes: u64,
}

impl Chunk {
    fn stays(&self) -> bool {
        self.kept_bytes > 0 || self.prompts > 0
    }
}

/// A chunk's place in the prompts that consist of segments.
#[derive(Clone, Copy, Debug)]
struct Link {
    parent: Option<u64>,
    has_child: bool,
    /// Whether a prompt has ended here, or prompts have branched.
    ends_segment: bool,
}

/// Sums over the chunks that stay and have files.
#[derive(Debug, Default)]
struct Sums {
    chunks: u64,
    bytes: u64,
    protected_bytes: u64,
}

impl Sums {
    /// Adds or subtracts a chunk.
    fn change(&mut self, chunk: &Chunk, operation: fn(u64, u64) -> u64) {
        if chunk.stays() && chunk.bytes > 0 {
            self.chunks = operation(self.chunks, 1);
            self.bytes = operation(self.bytes, chunk.bytes);
            self.protected_bytes = operation(self.protected_bytes, chunk.bytes * u64::from(chunk.prompts > 0));
        }
    }
}

/// Which chunks of a directory to keep. Keys are 64-bit hashes, and a chunk's size is that of all its files.
#[derive(Debug)]
pub struct FileRetention {
    limit: u64,
    chunks: HashMap<u64, Chunk>,
    links: HashMap<u64, Link>,
    sums: Sums,
    /// The prompts that protect chunks, from the oldest one.
    recent: VecDeque<Vec<u64>>,
    recent_keys: usize,
    /// The latest chunks that prompts lacked. Their files are no further use, or the end of a long prompt would displace its start.
    awaited: VecDeque<u64>,
    /// Number of all prompts so far.
    prompts: u64,
    retention: Retention,
    /// Chunks with files that have ceased to stay since the last sweep.
    dropped: Vec<u64>,
}

impl FileRetention {
    /// Keeps chunks of `limit` bytes in total.
    #[must_use]
    pub fn new(limit: u64) -> Self {
        Self {
            limit,
            chunks: HashMap::new(),
            links: HashMap::new(),
            sums: Sums::default(),
            recent: VecDeque::new(),
            recent_keys: 0,
            awaited: VecDeque::new(),
            prompts: 0,
            retention: Retention::new(limit),
            dropped: Vec::new(),
        }
    }

    /// Bytes of the chunks that stay.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.sums.bytes
    }

    /// Changes the limit. The next sweep applies it.
    pub fn set_limit(&mut self, limit: u64) {
        self.limit = limit;
    }

    /// A prompt with these chunks was sent to an engine.
    pub fn used(&mut self, keys: &[u64]) {
        if keys.is_empty() {
            return;
        }
        self.prompts += 1;
        let prompt = self.prompts;
        // The retention tells prompts apart by pauses, and needs no other time.
        let now = Duration::from_secs(prompt);
        let mut entering = 0;
        for (position, key) in (0..).zip(keys) {
            self.retention.hit(*key, now);
            let is_missing = self.chunks.get(key).is_none_or(|chunk| chunk.bytes == 0);
            self.awaited.extend(is_missing.then_some(*key));
            self.change(*key, |chunk| {
                chunk.awaited += u32::from(is_missing);
                chunk.prompts += 1;
                chunk.last_use = (prompt, Reverse(position));
                entering += chunk.bytes.saturating_sub(chunk.kept_bytes);
            });
        }
        self.recent_keys += keys.len();
        self.recent.push_back(keys.to_vec());
        self.set_capacity(entering);
        let usual = self.sums.bytes.checked_div(self.sums.chunks);
        let usual = usual.unwrap_or(self.limit / ASSUMED_CHUNKS + 1);
        let mut evicted = Vec::new();
        // Kept chunks are inserted too, so that all have their present size and the order of the prompt.
        for key in keys {
            let mut bytes = usual;
            self.change(*key, |chunk| {
                bytes = if chunk.bytes > 0 { chunk.bytes } else { usual };
                chunk.kept_bytes = bytes;
            });
            self.retention.insert(*key, bytes, now, &|_| false, &mut evicted);
            self.evict(&mut evicted);
        }
        self.end_protections();
        while self.awaited.len() > AWAITED_MAX
            && let Some(key) = self.awaited.pop_front()
        {
            self.change(key, |chunk| chunk.awaited -= 1);
        }
    }

    /// Hits of the prompt that was just [used](Self::used) need a window or a state at their end.
    pub fn join(&mut self, keys: &[u64]) {
        let mut parent = None;
        for key in keys.iter().take_while(|key| self.chunks.contains_key(*key)) {
            if !self.links.contains_key(key) {
                if let Some(above) = parent.and_then(|parent| self.links.get_mut(&parent)) {
                    above.ends_segment |= std::mem::replace(&mut above.has_child, true);
                }
                let link = Link {
                    parent,
                    has_child: false,
                    ends_segment: false,
                };
                self.links.insert(*key, link);
            }
            parent = Some(*key);
        }
        if let Some(last) = parent.and_then(|last| self.links.get_mut(&last)) {
            last.ends_segment = true;
        }
    }

    /// Whether a chunk has files.
    #[must_use]
    pub fn has_files(&self, key: u64) -> bool {
        self.chunks.get(&key).is_some_and(|chunk| chunk.bytes > 0)
    }

    /// Whether a recent prompt has this chunk.
    #[must_use]
    pub fn is_expected(&self, key: u64) -> bool {
        self.chunks
            .get(&key)
            .is_some_and(|chunk| chunk.prompts > 0 || chunk.awaited > 0)
    }

    /// The files of a chunk now have this size; 0 if they are gone. A write of a chunk that no recent prompt has counts as a use.
    pub fn set_bytes(&mut self, key: u64, bytes: u64) {
        self.change(key, |chunk| chunk.bytes = bytes);
        if bytes > 0 && !self.is_expected(key) {
            self.used(&[key]);
        }
    }

    /// Returns the chunks to delete, so that the others fit into the limit. They count as deleted.
    pub fn sweep(&mut self) -> Vec<u64> {
        self.end_protections();
        let mut checked = self.drop_segments(0);
        // Evicting a protected or missing chunk frees nothing, so chunks are evicted one by one.
        while self.sums.bytes > self.limit && self.retention.bytes() > 0 {
            let mut evicted = Vec::new();
            self.retention.set_share(self.retention.bytes() - 1, self.limit);
            self.retention.shrink(&mut evicted);
            self.evict(&mut evicted);
            checked = self.drop_segments(checked);
        }
        let mut deleted = std::mem::take(&mut self.dropped);
        deleted.retain(|key| {
            let is_dropped = self
                .chunks
                .get(key)
                .is_some_and(|chunk| !chunk.stays() && chunk.bytes > 0);
            if is_dropped {
                self.change(*key, |chunk| chunk.bytes = 0);
            }
            is_dropped
        });
        deleted
    }

    /// The chunks that have files, from the least recently used one. Of one prompt, the last chunk comes first.
    #[must_use]
    pub fn by_use(&self) -> Vec<u64> {
        let stored = self.chunks.iter().filter(|(_, chunk)| chunk.bytes > 0);
        let mut order: Vec<_> = stored.map(|(key, chunk)| (chunk.last_use, *key)).collect();
        order.sort_unstable();
        order.into_iter().map(|(_, key)| key).collect()
    }

    /// Drops the other chunks in the segments of `dropped[from..]`. Returns the new length of `dropped`.
    fn drop_segments(&mut self, mut from: usize) -> usize {
        while let Some(key) = self.dropped.get(from).copied() {
            from += 1;
            let is_kept = |key: &u64| self.chunks.get(key).is_some_and(|chunk| chunk.kept_bytes > 0);
            let stays = self.chunks.get(&key).is_some_and(Chunk::stays);
            if !stays && let Some(parent) = self.parent_in_segment(key).filter(is_kept) {
                self.retention.remove(parent);
                self.change(parent, |chunk| chunk.kept_bytes = 0);
            }
        }
        from
    }

    fn parent_in_segment(&self, key: u64) -> Option<u64> {
        let parent = self.links.get(&key)?.parent?;
        (!self.links.get(&parent)?.ends_segment).then_some(parent)
    }

    /// Limits the protection to half of the directory. A prompt loses it from its end, in whole segments.
    fn end_protections(&mut self) {
        let mut is_in_segment = false;
        while (self.sums.protected_bytes > self.limit / 2 || self.recent_keys > RECENT_KEYS_MAX || is_in_segment)
            && let Some(oldest) = self.recent.front_mut()
        {
            let last = oldest.pop();
            is_in_segment = last.is_some_and(|key| self.parent_in_segment(key).is_some());
            if let Some(key) = last {
                self.recent_keys -= 1;
                self.change(key, |chunk| chunk.prompts -= 1);
            } else {
                self.recent.pop_front();
            }
        }
    }

    /// Lets the retention grow by the free space, and by the bytes of existing files that are `entering` it.
    fn set_capacity(&mut self, entering: u64) {
        let capacity = (self.retention.bytes() + entering + self.limit).saturating_sub(self.sums.bytes);
        // Chunks that never get a file must not add up without a bound.
        self.retention.set_share(capacity.min(2 * self.limit), self.limit);
    }

    fn evict(&mut self, evicted: &mut Vec<u64>) {
        for key in evicted.drain(..) {
            self.change(key, |chunk| chunk.kept_bytes = 0);
        }
    }

    fn change(&mut self, key: u64, change: impl FnOnce(&mut Chunk)) {
        let chunk = self.chunks.entry(key).or_default();
        self.sums.change(chunk, u64::wrapping_sub);
        change(chunk);
        self.sums.change(chunk, u64::wrapping_add);
        if !chunk.stays() && chunk.bytes > 0 {
            self.dropped.push(key);
        } else if !chunk.stays() && chunk.awaited == 0 {
            self.chunks.remove(&key);
            self.links.remove(&key);
        }
    }
}
