//! Places blocks with an unknown parent, using the keys of the prompt that produced the blocks.
//!
//! A key depends on the block's tokens and on the previous key. So if a block's tokens lead from one key of the prompt
//! to the next, the first key belongs to the block's parent.

use cairn_blocks::{BlockKey, Token, next_key};

use super::quarantine::Quarantine;
use crate::EngineHash;

/// Most tokens that are compared with keys at once, in canonical blocks. Only engine blocks that straddle canonical
/// blocks need more than one.
const MAX_SPAN: usize = 64;

/// A place in a prompt at which a canonical block ends, and the engine's name of the block that ends there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Anchor {
    pub(super) hash: EngineHash,
    /// Number of canonical blocks from the prompt's start. At least 1.
    pub(super) depth: usize,
}

/// A prompt of which an engine reused the first tokens.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reused<'a> {
    /// Keys of the prompt's full blocks.
    pub(super) keys: &'a [BlockKey],
    /// Number of reused tokens.
    pub(super) cached: usize,
    /// Tokens in a canonical block.
    pub(super) size: usize,
}

impl Quarantine {
    /// The highest anchor above the blocks that the engine computed after the reused tokens of a prompt.
    ///
    /// `None` if none of these blocks is in the quarantine, or if blocks at different places fit equally well, such as the
    /// same question below two documents.
    pub(super) fn find_anchor(&self, prompt: Reused<'_>) -> Option<Anchor> {
        let depth = prompt.cached.div_ceil(prompt.size);
        if depth == 0 || depth >= prompt.keys.len() {
            return None;
        }
        let (mut longest, mut found) = (0, None);
        for head in self.heads() {
            let Some((hash, length)) = self.follow_down(head, prompt, depth) else {
                continue;
            };
            if length < longest {
                continue;
            }
            let Some(anchor) = self.follow_up(Anchor { hash, depth }, prompt) else {
                continue;
            };
            if length > longest {
                (longest, found) = (length, Some(anchor));
            } else if found != Some(anchor) {
                found = None;
            }
        }
        found
    }

    /// Compares the blocks from `head` downwards with the keys after the first `depth`. Returns the block that ends
    /// before these keys, and how many keys fit; `None` if none does.
    fn follow_down(&self, head: EngineHash, prompt: Reused<'_>, depth: usize) -> Option<(EngineHash, usize)> {
        let Reused { keys, cached, size } = prompt;
        let first = self.origin(head)?;
        let mut skip = depth * size - cached;
        let mut anchor = (skip == 0).then_some(first.parent);
        // Rejects nearly all blocks of other prompts without an allocation.
        if skip == 0 && first.tokens.len() == size && next_key(keys[depth - 1], &first.tokens, &[]) != keys[depth] {
            return None;
        }
        let mut tokens: Vec<Token> = Vec::with_capacity(size);
        let mut end = depth;
        let mut next = Some(head);
        while let Some(at) = next
            && let Some(origin) = self.origin(at)
            && origin.identities.is_empty()
            && end < keys.len()
        {
            next = self.newest_child(at);
            if skip > 0 {
                // A block that crosses the end of a canonical block has no place there.
                skip = skip.checked_sub(origin.tokens.len())?;
                anchor = (skip == 0).then_some(at);
                continue;
            }
            tokens.extend_from_slice(&origin.tokens);
            let mut whole = 0;
            for (block, pair) in tokens.chunks_exact(size).zip(keys[end - 1..].windows(2)) {
                if next_key(pair[0], block, &[]) != pair[1] {
                    next = None;
                    break;
                }
                whole += 1;
            }
            end += whole;
            tokens.drain(..whole * size);
        }
        (end > depth).then_some((anchor?, end - depth))
    }

    /// Moves an anchor up to the first block that isn't in the quarantine, or as far as blocks end where canonical
    /// blocks do. `None` if a block's tokens contradict the prompt's keys.
    fn follow_up(&self, mut anchor: Anchor, prompt: Reused<'_>) -> Option<Anchor> {
        let Reused { keys, size, .. } = prompt;
        // From the last token to the first.
        let mut tokens: Vec<Token> = Vec::new();
        let mut at = anchor.hash;
        while let Some(origin) = self.origin(at)
            && origin.identities.is_empty()
            && tokens.len() <= MAX_SPAN * size
        {
            tokens.extend(origin.tokens.iter().rev());
            at = origin.parent;
            if !tokens.len().is_multiple_of(size) {
                continue;
            }
            // A block that has a parent isn't the first block of a prompt.
            let above = anchor
                .depth
                .checked_sub(tokens.len() / size)
                .filter(|depth| *depth > 0)?;
            tokens.reverse();
            let blocks = tokens.chunks_exact(size);
            let last = blocks.fold(keys[above - 1], |key, block| next_key(key, block, &[]));
            if last != keys[anchor.depth - 1] {
                return None;
            }
            anchor = Anchor { hash: at, depth: above };
            tokens.clear();
        }
        Some(anchor)
    }
}
