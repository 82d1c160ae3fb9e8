//! Infers what a store that reports nothing has of each conversation (ADR 48).
//!
//! Engines write each prompt to their store, so a finished turn counts as written. A turn that goes to a worker whose own caches lack it
//! tests that assumption, with or without a credit. The engine's report gives the result.

use std::collections::HashMap;

use super::conversations::{Prompt, marked_tokens};
use super::recency::{CacheSizes, Forecast, Recency};
use crate::{Micros, WorkerFacts};

/// A test needs this number of tokens that only the store can have. Fewer may be a block whose event is in transit.
const TESTED_TOKENS_MIN: u32 = 512;
/// The credit ends with this number of misses in the last eight tests, and returns when at most [`MISSES_TO_RESUME`] are left.
const MISSES_TO_SUSPEND: u32 = 4;
const MISSES_TO_RESUME: u32 = 2;
/// The credit also ends while the store lacks this number of the last 32 conversations that no worker had. It returns at half of that.
const LOSSES_TO_SUSPEND: u32 = 8;
/// A store counts as a tier once it has had this number of conversations that no worker had.
const RESCUES_OF_TIER: u32 = 4;
/// A store that no worker has written to for this time is forgotten, like its conversations.
const UNUSED_MAX: Micros = Micros::from_ms(3_600_000);

/// The workers that can load each other's blocks: those with one store and one revision.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct StoreKey {
    store: u64,
    variant: u64,
}

impl StoreKey {
    /// `None` unless the worker has a store that the index doesn't list.
    #[inline]
    pub(crate) fn of(facts: &WorkerFacts) -> Option<Self> {
        facts.unindexed_store.map(|store| Self {
            store,
            variant: facts.variant,
        })
    }
}

/// The stores of all pools. A store outlives its workers.
#[derive(Debug, Default)]
pub(crate) struct InferredStores(HashMap<StoreKey, InferredStore>);

#[derive(Debug, Default)]
struct InferredStore {
    recency: Recency,
    last_written: Micros,
    /// Whether a turn has hit on a worker that never had its conversation. Until then, each engine may have a store of its own.
    is_shared: bool,
    /// One bit for each of the last tests that should have hit, the newest last.
    misses: u8,
    is_unreliable: bool,
    /// One bit for each of the last conversations that no worker had, which is set if the store lacked it too.
    losses: u32,
    /// A turn that moves leaves a copy, which evicts other conversations. That does harm unless the store keeps those.
    is_too_small: bool,
    /// The conversations that only the store had, since it was last too small.
    rescues: u32,
}

impl InferredStore {
    fn has_credit(&self) -> bool {
        self.is_shared && !self.is_unreliable && !self.is_too_small
    }
}

/// A request whose hit will show whether the store has the conversation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreTest {
    key: StoreKey,
    forecast: Forecast,
    /// The leading tokens that the worker has without the store, and those that the store should have.
    listed_tokens: u32,
    stored_tokens: u32,
    /// The written tokens that the request certainly has too. A hit of that many lacks nothing.
    sure_tokens: u32,
    /// Whether the worker has had no turn of the conversation.
    has_moved: bool,
    /// Whether no worker had the conversation.
    is_last_copy: bool,
}

impl StoreTest {
    /// The tokens that the engine should load from the store.
    pub(crate) fn loaded_tokens(&self) -> u32 {
        self.stored_tokens.saturating_sub(self.listed_tokens)
    }
}

impl InferredStores {
    /// A worker has computed a prompt.
    pub(crate) fn on_written(&mut self, now: Micros, prompt: &Prompt, facts: &WorkerFacts) {
        // Shorter prompts can't be tested, and would only displace others.
        let Some(key) = StoreKey::of(facts).filter(|_| prompt.tokens >= TESTED_TOKENS_MIN) else {
            return;
        };
        if !self.0.contains_key(&key) {
            self.0.retain(|_, store| now.since(store.last_written) < UNUSED_MAX);
        }
        let store = self.0.entry(key).or_default();
        store.last_written = now;
        store.recency.on_written(now, prompt);
    }

