//! The slots in which an engine runs LoRA adapters. A request waits while all slots have running requests of other adapters.

use crate::choice::seeded_random;

/// Maximum number of adapters that are followed on one worker.
const ADAPTERS_MAX: usize = 256;

/// Taking a slot counts as this part of a response. It keeps an adapter on the workers that have it, so that the other slots
/// stay free for other adapters.
const NEW_SLOT_DIVISOR: u64 = 8;

/// Keeping a slot for which another adapter waits counts as this part of a response. An adapter that also runs elsewhere then
/// leaves, and one that doesn't stays.
const CONTESTED_DIVISOR: u64 = 4;

/// An adapter's name as a number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Adapter(u64);

impl Adapter {
    /// `None` for the base model, whose name is empty.
    pub(crate) fn named(name: &str) -> Option<Self> {
        (!name.is_empty()).then(|| Self(seeded_random::hash_bytes(0, name.as_bytes())))
    }
}

/// The requests in flight of one adapter.
#[derive(Clone, Copy, Debug)]
struct Sent {
    adapter: Adapter,
    requests: u32,
    /// Those that found no slot, and have had no token since.
    stalled: u32,
}

/// The adapters of one worker.
#[derive(Clone, Debug, Default)]
pub(crate) struct AdapterSlots {
    /// Number of slots; 0 if it is unknown.
    slots: usize,
    /// Adapters that this router has sent, the latest last.
    sent: Vec<Sent>,
    /// Adapters that run according to the engine, for any router.
    reported: Vec<Adapter>,
}

impl AdapterSlots {
    pub(crate) fn on_report(&mut self, slots: u32, running: &[String]) {
        self.slots = slots as usize;
        self.reported.clear();
        let named = running.iter().take(ADAPTERS_MAX);
        self.reported.extend(named.filter_map(|name| Adapter::named(name)));
    }

    /// `is_stalled`: the request will wait for a slot.
    pub(crate) fn on_sent(&mut self, adapter: Adapter, is_stalled: bool) {
        let known = self.sent.iter().position(|sent| sent.adapter == adapter);
        let known = known.map(|at| self.sent.remove(at));
        if self.sent.len() == ADAPTERS_MAX {
            self.sent.remove(0);
        }
        self.sent.push(Sent {
            adapter,
            requests: known.map_or(0, |sent| sent.requests) + 1,
            stalled: known.map_or(0, |sent| sent.stalled) + u32::from(is_stalled),
        });
    }

    /// A stalled request has had a token, or ends.
    pub(crate) fn on_unstalled(&mut self, adapter: Adapter) {
        if let Some(sent) = self.sent.iter_mut().find(|sent| sent.adapter == adapter) {
            sent.stalled = sent.stalled.saturating_sub(1);
        }
    }

    pub(crate) fn on_ended(&mut self, adapter: Adapter) {
        if let Some(sent) = self.sent.iter_mut().find(|sent| sent.adapter == adapter) {
            sent.requests = sent.requests.saturating_sub(1);
        }
    }

    /// The adapters that the engine reports, and those of this router that `counts` selects, each once.
    fn adapters(&self, counts: impl Fn(&&Sent) -> bool) -> impl Iterator<Item = Adapter> {
        let own = self.sent.iter().filter(counts).map(|sent| sent.adapter);
        own.filter(|adapter| !self.reported.contains(adapter))
            .chain(self.reported.iter().copied())
    }

    /// Adapters that run or wait for a slot.
    fn active(&self) -> impl Iterator<Item = Adapter> {
        self.adapters(|sent| sent.requests > 0)
    }

    /// Whether other adapters run in all slots.
    pub(crate) fn lacks_slot(&self, adapter: Adapter) -> bool {
        let running = || self.adapters(|sent| sent.requests > sent.stalled);
        self.slots > 0 && running().count() >= self.slots && !running().any(|other| other == adapter)
    }

    /// Whether a request should wait in the router. The engine needs only one request of an adapter to give it the next free slot.
    pub(crate) fn refuses(&self, adapter: Adapter) -> bool {
        let stalled = || self.sent.iter().filter(|sent| sent.stalled > 0);
        (stalled().count() >= self.slots || stalled().any(|sent| sent.adapter == adapter)) && self.lacks_slot(adapter)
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

    /// What the slots add to the cost of a request, on a worker with `loaded` adapters whose responses take `service_us`.
    pub(crate) fn cost_us(&self, adapter: Adapter, loaded: usize, service_us: u64) -> u64 {
        if self.slots == 0 || loaded <= self.slots {
            return 0;
        }
        let active = self.active().count();
        if self.active().any(|other| other == adapter) {
            let divisor = if self.lacks_slot(adapter) { 1 } else { CONTESTED_DIVISOR };
            return u64::from(active > self.slots) * service_us / divisor;
        }
        if active >= self.slots {
            return service_us.saturating_mul((active + 1 - self.slots) as u64);
        }
        // Engines replace the adapter that was used longest ago.
        let mut resident = self.sent.iter().rev().take(self.slots);
        if resident.any(|sent| sent.adapter == adapter) {
            return 0;
        }
        // A slot that was never used is better than that of an adapter that may return.
        let replaces = self.sent.len().max(active) >= self.slots;
        (1 + u64::from(replaces)) * service_us / NEW_SLOT_DIVISOR
    }
}
