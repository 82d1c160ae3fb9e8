//! Recognises conversations by prefix: a request that contains the end of an earlier prompt continues that prompt.
//!
//! A prompt is identified by a *mark*: a block key near the end. Marks lie at depths with few significant bits, so
//! finding a conversation takes at most a few hundred lookups. Routers announce dispatched turns to each other.

use std::collections::VecDeque;

use cairn_blocks::BlockKey;
use cairn_index::WorkerId;

use crate::Micros;
use crate::cache::overlay::ByKey;

/// Maximum number of prompts that are remembered: about 14 MB.
const PROMPTS_MAX: usize = 100_000;
/// Time for which a prompt is remembered.
const REMEMBERED: Micros = Micros::from_ms(3_600_000);
/// Maximum number of turns in a frame: enough for 50 ms at 20,000 requests a second.
pub const MAX_FRAME_TURNS: usize = 2_048;
/// Significant bits of a mark's depth. A mark leaves out at most 3 % of its prompt.
const DEPTH_BITS: u32 = 6;
/// The last blocks of a prompt have no mark, because chat templates render a prompt's end differently in the next turn.
const UNSTABLE_BLOCKS: usize = 2;

/// The kind of an event in a conversation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// The request was sent to its worker.
    Started,
    /// The response has ended, or the next turn has left the queue without a response.
    Ended,
    /// The next turn has arrived, and waits in a queue.
    Returned,
}

/// An event of one request of a conversation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Turn {
    /// The mark of the prompt.
    pub mark: BlockKey,
    /// The mark of the previous turn's prompt.
    pub previous: Option<BlockKey>,
    /// The worker that computes the prompt.
    pub worker: WorkerId,
    /// A further worker that caches the prompt: the decode worker of a disaggregated request, or the successor in a hand-over.
    pub copied_to: Option<WorkerId>,
    /// Length of the prompt in tokens. At the end of a response, any other value than 0 corrects the start's estimate.
    pub tokens: u32,
    /// Prompt tokens that no other conversation shares.
    pub own_tokens: u32,
    /// Estimated time of the prefill.
    pub prefill_us: u64,
    /// The part of that time which computes the previous prompt again.
    pub lost_us: u64,
    /// Tokens of the previous prompt that no worker has cached; `None` if that is unknown. At the end of a response, the tokens that
    /// the engine has evicted after the dispatch.
    pub lost_tokens: Option<u32>,
    /// Time that the request waited in the queue.
    pub waited: Micros,
    /// Whether the working set admitted the conversation. Otherwise the request was dispatched at the end of the
    /// allowed wait.
    pub is_admitted: bool,
    /// See [`crate::Claim::is_background`].
    pub is_background: bool,
    /// Whether the request has ended before the worker had computed the prompt.
    pub is_uncomputed: bool,
    /// The kind of event. Only a start needs more than the mark and the worker.
    pub phase: Phase,
}

impl Turn {
    /// An event after the start.
    pub(crate) fn later(mark: BlockKey, worker: WorkerId, phase: Phase) -> Self {
        Self {
            mark,
            previous: None,
            worker,
            copied_to: None,
            tokens: 0,
            own_tokens: 0,
            prefill_us: 0,
            lost_us: 0,
            lost_tokens: None,
            waited: Micros(0),
            is_admitted: true,
            is_background: false,
            is_uncomputed: false,
            phase,
        }
    }
}

/// Equal for prompts that continue each other. Each router has its own numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) struct ConversationId(pub(super) u64);

/// A remembered prompt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prompt {
    pub(crate) mark: BlockKey,
    pub(crate) conversation: ConversationId,
    pub(crate) worker: WorkerId,
    /// See [`Turn::copied_to`].
    pub(crate) copied_to: Option<WorkerId>,
    pub(crate) tokens: u32,
    pub(crate) own_tokens: u32,
    pub(crate) started: Micros,
    /// When the response ended; `None` while the response runs.
    pub(crate) ended: Option<Micros>,
    /// Since when the next turn waits in a queue.
    pub(crate) returned: Option<Micros>,
    /// Whether a later turn has replaced this prompt.
    pub(crate) is_continued: bool,
    /// Unshared tokens added since the previous turn; `None` for a first turn.
    pub(crate) added_tokens: Option<u32>,
    pub(crate) earlier_turns: u16,
    /// When the response of the previous turn ended.
    pub(crate) previous_ended: Option<Micros>,
    /// Tokens of the prefix that the engine evicted after the dispatch, and so computed again.
    pub(crate) lost_tokens: u32,
    pub(crate) is_background: bool,
}

impl Prompt {
    /// The running first turn of a conversation that shares nothing.
    pub(crate) fn first(mark: BlockKey, worker: WorkerId, tokens: u32, started: Micros) -> Self {
        Self {
            mark,
            conversation: ConversationId::default(),
            worker,
            copied_to: None,
            tokens,
            own_tokens: tokens,
            started,
            ended: None,
            returned: None,
            is_continued: false,
            added_tokens: None,
            earlier_turns: 0,
            previous_ended: None,
            lost_tokens: 0,
            is_background: false,
        }
    }
}

/// The prompts of all pools.
#[derive(Debug, Default)]
pub(crate) struct Conversations {
    prompts: ByKey<Prompt>,
    /// Marks with the start of their turn, the oldest first.
    order: VecDeque<(Micros, BlockKey)>,
    /// This router's turns since its last frame.
    unsent: VecDeque<Turn>,
    /// The number of turns so far.
    started: u64,
}

/// The greatest depth of a mark that isn't above `depth`.
fn mark_depth(depth: usize) -> usize {
    let dropped = (usize::BITS - depth.leading_zeros()).saturating_sub(DEPTH_BITS);
    depth >> dropped << dropped
}

