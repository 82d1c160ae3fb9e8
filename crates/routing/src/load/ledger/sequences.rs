//! Requests with several sequences. All sequences count at first, and later only as many as the engine still reports.
//!
//! Choices end at different times, and a response that isn't streamed doesn't show when. Finished choices would
//! otherwise keep slots and memory from other requests.

use super::{Ledger, LoadReport, RequestLoad, Reservation, Reserved, Stage};
use crate::Micros;
use crate::ids::Slot;
use crate::units::Sequences;

impl RequestLoad {
    /// The number of sequences, which an engine reports as separate requests.
    pub(super) fn count(&self) -> u32 {
        self.sequences.get()
    }

    /// The load while only some `sequences` run. The prompt stays in memory.
    fn of(self, sequences: u32) -> Self {
        let part = |tokens: u32| (u64::from(tokens) * u64::from(sequences) / u64::from(self.count())) as u32;
        let prompt_tokens = self.new_tokens.min(self.memory_tokens);
        Self {
            sequences: Sequences::new(sequences),
            memory_tokens: prompt_tokens + part(self.memory_tokens - prompt_tokens),
            context_tokens: part(self.context_tokens),
            ..self
        }
    }
}

/// Counts about this number of a decoding request's sequences as running. Returns the exact number.
fn recount(found: &mut Reservation, whole: &RequestLoad, sequences: u32, own: &mut Reserved) -> u32 {
    let new = whole.of(sequences.clamp(1, whole.count()));
    let old = std::mem::replace(&mut found.demand, new);
    own.requests = own.requests - old.count() + new.count();
    own.decode_tokens = own.decode_tokens - u64::from(old.memory_tokens) + u64::from(new.memory_tokens);
    own.context_tokens = own.context_tokens - u64::from(old.context_tokens) + u64::from(new.context_tokens);
    new.count()
}

impl Ledger {
    /// Call when a request has `ended`. Reports don't say whose sequences run, and perhaps only one of this request's did. So its
    /// others count for the remaining requests until the next report.
    pub(super) fn pass_on_sequences(&mut self, ended: &Reservation) {
        let worker = &mut self.workers[ended.slot.at()];
        let mut left = ended.demand.count() - 1;
        for (id, whole) in &worker.several {
            let found = &mut self.entries[*id];
            if left > 0 && found.stage == Stage::Decode {
                let before = found.demand.count();
                left -= recount(found, whole, before + left, &mut worker.own) - before;
            }
        }
    }

    /// Corrects the running sequences of a worker by its report.
    pub(super) fn count_sequences(&mut self, now: Micros, slot: Slot, report: &LoadReport) {
        if self.worker_mut(slot).several.is_empty() {
            return;
        }
        let others = self.others(slot);
        let read_at = now.since(report.age);
        let worker = &mut self.workers[slot.at()];
        let entries = &mut self.entries;
        let mut counted = 0;
        let mut younger = 0;
        let mut most = 0;
        for (id, whole) in &worker.several {
            let found = &entries[*id];
            match (found.stage, found.since < read_at) {
                (Stage::Decode, true) => (counted, most) = (counted + found.demand.count(), most + whole.count()),
                (Stage::Decode, false) => younger += found.demand.count(),
                (Stage::Prefill | Stage::Transfer, _) => {}
            }
        }
        // The waiting requests may not have reached the engine before the report.
        let fewest = f64::from(worker.own.running() - younger + others.running());
        let reported = f64::from(report.running) + f64::from(report.waiting);
        let error = reported - reported.clamp(fewest, f64::from(worker.own.requests + others.requests));
        if counted == 0 || error == 0.0 {
            return;
        }
        // Other routers correct their own share.
        let running = f64::from(counted) * (1.0 + error / f64::from(counted + others.running()));
        let share = running / f64::from(most);
        let mut left = 0.0;
        for (id, whole) in &worker.several {
            let found = &mut entries[*id];
            if found.stage == Stage::Decode && found.since < read_at {
                left += share * f64::from(whole.count());
                left -= f64::from(recount(found, whole, left.round() as u32, &mut worker.own));
            }
        }
        worker.reported.on_in_flight(now, worker.own.requests);
        self.update_meter(now, slot);
        self.settle(now, slot);
    }
}
