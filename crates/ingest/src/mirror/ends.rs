//! Applies the [`HitRule`] to the tree, and marks the blocks at which a hit can end.
//!
//! The index learns only these ends, and of each only the last key. So a router needs to know nothing about cache
//! groups.

use cairn_index::Inexact;
use smallvec::SmallVec;

use super::blocks::{Blocks, ROOT, Slot};
use super::group_blocks::GroupBlocks;
use super::guessed::Guesses;
use super::optional_windows::OptionalWindows;
use super::{Mirror, TIERS};
use crate::hit_rule::{EarliestEnd, HitRule, Place, blocks_between};
use crate::seeded_hash::SeededMap;
use crate::{EngineEvent, EngineHash, Medium, SpecKind, Stored};

/// Children lists of at least this length are cleaned when the length doubles.
const MIN_CLEANED: usize = 8;

/// The blocks of all other groups, and which blocks of the primary group end a hit.
#[derive(Debug, Default)]
pub(crate) struct PrefixEnds {
    pub(crate) rule: HitRule,
    pub(crate) groups: GroupBlocks,
    /// `Some` if the engine's events omit states.
    pub(crate) guesses: Option<Guesses>,
    pub(super) optional: OptionalWindows,
    /// By slot and tier.
    earliest: Vec<[EarliestEnd; TIERS]>,
    /// Blocks below a block. May contain others, whose slots were used again.
    children: SeededMap<Slot, SmallVec<Slot, 2>>,
    /// Blocks of the primary group that changed.
    touched: Vec<Slot>,
    /// The rule has changed, which concerns all blocks.
    pub(super) is_outdated: bool,
    /// The sizes with which the marks were computed.
    sizes: Sizes,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Sizes {
    /// Tokens in a block of the primary group.
    block: u32,
    /// Blocks in a chunk of the outer tiers.
    chunk_blocks: u32,
}

impl PrefixEnds {
    /// Whether nothing changed since [`PrefixEnds::settle`].
    pub(super) fn is_settled(&self) -> bool {
        self.touched.is_empty() && !self.is_outdated && !self.groups.has_changes()
    }

    /// Forgets all blocks, but not the rule.
    pub(super) fn forget_blocks(&mut self) {
        *self = Self {
            rule: std::mem::take(&mut self.rule),
            guesses: self.guesses.map(Guesses::without_blocks),
            optional: self.optional,
            ..Self::default()
        };
    }

    /// Whether the GPU holds a child of `slot` that isn't a tail.
    pub(super) fn has_full_child(&self, blocks: &Blocks, slot: Slot) -> bool {
        let end = blocks.get(slot).end().saturating_add(self.sizes.block);
        let children = self.children.get(&slot).into_iter().flatten();
        children
            .filter(|child| is_below(blocks, **child, slot))
            .any(|child| blocks.get(*child).is_held(0) && blocks.get(*child).end() >= end)
    }

    /// The copies or the marks of a block changed.
    #[inline]
    pub(super) fn touch(&mut self, blocks: &Blocks, slot: Slot) {
        if blocks.is_sparse(0) {
            self.touched.push(slot);
        }
    }

    /// Computes the marks of all blocks that the changes affect. Returns the blocks whose marks changed.
    fn settle(&mut self, blocks: &mut Blocks) -> Vec<Slot> {
        let mut touched = std::mem::take(&mut self.touched);
        let (changed, is_total) = (self.groups.take_changed(), std::mem::take(&mut self.is_outdated));
        if !blocks.is_sparse(0) {
            return Vec::new();
        }
        for hash in changed {
            if blocks.has_equal_hashes() {
                touched.extend(blocks.with_hash(hash));
            } else {
                touched.extend(blocks.any(hash));
            }
        }
        if is_total {
            touched = blocks.slots();
        }
        touched.retain(|slot| blocks.live(*slot).is_some_and(|node| !node.has(ROOT)));
        // Parents first.
        touched.sort_unstable_by_key(|slot| (blocks.get(*slot).end(), *slot));
        touched.dedup();
        let slots = blocks.slot_bound() as usize;
        self.earliest.resize(slots, [EarliestEnd::NEVER; TIERS]);
        touched.iter().for_each(|slot| self.link(blocks, *slot));
        let (mut marked, mut next) = (Vec::new(), Vec::new());
        for slot in touched {
            next.push(slot);
            while let Some(slot) = next.pop() {
                let (earliest, ends) = self.evaluate(blocks, slot);
                let has_new_marks = blocks.set_ends(slot, ends);
                marked.extend(has_new_marks.then_some(slot));
                if std::mem::replace(&mut self.earliest[slot as usize], earliest) != earliest || has_new_marks {
                    let children = self.children.get(&slot).into_iter().flatten().copied();
                    next.extend(children.filter(|child| is_below(blocks, *child, slot)));
                }
            }
        }
        marked
    }

