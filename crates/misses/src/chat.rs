//! Says why no cache has a part of a chat.
//!
//! All that precedes the last answer was sent before, which needs no memory. What no worker has of that part is lost. An
//! earlier request of the conversation says why: its block keys show whether the tokens changed, and its hashes show where.

use std::sync::Arc;

use crate::outline::Turn;
use crate::prefixes::covered_by_samples;
use crate::records::{Marks, Record, SharedPrefix};
use crate::{Cause, Outline};

/// Fewer tokens than this get no cause of their own, because blocks and estimates are that coarse.
pub(crate) const LOSS_TOKENS_MIN: u32 = 64;
/// A cache may lack this many tokens of a prefix without an eviction, because tiers store whole chunks.
const CHUNK_TOKENS: u32 = 256;
/// Lengths in tokens are estimated from bytes. An estimate may be wrong by one part in this many.
const ESTIMATE_ERROR_PARTS: u32 = 3;
/// Two conversations have the same system prompt if this share of what isn't cached is equal. Retrieved documents share less.
const SAME_SYSTEM_PERCENT: u64 = 80;

/// A chat, and what a router knew of it at its dispatch.
#[derive(Debug)]
pub(crate) struct Chat {
    pub outline: Arc<Outline>,
    pub root: u32,
    pub marks: Marks,
    pub has_exact_keys: bool,
    pub earlier: Option<Earlier>,
    /// The change that the application's other conversations keep making.
    pub habit: Option<Cause>,
}

/// An earlier request of the same conversation, or else of the same application.
#[derive(Debug)]
pub(crate) struct Earlier {
    pub record: Arc<Record>,
    pub shared: SharedPrefix,
    /// `None` for another conversation.
    pub link: Option<Link>,
}

/// The turn with which an earlier request of the conversation ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link {
    pub turn: Turn,
    /// 0 for a retry or an edit. Above 1, other routers have served the turns in between.
    pub turns_ago: usize,
    /// Whether the messages after the turn's answer are equal too. Otherwise the two requests may only share examples.
    pub is_whole: bool,
}

/// The causes of the tokens after the longest hit. What follows `up_to` is new text.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Verdict {
    /// The tokens before this position were evicted, and `cause` applies to the others.
    pub evicted_up_to: u32,
    pub cause: Cause,
    pub up_to: u32,
    /// Whether a comparison shows the cause. Otherwise the cause is a habit, or unknown.
    pub is_proven: bool,
}

impl Verdict {
    pub(crate) fn evicted(up_to: u32) -> Self {
        Self {
            evicted_up_to: up_to,
            cause: Cause::Evicted,
            up_to,
            is_proven: true,
        }
    }
}

impl Chat {
    /// No cache has more than `held` of the chat's `tokens`, and an engine has once computed the first `known`.
    pub(crate) fn verdict(&self, tokens: u32, held: u32, known: u32) -> Verdict {
        let earlier = self.earlier.as_ref();
        let unchanged = earlier.map_or(0, |earlier| earlier.shared.at_least);
        let known = known.max(unchanged);
        let gap = Gap {
            chat: self,
            outline: &self.outline,
            tokens,
            held: held.max(known),
        };
        let resent = gap.resent();
        let evicted = Verdict::evicted(known.max(resent.unwrap_or(0)));
        let has_eviction = known >= held.saturating_add(LOSS_TOKENS_MIN);
        let is_all_known = resent.is_some_and(|resent| known >= covered_by_samples(resent));
        // If even the unchanged part is gone, no change is to blame.
        if unchanged > held.saturating_add(CHUNK_TOKENS) || (has_eviction && is_all_known) {
            return evicted;
        }
        let verdict = |(cause, lost): (Cause, u32), is_proven| Verdict {
            evicted_up_to: known,
            cause: gap.blame(cause),
            up_to: gap.held.saturating_add(lost),
            is_proven,
        };
        if let Some(change) = earlier.and_then(|earlier| gap.change(earlier)) {
            return verdict(change, true);
        }
        let missing =
            resent.filter(|resent| resent.saturating_sub(gap.held) > (tokens - resent) / ESTIMATE_ERROR_PARTS);
        match (missing.and_then(|resent| gap.habitual_change(resent)), missing) {
            (Some(change), _) => verdict(change, false),
            (None, _) if has_eviction => evicted,
            (None, Some(resent)) => verdict((Cause::Unknown, resent - gap.held), false),
            (None, None) => Verdict::evicted(0),
        }
    }
}

/// The part of a chat after the `held` tokens.
struct Gap<'a> {
    chat: &'a Chat,
    outline: &'a Outline,
    tokens: u32,
    held: u32,
}

