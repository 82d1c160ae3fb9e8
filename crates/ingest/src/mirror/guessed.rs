//! Guesses the states or windows that an engine's events omit, and corrects the guesses with reported cached token
//! counts.
//!
//! SGLang publishes only the pages of full attention. By default SGLang keeps a state where a request ends, and where a
//! request branches off. A request that continues from a state drops the earlier states on the path, except at branches
//! (`_evict_excess_path_states` in `unified_cache/components/mamba.py`). The events show these places: each request
//! publishes one run of new pages. Other settings keep more, and a small pool of states keeps fewer. Only the responses
//! show the difference.

use super::Mirror;
use super::blocks::{ROOT, Slot};
use crate::{Hidden, PromptEnd};

/// A request ended here.
const END: u8 = 1;
/// A request branched off here, or the engine has reported a hit.
const BRANCH: u8 = 1 << 1;
/// A request ended here, and another request has continued from here.
const PASSED: u8 = 1 << 2;
/// The engine has lacked a state here.
const DENIED: u8 = 1 << 3;
/// Only the latest request on this path has continued from here.
const PREVIOUS: u8 = 1 << 4;

/// SGLang computes states at multiples of this many tokens (`mamba_cache_chunk_size`).
const STATE_GRID: u32 = 64;
/// Net evidence, for or against, that decides whether the engine has states at a kind of place.
const CERTAIN: i8 = 4;
/// Length in tokens of the prompt suffix whose keys routers send, in addition to one page. The last tokens may not be
/// cached.
pub(super) const END_TOKENS: u32 = 512;

/// Whether an engine has states at one kind of place.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Belief {
    pub(crate) holds: bool,
    signs: i8,
}

impl Belief {
    pub(crate) fn new(holds: bool) -> Self {
        Self { holds, signs: 0 }
    }

    /// Returns whether the belief has changed.
    fn add_sign(&mut self, is_for: bool) -> bool {
        // Evidence for the belief also arises when a prediction was made before the events of another request.
        self.signs = (self.signs + if is_for { 1 } else { -2 }).clamp(-CERTAIN, CERTAIN);
        let has_changed = self.signs.abs() == CERTAIN && self.holds != (self.signs > 0);
        self.holds ^= has_changed;
        has_changed
    }
}

/// What is known about an engine's states.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Guesses {
    /// The engine keeps the state at the end of a request when another request continues from there.
    pub(crate) keeps_passed: Belief,
    /// The engine can continue from any page.
    pub(crate) keeps_all: Belief,
    /// The engine loses the state at a branch before another request needs that state.
    pub(crate) loses_branches: Belief,
    /// The last block of the run that the next event of this message may continue.
    run: Option<Slot>,
}

impl Guesses {
    /// What holds before any response. `None` if there is nothing to guess.
    pub(super) fn of(hidden: Hidden) -> Option<Self> {
        (hidden != Hidden::Nothing).then(|| Self {
            keeps_passed: Belief::new(hidden == Hidden::Windows),
            ..Self::default()
        })
    }

    pub(super) fn without_blocks(self) -> Self {
        Self { run: None, ..self }
    }

    /// Whether a block with these marks probably has a state.
    pub(super) fn has_state(self, marks: u8) -> bool {
        let is_believed = self.keeps_all.holds || self.keeps_passed.holds && marks & PASSED != 0;
        let branch = if self.loses_branches.holds { 0 } else { BRANCH };
        marks & (END | branch | PREVIOUS) != 0 || is_believed && marks & DENIED == 0
    }
}

impl Mirror {
    /// Sets whether the engine's events omit states. Blocks that are known already get a state at each leaf and each
    /// fork.
    pub(super) fn set_guessed(&mut self, guesses: Option<Guesses>) {
        self.ends.guesses = guesses;
        self.settle_ends();
        for slot in guesses.iter().flat_map(|_| self.blocks.slots()).collect::<Vec<_>>() {
            match self.blocks.get(slot).children() {
                0 => self.mark(slot, 1, END),
                1 => {}
                _ => self.mark(slot, STATE_GRID, BRANCH),
            }
        }
        self.settle_ends();
    }

    /// The last block up to `slot` that ends at a multiple of `grid` and of the canonical block size.
    fn round_down(&self, mut slot: Slot, grid: u32) -> Option<Slot> {
        while !self.blocks.get(slot).has(ROOT) {
            if self.blocks.is_at_boundary(slot) && self.blocks.get(slot).end().is_multiple_of(grid) {
                return Some(slot);
            }
            slot = self.blocks.get(slot).parent();
        }
        None
    }

    fn mark(&mut self, slot: Slot, grid: u32, mark: u8) {
        if let Some(slot) = self.round_down(slot, grid) {
            self.set_marks(slot, self.blocks.guess(slot) & !DENIED | mark);
        }
    }

