//! The fixed-size record of one engine block, or of a namespace root.

use cairn_blocks::BlockKey;

use super::super::TIERS;
use super::Slot;
use crate::EngineHash;

// Flags with one bit per tier: shift a flag by the tier's position.

/// The index knows that the tier holds this block.
pub(crate) const REPORTED: u16 = 1;
const HELD: u16 = 1 << 3;
/// Held before events were lost, and not confirmed since.
pub(crate) const UNVERIFIED: u16 = 1 << 6;
const ANY_TIER: u16 = (1 << TIERS) - 1;

// Flags of the block.

/// The root of a namespace, not a block.
pub(crate) const ROOT: u16 = 1 << 9;
/// In the queue of ghost entries.
pub(super) const GHOST: u16 = 1 << 10;
/// The engine's hits can end only at some blocks, so the block's marks say what the index learns.
pub(super) const LIMITED: u16 = 1 << 11;
/// Has an entry in the table of [`super::Details`].
pub(super) const DETAILS: u16 = 1 << 12;
/// An unverified block that was dropped after a full cache replacement. If the engine stores a child of this block, the
/// block was cached all along.
pub(crate) const DROPPED: u16 = 1 << 13;
/// A chunk of a KV connector with the connector's own hash. Only outer tiers hold chunks, and GPU blocks have the same
/// keys.
pub(crate) const CHUNK: u16 = 1 << 15;
/// The slot is not in use.
pub(super) const FREE: u16 = 1 << 14;

/// Flags that a checkpoint stores. The bit positions are part of the checkpoint format.
pub(crate) const PERSISTED: u16 = (ANY_TIER * (REPORTED | UNVERIFIED)) | ROOT | DROPPED | CHUNK;

/// Stands for the hash of a block with this key while the engine's own hash is unknown.
pub(super) fn placeholder(key: BlockKey) -> EngineHash {
    EngineHash(key.0 ^ 0x6a09_e667_f3bc_c908)
}

/// One engine block, or the root of a namespace.
#[derive(Clone, Copy, Debug)]
#[repr(C, packed(4))]
pub(crate) struct Node {
    pub(super) hash: EngineHash,
    pub(super) key: BlockKey,
    pub(super) parent: Slot,
    pub(super) end: u32,
    /// Blocks directly below. A count that reached the maximum stays there, so that such a block is never freed.
    pub(super) children: u16,
    pub(super) flags: u16,
}

// An agent keeps one `Node` per block of every watched engine.
const _: () = assert!(size_of::<Node>() == 28);

impl Node {
    /// The engine's name for the block.
    pub(crate) fn hash(&self) -> EngineHash {
        self.hash
    }

    /// Key of the last canonical block that ends at or before [`Node::end`]; of a root, the namespace's root key.
    pub(crate) fn key(&self) -> BlockKey {
        self.key
    }

    /// The block above. Meaningless for a root.
    pub(crate) fn parent(&self) -> Slot {
        self.parent
    }

    /// Tokens from the root to the end of this block.
    pub(crate) fn end(&self) -> u32 {
        self.end
    }

    /// Number of blocks directly below; too low for very many.
    pub(crate) fn children(&self) -> u16 {
        self.children
    }

    pub(crate) fn flags(&self) -> u16 {
        self.flags
    }

    pub(crate) fn has(&self, flag: u16) -> bool {
        self.flags & flag != 0
    }

    /// Whether the flag is set for any tier.
    pub(crate) fn has_anywhere(&self, tier_flag: u16) -> bool {
        self.has(ANY_TIER * tier_flag)
    }

    /// Whether the engine's hash of the block is unknown.
    #[inline]
    pub(crate) fn is_inferred(&self) -> bool {
        self.hash() == placeholder(self.key()) && !self.has(ROOT)
    }

    pub(crate) fn is_held(&self, tier: usize) -> bool {
        self.has(HELD << tier)
    }

    /// Whether the block completes one canonical block, and has no flag except `HELD` for this tier.
    pub(crate) fn is_only_held(&self, tier: usize) -> bool {
        self.flags == HELD << tier
    }

    /// Whether the block has an entry in the table of [`super::Details`].
    pub(crate) fn has_details(&self) -> bool {
        self.has(DETAILS)
    }

    pub(crate) fn is_held_anywhere(&self) -> bool {
        self.has_anywhere(HELD)
    }

    pub(super) fn set(&mut self, flag: u16, on: bool) {
        if on {
            self.flags |= flag;
        } else {
            self.flags &= !flag;
        }
    }

    /// The flags of a block that only this tier holds.
    pub(super) fn held_by(tier: usize) -> u16 {
        HELD << tier
    }

    pub(super) fn set_held(&mut self, tier: usize, held: bool) {
        self.set(HELD << tier, held);
    }

    /// Whether the block is in no tier and has no children.
    pub(super) fn is_unused(&self) -> bool {
        !self.is_held_anywhere() && self.children == 0
    }
}
