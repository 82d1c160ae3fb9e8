//! Each worker's cached tokens of a request, from the index and from the router's own knowledge.

use crate::cache::Caches;
use crate::cache::conversations::Prompt;
use crate::cache::inferred_stores::StoreKey;
use crate::fleet::{Fleet, WorkerState};
use crate::ids::Slot;
use crate::{KeySource, RequestFacts, Reuse, ReuseByWorker, TRUST_FULL, ViewState};

/// An eviction is only a forecast. So one in this number of the evicted tokens counts, and the worker stays the best of otherwise equal workers.
const EVICTED_PARTS: u32 = 16;

/// The caches of all workers, looked up for one request.
pub(super) struct Cached<'a> {
    /// The earlier prompt that the request continues.
    pub(super) conversation: Option<Prompt>,
    /// The leading tokens in each store that reports nothing.
    stored: Vec<(StoreKey, u32)>,
    caches: &'a Caches,
    index: IndexLookup<'a>,
    block_tokens: u32,
}

/// The result of the index for one request.
#[derive(Clone, Copy)]
pub(crate) struct IndexLookup<'a> {
    pub(crate) request: &'a RequestFacts<'a>,
    pub(crate) fleet: &'a Fleet,
    pub(crate) reuse: &'a dyn ReuseByWorker,
}

impl IndexLookup<'_> {
    /// A request whose keys were made from text has hits here too, if the caller has looked up doubted token ids.
    fn on(&self, slot: Slot) -> Reuse {
        match self.fleet.get(slot) {
            Some(state) => self.reuse.reuse(state.facts.worker),
            None => Reuse::default(),
        }
    }
}

/// Fills [`Caches::found`] for a request.
pub(crate) fn look_up(index: IndexLookup<'_>, caches: &mut Caches) {
    let keys = index.request.keys;
    let [speculative, approximate] = &mut caches.found;
    let indexed_blocks = |slot| index.on(slot).gpu / index.request.block_tokens.max(1);
    caches.speculative.look_up(keys, indexed_blocks, speculative);
    caches.approximate.look_up(keys, approximate);
    if let Some(media) = index.request.media {
        speculative.stretch(media);
        approximate.stretch(media);
    }
}

impl<'a> Cached<'a> {
    /// Call after [`look_up`].
    pub(super) fn new(index: IndexLookup<'a>, caches: &'a Caches) -> Self {
        let request = index.request;
        let conversation = caches.conversations.find(request.keys);
        let stored = match &conversation {
            Some(previous) if request.key_source == KeySource::Exact => {
                caches.stores.credits(previous, request.block_tokens)
            }
            Some(_) | None => Vec::new(),
        };
        Self {
            conversation,
            stored,
            caches,
            index,
            block_tokens: index.request.block_tokens.max(1),
        }
    }

    /// The tokens that a worker has cached. Where the index has no data, the routers' history stands in.
    pub(super) fn on(&self, slot: Slot, state: &WorkerState) -> Reuse {
        let request = self.index.request;
        let mut cached = self.index.on(slot);
        let is_unindexed = request.key_source == KeySource::Text || self.caches.view != ViewState::Current;
        if is_unindexed || state.facts.is_approximate() {
            let [_, approximate] = &self.caches.found;
            cached.gpu = cached.gpu.max(approximate.blocks(slot) * self.block_tokens);
        }
        if let Some(previous) = self.conversation
            && request.key_source != KeySource::Exact
            && let Some(forecast) = state.forecast(&previous)
        {
            let keyed_tokens = request.blocks_at(request.keys.len() as u32) * self.block_tokens;
            let trust = u64::from(if forecast.is_certain {
                state.conversation_error.trust()
            } else {
                TRUST_FULL
            });
            let trusted = |tokens: u32| (u64::from(tokens.min(keyed_tokens)) * trust / u64::from(TRUST_FULL)) as u32;
            let gpu = trusted(forecast.gpu_tokens.max(forecast.sent_tokens / EVICTED_PARTS));
            cached = cached.with_forecast(gpu, trusted(forecast.kept_tokens));
        }
        cached
    }

    /// The tokens after a worker's `cached` ones that its store should have, although the index doesn't list them. A store that is
    /// slower than a prefill gets no credit.
    #[inline]
    pub(super) fn inferred_tokens(&self, state: &WorkerState, cached: Reuse) -> u32 {
        let Some(key) = StoreKey::of(&state.facts) else {
            return 0;
        };
        let speeds = &state.speeds;
        if speeds.is_shared_measured && speeds.shared_ns_per_token > speeds.prefill_ns_per_token {
            return 0;
        }
        let stored = self.stored.iter().find(|(store, _)| *store == key);
        let keyed_tokens = self.index.request.keys.len() as u32 * self.block_tokens;
        stored.map_or(0, |(_, tokens)| {
            keyed_tokens.min(*tokens).saturating_sub(cached.tokens())
        })
    }

    /// The leading tokens that a worker has in any tier, or is computing.
    pub(super) fn most_tokens(&self, slot: Slot, state: &WorkerState) -> u32 {
        let cached = self.on(slot, state);
        (cached.tokens() + self.inferred_tokens(state, cached)).max(self.in_flight_tokens(slot))
    }

    /// The leading tokens that requests in flight are computing on a worker.
    pub(super) fn in_flight_tokens(&self, slot: Slot) -> u32 {
        let [speculative, _] = &self.caches.found;
        speculative.blocks(slot) * self.block_tokens
    }

    /// The queued tokens that a worker computes only once, because several routers have sent the same prefix there.
    pub(super) fn duplicate_tokens(&self, slot: Slot) -> u64 {
        u64::from(self.caches.speculative.duplicate_blocks(slot)) * u64::from(self.block_tokens)
    }

    /// Whether the request is part of a burst with one uncached prefix: requests in flight compute at least half of the
    /// prompt, and no worker had that half before.
    pub(super) fn is_cold_burst(&self, slots: &[Slot]) -> bool {
        let [speculative, _] = &self.caches.found;
        let block = self.block_tokens;
        let in_flight = speculative.max() * block;
        let half = self.index.request.prompt_tokens / 2;
        let lacked_half = |slot: &Slot| {
            let cached = self.index.on(*slot).gpu;
            in_flight >= cached + half || in_flight >= speculative.cached_before(*slot, cached / block) * block + half
        };
        in_flight > half && slots.iter().all(lacked_half)
    }

    /// Whether a worker is copying a prefix that has only just been computed. Such a prefix gets one copy at a time,
    /// because the prefix may belong to a single burst.
    pub(super) fn is_being_copied(&self, slots: &[Slot]) -> bool {
        let [speculative, _] = &self.caches.found;
        let block = self.block_tokens;
        let half = self.index.request.prompt_tokens / 2;
        let computes_half = |slot: &Slot| {
            let blocks = speculative.blocks(*slot);
            (blocks - speculative.cached_before(*slot, blocks)) * block > half
        };
        let is_new = |slot: &Slot| self.index.on(*slot).gpu <= half || self.in_flight_tokens(*slot) > half;
        speculative.max() * block > half && slots.iter().any(computes_half) && slots.iter().all(is_new)
    }
}
