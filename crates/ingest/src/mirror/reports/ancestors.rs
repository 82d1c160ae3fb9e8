//! Names long chains of ancestors to the index.

use super::Reports;
use crate::mirror::blocks::{Blocks, Slot};
use crate::mirror::op_queue::{MAX_KEYS, Removal, Span};

/// An op that only names ancestors has about this many keys.
const NAMED_KEYS: usize = MAX_KEYS / 2;

impl Reports {
    /// Names the blocks from `anchor` down to `lowest` to the index. Used when these ancestors don't fit into the op of
    /// the block below.
    ///
    /// An op can only refer to a block that the holder has. So each op stores its last block, which must be removed again:
    /// returns these blocks and their removals.
    pub(super) fn name_ancestors(
        &mut self,
        blocks: &Blocks,
        anchor: Slot,
        lowest: Slot,
        tier: usize,
    ) -> Vec<(Slot, Removal)> {
        let mut path = Vec::new();
        let mut next = lowest;
        while next != anchor {
            path.push(next);
            next = blocks.get(next).parent();
        }
        let (holder, mut above, mut keys, mut steps) = (self.holders[tier], anchor, Vec::new(), Vec::new());
        for slot in path.into_iter().rev() {
            let own = blocks.get(slot).key();
            match blocks.details(slot) {
                Some(details) => keys.extend_from_slice(&details.keys),
                None => keys.push(own),
            }
            if keys.len() < NAMED_KEYS || blocks.key_count(slot) == 0 {
                continue;
            }
            let removal = Removal {
                holder,
                above: keys.iter().rev().nth(1).copied().unwrap_or_default(),
                key: own,
                count: 1,
                parent: blocks.get(slot).parent(),
            };
            let span = Span {
                holder,
                above: blocks.get(above).key(),
                depth: blocks.depth(slot),
            };
            self.queue.store(span, keys.len() - 1, std::mem::take(&mut keys), slot);
            steps.push((slot, removal));
            above = slot;
        }
        steps
    }
}