/// The blocks up to the mark of a prompt with a length of `blocks`.
fn marked_blocks(blocks: usize) -> usize {
    mark_depth(blocks.saturating_sub(UNSTABLE_BLOCKS).max(1))
}

/// The mark of a prompt with these keys; `None` without keys.
pub(crate) fn mark_of(keys: &[BlockKey]) -> Option<BlockKey> {
    keys.get(marked_blocks(keys.len()) - 1).copied()
}

/// The tokens up to the mark of a prompt with a length of `tokens`.
pub(crate) fn marked_tokens(tokens: u32, block_tokens: u32) -> u32 {
    let block = block_tokens.max(1);
    marked_blocks((tokens / block) as usize) as u32 * block
}

impl Conversations {
    /// The longest earlier prompt that a request with these keys continues.
    pub(crate) fn find(&self, keys: &[BlockKey]) -> Option<Prompt> {
        let mut depth = mark_depth(keys.len());
        while depth > 0 {
            if let Some(prompt) = self.prompts.get(&keys[depth - 1]) {
                return Some(*prompt);
            }
            depth = mark_depth(depth - 1);
        }
        None
    }

    /// Records the start of a turn. Returns the new prompt and the replaced prompts.
    pub(crate) fn start(&mut self, now: Micros, turn: &Turn) -> (Prompt, [Option<Prompt>; 2]) {
        while let Some(&(started, mark)) = self.order.front()
            && (self.order.len() >= PROMPTS_MAX || now.since(started) > REMEMBERED)
        {
            self.order.pop_front();
            if self.prompts.get(&mark).is_some_and(|prompt| prompt.started == started) {
                self.prompts.remove(&mark);
            }
        }
        let previous = turn.previous.and_then(|mark| self.prompts.get_mut(&mark));
        let previous = previous.map(|prompt| {
            std::mem::replace(
                prompt,
                Prompt {
                    is_continued: true,
                    ..*prompt
                },
            )
        });
        self.started += 1;
        let prompt = Prompt {
            conversation: previous.map_or(ConversationId(self.started), |previous| previous.conversation),
            copied_to: turn.copied_to,
            own_tokens: turn.own_tokens,
            added_tokens: previous.map(|previous| turn.own_tokens.saturating_sub(previous.own_tokens)),
            earlier_turns: previous.map_or(0, |previous| previous.earlier_turns.saturating_add(1)),
            previous_ended: previous.and_then(|previous| previous.ended),
            is_background: turn.is_background,
            ..Prompt::first(turn.mark, turn.worker, turn.tokens, now)
        };
        self.order.push_back((now, turn.mark));
        let replaced = [previous, self.prompts.insert(turn.mark, prompt)];
        (
            prompt,
            replaced.map(|prompt| prompt.filter(|prompt| !prompt.is_continued)),
        )
    }

    /// Records an event after the start of a turn. Returns the prompt before and after the event, unless nothing
    /// changes.
    pub(crate) fn change(&mut self, now: Micros, mark: BlockKey, phase: Phase) -> Option<[Prompt; 2]> {
        let prompt = self.prompts.get_mut(&mark).filter(|prompt| !prompt.is_continued)?;
        let before = *prompt;
        (prompt.ended, prompt.returned) = match (phase, before.ended, before.returned) {
            (Phase::Ended, None, _) | (Phase::Ended, _, Some(_)) => (Some(now), None),
            (Phase::Returned, Some(ended), None) => (Some(ended), Some(now)),
            (Phase::Started | Phase::Ended | Phase::Returned, ..) => return None,
        };
        Some([before, *prompt])
    }

    /// Like [`Conversations::change`], and also corrects the length of the prompt.
    pub(crate) fn apply_later(&mut self, now: Micros, turn: &Turn) -> Option<[Prompt; 2]> {
        let mut prompts = self.change(now, turn.mark, turn.phase)?;
        let [before, after] = &mut prompts;
        // A hand-over's successor is chosen after the start.
        after.copied_to = turn.copied_to.or(before.copied_to);
        if turn.tokens > 0 {
            let correct = |tokens: u32| tokens.saturating_add(turn.tokens).saturating_sub(before.tokens);
            after.tokens = turn.tokens;
            after.own_tokens = correct(before.own_tokens);
            after.added_tokens = before.added_tokens.map(correct);
        }
        self.prompts.insert(turn.mark, *after);
        Some(prompts)
    }

    /// The prompt with this mark.
    pub(crate) fn get(&self, mark: BlockKey) -> Option<Prompt> {
        self.prompts.get(&mark).copied()
    }

    /// Records that a turn has lost `tokens` in the engine. Returns the turn's prompt.
    pub(crate) fn note_loss(&mut self, mark: BlockKey, tokens: u32) -> Option<Prompt> {
        let prompt = self.prompts.get_mut(&mark)?;
        prompt.lost_tokens = tokens;
        Some(*prompt)
    }

    /// All remembered prompts, in any order.
    pub(crate) fn prompts(&self) -> impl Iterator<Item = &Prompt> {
        self.prompts.values()
    }

    /// The start of the latest turn.
    pub(crate) fn latest(&self) -> Micros {
        self.order.back().map_or(Micros(0), |(started, _)| *started)
    }

    /// Keeps a turn of this router for its next frame.
    pub(crate) fn announce(&mut self, turn: Turn) {
        if self.unsent.len() == MAX_FRAME_TURNS {
            self.unsent.pop_front();
        }
        self.unsent.push_back(turn);
    }

    /// The turns since the last frame.
    pub(crate) fn take_unsent(&mut self) -> Vec<Turn> {
        self.unsent.drain(..).collect()
    }
}
