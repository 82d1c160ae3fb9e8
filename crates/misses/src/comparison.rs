//! Divides a request's computed tokens among the causes.

use crate::chat::{Chat, LOSS_TOKENS_MIN, Verdict};
use crate::prefixes::Sample;
use crate::{Cause, Causes};

/// How much of a prompt caches had, in tokens from its start.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hits {
    /// What the engine reused.
    pub cached: u32,
    /// What the router expected the engine to reuse.
    pub predicted: u32,
    /// The longest hit of any worker.
    pub best: u32,
    /// What some cache has kept, even if no hit can end there.
    pub kept: u32,
    /// Whether the router knows the caches well enough to say that none has a block.
    pub is_exact: bool,
}

impl Hits {
    pub(crate) fn longest(self) -> u32 {
        self.cached.max(self.predicted).max(self.best).max(self.kept)
    }
}

/// A prompt, and what a [`crate::Detector`] knew of it at its dispatch.
#[derive(Debug)]
pub struct Comparison {
    pub(crate) scope: u64,
    pub(crate) tokens: u32,
    /// The longest prefix that an engine is known to have computed.
    pub(crate) known_tokens: u32,
    pub(crate) samples: Vec<Sample>,
    pub(crate) chat: Option<Chat>,
}

/// Assigns the tokens of a prompt from left to right.
struct Cursor {
    causes: Causes,
    at: u32,
    end: u32,
}

impl Cursor {
    fn assign(&mut self, cause: Cause, up_to: u32) {
        let tokens = up_to.min(self.end).saturating_sub(self.at);
        if tokens >= LOSS_TOKENS_MIN {
            self.causes.add(cause, tokens);
            self.at += tokens;
        }
    }
}

impl Comparison {
    /// The causes of the tokens that the engine didn't reuse.
    #[must_use]
    pub fn causes(&self, hits: Hits) -> Causes {
        let mut cursor = Cursor {
            causes: Causes::default(),
            at: hits.cached.min(self.tokens),
            end: self.tokens,
        };
        cursor.assign(Cause::Unknown, hits.predicted);
        cursor.assign(Cause::OtherWorker, hits.best);
        cursor.assign(Cause::Unknown, hits.kept);
        let verdict = self.verdict(hits);
        let gone = if hits.is_exact { Cause::Evicted } else { Cause::Unknown };
        cursor.assign(gone, verdict.evicted_up_to);
        cursor.assign(verdict.cause, verdict.up_to);
        cursor.causes.add(Cause::New, cursor.end - cursor.at);
        cursor.causes
    }

    /// Why no cache has the tokens after the longest hit.
    pub(crate) fn verdict(&self, hits: Hits) -> Verdict {
        match &self.chat {
            Some(chat) => chat.verdict(self.tokens, hits.longest(), self.known_tokens),
            None => Verdict::evicted(self.known_tokens),
        }
    }
}
