//! Recognizes the window groups that a hit doesn't need, such as the groups of DFlash and DSpark drafters.
//!
//! vLLM's events call a drafter's group `sliding_window`. But a hit needs only the window before the *request's* end,
//! not the window before the hit's end (`DFlashSlidingWindowManager`). The index knows no requests, so the rule leaves
//! such a group out. A hit can then be shorter than predicted: by at most the window, or by more if the main model has
//! windows or states.

use super::blocks::{ROOT, Slot};
use super::{Mirror, TIERS};
use crate::Stored;
use crate::hit_rule::{Group, MAX_GROUPS, Need};

/// Net evidence at which a window becomes optional. The window stays optional until the net evidence is back at 0.
const CERTAIN: u8 = 2;
/// Cap on the net evidence, so that old evidence is forgotten.
const SIGNS_MAX: u8 = 8;

/// What the starts of stores have shown about each group.
#[derive(Clone, Copy, Debug)]
pub(super) struct OptionalWindows {
    signs: [u8; MAX_GROUPS as usize],
    /// One bit per group.
    groups: u64,
}

impl Default for OptionalWindows {
    fn default() -> Self {
        Self {
            signs: [0; MAX_GROUPS as usize],
            groups: 0,
        }
    }
}

impl OptionalWindows {
    fn add_sign(&mut self, group: u32, is_for: bool) {
        let signs = &mut self.signs[group as usize];
        *signs = signs.saturating_add_signed(if is_for { 1 } else { -1 }).min(SIGNS_MAX);
        match *signs {
            0 => self.groups &= !(1 << group),
            CERTAIN.. => self.groups |= 1 << group,
            _ => {}
        }
    }
}

impl Mirror {
    /// The groups that the rule leaves out, one bit each.
    pub(super) fn optional_windows(&self) -> u64 {
        // Events don't place the window before a tail. vLLM keeps that window with every state.
        if self.groups.tail_unit > 0 && self.ends.rule.allows_tails() {
            let windows = self.ends.rule.groups().iter();
            let windows = windows.filter(|group| matches!(group.need, Need::Window(_)));
            return windows.fold(0, |all, group| all | 1 << group.number);
        }
        self.ends.optional.groups
    }

    /// Learns from a store of the primary group on the GPU, before the event's blocks are added below `parent`.
    #[inline]
    pub(super) fn learn_windows(&mut self, parent: Slot, stored: &Stored) {
        let has_all_events = self.unverified.len() == 0 && self.inferred.is_empty() && !self.overflow;
        if self.ends.rule.is_empty() || !has_all_events {
            return;
        }
        // A request that had computed the parent itself would have stored a second copy.
        let is_hit = self.is_single_copy(parent) && self.ends.has_full_child(&self.blocks, parent);
        let mut optional = self.ends.optional;
        for group in self.ends.rule.groups() {
            let Need::Window(window) = group.need else { continue };
            if is_hit && self.lacks_window(parent, *group, window) {
                optional.add_sign(group.number, true);
            } else if optional.signs[group.number as usize] > 0 && self.repeats_prefix(stored, *group, window) {
                optional.add_sign(group.number, false);
            }
        }
        self.ends.optional = optional;
    }

    /// Whether no tier has a block of a group's window before the end of `last`. Checks only blocks that end with a
    /// primary block.
    fn lacks_window(&self, last: Slot, group: Group, window: u32) -> bool {
        let (size, end) = (group.block.tokens, self.blocks.get(last).end());
        let above = |slot: &Slot| (!self.blocks.get(*slot).has(ROOT)).then(|| self.blocks.get(*slot).parent());
        let path = std::iter::successors(Some(last), above).map(|slot| self.blocks.get(slot));
        path.take_while(|node| !node.has(ROOT) && end - node.end() < window.saturating_sub(1))
            .filter(|node| node.end().is_multiple_of(size))
            .any(|node| self.ends.groups.holders(node.hash(), size, 0, 0..=TIERS - 1) >> group.number & 1 == 0)
    }

    /// Whether the engine has computed more of a cached prefix again than a drafter's window explains.
    fn repeats_prefix(&self, stored: &Stored, group: Group, window: u32) -> bool {
        let explained = window.saturating_add(self.ends.rule.alignment(stored.block_size));
        let is_optional = self.ends.optional.groups >> group.number & 1 != 0;
        let held = |hash| self.blocks.only(hash).filter(|slot| self.blocks.get(*slot).is_held(0));
        let known = stored.hashes.iter().copied().map_while(held);
        known
            .skip(explained.div_ceil(stored.block_size.max(1)) as usize)
            .any(|slot| !is_optional || self.blocks.is_end(slot, 0))
    }
}