    fn set_marks(&mut self, slot: Slot, marks: u8) {
        self.blocks.set_guess(slot, marks);
        self.ends.touch(&self.blocks, slot);
    }

    /// The engine stored a chain from below `parent` to `last` that no tier had.
    pub(super) fn guess_run(&mut self, parent: Slot, last: Slot) {
        let mut next = last;
        while next != parent && !self.blocks.get(next).has(ROOT) {
            // An evicted block may have stayed in the tree with its marks.
            self.blocks.set_guess(next, 0);
            next = self.blocks.get(next).parent();
        }
        if self.ends.guesses.is_some_and(|guesses| guesses.run != Some(parent)) {
            self.end_run();
            self.drop_previous(parent);
            let ended = self
                .round_down(parent, 1)
                .filter(|slot| self.blocks.guess(*slot) & END != 0);
            match ended.filter(|_| self.blocks.get(parent).children() == 1) {
                Some(slot) => self.set_marks(slot, self.blocks.guess(slot) & !END | PASSED | PREVIOUS),
                None => self.mark(parent, STATE_GRID, BRANCH),
            }
        }
        self.ends
            .guesses
            .iter_mut()
            .for_each(|guesses| guesses.run = Some(last));
    }

    /// A request has continued from `slot`, so the previous request's starting state is no longer protected.
    fn drop_previous(&mut self, mut slot: Slot) {
        while !self.blocks.get(slot).has(ROOT) {
            let marks = self.blocks.guess(slot);
            // The request that made such a mark has already cleared `PREVIOUS` on the ancestors.
            if marks & (PASSED | BRANCH) != 0 && marks & END == 0 {
                return self.set_marks(slot, marks & !PREVIOUS);
            }
            slot = self.blocks.get(slot).parent();
        }
    }

    /// No later event continues the latest run.
    #[inline]
    pub(super) fn end_run(&mut self) {
        if let Some(last) = self.ends.guesses.as_mut().and_then(|guesses| guesses.run.take()) {
            self.mark(last, 1, END);
        }
    }

    /// Corrects the states along a prompt that the engine has served. The marks include that request's own marks.
    pub(super) fn check_hit(&mut self, prompt: &PromptEnd, predicted: u32, cached: u32) {
        let mut keys = prompt.keys.iter().rev();
        let Some(deepest) = keys.find_map(|key| self.key_index.find(&self.blocks, *key)) else {
            return;
        };
        let (mut has_own_start, mut lacks_passed, mut lacks_any, mut lacks_branch) = (false, false, false, false);
        let mut next = Some(deepest);
        while let Some(slot) = next.filter(|slot| self.blocks.get(*slot).end() > cached) {
            let (end, marks) = (self.blocks.get(slot).end(), self.blocks.guess(slot));
            // The request has made a state where its own pages begin.
            let is_own_start = marks & (BRANCH | PASSED) != 0 && !std::mem::replace(&mut has_own_start, true);
            if is_own_start {
                lacks_any = marks & PASSED == 0 && end > cached.saturating_add(STATE_GRID);
                lacks_passed = marks == PASSED | BRANCH;
                lacks_branch = marks == BRANCH && end <= predicted;
            } else if marks != 0 && slot != deepest {
                lacks_passed |= marks == PASSED;
                if end <= predicted {
                    self.set_marks(slot, DENIED);
                }
            }
            next = self.round_down(self.blocks.get(slot).parent(), 1);
        }
        let has_branch = next.is_some_and(|slot| self.blocks.guess(slot) == BRANCH);
        let (mut has_passed, mut has_any) = (false, false);
        if let Some(slot) = next.filter(|_| cached > predicted) {
            let marks = self.blocks.guess(slot);
            // Otherwise the request has continued from the end of a request whose events came after the prediction.
            if has_own_start || marks != PASSED | PREVIOUS {
                has_passed = marks & PASSED != 0;
                let is_doubted = has_branch && self.ends.guesses.is_some_and(|guesses| guesses.loses_branches.holds);
                has_any = marks & (END | PASSED | DENIED) == 0 && !is_doubted && cached - predicted > STATE_GRID;
                self.mark(slot, 1, BRANCH);
            }
        }
        let Some(guesses) = &mut self.ends.guesses else { return };
        // Only an eviction removes a window.
        lacks_passed &= self.traits.hidden == Hidden::States;
        let beliefs = [
            (&mut guesses.keeps_passed, has_passed, lacks_passed),
            (&mut guesses.keeps_all, has_any, lacks_any),
            (&mut guesses.loses_branches, lacks_branch, has_branch),
        ];
        for (belief, is_for, is_against) in beliefs {
            self.ends.is_outdated |= is_for != is_against && belief.add_sign(is_for);
        }
    }
}
