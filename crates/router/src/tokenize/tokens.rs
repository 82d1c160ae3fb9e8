//! The tokens of a request's prompts, as far as known.

use super::audit::Check;
use crate::body::{BYTES_PER_TOKEN, Content, ContentMedia};

/// Why a prompt's tokens are missing or incomplete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Degraded {
    /// The time budget was exceeded.
    Budget,
    /// The pool has no tokenizer.
    NoTokenizer,
    /// The chat template or the tokenizer failed. The engine's response will name the error.
    Failed,
    /// The router's token ids differ from the engines'. The tokens before the difference are known, if any.
    Mismatch,
    /// Responses to prompts of this kind have shown other ids. There are ids for the whole prompt, but the ids may be
    /// wrong.
    Doubtful,
    /// The prompt contains an image, audio or video without a stable identity. Only the tokens before the media are
    /// known.
    Media,
    /// The engine makes the prompt from something that the router can't render, such as an earlier response.
    Unsupported,
}

impl Degraded {
    /// Label value in metrics, and value in recorded decisions.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Budget => "budget",
            Self::NoTokenizer => "no_tokenizer",
            Self::Failed => "template",
            Self::Mismatch | Self::Doubtful => "mismatch",
            Self::Media => "media",
            Self::Unsupported => "unsupported",
        }
    }

    /// The cause, and what to do about it.
    pub(crate) fn advice(self) -> &'static str {
        match self {
            Self::Budget => "tokenizing took too long; raise `tokenize_budget_ms`, or give the router more CPU",
            Self::NoTokenizer => "the pool has no tokenizer; set its directory as `tokenizer` under [[pool]]",
            Self::Failed => "the chat template rejected the messages, so the engine will probably reject them too",
            Self::Mismatch | Self::Doubtful => {
                "the router's ids differ from the engines'; `cairn doctor` has the remedy"
            }
            Self::Media => "the prompt begins with media, which only engines can tokenize",
            Self::Unsupported => {
                "only engines can render a part of this request, such as a custom tool, encrypted reasoning or \
                 `previous_response_id`; vLLM gives routers the ids if it runs with --enable-scale-out"
            }
        }
    }
}

/// The tokens of a request's prompts, as far as known.
#[derive(Debug, Default)]
pub(crate) struct Tokens {
    /// Token ids of each prompt, or of the prompt's first part.
    pub prompts: Vec<Vec<u32>>,
    /// Why the ids are missing or incomplete.
    pub degraded: Option<Degraded>,
    /// Hashes of the content after the token ids, one for each block.
    pub content: Vec<u64>,
    /// The media among that content.
    pub media: Option<Box<ContentMedia>>,
    /// Whether the ids may be wrong. `content` then covers the whole prompt.
    pub is_doubted: bool,
    /// Estimated length of the part without token ids, in tokens.
    pub estimated_rest: u32,
    /// Compares the ids with the engine's response.
    pub check: Option<Check>,
}

impl Tokens {
    /// The result for a prompt without tokens.
    pub(crate) fn unknown(reason: Degraded) -> Self {
        Self {
            degraded: Some(reason),
            ..Self::default()
        }
    }

    /// Length of all prompts in tokens, including the estimated part.
    pub(crate) fn total(&self) -> u32 {
        u32::try_from(self.known())
            .unwrap_or(u32::MAX)
            .saturating_add(self.estimated_rest)
    }

    /// Continues the ids with the content. `known_bytes` is the length of the content that the ids cover, if known.
    pub(crate) fn continue_with(&mut self, content: &Content, known_bytes: Option<usize>) {
        let known_bytes = match (known_bytes, content.first_item) {
            (Some(bytes), _) => bytes,
            (None, Some(item)) if self.degraded == Some(Degraded::Media) && !self.prompts.is_empty() => item,
            (None, _) => self.known() * BYTES_PER_TOKEN,
        };
        let skipped = known_bytes.min(content.first_item.unwrap_or(usize::MAX));
        self.estimated_rest = content.tokens_after(skipped);
        if self.prompts.len() <= 1 {
            self.content = content.hashes(skipped);
            self.media = content.media_after(skipped);
        }
    }

    /// Gives the prompt the hashes that it would have without ids, and at least that length. Hits are counted in hashes, so a
    /// shorter prompt would seem complete on every worker that has its start.
    pub(crate) fn distrust(&mut self, content: &Content) {
        let known = u32::try_from(self.known()).unwrap_or(u32::MAX);
        self.estimated_rest = content.tokens_after(0).saturating_sub(known);
        self.content = content.hashes(0);
        self.media = content.media_after(0);
        self.is_doubted = true;
    }

    fn known(&self) -> usize {
        self.prompts.iter().map(Vec::len).sum()
    }
}
