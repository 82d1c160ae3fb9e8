//! Places the tails of prompts, which vLLM keeps with `--prefix-match-unit`.
//!
//! A tail ends inside of a block. The tail's event has only the last tokens, and a parent that no other event names. So
//! a tail waits in the quarantine until the keys of a prompt fit these tokens. Routers send the last keys of each
//! prompt to such an engine's agent.

use std::collections::VecDeque;

use cairn_blocks::{BlockKey, Token, next_key};

use super::Mirror;
use super::blocks::{Details, Slot};
use crate::{EngineHash, PromptEnd, Stored};

/// Maximum number of unmatched tails, and of unmatched prompts. An engine has fewer prompts than this waiting for
/// prefill.
const MAX_WAITING: usize = 512;
/// Number of unit boundaries, counted from a prompt's end, at which the tail can end. The engine computes the last
/// token, and hashes may look ahead.
const LAST_UNITS: usize = 2;

/// Unmatched tails and prompts, oldest first.
#[derive(Debug, Default)]
pub(super) struct Tails {
    tails: VecDeque<(EngineHash, Box<[Token]>)>,
    prompts: VecDeque<PromptEnd>,
    /// Number of tails, at the end of the queue, that weren't compared with the prompts yet.
    new: usize,
}

fn push_bounded<T>(queue: &mut VecDeque<T>, entry: T) {
    if queue.len() == MAX_WAITING {
        queue.pop_front();
    }
    queue.push_back(entry);
}

impl Mirror {
    /// Whether routers should send the ends of prompts.
    pub(super) fn has_tails(&self) -> bool {
        self.groups.tail_unit > 0 && self.ends.rule.allows_tails() && self.blocks.is_sparse(0)
    }

    /// Applies a store of the primary group whose hashes end inside of a block.
    pub(super) fn store_tail(&mut self, stored: &Stored, tier: usize) {
        if tier == 0 {
            self.groups.tail_unit = stored.block_size;
        }
        for hash in &stored.hashes {
            if let Some(slot) = self.blocks.only(*hash) {
                self.add_copies(slot, tier, 1, None);
                continue;
            }
            self.quarantine(*hash, tier, None, None);
            if tier == 0 {
                push_bounded(&mut self.tails.tails, (*hash, stored.tokens.as_slice().into()));
                self.tails.new += 1;
            }
        }
    }

    /// Places the tails of the last message whose prompts are known.
    #[inline]
    pub(super) fn place_new_tails(&mut self) {
        if self.tails.new == 0 {
            return;
        }
        let (mut tails, mut prompts) = (
            std::mem::take(&mut self.tails.tails),
            std::mem::take(&mut self.tails.prompts),
        );
        let first = tails.len().saturating_sub(std::mem::take(&mut self.tails.new));
        for (hash, tokens) in tails.split_off(first) {
            match prompts
                .iter()
                .rposition(|prompt| self.place_tail(hash, &tokens, prompt))
            {
                Some(at) => drop(prompts.remove(at)),
                None => tails.push_back((hash, tokens)),
            }
        }
        (self.tails.tails, self.tails.prompts) = (tails, prompts);
    }

    /// Places the tail of a prompt, or keeps the prompt until the tail is published.
    pub(super) fn await_tail(&mut self, prompt: PromptEnd) {
        let mut tails = std::mem::take(&mut self.tails.tails);
        match tails
            .iter()
            .rposition(|(hash, tokens)| self.place_tail(*hash, tokens, &prompt))
        {
            Some(at) => drop(tails.remove(at)),
            None => push_bounded(&mut self.tails.prompts, prompt),
        }
        self.tails.tails = tails;
    }

    /// Adds a tail to the tree if the tail ends with these `tokens` near the end of a prompt. Returns whether the tail
    /// matched.
    fn place_tail(&mut self, hash: EngineHash, tokens: &[Token], prompt: &PromptEnd) -> bool {
        let size = self.config.block_size.tokens() as usize;
        let unit = tokens.len() / size;
        if unit == 0 || !tokens.len().is_multiple_of(size) {
            return false;
        }
        let fits = |depth: &usize| {
            let mut blocks = (depth - unit..).zip(tokens.chunks_exact(size));
            blocks.all(|(at, block)| {
                prompt
                    .key(at)
                    .is_some_and(|key| Some(next_key(key, block, &[])) == prompt.key(at + 1))
            })
        };
        let mut depths = (1..=prompt.depth() / unit)
            .rev()
            .take(LAST_UNITS)
            .map(|units| units * unit);
        let Some(depth) = depths.find(fits).filter(|_| self.quarantine.contains(hash)) else {
            return false;
        };
        let is_placed = self.insert_tail(hash, prompt, depth).is_some();
        if is_placed {
            self.resolve(hash);
        }
        is_placed
    }

    fn insert_tail(&mut self, hash: EngineHash, prompt: &PromptEnd, depth: usize) -> Option<Slot> {
        let size = self.config.block_size.tokens();
        let end = u32::try_from(depth).ok()?.checked_mul(size)?;
        let start = end - end.checked_rem(self.groups.block.tokens)?;
        let first = (start / size) as usize;
        let keys: Vec<BlockKey> = (first + 1..depth).map(|at| prompt.key(at)).collect::<Option<_>>()?;
        let (above, key) = (prompt.key(first)?, prompt.key(depth)?);
        if start == end || self.blocks.len() >= self.config.max_blocks || self.blocks.any(hash).is_some() {
            return None;
        }
        let parent = match first {
            0 => self.blocks.root(above),
            _ => self.key_index.find(&self.blocks, above)?,
        };
        let details = Details {
            keys,
            ..Details::default()
        };
        let place = self.blocks.restored_place(parent, key, end, details)?;
        Some(self.blocks.insert(hash, parent, place, true))
    }
}
