//! Forecasts which conversations a worker has evicted, for prompts with media, whose blocks the index lacks.
//!
//! Engines evict the least recently used blocks. So the forecast keeps the latest conversations that fit into the cache.

use std::collections::BTreeMap;

use cairn_blocks::BlockKey;

use super::conversations::Prompt;
use crate::Micros;

/// A conversation counts as at least this number of tokens, which bounds the entries by the cache's size.
const TOKENS_MIN: u32 = 256;

/// The conversations in the cache of one worker.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recency {
    /// The unshared tokens of each prompt, by its last use.
    prompts: BTreeMap<(Micros, BlockKey), u32>,
    tokens: u64,
    /// The last use of the latest evicted prompt.
    evicted_until: Option<Micros>,
}

fn last_use(prompt: &Prompt) -> Micros {
    prompt.ended.unwrap_or(prompt.started)
}

impl Recency {
    /// Adds a prompt to a cache of `capacity` tokens. The oldest prompt stays while half of it fits.
    pub(crate) fn add(&mut self, prompt: &Prompt, capacity: u64) {
        self.remove(prompt);
        let tokens = prompt.own_tokens.max(TOKENS_MIN);
        self.prompts.insert((last_use(prompt), prompt.mark), tokens);
        self.tokens += u64::from(tokens);
        while let Some(oldest) = self.prompts.first_entry()
            && self.tokens - u64::from(oldest.get() / 2) > capacity
        {
            let ((used, _), tokens) = oldest.remove_entry();
            self.tokens -= u64::from(tokens);
            self.evicted_until = self.evicted_until.max(Some(used));
        }
    }

    pub(crate) fn remove(&mut self, prompt: &Prompt) {
        let removed = self.prompts.remove(&(last_use(prompt), prompt.mark));
        self.tokens -= u64::from(removed.unwrap_or(0));
    }

    /// Whether later prompts have filled the cache. A running request keeps its blocks.
    pub(crate) fn has_evicted(&self, prompt: &Prompt) -> bool {
        prompt.ended.is_some() && prompt.ended <= self.evicted_until
    }
}

#[cfg(test)]
mod tests {
    use cairn_index::WorkerId;

    use super::*;

    #[test]
    fn least_recently_used_conversation_is_evicted() {
        let prompt = |at| Prompt {
            ended: Some(Micros(at)),
            ..Prompt::first(BlockKey(at), WorkerId(0), 1_000, Micros(0))
        };
        let mut recency = Recency::default();
        (1..=3).for_each(|at| recency.add(&prompt(at), 3_000));
        recency.remove(&prompt(1));
        recency.add(&prompt(4), 3_000);
        assert!(!recency.has_evicted(&prompt(2)));
        recency.add(&prompt(5), 3_000);
        assert_eq!(
            [2, 3, 4].map(|at| recency.has_evicted(&prompt(at))),
            [true, false, false]
        );
    }
}
