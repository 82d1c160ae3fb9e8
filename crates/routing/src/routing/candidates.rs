//! Decides which workers a decision rates, and brings their state up to date (ADR 40).

use cairn_index::WorkerId;

use super::Routing;
use crate::choice::cached::{IndexLookup, look_up};
use crate::choice::rating::{Rated, RatingInput, rate};
use crate::choice::risk::RequestSlos;
use crate::choice::shortlist::{SIZES, SMALL_POOL, Screening, size_of};
use crate::fleet::suitability::{PoolHealth, Requirements};
use crate::load::adapter_slots::Adapter;
use crate::queue::reservations::QueueReservations;
use crate::{KeySource, Micros, PolicyConfig, RequestFacts, Reuse, ReuseByWorker, Slot};

/// The circumstances of a decision.
#[derive(Clone, Copy)]
pub(super) struct Occasion<'a> {
    /// The waiting requests that are dispatched first.
    pub(super) ahead: &'a QueueReservations,
    pub(super) slos: RequestSlos,
    /// The workers that the queue has found free for the request.
    pub(super) offered: &'a [WorkerId],
    /// Whether all workers of a large pool are rated too.
    pub(super) rates_all: bool,
}

impl Occasion<'_> {
    /// A request that hasn't waited in the queue.
    pub(super) fn new(slos: RequestSlos) -> Self {
        Self {
            ahead: QueueReservations::NONE,
            slos,
            offered: &[],
            rates_all: false,
        }
    }
}

impl Routing {
    /// Rates all workers of the request's pools.
    pub(super) fn rate_all(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &dyn ReuseByWorker,
        occasion: Occasion<'_>,
    ) -> Rated {
        self.fleet.observe_utilization(now, request.pool, &self.ledger);
        for pool in request.pools() {
            self.fleet.sum_up_responses(now, pool, &mut self.ledger);
        }
        let slots = self.fleet.slots_of(request.pool, request.other_pools).into_owned();
        self.look_up(request, reuse);
        self.rate(now, request, reuse, occasion, &slots, self.fleet.health(&slots))
    }

    /// Rates the most promising workers; `None` if all have to be rated. Only `kv` can do without the others.
    pub(super) fn rate_shortlist(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &dyn ReuseByWorker,
        occasion: Occasion<'_>,
    ) -> Option<Rated> {
        let is_large = request.pools().any(|pool| self.fleet.pool(pool).len() > SMALL_POOL);
        let is_kv = matches!(self.policies.of(request), PolicyConfig::Kv(_));
        if !is_large || !is_kv || occasion.rates_all || self.rates_all {
            return None;
        }
        let mut slots = self.named_slots(request, occasion.offered);
        let mut health = None;
        for pool in request.pools() {
            self.look_up(request, reuse);
            let cached = self.cached_tokens(request, reuse, self.fleet.ids(pool));
            let most = cached.iter().copied().max().unwrap_or(0);
            let size = size_of(request.prompt_tokens.saturating_sub(most));
            if self.renew_screening(now, (pool, size), request, occasion.slos) {
                self.look_up(request, reuse);
            }
            let screening = self.screenings.get(pool)?.0[size].as_ref()?;
            self.add_promising(now, (request, occasion.slos), screening, &cached, &mut slots);
            health = Some(screening.health.and(health.unwrap_or(screening.health)));
        }
        slots.sort_by_cached_key(|slot| self.fleet.get(*slot).map(|state| state.facts.worker));
        slots.dedup();
        self.fleet.sum_up_workers(now, &slots, &mut self.ledger);
        Some(self.rate(now, request, reuse, occasion, &slots, health?))
    }

    /// The `offered` workers, and those with the conversation's previous turn, which may be draining.
    fn named_slots(&self, request: &RequestFacts<'_>, offered: &[WorkerId]) -> Vec<Slot> {
        let previous = self.caches.conversations.find(request.keys);
        // The index shows a copy only for exact keys.
        let copy = match request.key_source {
            KeySource::Exact => None,
            KeySource::PartialTokens | KeySource::Text => previous.and_then(|prompt| prompt.copied_to),
        };
        let holders = previous.map(|prompt| prompt.worker).into_iter().chain(copy);
        let serves = |worker: &WorkerId| {
            request
                .pools()
                .any(|pool| self.fleet.ids(pool).binary_search(worker).is_ok())
        };
        let named = offered.iter().copied().chain(holders).filter(serves);
        named.filter_map(|worker| self.fleet.slot(worker)).collect()
    }

