//! Finds blocks by key. Only the reports of routers need such lookups, so the index is built at the first search. The
//! index is freed when a source is exact again after lost events.

use cairn_blocks::BlockKey;

use super::blocks::{Blocks, CHUNK, ROOT, Slot};
use crate::seeded_hash::SeededMap;

/// Blocks to add before outdated entries are removed, besides as many as there are blocks.
const SPARE: usize = 1 << 10;

/// The blocks that end where a canonical block ends, by last key.
#[derive(Debug, Default)]
pub(super) struct KeyIndex {
    /// Entries may be out of date.
    slots: Option<SeededMap<BlockKey, Slot>>,
}

impl KeyIndex {
    /// Frees the index until the next search.
    pub(super) fn clear(&mut self) {
        self.slots = None;
    }

    /// The block with this key.
    pub(super) fn find(&mut self, blocks: &Blocks, key: BlockKey) -> Option<Slot> {
        let slots = self.slots.get_or_insert_with(|| {
            let all = blocks.slots().into_iter().filter(|slot| is_indexed(blocks, *slot));
            all.map(|slot| (blocks.get(slot).key(), slot)).collect()
        });
        let slot = *slots.get(&key)?;
        let is_current = blocks.live(slot).is_some_and(|node| node.key() == key) && is_indexed(blocks, slot);
        is_current.then_some(slot)
    }

    /// Adds a new block and the nearest ancestors, `count` blocks in all.
    pub(super) fn add_chain(&mut self, blocks: &Blocks, last: Slot, count: usize) {
        let Some(slots) = &mut self.slots else { return };
        if slots.len() > 2 * blocks.len() + SPARE {
            return self.clear();
        }
        let mut next = last;
        for _ in 0..count {
            if is_indexed(blocks, next) {
                slots.insert(blocks.get(next).key(), next);
            }
            next = blocks.get(next).parent();
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.slots.as_ref().map_or(0, SeededMap::allocation_size)
    }
}

fn is_indexed(blocks: &Blocks, slot: Slot) -> bool {
    !blocks.get(slot).has(ROOT | CHUNK) && blocks.is_at_boundary(slot)
}
