//! Distinguishes an abort of all requests from aborts of single requests.
//!
//! A single surviving request disproves an abort of all. Dispatch is suspended throughout a wave, so the counts never
//! include a request that has taken an aborted request's slot.

use std::collections::BTreeMap;

use cairn_index::WorkerId;

use super::open::Open;
use crate::Micros;
use crate::fleet::WorkerState;

/// Longest time from one emptied worker to the next, unless the remaining workers stand still.
pub(super) const GAP_MAX: Micros = Micros::from_ms(2_000);

/// Longest wave.
const LENGTH_MAX: Micros = Micros::from_ms(10_000);

/// Time in which a worker has to be emptied after the first abort.
const FIRST_HOLD: Micros = Micros::from_ms(500);

/// Longest time between two responses that one call of a trainer has aborted on one worker.
const SAME_CALL: Micros = Micros::from_ms(50);

/// Longest transit time of a request to an engine's scheduler. An abort misses requests in transit.
const TRANSIT_MAX: Micros = Micros::from_ms(250);

/// Aborts in one pool that follow each other closely.
#[derive(Debug)]
pub(super) struct Wave {
    first: Micros,
    pub(super) last: Micros,
    ends: Micros,
    /// Whether the trainer has just aborted single requests. The newest requests have then taken the freed slots.
    follows_singles: bool,
    last_emptied: Option<Micros>,
    workers: BTreeMap<WorkerId, WaveCount>,
}

/// The outcomes of a worker's requests during a wave.
#[derive(Debug, Default)]
struct WaveCount {
    aborted: usize,
    served: usize,
    /// The worker's latest run of aborts.
    call: Option<Call>,
    is_emptied: bool,
}

#[derive(Clone, Copy, Debug)]
struct Call {
    first: Micros,
    last: Micros,
    aborted: usize,
}

impl Wave {
    pub(super) fn new(now: Micros, follows_singles: bool) -> Self {
        Self {
            first: now,
            last: now,
            // A steady stream of single aborts must not keep the queue still.
            ends: now.plus(if follows_singles { SAME_CALL } else { FIRST_HOLD }),
            follows_singles,
            last_emptied: None,
            workers: BTreeMap::new(),
        }
    }

    /// A worker has aborted a request, which `open` no longer has.
    pub(super) fn on_aborted(&mut self, now: Micros, worker: WorkerId, open: &Open) {
        let tally = self.workers.entry(worker).or_default();
        let same = tally.call.filter(|call| now.since(call.last) <= SAME_CALL);
        if tally.call.is_none() && self.last_emptied.is_some() {
            self.ends = self.ends.max(now.plus(FIRST_HOLD));
        } else if same.is_some() {
            self.ends = self.ends.max(now.plus(SAME_CALL));
        }
        tally.call = Some(Call {
            first: same.map_or(now, |call| call.first),
            last: now,
            aborted: same.map_or(0, |call| call.aborted) + 1,
        });
        tally.aborted += 1;
        self.last = now;
        self.note_if_emptied(now, worker, open);
    }

    pub(super) fn on_served(&mut self, worker: WorkerId) {
        self.workers.entry(worker).or_default().served += 1;
    }

    /// Returns whether the wave has emptied all `workers` of the pool.
    pub(super) fn review<'a>(
        &mut self,
        now: Micros,
        workers: impl Iterator<Item = &'a WorkerState>,
        open: &Open,
    ) -> bool {
        let mut has_remaining = false;
        let mut has_gone_on = false;
        for state in workers {
            let worker = state.facts.worker;
            self.note_if_emptied(now, worker, open);
            if self.keeps_requests(worker, open) {
                let call = self.workers.get(&worker).and_then(|tally| tally.call);
                has_remaining = true;
                has_gone_on |= self.last_emptied.is_some_and(|emptied| {
                    state.progress.has_progressed_since(emptied) || call.is_some_and(|call| call.last > emptied)
                });
            }
        }
        if self.last_emptied.is_none() {
            return false;
        }
        // An engine first ends its step, which may be a long prefill.
        if has_remaining && !has_gone_on && !self.is_over(now) {
            self.ends = self.ends.max(now.plus(Micros(GAP_MAX.0 / 2)));
        }
        // Workers also drain normally while dispatch is suspended.
        let sum = |count: fn(&WaveCount) -> usize| self.workers.values().map(count).sum::<usize>();
        !has_remaining && sum(|tally| tally.aborted) > sum(|tally| tally.served)
    }

    pub(super) fn is_over(&self, now: Micros) -> bool {
        now >= self.ends.min(self.first.plus(LENGTH_MAX))
    }

    /// A worker is emptied if no request is left, except for a few requests that were in transit during the abort.
    fn note_if_emptied(&mut self, now: Micros, worker: WorkerId, open: &Open) {
        let Some(tally) = self.workers.get_mut(&worker).filter(|tally| !tally.is_emptied) else {
            return;
        };
        let Some(call) = tally.call else { return };
        let may_be_missed = if self.follows_singles { 0 } else { call.aborted / 3 };
        let has_kept = open.count(worker) > may_be_missed || open.has_sent_by(worker, call.first.since(TRANSIT_MAX));
        if !has_kept && tally.aborted > tally.served {
            (tally.is_emptied, self.last_emptied) = (true, Some(now));
            self.ends = self.ends.max(now.plus(GAP_MAX));
        }
    }

    /// Whether a worker has requests that an abort of all would have ended.
    fn keeps_requests(&self, worker: WorkerId, open: &Open) -> bool {
        match self.workers.get(&worker).filter(|tally| tally.aborted > 0) {
            Some(tally) => !tally.is_emptied && open.count(worker) > 0,
            None => open.has_sent_by(worker, self.first),
        }
    }
}