    /// Renews a pool's screening for a size of prompts. Returns `false` if the last one still holds.
    fn renew_screening(
        &mut self,
        now: Micros,
        (pool, size): (&str, usize),
        request: &RequestFacts<'_>,
        slos: RequestSlos,
    ) -> bool {
        let last = self.screenings.get(pool).and_then(|all| all.0[size].as_ref());
        if last.is_some_and(|screening| screening.holds(now, &self.fleet)) {
            return false;
        }
        let uncached = RequestFacts {
            pool,
            prompt_tokens: SIZES[size].min(self.fleet.shortest_limit(pool) / 2),
            block_tokens: request.block_tokens,
            expected_output: request.expected_output,
            may_split: true,
            ..RequestFacts::default()
        };
        let slos = RequestSlos {
            left: Micros(0),
            deadline: None,
            is_background: false,
            ..slos
        };
        let rated = self.rate_all(now, &uncached, &|_| Reuse::default(), Occasion::new(slos));
        let health = self.fleet.health(self.fleet.pool(pool));
        let screening = Screening::new(now, &self.fleet, health, &rated.candidates);
        self.screenings.entry(pool.to_owned()).or_default().0[size] = Some(screening);
        true
    }

    /// Adds the best workers of a screening that can serve the request to `slots`.
    fn add_promising(
        &self,
        now: Micros,
        (request, slos): (&RequestFacts<'_>, RequestSlos),
        screening: &Screening,
        cached: &[u32],
        slots: &mut Vec<Slot>,
    ) {
        let fleet = &self.fleet;
        let requirements = Requirements {
            borrowing_tokens: self.borrowing_tokens(request, slos),
            ..Requirements::of(fleet, request, screening.health)
        };
        let adapter = Adapter::named(request.adapter);
        let suits_all = adapter.is_none() && request.excluded.is_empty() && fleet.all_fit(request, requirements.length);
        let suits_all = suits_all && requirements.borrowing_tokens == 0;
        let extra_us = |slot| {
            if suits_all {
                return Some(0);
            }
            let state = fleet.get(slot)?;
            if requirements
                .ineligible_reason(now, state, &self.ledger.load(now, slot))
                .is_some()
            {
                return None;
            }
            Some(adapter.map_or(0, |adapter| {
                (state.adapter_slots).cost_us(adapter, state.facts.adapters.len(), state.speeds.service_us)
            }))
        };
        screening.shortlist(cached, &extra_us, slots);
    }

    /// Roughly the cached tokens of each of the sorted `workers`, by the index and by the router's own knowledge.
    fn cached_tokens(&self, request: &RequestFacts<'_>, reuse: &dyn ReuseByWorker, workers: &[WorkerId]) -> Vec<u32> {
        let mut cached = reuse.worth(workers);
        for (slot, blocks) in self.caches.found.iter().flat_map(|found| found.all()) {
            let worker = self.fleet.get(slot).map(|state| state.facts.worker);
            if let Some(at) = worker.and_then(|worker| workers.binary_search(&worker).ok()) {
                cached[at] = cached[at].max(blocks * request.block_tokens);
            }
        }
        cached
    }

    /// See [`Requirements::borrowing_tokens`]. Without the queue, a request couldn't wait for a lent worker.
    fn borrowing_tokens(&self, request: &RequestFacts<'_>, slos: RequestSlos) -> u32 {
        let borrows = slos.is_background && self.is_queued(request) && self.fleet.confines(request);
        if borrows { request.prompt_tokens.max(1) } else { 0 }
    }

    fn look_up(&mut self, request: &RequestFacts<'_>, reuse: &dyn ReuseByWorker) {
        let fleet = &self.fleet;
        look_up(IndexLookup { request, fleet, reuse }, &mut self.caches);
    }

    /// Call after [`Routing::look_up`].
    fn rate(
        &self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &dyn ReuseByWorker,
        occasion: Occasion<'_>,
        slots: &[Slot],
        health: PoolHealth,
    ) -> Rated {
        let input = RatingInput {
            now,
            request,
            slots,
            health,
            slos: self.queues.limits.map(|_| occasion.slos).unwrap_or_default(),
            borrowing_tokens: self.borrowing_tokens(request, occasion.slos),
            fleet: &self.fleet,
            ledger: &self.ledger,
            hand_overs: &self.hand_overs,
            ordinal: self.ordinal,
            share: self.fleet.share(now, request.pool, &self.config.router),
            reuse,
            queued_ahead: &|worker, class| occasion.ahead.waiting_for(worker, class),
        };
        rate(input, &self.caches)
    }
}
