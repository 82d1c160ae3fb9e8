//! Changes that the index has yet to learn, as a queue of ops in which changes to neighbouring blocks share one op.

use std::collections::VecDeque;

use cairn_blocks::{BlockKey, Depth};
use cairn_index::{HolderId, Op};
use smallvec::SmallVec;

use super::blocks::Slot;

/// Most keys in one batch: 32 KiB, half of what a log entry should have. A removal or a clear counts as one key.
pub(crate) const MAX_KEYS: usize = 4 << 10;
/// Most ops in one batch. Removals of single blocks take about 20 bytes each.
const MAX_OPS: usize = 1 << 10;

/// The ops of one batch.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) ops: Vec<Op>,
    /// For each op, the block that a store ends with.
    pub(crate) tails: SmallVec<Option<Slot>, 4>,
}

#[derive(Debug)]
struct Queued {
    op: Op,
    /// The block that a store ends with.
    tail: Option<Slot>,
    /// The key above the blocks that a removal removes; 0 for other ops.
    above: BlockKey,
}

impl Queued {
    fn keys(&self) -> usize {
        match &self.op {
            Op::Store { keys, .. } => keys.len(),
            Op::Remove { .. } | Op::Clear { .. } | Op::SyncState(_) => 1,
        }
    }
}

/// Neighbouring blocks that one holder removes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Removal {
    pub(super) holder: HolderId,
    /// The key above the first block.
    pub(super) above: BlockKey,
    /// Key of the last block.
    pub(super) key: BlockKey,
    /// Number of blocks.
    pub(super) count: u32,
    /// The parent of the first block.
    pub(super) parent: Slot,
}

/// Position of neighbouring blocks that one holder stores.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) holder: HolderId,
    /// The key above the first block.
    pub(super) above: BlockKey,
    /// Depth of the last block.
    pub(super) depth: u32,
}

/// Ops in the order in which the index must apply them.
#[derive(Debug, Default)]
pub(super) struct OpQueue {
    ops: VecDeque<Queued>,
    keys: usize,
    /// The last op must not be changed.
    is_sealed: bool,
}

impl OpQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Keys in the queue.
    pub(super) fn len(&self) -> usize {
        self.keys
    }

    /// Whether there is enough for a batch.
    pub(super) fn fills_batch(&self) -> bool {
        self.keys >= MAX_KEYS || self.ops.len() >= MAX_OPS
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.ops.capacity() * size_of::<Queued>() + self.keys * size_of::<BlockKey>()
    }

    /// Takes the oldest ops, as many as fit into one batch.
    pub(super) fn take_batch(&mut self) -> Changes {
        let mut changes = Changes::default();
        let mut keys = 0;
        while let Some(next) = self.ops.front().map(Queued::keys)
            && changes.ops.len() < MAX_OPS
            && (keys == 0 || keys + next <= MAX_KEYS)
            && let Some(queued) = self.ops.pop_front()
        {
            keys += next;
            changes.ops.push(queued.op);
            changes.tails.push(queued.tail);
        }
        self.keys -= keys;
        changes
    }

    fn push(&mut self, op: Op, tail: Option<Slot>, above: BlockKey) {
        self.is_sealed = false;
        let queued = Queued { op, tail, above };
        self.keys += queued.keys();
        self.ops.push_back(queued);
    }

    pub(super) fn clear_holder(&mut self, holder: HolderId) {
        self.push(Op::Clear { holder }, None, BlockKey(0));
    }

    /// Keeps later changes out of the last op. Needed if the index may already have blocks that the op stores: a
    /// removal of these blocks must then be sent.
    pub(super) fn seal(&mut self) {
        self.is_sealed = true;
    }

    /// Adds a store of `keys`, of which the first `skip` only name ancestors that the holder lacks. `tail` is the block
    /// with the last key. Continues the last op if that is a store that ends right above.
    pub(super) fn store(&mut self, span: Span, skip: usize, keys: Vec<BlockKey>, tail: Slot) {
        if skip == 0
            && !self.is_sealed
            && let Some(last) = self.ops.back_mut()
            && let Op::Store {
                holder, keys: known, ..
            } = &mut last.op
            && *holder == span.holder
            && known.last() == Some(&span.above)
            && known.len() + keys.len() <= MAX_KEYS
        {
            known.extend_from_slice(&keys);
            last.tail = Some(tail);
            self.keys += keys.len();
            return;
        }
        let mut anchor = span.above;
        let mut anchor_depth = Depth(span.depth - keys.len() as u32);
        let mut skip = skip as u32;
        let mut rest = keys;
        while !rest.is_empty() {
            let after = rest.split_off(rest.len().min(MAX_KEYS));
            let keys = std::mem::replace(&mut rest, after);
            let (last, len) = (keys[keys.len() - 1], keys.len() as u32);
            let op = Op::Store {
                holder: span.holder,
                anchor,
                anchor_depth,
                skip: std::mem::take(&mut skip),
                keys,
            };
            self.push(op, Some(tail), BlockKey(0));
            anchor = last;
            anchor_depth.0 += len;
        }
    }

    /// Adds a removal. Extends the last op if that op removes the blocks right above or below. If the last op stores
    /// these blocks, shortens the op instead, down to `parent`: then the index never learns of the blocks.
    #[inline]
    pub(super) fn remove(&mut self, removal: Removal, depth: impl Fn() -> u32) {
        let Removal {
            holder,
            above,
            key,
            count,
            parent,
        } = removal;
        if !self.is_sealed
            && let Some(last) = self.ops.back_mut()
        {
            match &mut last.op {
                Op::Remove {
                    holder: of,
                    count: known,
                    ..
                } if *of == holder && last.above == key => {
                    *known += count;
                    last.above = above;
                    return;
                }
                Op::Remove {
                    holder: of,
                    key: deepest,
                    depth: deepest_depth,
                    count: known,
                } if *of == holder && *deepest == above => {
                    (*deepest, *deepest_depth) = (key, Depth(depth()));
                    *known += count;
                    return;
                }
                Op::Store {
                    holder: of, keys, skip, ..
                } if *of == holder && keys.last() == Some(&key) && keys.len() - *skip as usize >= count as usize => {
                    keys.truncate(keys.len() - count as usize);
                    self.keys -= count as usize;
                    last.tail = Some(parent);
                    if keys.len() == *skip as usize {
                        self.keys -= keys.len();
                        self.ops.pop_back();
                    }
                    return;
                }
                Op::Store { .. } | Op::Remove { .. } | Op::Clear { .. } | Op::SyncState(_) => {}
            }
        }
        let depth = Depth(depth());
        let op = Op::Remove {
            holder,
            key,
            depth,
            count,
        };
        self.push(op, None, above);
    }
}
