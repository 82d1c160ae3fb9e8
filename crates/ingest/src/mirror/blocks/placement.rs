//! Maps an engine block to the canonical blocks that end in it, for any engine block size.

use cairn_blocks::{BlockKey, Token, next_key};

use super::hash_table::Location;
use super::node::placeholder;
use super::{Blocks, MAX_END, Slot};
use crate::EngineHash;
use crate::seeded_hash::seeded_hash;

/// Where a new engine block belongs in the tree.
#[derive(Debug)]
pub(crate) struct Placement {
    /// Key of the last canonical block that ends at or before `end`.
    pub(super) key: BlockKey,
    /// Tokens from the root to the end of the block.
    pub(super) end: u32,
    /// `None` for a block that completes one canonical block and ends there.
    pub(super) details: Option<Box<Details>>,
}

/// What is kept in addition for an engine block that doesn't complete exactly one canonical block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Details {
    /// Keys of all canonical blocks that end in the engine block.
    pub(crate) keys: Vec<BlockKey>,
    /// Tokens after the last canonical boundary.
    pub(crate) tail: Vec<Token>,
    /// Multimodal identities that the canonical block with these tokens depends on.
    pub(crate) tail_identities: Vec<Box<str>>,
    /// Engine blocks directly below. Kept only where `tail` isn't empty.
    pub(crate) children: Vec<Slot>,
}

impl Placement {
    fn new(key: BlockKey, end: u32, details: Details) -> Self {
        let is_plain = details.keys.len() == 1 && details.tail.is_empty();
        Self {
            key,
            end,
            details: (!is_plain).then(|| Box::new(details)),
        }
    }
}

impl Blocks {
    /// Places a block of `tokens` below `parent`. `None` if the chain would be longer than [`MAX_END`].
    ///
    /// The identities count for every canonical block that the engine block touches, because the engine doesn't say
    /// where in the block a multimodal item is. This rule can miss a hit, but never invents one.
    pub(crate) fn place(&self, parent: Slot, tokens: &[Token], identities: &[&str]) -> Option<Placement> {
        let above = self.get(parent);
        let end = above.end().checked_add(u32::try_from(tokens.len()).ok()?)?;
        if end > MAX_END {
            return None;
        }
        let size = self.block_size.tokens() as usize;
        if above.end().is_multiple_of(self.block_size.tokens()) && tokens.len() == size {
            return Some(Placement {
                key: next_key(above.key(), tokens, identities),
                end,
                details: None,
            });
        }
        let mut key = above.key();
        let mut details = Details::default();
        if let Some(above) = self.details(parent) {
            details.tail.clone_from(&above.tail);
            details.tail_identities.clone_from(&above.tail_identities);
        }
        let mut rest = tokens;
        while !rest.is_empty() {
            let (fill, after) = rest.split_at(rest.len().min(size - details.tail.len()));
            rest = after;
            details.tail.extend_from_slice(fill);
            // A medium that spans several engine blocks counts once.
            let known = details.tail_identities.len();
            for identity in identities {
                if !details.tail_identities[..known].iter().any(|k| **k == **identity) {
                    details.tail_identities.push(Box::from(*identity));
                }
            }
            if details.tail.len() == size {
                let identities: Vec<&str> = details.tail_identities.iter().map(AsRef::as_ref).collect();
                key = next_key(key, &details.tail, &identities);
                details.keys.push(key);
                details.tail.clear();
                details.tail_identities.clear();
            }
        }
        Some(Placement::new(key, end, details))
    }

    /// Whether a canonical block ends where this engine block does.
    pub(crate) fn is_at_boundary(&self, slot: Slot) -> bool {
        self.get(slot).end().is_multiple_of(self.block_size.tokens())
    }

    /// Whether some blocks don't complete exactly one canonical block.
    #[inline]
    pub(crate) fn has_details(&self) -> bool {
        !self.details.is_empty()
    }

    /// The inferred block with this key.
    pub(crate) fn inferred(&self, key: BlockKey) -> Option<Slot> {
        self.any(placeholder(key))
            .filter(|slot| self.get(*slot).is_inferred() && self.get(*slot).key() == key)
    }

    /// The inferred block at this place.
    pub(crate) fn inferred_at(&self, parent: Slot, place: &Placement) -> Option<Slot> {
        let is_plain = place.details.is_none();
        self.inferred(place.key)
            .filter(|slot| is_plain && self.is_at(*slot, parent, place))
    }

    /// Whether a block has the content of this place, though perhaps another parent: above an engine block that is
    /// larger than a canonical block, there can be an inferred block for each canonical block.
    pub(crate) fn is_equal(&self, slot: Slot, place: &Placement) -> bool {
        let node = self.get(slot);
        node.key() == place.key && node.end() == place.end
    }

    /// Whether the first of these new blocks below `parent` is inferred.
    pub(crate) fn begins_with_inferred(&self, parent: Slot, tokens: &[Token]) -> bool {
        let first = tokens.get(..self.block_size.tokens() as usize);
        first.is_some_and(|block| self.inferred(next_key(self.get(parent).key(), block, &[])).is_some())
    }

    /// Adds one canonical block below `parent` whose hash is unknown.
    pub(crate) fn insert_inferred(&mut self, parent: Slot, key: BlockKey) -> Slot {
        let end = self.get(parent).end() + self.block_size.tokens();
        let details = None;
        self.insert(placeholder(key), parent, Placement { key, end, details }, true)
    }

    /// Sets a block's engine hash.
    pub(crate) fn rename(&mut self, slot: Slot, hash: EngineHash) {
        self.has_equal_hashes |= self.any(hash).is_some();
        let before = seeded_hash(self.get(slot).hash().0, self.seed);
        self.by_hash.remove(before, slot, Location::NONE);
        self.located = Location::NONE;
        self.nodes[slot as usize].hash = hash;
        self.by_hash.insert(seeded_hash(hash.0, self.seed), slot);
    }

    /// The place of a block whose keys are known. `None` if the values contradict each other.
    ///
    /// `details` lacks the last key.
    pub(crate) fn restored_place(
        &self,
        parent: Slot,
        key: BlockKey,
        end: u32,
        mut details: Details,
    ) -> Option<Placement> {
        let size = self.block_size.tokens();
        let start = self.get(parent).end();
        let keys = (end / size).checked_sub(start / size)? as usize;
        if end <= start
            || end > MAX_END
            || details.keys.len() != keys.saturating_sub(1)
            || details.tail.len() != (end % size) as usize
        {
            return None;
        }
        if keys > 0 {
            details.keys.push(key);
        }
        Some(Placement::new(key, end, details))
    }
}
