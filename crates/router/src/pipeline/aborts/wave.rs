//! Distinguishes an abort of all requests from aborts of single ones.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cairn_index::WorkerId;

/// Longest time between two aborts of one wave, unless the remaining workers stand still.
const GAP_MAX: Duration = Duration::from_secs(2);

/// Longest wave. Single aborts would otherwise add up to one.
const LENGTH_MAX: Duration = Duration::from_secs(10);

/// Time for which the queue waits for a wave that has emptied no worker yet.
const FIRST_HOLD: Duration = Duration::from_millis(500);

/// Aborts in one pool that follow each other closely.
pub(super) struct Wave {
    first: Instant,
    pub last: Instant,
    /// When it ends without a further abort.
    ends: Instant,
    /// The number of aborts that each worker lacks to count as emptied.
    missing: BTreeMap<WorkerId, u32>,
    has_emptied_one: bool,
}

impl Wave {
    /// `open` has the requests of each worker. A quarter of them may end by themselves, or still be on their way.
    pub(super) fn new(now: Instant, open: impl Iterator<Item = (WorkerId, u32)>) -> Self {
        Self {
            first: now,
            last: now,
            ends: now + GAP_MAX,
            missing: open.map(|(worker, count)| (worker, count - count / 4)).collect(),
            has_emptied_one: false,
        }
    }

    pub(super) fn add(&mut self, now: Instant, worker: WorkerId) {
        (self.last, self.ends) = (now, now + GAP_MAX);
        if let Some(missing) = self.missing.get_mut(&worker) {
            *missing = missing.saturating_sub(1);
            self.has_emptied_one |= *missing == 0;
        }
    }

    /// Whether no worker has kept its requests. `open` gives their present number.
    pub(super) fn has_emptied_all(&self, open: impl Fn(WorkerId) -> u32) -> bool {
        self.has_emptied_one
            && self
                .missing
                .iter()
                .all(|(worker, missing)| *missing == 0 || open(*worker) == 0)
    }

    /// Prolongs it while no remaining worker `has_gone_on` since the last abort. An engine first ends its step, which may be a long
    /// prefill.
    pub(super) fn await_steps(&mut self, now: Instant, has_gone_on: impl Fn(WorkerId) -> bool) {
        let mut remaining = self.missing.iter().filter(|(_, missing)| **missing > 0);
        if self.has_emptied_one && !self.is_over(now) && !remaining.any(|(worker, _)| has_gone_on(*worker)) {
            self.ends = self.ends.max(now + GAP_MAX / 2);
        }
    }

    pub(super) fn holds(&self, now: Instant) -> bool {
        self.has_emptied_one || now - self.first < FIRST_HOLD
    }

    pub(super) fn is_over(&self, now: Instant) -> bool {
        now > self.ends || now - self.first > LENGTH_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_aborts_on_all_busy_workers_end_the_queue() {
        let (now, open) = (Instant::now(), |worker: WorkerId| [8, 4, 0][worker.0 as usize]);
        let mut wave = Wave::new(now, (0..3).map(|id| (WorkerId(id), open(WorkerId(id)))));
        wave.add(now, WorkerId(0));
        assert!(wave.holds(now) && !wave.holds(now + FIRST_HOLD) && !wave.has_emptied_all(|_| 0));
        (0..7).for_each(|_| wave.add(now, WorkerId(0)));
        assert!(wave.holds(now + FIRST_HOLD) && !wave.has_emptied_all(open) && wave.is_over(now + 2 * GAP_MAX));
        for has_gone_on in [true, false] {
            wave.await_steps(now + GAP_MAX, |_| has_gone_on);
            assert_eq!(wave.is_over(now + GAP_MAX + FIRST_HOLD), has_gone_on);
        }
        (0..3).for_each(|_| wave.add(now, WorkerId(1)));
        assert!(wave.has_emptied_all(open));
    }
}
