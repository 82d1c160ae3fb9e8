//! The keys that a store remembers, and the lists that order them.

use std::ops::{Index, IndexMut};

use super::forecast::CLASSES;

/// Ends a list.
const NONE: u32 = u32::MAX;

/// Number of selections, and of lists that a key can be in at once.
pub(super) const SELECTIONS: usize = 3;

/// What is known about a key. 72 bytes; the table of keys needs up to 40 more.
#[derive(Clone, Copy, Debug)]
pub(super) struct Key {
    pub hash: u64,
    pub bytes: u64,
    /// Uses of all keys when this key was last used.
    pub used_at: u64,
    /// Time of the last use that counted, in milliseconds.
    pub counted_ms: u64,
    /// Known requests of the key's conversation so far.
    pub turns: u32,
    /// Keys that were first seen right after this key.
    pub branches: u32,
    /// The selections that contain the key.
    pub selected: [bool; SELECTIONS],
    links: [Links; SELECTIONS],
}

#[derive(Clone, Copy, Debug)]
struct Links {
    older: u32,
    newer: u32,
}

const UNLINKED: Links = Links {
    older: NONE,
    newer: NONE,
};

impl Key {
    /// A key that is used for the first time.
    pub fn new(hash: u64, turns: u32, counted_ms: u64) -> Self {
        Self {
            hash,
            bytes: 0,
            used_at: 0,
            counted_ms,
            turns,
            branches: 0,
            selected: [false; SELECTIONS],
            links: [UNLINKED; SELECTIONS],
        }
    }

    /// The forecast's class for the key's number of turns.
    pub fn class(&self) -> usize {
        (self.turns as usize).clamp(1, CLASSES) - 1
    }
}

/// Keys by slot. Slots are reused.
#[derive(Debug, Default)]
pub(super) struct Keys {
    slots: Vec<Key>,
    free: Vec<u32>,
}

impl Keys {
    pub fn add(&mut self, key: Key) -> u32 {
        if let Some(slot) = self.free.pop() {
            self[slot] = key;
            return slot;
        }
        self.slots.push(key);
        u32::try_from(self.slots.len() - 1).unwrap_or(NONE)
    }

    /// Frees the slot of a key that is in no list.
    pub fn free(&mut self, slot: u32) {
        self.free.push(slot);
    }
}

impl Index<u32> for Keys {
    type Output = Key;

    fn index(&self, slot: u32) -> &Key {
        &self.slots[slot as usize]
    }
}

impl IndexMut<u32> for Keys {
    fn index_mut(&mut self, slot: u32) -> &mut Key {
        &mut self.slots[slot as usize]
    }
}

/// Keys in eviction order. Within a burst, the keys used last come first, because the end of a prompt is worthless
/// without the beginning.
#[derive(Debug)]
pub(super) struct List<const N: usize> {
    oldest: u32,
    newest: u32,
    /// The first key of the present burst.
    burst: u32,
    len: usize,
}

impl<const N: usize> Default for List<N> {
    fn default() -> Self {
        Self {
            oldest: NONE,
            newest: NONE,
            burst: NONE,
            len: 0,
        }
    }
}

impl<const N: usize> List<N> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn oldest(&self) -> Option<u32> {
        (self.oldest != NONE).then_some(self.oldest)
    }

    /// What is added from now on comes after all that is there.
    pub fn end_burst(&mut self) {
        self.burst = NONE;
    }

    /// Adds a key to the present burst.
    pub fn add(&mut self, keys: &mut Keys, slot: u32) {
        let newer = self.burst;
        let older = if newer == NONE {
            self.newest
        } else {
            keys[newer].links[N].older
        };
        self.link(keys, slot, Links { older, newer });
        self.burst = slot;
    }

    /// Adds a key as the last one to evict.
    pub fn add_last(&mut self, keys: &mut Keys, slot: u32) {
        let older = self.newest;
        self.link(keys, slot, Links { older, newer: NONE });
    }

    fn link(&mut self, keys: &mut Keys, slot: u32, links: Links) {
        keys[slot].links[N] = links;
        match links.older {
            NONE => self.oldest = slot,
            older => keys[older].links[N].newer = slot,
        }
        match links.newer {
            NONE => self.newest = slot,
            newer => keys[newer].links[N].older = slot,
        }
        self.len += 1;
    }

    pub fn remove(&mut self, keys: &mut Keys, slot: u32) {
        let links = keys[slot].links[N];
        if self.burst == slot {
            self.burst = links.newer;
        }
        match links.older {
            NONE => self.oldest = links.newer,
            older => keys[older].links[N].newer = links.newer,
        }
        match links.newer {
            NONE => self.newest = links.older,
            newer => keys[newer].links[N].older = links.older,
        }
        keys[slot].links[N] = UNLINKED;
        self.len -= 1;
    }
}
