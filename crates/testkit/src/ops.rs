//! Changes to an index, with the arguments of the matching methods of `Residency`.

use cairn_blocks::{BlockKey, Depth};
use cairn_index::{HolderId, Op};

pub fn store(holder: HolderId, anchor: BlockKey, anchor_depth: Depth, skip: u32, keys: Vec<BlockKey>) -> Op {
    Op::Store {
        holder,
        anchor,
        anchor_depth,
        skip,
        keys,
    }
}

pub fn remove(holder: HolderId, key: BlockKey, depth: Depth, count: u32) -> Op {
    Op::Remove {
        holder,
        key,
        depth,
        count,
    }
}
