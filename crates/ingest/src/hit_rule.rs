//! Where a cache hit can end, for any set of cache groups.
//!
//! vLLM caches the blocks of each group of layers separately. A hit ends where a block of every group ends, and each group must
//! have what it [needs](Need) there (`find_longest_cache_hit` in vLLM's `kv_cache_coordinator.py`). A CPU tier follows the same
//! rule with chunks in place of blocks (`_lookup_complete_chunks` in `offloading/scheduler.py`).
//!
//! The rule is applied along the blocks of the primary group, which has full attention. One number is carried from block to block:
//! the [`EarliestEnd`] that the missing blocks so far allow.

use smallvec::SmallVec;

use crate::{SpecKind, Stored};

/// Most cache groups: each has a bit.
pub(crate) const MAX_GROUPS: u32 = u64::BITS;

/// What a group must hold for a hit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Need {
    /// All blocks before the hit's end.
    Prefix,
    /// The blocks in a window before the hit's end. The value is the window's length in tokens.
    Window(u32),
    /// The state at the hit's end.
    State,
}

/// The block size of a group with full attention, learned from events.
///
/// vLLM also publishes the *tail* of a prompt, which ends inside of a block. Such an event has one hash and a smaller size.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GroupBlock {
    pub(crate) tokens: u32,
    /// An event had several blocks of this size.
    pub(crate) is_certain: bool,
}

impl GroupBlock {
    /// Learns from a store on the GPU, and returns whether the event stores a tail. `named` is the block size in the
    /// engine's metrics.
    pub fn observe(&mut self, stored: &Stored, named: u32) -> bool {
        let size = stored.block_size;
        if stored.group.is_none() || stored.spec_kind != SpecKind::Full || size == 0 {
            if stored.hashes.len() > 1 && stored.tokens.len() == stored.hashes.len() * size as usize && size > 0 {
                (self.tokens, self.is_certain) = (size, true);
            } else if !self.is_certain {
                self.tokens = self.tokens.max(size);
            }
            return false;
        }
        if stored.tokens.len() > size as usize {
            (self.tokens, self.is_certain) = (size, true);
        } else if !self.is_certain {
            let larger = if named.is_multiple_of(size) { named } else { 0 };
            self.tokens = self.tokens.max(size).max(larger);
        }
        size < self.tokens
    }
}

/// A non-primary cache group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Group {
    pub(crate) number: u32,
    pub(crate) need: Need,
    /// Not used for states.
    pub(crate) block: GroupBlock,
}

/// Groups with equal needs.
#[derive(Clone, Copy, Debug)]
struct Class {
    need: Need,
    block: u32,
    /// One bit per group.
    groups: u64,
}

/// Minimum length, in tokens, of a hit that gets past the missing blocks of a chain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EarliestEnd(u32);

impl EarliestEnd {
    /// No missing block matters any longer.
    pub const ANY: Self = Self(0);
    /// No hit gets past a missing block.
    pub const NEVER: Self = Self(u32::MAX);
}

/// One block of the primary group, or the tail of a prompt.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    /// Tokens from the start of the prompt to the end of this place.
    pub end: u32,
    /// Block size of the primary group.
    pub block: u32,
    /// Whether the place ends inside of a block.
    pub is_tail: bool,
    /// Blocks that the tier moves at once; 1 for the GPU.
    pub chunk_blocks: u32,
}

/// The non-primary cache groups of an engine.
#[derive(Clone, Debug, Default)]
pub struct HitRule {
    groups: Vec<Group>,
    classes: SmallVec<Class, 4>,
    /// The engine drops the last block of a hit, and needs one more block in each window.
    pub(crate) drops_last: bool,
    /// The groups whose blocks a hit doesn't need, one bit each. A hit still ends at a block boundary of these groups.
    pub(crate) optional: u64,
}

impl HitRule {
    /// Learns a group from a store event on the GPU. Returns whether the rule has changed, or `None` if the event
    /// doesn't say what the group needs. `named` is the block size in the engine's metrics.
    pub fn learn(&mut self, stored: &Stored, named: u32) -> Option<bool> {
        let number = stored.group.filter(|group| *group < MAX_GROUPS)?;
        let known = self.groups.iter().find(|group| group.number == number);
        let mut block = known.map(|group| group.block).unwrap_or_default();
        let need = match stored.spec_kind {
            SpecKind::State => Need::State,
            SpecKind::Full => Need::Prefix,
            SpecKind::Window => Need::Window(stored.sliding_window?),
            SpecKind::Other | SpecKind::Unsaid => return None,
        };
        if need != Need::State {
            block.observe(stored, named);
        }
        (need == Need::State || block.tokens > 0).then(|| self.add(Group { number, need, block }))
    }