    /// Adds a block to the children of its parent.
    fn link(&mut self, blocks: &Blocks, slot: Slot) {
        let parent = blocks.get(slot).parent();
        if blocks.get(parent).has(ROOT) {
            return;
        }
        let children = self.children.entry(parent).or_default();
        if children.contains(&slot) {
            return;
        }
        if children.len() >= MIN_CLEANED && children.len().is_power_of_two() {
            children.retain(|child| is_below(blocks, *child, parent));
        }
        children.push(slot);
    }

    /// What holds after a block in each tier, and the tiers in which a hit can end there, one bit each.
    fn evaluate(&self, blocks: &Blocks, slot: Slot) -> ([EarliestEnd; TIERS], u8) {
        let node = blocks.get(slot);
        let parent = blocks.get(node.parent());
        let has_state = self.guesses.is_none_or(|guesses| guesses.has_state(blocks.guess(slot)));
        let (mut earliest, mut ends) = ([EarliestEnd::NEVER; TIERS], 0);
        for tier in (0..TIERS).filter(|tier| blocks.is_sparse(*tier)) {
            // vLLM searches the outer tiers from the end of the hit on the GPU. SGLang has one tree for all tiers.
            let tiers = if self.guesses.is_some() { 0 } else { tier.min(1) }..=tier;
            if !tiers.clone().any(|tier| node.is_held(tier)) {
                continue;
            }
            let above = match parent.has(ROOT) || blocks.is_end(node.parent(), 0) {
                true => EarliestEnd::ANY,
                false => self.earliest[node.parent() as usize][tier],
            };
            let place = Place {
                end: node.end(),
                block: self.sizes.block,
                is_tail: node.end() - parent.end() < self.sizes.block,
                chunk_blocks: if tier == 0 { 1 } else { self.sizes.chunk_blocks },
            };
            let holders = |size, back| self.groups.holders(node.hash(), size, back, tiers.clone());
            earliest[tier] = match self.guesses {
                Some(_) => above,
                None => self.rule.step(above, place, holders),
            };
            ends |= u8::from(earliest[tier] == EarliestEnd::ANY && has_state) << tier;
        }
        (earliest, ends)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let earliest = self.earliest.capacity() * size_of::<[EarliestEnd; TIERS]>();
        self.groups.memory_bytes() + self.children.allocation_size() + earliest
    }
}

fn is_below(blocks: &Blocks, slot: Slot, parent: Slot) -> bool {
    blocks
        .live(slot)
        .is_some_and(|node| !node.has(ROOT) && node.parent() == parent)
}

impl Mirror {
    /// Notes that the last `count` blocks of a chain are new.
    #[inline]
    pub(super) fn touch_chain(&mut self, last: Slot, count: usize) {
        if self.blocks.is_sparse(0) {
            let mut next = last;
            for _ in 0..count {
                self.ends.touch(&self.blocks, next);
                next = self.blocks.get(next).parent();
            }
        }
    }

    /// Applies a store of a non-primary group.
    pub(super) fn store_limit(&mut self, stored: &Stored, tier: usize) {
        if tier == 0 {
            let Some(has_changed) = self.ends.rule.learn(stored, self.traits.block_tokens) else {
                self.groups.inexact.get_or_insert(Inexact::UndescribedGroup);
                return;
            };
            self.ends.is_outdated |= has_changed;
        }
        self.overflow |= !self.ends.groups.store(stored, tier, self.config.max_blocks);
    }

