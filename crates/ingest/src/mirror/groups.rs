//! Which of an engine's cache groups gives the blocks of a prefix: the first group with full attention.
//!
//! The other groups limit where a hit can end, which [`super::ends`] tracks. With a group of an unknown kind, the worker's hits aren't
//! known exactly.
//!
//! Some models have no full attention. Then the first group with a window counts. That group has all blocks of prompts
//! that aren't longer than the window.

use std::borrow::Cow;

use cairn_index::Inexact;

use super::Mirror;
use crate::{EngineEvent, GroupBlock, Medium, SpecKind, Stored};

/// What the events of a source have shown about the cache groups.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Groups {
    /// The group that counts.
    pub(crate) primary: Option<u32>,
    /// An event said that the primary group has full attention.
    pub(crate) is_certain: bool,
    /// The block size of the primary group.
    pub(crate) block: GroupBlock,
    /// Granularity of prompt tails, in tokens; 0 if the engine has published no tail.
    pub(crate) tail_unit: u32,
    /// Why the rule for hits doesn't cover all groups.
    pub(crate) inexact: Option<Inexact>,
    /// Events of an outer tier name no group.
    pub(crate) has_connector: bool,
    /// Other engines store blocks in an outer tier too, so this engine's events show only a part of the tier.
    pub(crate) shares_tier: bool,
}

/// What to do with a store event, depending on the cache group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Use,
    Ignore,
    /// Use the event to find where a prefix can end.
    Limit,
    /// Use the event, and drop all earlier blocks, which belong to a group without full attention.
    UseInstead,
}

impl Groups {
    /// Recognizes a model without full attention by the first message with blocks: a group with full attention would have
    /// stored some in the same step.
    pub(super) fn begin(&mut self, events: &[EngineEvent]) {
        let mut stores = events.iter().filter_map(|event| match event {
            EngineEvent::Stored(stored) if stored.medium == Medium::Gpu => Some(stored),
            EngineEvent::Stored(_) | EngineEvent::Removed(_) | EngineEvent::Cleared => None,
        });
        if let Some(first) = stores.next()
            && first.spec_kind == SpecKind::Window
            && stores.all(|other| other.spec_kind == SpecKind::Window)
        {
            self.primary = first.group;
        }
    }

    pub(super) fn judge(&mut self, stored: &Stored) -> Verdict {
        let is_full = match stored.spec_kind {
            SpecKind::Window if stored.group.is_some() && stored.group == self.primary => return Verdict::Use,
            SpecKind::Window | SpecKind::State => return Verdict::Limit,
            SpecKind::Other => {
                if !matches!(self.inexact, Some(Inexact::UnknownGroup(_))) {
                    self.inexact = Some(Inexact::unknown_group(stored.spec_name.as_deref().unwrap_or_default()));
                }
                return Verdict::Ignore;
            }
            SpecKind::Full => true,
            SpecKind::Unsaid => false,
        };
        let Some(group) = stored.group else {
            return Verdict::Use;
        };
        match self.primary {
            None => {
                self.primary = Some(group);
                self.is_certain = is_full;
                Verdict::Use
            }
            Some(primary) if primary == group => {
                self.is_certain |= is_full;
                Verdict::Use
            }
            // Layers of a draft model can have full attention in a separate group.
            Some(_) if is_full && self.is_certain => Verdict::Limit,
            Some(_) => {
                self.inexact.get_or_insert(Inexact::UndescribedGroup);
                if !is_full {
                    return Verdict::Ignore;
                }
                self.primary = Some(group);
                (self.is_certain, self.block) = (true, GroupBlock::default());
                Verdict::UseInstead
            }
        }
    }

    /// What to do with a store in an outer tier. Such events may not name the group's kind.
    pub(super) fn judge_outer(&mut self, stored: &Stored) -> Verdict {
        self.has_connector |= stored.group.is_none();
        let is_other = stored.group.is_some() && self.primary.is_some() && stored.group != self.primary;
        match stored.spec_kind {
            _ if is_other => Verdict::Limit,
            SpecKind::Window | SpecKind::State | SpecKind::Other => Verdict::Ignore,
            SpecKind::Full | SpecKind::Unsaid => Verdict::Use,
        }
    }

    /// Handles a store without one hash per block, which full attention never sends. Returns whether all blocks so far must
    /// be dropped, because the primary group turned out to be of another kind.
    pub(super) fn reject_shape(&mut self, stored: &Stored) -> bool {
        let is_expected = self.is_certain || stored.spec_kind == SpecKind::Window;
        if stored.group.is_none() || is_expected || self.primary != stored.group {
            return false;
        }
        self.primary = None;
        self.inexact.get_or_insert(Inexact::UndescribedGroup);
        true
    }

    /// Whether removals from this group count.
    pub(super) fn counts_removals_of(&self, group: Option<u32>) -> bool {
        group.is_none() || self.primary.is_none() || group == self.primary
    }
}

impl Mirror {
    /// The blocks of a store in a group with a window, if that group counts.
    ///
    /// vLLM leaves out blocks with which no cached prefix can end. One such block is the last block of a block-aligned
    /// prompt, because the last token is always computed. The other omitted blocks are far before the end of a prompt
    /// that is longer than the window. Events don't tell which blocks are omitted.
    pub(super) fn kept_blocks<'a>(&mut self, stored: &'a Stored) -> Cow<'a, Stored> {
        let size = stored.block_size.max(1) as usize;
        let missing = (stored.tokens.len() / size).saturating_sub(stored.hashes.len());
        if missing > 1 && stored.parent.is_none() {
            self.groups.inexact.get_or_insert(Inexact::NoFullAttention);
        }
        let is_short = stored
            .sliding_window
            .is_some_and(|window| stored.tokens.len() <= window as usize);
        if missing != 1 || !is_short || self.groups.inexact.is_some() {
            return Cow::Borrowed(stored);
        }
        let mut kept = stored.clone();
        kept.tokens.truncate(kept.hashes.len() * size);
        Cow::Owned(kept)
    }
}