    /// Returns whether the rule has changed. The group's number is below [`MAX_GROUPS`], and only states lack a block size.
    pub(crate) fn add(&mut self, group: Group) -> bool {
        if self.groups.contains(&group) {
            return false;
        }
        self.groups.retain(|known| known.number != group.number);
        self.groups.push(group);
        self.classes.clear();
        for Group { number, need, block } in &self.groups {
            let (need, block, groups) = (*need, block.tokens, 1 << number);
            match self.classes.iter_mut().find(|c| (c.need, c.block) == (need, block)) {
                Some(class) => class.groups |= groups,
                None => self.classes.push(Class { need, block, groups }),
            }
        }
        true
    }

    /// Whether every cached prefix of the primary group is a hit.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub(crate) fn groups(&self) -> &[Group] {
        &self.groups
    }

    /// Whether a hit can end at the tail of a prompt. Only models with states keep tails.
    pub(crate) fn allows_tails(&self) -> bool {
        self.classes.iter().any(|class| class.need == Need::State)
    }

    /// Whether dropping the last block of a hit means the same in all groups.
    pub(crate) fn allows_drops(&self, block: u32) -> bool {
        self.classes.iter().all(|class| class.block == block)
    }

    /// A hit that isn't a tail ends at a multiple of the returned token count, if the primary group has blocks of
    /// `block` tokens.
    #[must_use]
    pub fn alignment(&self, block: u32) -> u32 {
        let sizes = self.classes.iter().map(|class| class.block.max(1));
        sizes.fold(block.max(1), |all, size| blocks_between(size, all).saturating_mul(size))
    }

    /// Advances the rule to `place`; `above` is the result for the previous block. A hit can end at `place` if the
    /// result is [`EarliestEnd::ANY`], and the primary group has all blocks up to `place`.
    ///
    /// `holders(size, back)` returns the groups, one bit each, that hold the block of `size` tokens which ends `back` such blocks
    /// before the end of `place`.
    pub fn step(&self, above: EarliestEnd, place: Place, holders: impl Fn(u32, u32) -> u64) -> EarliestEnd {
        let (end, chunk) = (place.end, place.chunk_blocks.max(1));
        let next = end.saturating_add(1);
        let is_aligned = place.is_tail || end.is_multiple_of(place.block.saturating_mul(chunk));
        let mut earliest = above.0.max(if is_aligned { 0 } else { next });
        for class in &self.classes {
            let size = class.block.saturating_mul(chunk).max(1);
            let groups = class.groups & !self.optional;
            let lacks = |back: &u32| holders(class.block, *back) & groups != groups;
            let needed = match class.need {
                Need::Window(tokens) => tokens.saturating_sub(1).div_ceil(size).max(1) + u32::from(self.drops_last),
                Need::Prefix | Need::State => u32::MAX,
            };
            let allowed = if place.is_tail || class.need == Need::State {
                lacks(&0).then_some(next)
            } else if !end.is_multiple_of(size) {
                Some(next)
            } else {
                // No event names the chunks between two ends. These chunks are stored and evicted together with the
                // last chunk.
                let between = if chunk == 1 {
                    blocks_between(size, place.block)
                } else {
                    1
                };
                let missing = (0..between.min(needed).min(end / size)).find(lacks);
                missing.map(|back| (end - back * size).saturating_add(needed.saturating_mul(size)))
            };
            earliest = earliest.max(allowed.unwrap_or(0));
        }
        EarliestEnd(if earliest <= end { 0 } else { earliest })
    }
}

/// Number of blocks of `size` tokens between two boundaries shared with blocks of `other` tokens.
pub(crate) fn blocks_between(size: u32, other: u32) -> u32 {
    other.max(1) / greatest_common_divisor(size, other.max(1))
}

pub(crate) fn greatest_common_divisor(mut a: u32, mut b: u32) -> u32 {
    while b > 0 {
        (a, b) = (b, a % b);
    }
    a
}
