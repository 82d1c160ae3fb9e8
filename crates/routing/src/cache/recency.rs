//! Forecasts what a worker has cached of each conversation, for prompts with media, whose blocks the index lacks. A store
//! that reports nothing has such a forecast too.
//!
//! Engines evict the least recently used blocks. So a prompt is cached while the conversations that have used the worker since then
//! leave room for it. Their size is the prompt's *reuse distance*.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};

use cairn_index::WorkerId;

use super::conversations::{ConversationId, Prompt};
use super::learned_capacity::LearnedCapacity;
use crate::{Micros, WorkerFacts};

/// Maximum number of conversations of a worker, and of a store.
const CONVERSATIONS_MAX: usize = 4_096;
const STORED_CONVERSATIONS_MAX: usize = 100_000;
/// A lookup adds up the later conversations by periods of this length.
const PERIOD_US: u64 = 1_000_000;
/// Conversations are remembered up to this multiple of the capacity, so that their hits can correct a capacity that is too small.
const REMEMBERED_CAPACITIES: u64 = 2;
/// A running request counts as used until its end, because it may wait in the engine before it evicts anything. This limit applies
/// if its router never announces the end.
const RUNNING_MAX: Micros = Micros::from_ms(600_000);

/// The conversations in the caches of one worker.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recency {
    entries: HashMap<ConversationId, CachedPrompt>,
    /// The unshared tokens of each conversation, by its last use.
    order: BTreeMap<(Micros, ConversationId), u32>,
    /// The sums of those tokens for each period, and for all. No sum is 0.
    periods: BTreeMap<u64, u64>,
    tokens: u64,
    learned: LearnedCapacity,
}

/// What is known of the size of the caches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CacheSizes {
    /// `None` for a store.
    worker: Option<WorkerId>,
    gpu_tokens: Option<u64>,
    has_tier: bool,
}

impl CacheSizes {
    /// Only hits show the size of a store.
    pub(crate) const OF_STORE: Self = Self {
        worker: None,
        gpu_tokens: None,
        has_tier: true,
    };
}

impl From<&WorkerFacts> for CacheSizes {
    fn from(facts: &WorkerFacts) -> Self {
        Self {
            worker: Some(facts.worker),
            gpu_tokens: (facts.capacity_tokens > 0).then_some(facts.capacity_tokens),
            has_tier: facts.has_tier,
        }
    }
}

/// The latest prompt of a conversation that the worker has got. Later turns may have run elsewhere.
#[derive(Clone, Copy, Debug)]
struct CachedPrompt {
    used: Micros,
    tokens: u32,
    /// The tokens that remain if the running request fails; `None` unless a request runs.
    earlier_tokens: Option<u32>,
    /// For a store: the [bits](bit_of) of the workers that have had the conversation.
    workers: u64,
}

/// The forecast for one conversation on one worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Forecast {
    /// The leading tokens that the worker has had.
    pub(crate) sent_tokens: u32,
    /// Those that are still on the GPU, and those that are in any tier.
    pub(crate) gpu_tokens: u32,
    pub(crate) kept_tokens: u32,
    /// Whether no eviction would explain a miss. Only such misses lower the trust in the worker.
    pub(crate) is_certain: bool,
    own_tokens: u32,
    /// The unshared tokens of the conversations that have used the worker since; `None` while the request runs.
    distance: Option<u64>,
}

impl Forecast {
    /// Nothing of the prompt is evicted.
    pub(crate) fn whole(prompt: &Prompt) -> Self {
        Self {
            sent_tokens: prompt.tokens,
            gpu_tokens: prompt.tokens,
            kept_tokens: prompt.tokens,
            is_certain: true,
            own_tokens: prompt.own_tokens,
            distance: None,
        }
    }

    /// Whether a hit of `cached_tokens` lacks more than half of the conversation's own tokens.
    pub(crate) fn is_lost(self, cached_tokens: u32) -> bool {
        cached_tokens < self.sent_tokens.saturating_sub(self.own_tokens / 2)
    }
}

impl Recency {
    /// The worker gets a prompt.
    pub(crate) fn on_start(&mut self, prompt: &Prompt, facts: &WorkerFacts) {
        let earlier = self.entries.get(&prompt.conversation);
        let entry = CachedPrompt {
            used: prompt.started.plus(RUNNING_MAX),
            tokens: prompt.tokens,
            earlier_tokens: Some(earlier.map_or(0, |entry| entry.earlier_tokens.unwrap_or(entry.tokens))),
            workers: 0,
        };
        self.set(prompt, entry, facts.into());
    }