    /// Places the blocks of a message that are smaller than the primary group's blocks in the same message.
    pub(super) fn place_small_blocks(&mut self, events: &[EngineEvent]) {
        if self.ends.rule.is_empty() {
            return;
        }
        let (blocks, quarantine) = (&self.blocks, &self.quarantine);
        let is_primary = |hash: EngineHash| blocks.any(hash).is_some() || quarantine.origin(hash).is_some();
        for event in events {
            if let EngineEvent::Stored(stored) = event
                && stored.medium == Medium::Gpu
                && matches!(stored.spec_kind, SpecKind::Window | SpecKind::Full)
                && stored.group != self.groups.primary
                && let between @ 2.. = blocks_between(stored.block_size, self.groups.block.tokens)
            {
                self.ends.groups.place(stored, between as usize - 1, is_primary);
            }
        }
        let is_known = |hash| blocks.any(hash).is_some() || quarantine.contains(hash);
        self.ends.groups.sweep(self.unremoved.are_reported, is_known);
    }

    /// Whether the engine drops the last block of each hit, and the rule doesn't say what that means for the cache
    /// groups.
    fn drops_unknown_block(&self) -> bool {
        self.learned.recomputes && !self.ends.rule.allows_drops(self.groups.block.tokens)
    }

    /// The tiers of which the index learns only the ends, one bit each.
    fn sparse_tiers(&self) -> u8 {
        let is_guessed = self.ends.guesses.is_some();
        if !is_guessed && (self.ends.rule.is_empty() || self.drops_unknown_block()) {
            return 0;
        }
        let knows_tiers = is_guessed || !self.groups.has_connector && !self.learned.recomputes;
        if knows_tiers && !self.groups.shares_tier {
            (1 << TIERS) - 1
        } else {
            1
        }
    }

    /// Why the engine's hits aren't known exactly, although no event was lost.
    pub(crate) fn inexact(&self) -> Option<Inexact> {
        if self.ends.guesses.is_some() {
            return Some(Inexact::HiddenStates);
        }
        if self.groups.inexact.is_some() || self.ends.rule.is_empty() {
            return self.groups.inexact.clone();
        }
        let (size, block) = (self.config.block_size.tokens(), self.groups.block.tokens);
        let has_outer = (1..TIERS).any(|tier| self.blocks.held(tier) > 0);
        if self.groups.primary.is_none() {
            Some(Inexact::NoFullAttention)
        } else if self.drops_unknown_block() || self.learned.recomputes && has_outer {
            Some(Inexact::DroppedBlock)
        } else if has_outer && !self.blocks.is_sparse(1) {
            Some(Inexact::Connector)
        } else {
            let is_aligned = block >= size || self.ends.rule.alignment(block).is_multiple_of(size);
            let has_odd_tails = self.ends.rule.allows_tails() && !self.groups.tail_unit.is_multiple_of(size);
            let optional = (self.ends.rule.optional != 0).then_some(Inexact::OptionalWindow);
            (!is_aligned || has_odd_tails)
                .then_some(Inexact::BlockSize)
                .or(optional)
        }
    }

    /// Brings the marks up to date, and reports where hits can end after the latest changes.
    pub(super) fn settle_ends(&mut self) {
        let sparse = self.sparse_tiers();
        if self.blocks.set_sparse(sparse) {
            // The index has other keys of the same blocks.
            self.reports.start_over(&mut self.blocks);
            self.ends.is_outdated = true;
        }
        if sparse != 0 {
            let block = self.groups.block.tokens;
            let chunk_blocks = self.learned.large_chunk().map_or(1, |chunk| chunk / block.max(1));
            let sizes = Sizes { block, chunk_blocks };
            self.ends.is_outdated |= std::mem::replace(&mut self.ends.sizes, sizes) != sizes;
            let drops_last = self.learned.recomputes;
            self.ends.is_outdated |= std::mem::replace(&mut self.ends.rule.drops_last, drops_last) != drops_last;
            let optional = self.optional_windows();
            self.ends.is_outdated |= std::mem::replace(&mut self.ends.rule.optional, optional) != optional;
        }
        if !self.ends.is_settled() {
            for slot in self.ends.settle(&mut self.blocks) {
                (0..TIERS).for_each(|tier| self.reports.update(&mut self.blocks, slot, tier));
            }
        }
    }
}