impl Gap<'_> {
    fn tokens_of(&self, bytes: usize) -> u32 {
        let share = bytes as f64 / self.outline.bytes as f64;
        (f64::from(self.tokens) * share.min(1.0)) as u32
    }

    fn head_tokens(&self) -> u32 {
        self.tokens_of(self.outline.head_bytes())
    }

    fn history_tokens(&self) -> u32 {
        self.tokens_of(self.outline.history_bytes.unwrap_or(0))
    }

    fn may_be_in_head(&self, position: u32) -> bool {
        let head = self.head_tokens();
        position <= head.saturating_add(head / ESTIMATE_ERROR_PARTS)
    }

    /// The length of the part that the client has sent before; `None` for the first turn.
    fn resent(&self) -> Option<u32> {
        let estimate = self.tokens_of(self.outline.head_bytes() + self.outline.history_bytes?);
        let Some(Earlier {
            record,
            shared,
            link: Some(link),
        }) = &self.chat.earlier
        else {
            return Some(estimate);
        };
        Some(match (link.turns_ago, shared.at_most) {
            (0 | 1, None) => record.tokens.min(self.tokens),
            (1, Some(_)) => record.tokens.min(estimate),
            _ => estimate,
        })
    }

    /// The change since the `earlier` request, and the tokens that it lost.
    fn change(&self, earlier: &Earlier) -> Option<(Cause, u32)> {
        let differs_by = earlier.shared.at_most?;
        let Some(link) = earlier.link else {
            // A later turn may lack its own head because of an eviction.
            let is_first_turn = self.outline.history_bytes.is_none();
            return self.lost_head(earlier).filter(|_| is_first_turn);
        };
        // If a worker has the changed text, a turn through another router has paid for that change.
        if link.turns_ago != 1 && self.held > differs_by {
            return None;
        }
        let cause = self.changed_part(earlier, link)?;
        let mut lost = self.resent()?.saturating_sub(self.held);
        if cause == Cause::SystemPrompt && !self.outline.head.system.is_nearly(&earlier.record.head.system) {
            // New text in the system prompt is no loss, but what follows it is. Shared examples aren't a conversation.
            let has_history = link.is_whole || link.turns_ago > 0;
            let history = if has_history { self.history_tokens() } else { 0 };
            lost = lost.min(self.after_system_change(earlier).saturating_add(history));
        }
        Some((cause, lost))
    }

    /// The first part that differs from the conversation's earlier request.
    fn changed_part(&self, earlier: &Earlier, link: Link) -> Option<Cause> {
        let record = &earlier.record;
        let is_continued = link.turns_ago > 0;
        if record.root != self.chat.root {
            // Evaluations send one prompt to several adapters.
            return is_continued.then_some(Cause::Settings);
        }
        if self.may_be_in_head(earlier.shared.at_least)
            && let Some(cause) = self.changed_head(record)
        {
            return Some(cause);
        }
        if !link.is_whole || !is_continued {
            return None;
        }
        if record.history != link.turn.history as u32 {
            Some(Cause::History)
        } else if record.head.settings != self.outline.head.settings {
            Some(Cause::Settings)
        } else if !record.has_exact_keys || !self.chat.has_exact_keys {
            None
        } else if self.outline.is_complete {
            Some(Cause::Template)
        } else {
            // The change may be in text that wasn't hashed. Only its position tells.
            let is_in_system = earlier.shared.at_most? <= self.head_tokens();
            is_in_system.then_some(Cause::SystemPrompt)
        }
    }

    fn changed_head(&self, record: &Record) -> Option<Cause> {
        let new = &self.outline.head;
        let old = &record.head;
        if new.tool_set != old.tool_set {
            Some(Cause::Tools)
        } else if new.tools != old.tools {
            Some(Cause::ToolsOrder)
        } else {
            (new.system != old.system).then_some(Cause::SystemPrompt)
        }
    }

    /// How the head differs from the `earlier` request's, and how many of its unchanged tokens that lost. `None` if much
    /// of the head is new.
    fn lost_head(&self, earlier: &Earlier) -> Option<(Cause, u32)> {
        let cause = self.changed_head(&earlier.record)?;
        let lost = self.head_tokens().saturating_sub(self.held);
        if self.outline.head.system.is_nearly(&earlier.record.head.system) {
            // A cached head can seem to have a rest, because its length is estimated.
            let has_changed_text = self.held > earlier.shared.at_most?;
            let is_clear = !has_changed_text || lost > self.held / ESTIMATE_ERROR_PARTS;
            return is_clear.then_some((cause, lost));
        }
        let unchanged = self.after_system_change(earlier);
        let is_same = u64::from(unchanged) * 100 >= u64::from(lost) * SAME_SYSTEM_PERCENT;
        is_same.then_some((cause, lost.min(unchanged)))
    }

    /// The application's habit and the tokens that it lost, if the hit ends in the part that the habit changes.
    fn habitual_change(&self, resent: u32) -> Option<(Cause, u32)> {
        let habit = self.chat.habit?;
        let head = self.head_tokens();
        let lost = resent - self.held;
        let is_in_system =
            habit == Cause::SystemPrompt || (habit == Cause::Template && self.outline.has_moved_messages);
        let fits = match habit {
            Cause::History | Cause::Template if !is_in_system => self.held >= head - head / ESTIMATE_ERROR_PARTS,
            _ => self.may_be_in_head(self.held),
        };
        if !fits || !is_in_system {
            return fits.then_some((habit, lost));
        }
        let of_head = self
            .chat
            .earlier
            .as_ref()
            .map_or(0, |earlier| match self.lost_head(earlier) {
                Some((_, lost)) => lost,
                None => self.after_system_change(earlier),
            });
        Some((habit, lost.min(of_head.saturating_add(self.history_tokens()))))
    }

    /// The unchanged tokens of the head that follow a change of the system prompt.
    fn after_system_change(&self, earlier: &Earlier) -> u32 {
        let new = &self.outline.head.system;
        let old = &earlier.record.head.system;
        let end = self.tokens_of(new.shared_end(old));
        let tools = self.tokens_of(self.outline.tools_bytes);
        // If the template puts the tools first, the hit includes them.
        let has_tools_first = self.held >= self.tokens_of(new.shared_start(old)).saturating_add(tools / 2);
        if has_tools_first {
            end
        } else {
            end.saturating_add(tools)
        }
    }

    fn blame(&self, cause: Cause) -> Cause {
        if cause == Cause::SystemPrompt && self.outline.has_moved_messages {
            return Cause::Template;
        }
        cause
    }
}
