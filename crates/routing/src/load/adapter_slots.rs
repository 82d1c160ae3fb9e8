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

/// The adapters of one worker.
#[derive(Clone, Debug, Default)]
pub(crate) struct AdapterSlots {
    /// Number of slots; 0 if it is unknown.
    slots: usize,
    /// Adapters that this router has sent, the latest last, with their requests in flight.
    sent: Vec<(Adapter, u32)>,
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

    pub(crate) fn on_sent(&mut self, adapter: Adapter) {
        let known = self.sent.iter().position(|(other, _)| *other == adapter);
        let requests = known.map_or(0, |at| self.sent.remove(at).1);
        if self.sent.len() == ADAPTERS_MAX {
            self.sent.remove(0);
        }
        self.sent.push((adapter, requests + 1));
    }

    pub(crate) fn on_ended(&mut self, adapter: Adapter) {
        if let Some((_, requests)) = self.sent.iter_mut().find(|(other, _)| *other == adapter) {
            *requests = requests.saturating_sub(1);
        }
    }

    /// Adapters that run or wait for a slot, each once.
    fn active(&self) -> impl Iterator<Item = Adapter> {
        let own = self.sent.iter().filter(|(_, requests)| *requests > 0);
        let own = own.map(|(adapter, _)| *adapter);
        own.filter(|adapter| !self.reported.contains(adapter))
            .chain(self.reported.iter().copied())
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
            return u64::from(active > self.slots) * service_us / CONTESTED_DIVISOR;
        }
        if active >= self.slots {
            return service_us.saturating_mul((active + 1 - self.slots) as u64);
        }
        // Engines replace the adapter that was used longest ago.
        let mut resident = self.sent.iter().rev().take(self.slots);
        if resident.any(|(other, _)| *other == adapter) {
            return 0;
        }
        // A slot that was never used is better than that of an adapter that may return.
        let replaces = self.sent.len().max(active) >= self.slots;
        (1 + u64::from(replaces)) * service_us / NEW_SLOT_DIVISOR
    }
}