    /// The leading tokens of a request that each confirmed store should have. The request continues `previous`.
    pub(crate) fn credits(&self, previous: &Prompt, block_tokens: u32) -> Vec<(StoreKey, u32)> {
        let confirmed = self.0.iter().filter(|(_, store)| store.has_credit());
        let credits = confirmed.filter_map(|(key, store)| {
            let forecast = store.recency.forecast(previous, CacheSizes::OF_STORE)?;
            Some((*key, matching(forecast.kept_tokens, previous, block_tokens)))
        });
        credits.collect()
    }

    /// The stores that have shown that they keep what workers evict.
    pub(crate) fn tiers(&self) -> impl Iterator<Item = StoreKey> {
        let tiers = self.0.iter().filter(|(_, store)| store.rescues >= RESCUES_OF_TIER);
        tiers.map(|(key, _)| *key)
    }

    /// The test that a request is for its worker's store. The worker has `listed_tokens` of the request without the store, and the best
    /// worker has `most_listed`.
    pub(crate) fn test(
        &self,
        previous: &Prompt,
        block_tokens: u32,
        facts: &WorkerFacts,
        listed_tokens: u32,
        most_listed: u32,
    ) -> Option<StoreTest> {
        let key = StoreKey::of(facts)?;
        let recency = &self.0.get(&key)?.recency;
        let forecast = recency.forecast(previous, CacheSizes::OF_STORE)?;
        // The request may differ from the earlier turn after its mark.
        let sure_tokens = forecast.sent_tokens.min(marked_tokens(previous.tokens, block_tokens));
        is_telling(listed_tokens, sure_tokens).then(|| StoreTest {
            key,
            forecast,
            listed_tokens,
            sure_tokens,
            stored_tokens: matching(forecast.kept_tokens, previous, block_tokens),
            has_moved: recency.is_new_to(facts.worker, previous),
            is_last_copy: forecast.is_lost(most_listed) && is_telling(most_listed, sure_tokens),
        })
    }

    /// Learns from the `cached_tokens` that the engine has reported.
    pub(crate) fn observe(&mut self, test: StoreTest, cached_tokens: u32) {
        let Some(store) = self.0.get_mut(&test.key) else { return };
        let cached_tokens = if cached_tokens >= test.sure_tokens {
            test.forecast.sent_tokens
        } else {
            cached_tokens
        };
        // A hit in the worker's own caches says nothing about the store's size.
        if test.forecast.is_lost(test.listed_tokens) {
            store.recency.observe(test.forecast, cached_tokens);
        }
        if test.is_last_copy {
            let is_lost = test.forecast.is_lost(cached_tokens);
            store.losses = store.losses << 1 | u32::from(is_lost);
            let losses = store.losses.count_ones();
            store.is_too_small = losses >= LOSSES_TO_SUSPEND || (store.is_too_small && losses > LOSSES_TO_SUSPEND / 2);
            store.rescues = if store.is_too_small {
                0
            } else {
                store.rescues.saturating_add((!is_lost).into())
            };
        }
        if !is_telling(test.listed_tokens, test.stored_tokens) {
            return;
        }

        let is_hit = cached_tokens >= test.listed_tokens.midpoint(test.stored_tokens);
        store.is_shared |= is_hit && test.has_moved;
        store.misses = store.misses << 1 | u8::from(!is_hit);
        let misses = store.misses.count_ones();
        store.is_unreliable = misses >= MISSES_TO_SUSPEND || (store.is_unreliable && misses > MISSES_TO_RESUME);
    }
}

/// The whole blocks among the leading `tokens` of `previous` that the request has too. Only the next turn has the tokens after the mark.
fn matching(tokens: u32, previous: &Prompt, block_tokens: u32) -> u32 {
    let tokens = if previous.is_continued {
        tokens.min(marked_tokens(previous.tokens, block_tokens))
    } else {
        tokens
    };
    tokens - tokens % block_tokens.max(1)
}

/// Whether a store adds enough to a hit that a report shows it. The end of a prompt may change in the next turn.
fn is_telling(listed_tokens: u32, stored_tokens: u32) -> bool {
    stored_tokens.saturating_sub(listed_tokens) >= TESTED_TOKENS_MIN.max(stored_tokens / 16)
}
