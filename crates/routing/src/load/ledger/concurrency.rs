//! Reports prompt events to each worker's [`crate::load::concurrency::PrefillConcurrency`].

use super::{Ledger, Reservation};
use crate::Micros;
use crate::ids::Slot;
use crate::load::concurrency::{ComputedPrompt, Sending, allows_first_probe};

/// The most workers whose first probes are limited together.
const PROBED_TOGETHER: usize = 128;

impl Ledger {
    /// The number of long prompts that a worker may have at once.
    pub(crate) fn depth(&self, slot: Slot) -> u32 {
        self.workers.get(slot.at()).map_or(1, |worker| worker.depth.get())
    }

    pub(crate) fn has_first_probe(&self, slot: Slot) -> bool {
        (self.workers.get(slot.at())).is_some_and(|worker| worker.depth.is_first_probe())
    }

    /// Whether a worker of this `pool` may begin its first probe of a greater depth.
    pub(crate) fn may_begin_probe(&self, slot: Slot, pool: &[Slot], waited: Micros) -> bool {
        let depth = |slot: &Slot| self.workers.get(slot.at()).map(|worker| &worker.depth);
        // A large pool is judged in parts, so that the check doesn't grow with the pool.
        let pool = || {
            pool.chunks(PROBED_TOGETHER)
                .find(|part| part.contains(&slot))
                .unwrap_or(pool)
        };
        depth(&slot).is_some_and(|own| own.awaits_first_probe(waited))
            && allows_first_probe(pool().iter().filter_map(depth), pool().len())
    }

    /// Call before a prefill is reserved.
    pub(crate) fn note_sending(&mut self, now: Micros, slot: Slot, sending: &Sending<'_>) {
        let worker = self.worker_mut(slot);
        worker.depth.on_sent(worker.meter.read(now), sending);
    }

    pub(crate) fn set_stages(&mut self, slot: Slot, stages: u32) {
        self.worker_mut(slot).depth.set_stages(stages);
    }

    pub(crate) fn note_restart(&mut self, slot: Slot) {
        self.worker_mut(slot).depth.on_restart();
    }

    /// Call when the meter has the work of a prefill that has ended.
    pub(super) fn note_computed(&mut self, now: Micros, found: &Reservation) {
        let worker = &mut self.workers[found.slot.at()];
        let prompt = ComputedPrompt {
            sent: found.since,
            demand: found.demand,
            is_oldest: found.older.is_none(),
            is_seen: found.hidden.is_none(),
            is_guess: found.hidden.is_some_and(|hidden| hidden.is_early(now)),
        };
        worker.depth.on_computed(worker.meter.read(now), prompt);
    }
}
