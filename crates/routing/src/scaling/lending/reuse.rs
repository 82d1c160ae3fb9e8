//! The caches that a pool's hits depend on. Documents that many requests share are in no conversation's working set.
//!
//! A hit on a block shows that the block was needed since its previous use. By Little's law, the sum of those times per second is the number
//! of needed blocks. The table holds only a sample of the keys, as in [SHARDS](https://www.usenix.org/conference/fast15/technical-sessions/presentation/waldspurger).

use cairn_blocks::BlockKey;

use super::ByRole;
use crate::Micros;
use crate::average::DecayingSum;
use crate::cache::overlay::ByKey;
use crate::seeded_random::mix;

/// Maximum number of keys in the table. A full table halves the sample.
const KEYS_MAX: usize = 8_192;
/// A key is forgotten after this time without a use.
const REMEMBERED: Micros = Micros::from_ms(600_000);
/// The share of a cache that needed blocks may fill. An LRU cache also holds blocks that no request will use again.
const FILL_MAX: f64 = 0.75;
/// Hits that need a smaller share of one cache don't count. A few common prefixes stay cached next to a job.
const CACHES_MIN: f64 = 0.25;

/// A dispatched prompt.
#[derive(Clone, Copy)]
pub(crate) struct PromptUse<'a> {
    pub(crate) keys: &'a [BlockKey],
    pub(crate) block_tokens: u32,
    pub(crate) cached_tokens: u32,
    /// The worker that computes the prompt: its position in a [`ByRole`], and the tokens of its cache.
    pub(crate) role: usize,
    pub(crate) capacity_tokens: u64,
}

/// What the hits ask of the caches.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(super) struct CacheDemand {
    /// The workers whose caches keep the needed blocks.
    pub(super) caches: ByRole,
    /// The usual length of a hit. Those that need most cache count most, because evictions take them first.
    pub(super) usual_tokens: f64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct HitHistory {
    last_used: ByKey<Micros>,
    /// The sample has one of 2^`halvings` keys.
    halvings: u32,
    /// The time for which hits have needed the cache of a worker, in microseconds.
    needed_us: [DecayingSum<60>; 2],
    /// The same time, multiplied by the length of each hit.
    by_length: DecayingSum<60>,
}

fn is_sampled(key: BlockKey, halvings: u32) -> bool {
    mix(key.0).trailing_zeros() >= halvings
}

impl HitHistory {
    pub(super) fn add(&mut self, now: Micros, prompt: &PromptUse<'_>) {
        let hits = (prompt.cached_tokens / prompt.block_tokens.max(1)) as usize;
        let mut blocks_us = 0.0;
        for (depth, key) in prompt.keys.iter().enumerate() {
            if !is_sampled(*key, self.halvings) {
                continue;
            }
            if let Some(before) = self.last_used.insert(*key, now).filter(|_| depth < hits) {
                blocks_us += now.since(before).min(REMEMBERED).0 as f64 * libm::exp2(self.halvings.into());
            }
            if self.last_used.len() >= KEYS_MAX {
                self.thin(now);
            }
        }
        let needed_us = blocks_us * f64::from(prompt.block_tokens) / prompt.capacity_tokens.max(1) as f64;
        self.needed_us[prompt.role].add(now, needed_us);
        self.by_length.add(now, needed_us * f64::from(prompt.cached_tokens));
    }

    fn thin(&mut self, now: Micros) {
        self.last_used.retain(|_, at| now.since(*at) < REMEMBERED);
        while self.last_used.len() > KEYS_MAX * 3 / 4 {
            self.halvings += 1;
            self.last_used.retain(|key, _| is_sampled(*key, self.halvings));
        }
    }

    pub(super) fn demand(&self, now: Micros) -> CacheDemand {
        let needed = self.needed_us.map(|needed_us| needed_us.rate(now));
        let all = needed[0] + needed[1];
        if all < CACHES_MIN {
            return CacheDemand::default();
        }
        CacheDemand {
            caches: needed.map(|caches| caches / FILL_MAX),
            usual_tokens: self.by_length.rate(now) / all,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK_TOKENS: u32 = 16;

    /// Five minutes of ten requests a second, on workers with 100,000 tokens. Each prompt has a common prefix of 1,600 tokens, one of the
    /// documents of 8,000, and a question of 1,600.
    fn after_questions(documents: u64, cached_tokens: u32) -> CacheDemand {
        let mut reuse = HitHistory::default();
        let mut now = Micros(0);
        for request in 0..3_000 {
            now = Micros::from_ms(100 * request);
            let parts = [(0, 100), (1 + request % documents, 500), (1_000_000 + request, 100)];
            let keys = parts.map(|(part, blocks)| (0..blocks).map(move |block| BlockKey(mix(part << 16 | block))));
            let prompt = PromptUse {
                keys: &Vec::from_iter(keys.into_iter().flatten()),
                block_tokens: BLOCK_TOKENS,
                cached_tokens,
                role: 1,
                capacity_tokens: 100_000,
            };
            reuse.add(now, &prompt);
            assert!(reuse.last_used.len() < KEYS_MAX);
        }
        reuse.demand(now)
    }

    #[test]
    fn each_block_with_hits_counts_once() {
        for documents in [10, 100] {
            let demand = after_questions(documents, 9_600);
            let share = FILL_MAX * demand.caches[1] / (0.016 + 0.08 * documents as f64);
            assert!((0.8..1.2).contains(&share), "{documents} documents: {share}");
            assert_eq!(demand.usual_tokens.round(), 9_600.0);
        }
    }

    #[test]
    fn common_prefix_and_documents_without_hits_need_no_cache() {
        assert_eq!(after_questions(100, 1_600), CacheDemand::default());
    }
}
