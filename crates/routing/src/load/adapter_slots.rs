//! The slots in which an engine runs LoRA adapters. A request waits while all slots have running requests of other adapters.

use super::ledger::ReservationId;
use crate::seeded_random;

/// Maximum number of adapters that are tracked on one worker.
const ADAPTERS_MAX: usize = 256;

/// Taking a slot costs a response's time divided by this number. The cost keeps an adapter on the same workers, so that
/// other slots stay free for other adapters.
const NEW_SLOT_DIVISOR: u64 = 8;

/// Keeping a slot that another adapter waits for costs a response's time divided by this number. An adapter then leaves
/// only if it also runs elsewhere.
const CONTESTED_DIVISOR: u64 = 4;

/// Maximum number of requests per adapter that wait in an engine for a slot. Some may in fact be running, because the
/// router can't see the start of a response that isn't streamed.
const STALLED_MAX: u32 = 8;

/// Maximum number of stalled requests per adapter that are taken off a worker's load, which each decision does. Only a
/// router without a queue sends that many.
const DISCOUNTED_MAX: usize = 256;

/// The hash of an adapter's name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Adapter(u64);

impl Adapter {
    /// `None` for the base model, whose name is empty.
    pub(crate) fn named(name: &str) -> Option<Self> {
        (!name.is_empty()).then(|| Self(seeded_random::hash_bytes(0, name.as_bytes())))
    }
}

/// The requests in flight of one adapter.
#[derive(Clone, Debug)]
struct AdapterRequests {
    adapter: Adapter,
    requests: u32,
    /// Whether the first request found a slot, or any request has had output since.
    has_slot: bool,
    /// The requests that were sent while the adapter had no slot.
    without_slot: Vec<ReservationId>,
}

/// The adapters of one worker.
#[derive(Clone, Debug, Default)]
pub(crate) struct AdapterSlots {
    /// Number of slots; 0 if unknown.
    slots: usize,
    /// Adapters that this router has sent, the latest last.
    sent: Vec<AdapterRequests>,
    /// Adapters that have requests according to the engine, of any router. vLLM lists waiting adapters too.
    reported: Vec<Adapter>,
}

impl AdapterSlots {
    pub(crate) fn on_report(&mut self, slots: u32, running: &[String]) {
        self.slots = slots as usize;
        self.reported.clear();
        let named = running.iter().take(ADAPTERS_MAX);
        self.reported.extend(named.filter_map(|name| Adapter::named(name)));
    }

    pub(crate) fn on_sent(&mut self, adapter: Adapter, id: ReservationId) {
        let has_slot = !self.lacks_slot(adapter);
        let known = self.sent.iter().position(|sent| sent.adapter == adapter);
        let known = known.map(|at| self.sent.remove(at));
        let (requests, mut without_slot) = known.map_or((1, Vec::new()), |sent| (sent.requests + 1, sent.without_slot));
        if !has_slot && without_slot.len() < DISCOUNTED_MAX {
            without_slot.push(id);
        }
        if self.sent.len() == ADAPTERS_MAX {
            self.sent.remove(0);
        }
        self.sent.push(AdapterRequests {
            adapter,
            requests,
            has_slot,
            without_slot,
        });
    }

    /// A request has had output, so its adapter has a slot.
    pub(crate) fn on_output(&mut self, adapter: Adapter) {
        if let Some(sent) = self.sent.iter_mut().find(|sent| sent.adapter == adapter) {
            sent.has_slot = true;
        }
    }

    pub(crate) fn on_ended(&mut self, adapter: Adapter, id: ReservationId) {
        if let Some(sent) = self.sent.iter_mut().find(|sent| sent.adapter == adapter) {
            sent.requests = sent.requests.saturating_sub(1);
            sent.without_slot.retain(|other| *other != id);
        }
    }

    /// Adapters that run or wait for a slot, each once.
    fn active(&self) -> impl Iterator<Item = Adapter> {
        let own = self.sent.iter().filter(|sent| sent.requests > 0);
        own.map(|sent| sent.adapter)
            .filter(|adapter| !self.reported.contains(adapter))
            .chain(self.reported.iter().copied())
    }

    /// Whether other adapters run in all slots, as far as the router knows.
    pub(crate) fn lacks_slot(&self, adapter: Adapter) -> bool {
        let is_running = |sent: &AdapterRequests| sent.adapter == adapter && sent.requests > 0 && sent.has_slot;
        let is_reported = self.reported.len() <= self.slots && self.reported.contains(&adapter);
        let others = || self.active().filter(|other| *other != adapter).take(self.slots).count();
        self.slots > 0 && !is_reported && !self.sent.iter().any(is_running) && others() >= self.slots
    }

    fn stalled(&self) -> impl Iterator<Item = &AdapterRequests> {
        (self.sent.iter()).filter(|sent| sent.requests > 0 && !sent.has_slot && self.lacks_slot(sent.adapter))
    }

    /// This router's requests that wait for a slot, by adapter.
    pub(super) fn stalled_reservations(&self) -> impl Iterator<Item = &[ReservationId]> {
        self.stalled().map(|sent| &sent.without_slot[..])
    }

    /// Whether a request has to wait in the router, because the engine has enough requests to fill its next free slots.
    pub(crate) fn refuses(&self, adapter: Adapter) -> bool {
        let is_full = |sent: &AdapterRequests| sent.adapter == adapter && sent.requests >= STALLED_MAX;
        let all_are_full =
            || self.stalled().map(|sent| sent.requests as usize).sum::<usize>() > STALLED_MAX as usize * self.slots;
        self.lacks_slot(adapter) && (self.sent.iter().any(is_full) || all_are_full())
    }

    /// Number of adapters that wait for a slot.
    pub(crate) fn waiting(&self) -> usize {
        match self.slots {
            0 => 0,
            slots => self.active().count().saturating_sub(slots),
        }
    }

    /// Whether a request for `adapter` may have to wait for a slot.
    pub(crate) fn may_delay(&self, adapter: &str) -> bool {
        !adapter.is_empty() && self.slots > 0 && self.active().count() >= self.slots
    }

    /// The adapter-slot cost of a request, on a worker with `loaded` adapters whose responses take `service_us`.
    pub(crate) fn cost_us(&self, adapter: Adapter, loaded: usize, service_us: u64) -> u64 {
        if self.slots == 0 || loaded <= self.slots {
            return 0;
        }
        let active = self.active().count();
        if self.active().any(|other| other == adapter) {
            let divisor = if self.lacks_slot(adapter) { 1 } else { CONTESTED_DIVISOR };
            return if active > self.slots { service_us / divisor } else { 0 };
        }
        if active >= self.slots {
            return service_us.saturating_mul((active + 1 - self.slots) as u64);
        }
        // Engines replace the adapter that was used longest ago.
        let mut resident = self.sent.iter().rev().take(self.slots);
        if resident.any(|sent| sent.adapter == adapter) {
            return 0;
        }
        // An unused slot is better than the slot of an adapter that may return.
        let replaces = self.sent.len().max(active) >= self.slots;
        let slot_costs = if replaces { 2 } else { 1 };
        slot_costs * service_us / NEW_SLOT_DIVISOR
    }
}