    /// Whether the conversation's entry is that of this prompt's running request.
    pub(crate) fn runs(&self, prompt: &Prompt) -> bool {
        let entry = self.entries.get(&prompt.conversation);
        entry.is_some_and(|entry| entry.earlier_tokens.is_some() && entry.used == prompt.started.plus(RUNNING_MAX))
    }

    /// The request of a prompt has ended. Unless the prompt `is_computed`, the worker has only what it had before.
    pub(crate) fn on_end(&mut self, now: Micros, prompt: &Prompt, is_computed: bool, facts: &WorkerFacts) {
        let earlier = self.entries.get(&prompt.conversation);
        let earlier_tokens = earlier.map_or(0, |entry| entry.earlier_tokens.unwrap_or(entry.tokens));
        let entry = CachedPrompt {
            used: now,
            tokens: if is_computed { prompt.tokens } else { earlier_tokens },
            earlier_tokens: None,
            workers: 0,
        };
        self.set(prompt, entry, facts.into());
    }

    /// A store has got a prompt. It keeps a later turn that has ended first.
    pub(crate) fn on_written(&mut self, now: Micros, prompt: &Prompt) {
        let earlier = self.entries.get(&prompt.conversation);
        let writers = bit_of(prompt.worker) | prompt.copied_to.map_or(0, bit_of);
        let entry = CachedPrompt {
            used: now,
            tokens: earlier.map_or(0, |entry| entry.tokens).max(prompt.tokens),
            earlier_tokens: None,
            workers: earlier.map_or(0, |entry| entry.workers) | writers,
        };
        self.set(prompt, entry, CacheSizes::OF_STORE);
    }

    /// Whether a worker has had no turn of a conversation that a store has got. It may say no although that is so.
    pub(crate) fn is_new_to(&self, worker: WorkerId, prompt: &Prompt) -> bool {
        let entry = self.entries.get(&prompt.conversation);
        entry.is_some_and(|entry| entry.workers & bit_of(worker) == 0)
    }

    /// What is left of `prompt`; `None` if the worker isn't known to have had any of it.
    pub(crate) fn forecast(&self, prompt: &Prompt, sizes: impl Into<CacheSizes>) -> Option<Forecast> {
        let sizes = sizes.into();
        let (sent_tokens, distance) = match self.entries.get(&prompt.conversation) {
            Some(entry) => {
                let distance = || self.tokens_after(entry.used, prompt.conversation);
                (
                    entry.tokens.min(prompt.tokens),
                    entry.earlier_tokens.is_none().then(distance),
                )
            }
            // The prompt is older than all entries.
            None if Some(prompt.worker) == sizes.worker => (prompt.tokens, prompt.ended.map(|_| self.tokens)),
            None => return None,
        };
        let own_tokens = own_part(prompt, sent_tokens);
        // Engines evict a prompt from its end, and a running request keeps its blocks.
        let left_in = |capacity: Option<u64>| {
            let excess = distance.zip(capacity).map_or(0, |(distance, capacity)| {
                (distance + u64::from(own_tokens)).saturating_sub(capacity)
            });
            sent_tokens - excess.min(own_tokens.into()) as u32
        };
        let capacity = self.capacity(sizes);
        let gpu_tokens = left_in(sizes.gpu_tokens.or(capacity));
        Some(Forecast {
            sent_tokens,
            gpu_tokens,
            is_certain: sizes.gpu_tokens.is_some() && gpu_tokens == sent_tokens,
            kept_tokens: left_in(capacity),
            own_tokens,
            distance,
        })
    }

    /// Learns from the `cached_tokens` that the engine has reported for a request with this forecast.
    pub(crate) fn observe(&mut self, forecast: Forecast, cached_tokens: u32) {
        let half = forecast.own_tokens / 2;
        if let Some(distance) = forecast.distance
            && half > 0
        {
            self.learned
                .observe(distance + u64::from(half), forecast.is_lost(cached_tokens));
        }
    }

    /// The tokens that all tiers of the worker keep; `None` if no limit is known.
    fn capacity(&self, sizes: CacheSizes) -> Option<u64> {
        match sizes.gpu_tokens {
            Some(gpu) if !sizes.has_tier => Some(gpu),
            gpu => self.learned.tokens().map(|tokens| tokens.max(gpu.unwrap_or(0))),
        }
    }

    /// The unshared tokens of the conversations that were used after this one.
    fn tokens_after(&self, used: Micros, id: ConversationId) -> u64 {
        let period = used.0 / PERIOD_US;
        let later = self.order.range((used, id)..).skip(1);
        let in_period = later.take_while(|((at, _), _)| at.0 / PERIOD_US == period);
        let in_later_periods = self.periods.range(period + 1..).map(|(_, tokens)| *tokens);
        in_period
            .map(|(_, tokens)| u64::from(*tokens))
            .chain(in_later_periods)
            .sum()
    }

