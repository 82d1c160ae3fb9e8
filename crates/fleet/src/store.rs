//! The shared KV store, which all engines read and write through to. A full store evicts the least recently used leaf
//! block.

use std::collections::BTreeMap;

use crate::engine_model::EngineHash;
use crate::engine_model::hash::LookupMap;

struct Entry {
    stamp: u64,
    parent: Option<EngineHash>,
    /// Number of blocks from the start of the chain up to this block.
    depth: u32,
    children: u32,
}

/// A change of the store's content, reported to the index.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StoreChange {
    /// Blocks were added after `parent`, which is at `depth`; `None` and 0 at the start of a chain.
    Stored {
        parent: Option<EngineHash>,
        depth: u32,
        hashes: Vec<EngineHash>,
    },
    /// The block at `depth` was removed.
    Removed { hash: EngineHash, depth: u32 },
}

/// The shared store. Every stored block's ancestors are stored too, so every stored block can be found.
pub(crate) struct SharedStore {
    blocks: usize,
    entries: LookupMap<EngineHash, Entry>,
    /// Blocks that no other block follows, least recently used first.
    leaves: BTreeMap<u64, EngineHash>,
    clock: u64,
}

impl SharedStore {
    /// Creates an empty store with a capacity of `blocks` blocks.
    pub(crate) fn new(blocks: u64) -> Self {
        Self {
            blocks: usize::try_from(blocks).unwrap_or(usize::MAX),
            entries: LookupMap::default(),
            leaves: BTreeMap::new(),
            clock: 0,
        }
    }

    /// Number of leading blocks of a chain that are stored.
    pub(crate) fn cached_prefix(&self, chain: &[EngineHash]) -> u32 {
        let cached = chain.iter().take_while(|hash| self.entries.contains_key(*hash));
        cached.count() as u32
    }

    /// Marks the stored blocks of a chain as used. Engines look up every prompt. The start of the chain becomes the
    /// most recently used block.
    pub(crate) fn touch(&mut self, chain: &[EngineHash]) {
        let cached = self.cached_prefix(chain) as usize;
        for hash in chain[..cached].iter().rev() {
            self.clock += 1;
            if let Some(entry) = self.entries.get_mut(hash) {
                if entry.children == 0 {
                    self.leaves.remove(&entry.stamp);
                    self.leaves.insert(self.clock, *hash);
                }
                entry.stamp = self.clock;
            }
        }
    }

    /// Adds blocks that an engine stored after `parent`. Does nothing if the store no longer has `parent`.
    pub(crate) fn store(&mut self, parent: Option<EngineHash>, hashes: &[EngineHash], changes: &mut Vec<StoreChange>) {
        let known = hashes
            .iter()
            .take_while(|hash| self.entries.contains_key(*hash))
            .count();
        let parent = if known > 0 { Some(hashes[known - 1]) } else { parent };
        let depth = match parent {
            None => 0,
            Some(parent) => match self.entries.get(&parent) {
                Some(entry) => entry.depth,
                None => return,
            },
        };
        let (mut before, mut removed) = (parent, Vec::new());
        let mut stored = Vec::new();
        for hash in &hashes[known..] {
            if before.is_some_and(|before| !self.entries.contains_key(&before)) {
                break;
            }
            self.insert(*hash, before, depth + stored.len() as u32 + 1);
            stored.push(*hash);
            before = Some(*hash);
            while self.entries.len() > self.blocks {
                removed.extend(self.remove_one());
            }
        }
        if !stored.is_empty() {
            changes.push(StoreChange::Stored {
                parent,
                depth,
                hashes: stored,
            });
        }
        changes.append(&mut removed);
    }

    fn insert(&mut self, hash: EngineHash, parent: Option<EngineHash>, depth: u32) {
        if let Some(entry) = parent.and_then(|parent| self.entries.get_mut(&parent)) {
            entry.children += 1;
            self.leaves.remove(&entry.stamp);
        }
        self.clock += 1;
        self.leaves.insert(self.clock, hash);
        let entry = Entry {
            stamp: self.clock,
            parent,
            depth,
            children: 0,
        };
        self.entries.insert(hash, entry);
    }

    fn remove_one(&mut self) -> Option<StoreChange> {
        let (_, hash) = self.leaves.pop_first()?;
        let entry = self.entries.remove(&hash)?;
        if let Some(parent) = entry.parent
            && let Some(above) = self.entries.get_mut(&parent)
        {
            above.children -= 1;
            if above.children == 0 {
                self.leaves.insert(above.stamp, parent);
            }
        }
        Some(StoreChange::Removed {
            hash,
            depth: entry.depth,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chain(name: u64, blocks: u64) -> Vec<EngineHash> {
        (0..blocks).map(|at| EngineHash(name * 100 + at)).collect()
    }

    #[test]
    fn least_recently_used_leaf_is_evicted_first() {
        let (mut store, mut changes) = (SharedStore::new(6), Vec::new());
        let (a, b, c) = (chain(1, 3), chain(2, 3), chain(3, 2));
        store.store(None, &a, &mut changes);
        store.store(None, &b, &mut changes);
        assert_eq!(changes.len(), 2);
        store.touch(&a);
        changes.clear();
        store.store(None, &c, &mut changes);
        let removed = |hash, depth| StoreChange::Removed { hash, depth };
        let stored = StoreChange::Stored {
            parent: None,
            depth: 0,
            hashes: c.clone(),
        };
        assert_eq!(changes, [stored, removed(b[2], 3), removed(b[1], 2)]);
        assert_eq!(
            (
                store.cached_prefix(&a),
                store.cached_prefix(&b),
                store.cached_prefix(&c)
            ),
            (3, 1, 2)
        );
    }

    #[test]
    fn blocks_without_parent_or_stored_before_are_not_added() {
        let (mut store, mut changes) = (SharedStore::new(4), Vec::new());
        let a = chain(1, 6);
        store.store(Some(a[1]), &a[2..4], &mut changes);
        assert_eq!(changes, []);
        store.store(None, &a[..2], &mut changes);
        store.store(None, &a[..3], &mut changes);
        let stored = StoreChange::Stored {
            parent: Some(a[1]),
            depth: 2,
            hashes: vec![a[2]],
        };
        assert_eq!(changes[1..], [stored]);
        // The chain is longer than the store; its first blocks stay.
        store.store(Some(a[2]), &a[3..], &mut changes);
        assert_eq!(store.cached_prefix(&a), 4);
    }
}
