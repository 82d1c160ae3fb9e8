//! Recognises conversations by their prefixes: a request continues the earlier prompt whose end it contains.
//!
//! A prompt is remembered by one of its last keys, its mark. Marks lie at depths with few significant bits, so a request
//! finds its conversation with at most a few hundred lookups. Routers tell each other the turns that they send.

use std::collections::VecDeque;

use cairn_blocks::BlockKey;
use cairn_index::WorkerId;

use crate::Micros;
use crate::cache::overlay::ByKey;

/// Maximum number of prompts that are remembered: about 12 MB.
const PROMPTS_MAX: usize = 100_000;
/// Time for which a prompt is remembered.
const REMEMBERED: Micros = Micros::from_ms(3_600_000);
/// Maximum number of turns in a frame: those of 50 ms at 20,000 requests a second.
pub const MAX_FRAME_TURNS: usize = 2_048;
/// Significant bits of a mark's depth. A mark leaves out at most 3 % of its prompt.
const DEPTH_BITS: u32 = 6;
/// The last blocks of a prompt have no mark, because chat templates write them in another way in the next turn.
const UNSTABLE_BLOCKS: usize = 2;

/// The start or the end of one request of a conversation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Turn {
    /// The mark of its prompt.
    pub mark: BlockKey,
    /// The mark of the prompt that it continues.
    pub previous: Option<BlockKey>,
    /// The worker that computes the prompt.
    pub worker: WorkerId,
    /// Length of the prompt.
    pub tokens: u32,
    /// Tokens among them that no other conversation shares.
    pub own_tokens: u32,
    /// Estimated time of its prefill.
    pub prefill_us: u64,
    /// The part of that time which computes the previous prompt again.
    pub lost_us: u64,
    /// Time for which it waited in the queue.
    pub waited: Micros,
    /// Whether it loads blocks from outside of the GPU.
    pub uses_tier: bool,
    /// Whether this is its end.
    pub has_ended: bool,
}

/// A remembered prompt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prompt {
    pub(crate) mark: BlockKey,
    pub(crate) worker: WorkerId,
    pub(crate) tokens: u32,
    pub(crate) own_tokens: u32,
    pub(crate) started: Micros,
    /// When its response ended; `None` while that runs.
    pub(crate) ended: Option<Micros>,
    /// Whether a later turn has taken its place.
    pub(crate) is_continued: bool,
}

/// The prompts of all pools.
#[derive(Debug, Default)]
pub(crate) struct Conversations {
    prompts: ByKey<Prompt>,
    /// Marks with the start of their turn, the oldest first.
    order: VecDeque<(Micros, BlockKey)>,
    /// This router's turns since its last frame.
    unsent: VecDeque<Turn>,
}

/// The greatest depth of a mark that isn't above `depth`.
fn mark_depth(depth: usize) -> usize {
    let dropped = (usize::BITS - depth.leading_zeros()).saturating_sub(DEPTH_BITS);
    depth >> dropped << dropped
}

/// The mark of a prompt with these keys; `None` if it has none.
pub(crate) fn mark_of(keys: &[BlockKey]) -> Option<BlockKey> {
    keys.get(mark_depth(keys.len().saturating_sub(UNSTABLE_BLOCKS).max(1)) - 1)
        .copied()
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

    /// Records the start of a turn. Returns the prompts whose place it takes.
    pub(crate) fn start(&mut self, now: Micros, turn: &Turn) -> [Option<Prompt>; 2] {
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
        let prompt = Prompt {
            mark: turn.mark,
            worker: turn.worker,
            tokens: turn.tokens,
            own_tokens: turn.own_tokens,
            started: now,
            ended: None,
            is_continued: false,
        };
        self.order.push_back((now, turn.mark));
        [previous, self.prompts.insert(turn.mark, prompt)].map(|prompt| prompt.filter(|prompt| !prompt.is_continued))
    }

    /// Records the end of a turn. Returns its prompt as it was, unless another turn has taken its place.
    pub(crate) fn end(&mut self, now: Micros, mark: BlockKey) -> Option<Prompt> {
        let prompt = self.prompts.get_mut(&mark)?;
        let before = std::mem::replace(
            prompt,
            Prompt {
                ended: Some(now),
                ..*prompt
            },
        );
        (!before.is_continued && before.ended.is_none()).then_some(before)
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