    fn set(&mut self, prompt: &Prompt, entry: CachedPrompt, sizes: CacheSizes) {
        let id = prompt.conversation;
        self.remove(id);
        let own_tokens = own_part(prompt, entry.tokens);
        self.entries.insert(id, entry);
        self.order.insert((entry.used, id), own_tokens);
        if own_tokens > 0 {
            *self.periods.entry(entry.used.0 / PERIOD_US).or_default() += u64::from(own_tokens);
            self.tokens += u64::from(own_tokens);
        }

        // After an outage, a store seems to have no room. Only remembered conversations can correct that.
        let (capacity, conversations_max) = match sizes.worker {
            Some(_) => (self.capacity(sizes), CONVERSATIONS_MAX),
            None => (None, STORED_CONVERSATIONS_MAX),
        };
        let tokens_max = capacity.unwrap_or(u64::MAX).saturating_mul(REMEMBERED_CAPACITIES);
        while (self.tokens > tokens_max || self.order.len() > conversations_max)
            && let Some((&(_, oldest), _)) = self.order.first_key_value()
        {
            self.remove(oldest);
        }
    }

    fn remove(&mut self, id: ConversationId) {
        let Some(entry) = self.entries.remove(&id) else { return };
        let tokens = u64::from(self.order.remove(&(entry.used, id)).unwrap_or(0));
        self.tokens -= tokens;
        if let Entry::Occupied(mut period) = self.periods.entry(entry.used.0 / PERIOD_US) {
            *period.get_mut() -= tokens;
            if *period.get() == 0 {
                period.remove();
            }
        }
    }
}

/// Several workers share a bit.
fn bit_of(worker: WorkerId) -> u64 {
    1 << (worker.0 % u64::BITS)
}

/// The unshared ones among the leading `tokens` of a prompt.
fn own_part(prompt: &Prompt, tokens: u32) -> u32 {
    tokens.saturating_sub(prompt.tokens.saturating_sub(prompt.own_tokens))
}

#[cfg(test)]
mod tests {
    use cairn_blocks::BlockKey;

    use super::*;

    fn facts(has_tier: bool) -> WorkerFacts {
        WorkerFacts {
            capacity_tokens: 3_500,
            has_tier,
            ..WorkerFacts::new(WorkerId(0), "")
        }
    }

    fn prompt(number: u64, tokens: u32) -> Prompt {
        Prompt {
            conversation: ConversationId(number),
            ended: Some(Micros(number)),
            ..Prompt::first(BlockKey(number), WorkerId(1), tokens, Micros(0))
        }
    }

    /// Has served these conversations of 1,000 tokens, in this order.
    fn after(numbers: impl IntoIterator<Item = u64>, facts: &WorkerFacts) -> Recency {
        let mut recency = Recency::default();
        for (at, number) in (0..).zip(numbers) {
            recency.on_end(Micros(at), &prompt(number, 1_000), true, facts);
        }
        recency
    }

    #[test]
    fn least_recently_used_conversation_is_evicted() {
        let facts = &facts(false);
        let recency = after([1, 2, 3, 1, 4, 5], facts);
        let kept = |number| Some(recency.forecast(&prompt(number, 1_000), facts)?.kept_tokens);
        assert_eq!([1, 2, 3, 6].map(kept), [Some(1_000), Some(0), Some(500), None]);
    }

    #[test]
    fn failed_turn_leaves_the_earlier_prompt() {
        let facts = &facts(false);
        let mut recency = after([1], facts);
        let longer = &prompt(1, 1_500);
        let kept = |recency: &Recency| recency.forecast(longer, facts).unwrap().kept_tokens;
        assert_eq!(kept(&recency), 1_000);
        recency.on_start(longer, facts);
        assert_eq!(kept(&recency), 1_500);
        let next = Prompt {
            started: Micros(5),
            ..*longer
        };
        assert!(recency.runs(longer) && !recency.runs(&next));
        recency.on_end(Micros(9), longer, false, facts);
        assert_eq!(kept(&recency), 1_000);
    }

    #[test]
    fn tier_keeps_prompts_until_the_engine_reports_losses() {
        let facts = &facts(true);
        let mut recency = after(1..=10, facts);
        let forecast = |recency: &Recency, number| recency.forecast(&prompt(number, 1_000), facts).unwrap();
        let oldest = forecast(&recency, 1);
        assert_eq!((oldest.gpu_tokens, oldest.kept_tokens), (0, 1_000));
        for number in [1, 1, 2, 2, 3] {
            recency.observe(forecast(&recency, number), 0);
        }
        assert_eq!([1, 4].map(|number| forecast(&recency, number).kept_tokens), [0, 1_000]);
    }
}
