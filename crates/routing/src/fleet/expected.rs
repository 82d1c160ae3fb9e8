//! Reserves capacity for expected responses: each priority class and SLO that recently ran in a pool (ADR 26).
//!
//! Otherwise, lower classes would fill every step between two responses of a higher class. The reserve is proportional
//! to past use: a multiple of the time that such responses ran, on the same number of workers.

use crate::ids::Slot;
use crate::{Micros, Slack};

/// Each second of use extends the reserve by ten seconds, up to `KEPT_MAX`.
const KEPT_PER_USE: u64 = 10;
const KEPT_MAX: Micros = Micros::from_ms(60_000);
/// Time between two samples.
const SAMPLE_INTERVAL: Micros = Micros::from_ms(100);
/// A sample stands for this time at most. Nothing is known about a longer gap.
const SAMPLE_MAX: Micros = Micros::from_ms(250);
/// The number of workers is a mean over about this time of use.
const AVERAGING_US: f64 = 5e6;
/// Maximum number of pairs of a class and an SLO. The highest classes come first.
const KINDS_MAX: usize = 32;

/// Responses of one class and SLO.
#[derive(Debug)]
struct ResponseKind {
    class: i32,
    token: Micros,
    until: Micros,
    /// Mean number of workers that run such responses, over the time in which any run.
    width: f64,
    /// The workers that reserve capacity, the most recently used first.
    workers: Vec<Slot>,
}

/// The highest class for which a worker has reserved capacity within [`KEPT_MAX`], and the latest such time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HighestClass(Option<(i32, Micros)>);

impl HighestClass {
    pub(super) fn note(&mut self, now: Micros, class: i32) {
        if !self.is_above(now, class) {
            self.0 = Some((class, now));
        }
    }

    pub(crate) fn is_above(self, now: Micros, class: i32) -> bool {
        self.0
            .is_some_and(|(highest, at)| highest > class && now.since(at) < KEPT_MAX)
    }
}

/// The expected responses of one pool.
#[derive(Debug, Default)]
pub(super) struct Expected {
    kinds: Vec<ResponseKind>,
    sampled: Micros,
}

impl Expected {
    pub(super) fn is_due(&self, now: Micros) -> bool {
        now.since(self.sampled) >= SAMPLE_INTERVAL
    }

    pub(super) fn is_empty(&self) -> bool {
        self.kinds.is_empty()
    }

    /// Ends the reserves on a worker that has left the pool.
    pub(super) fn forget(&mut self, slot: Slot) {
        for kind in &mut self.kinds {
            kind.workers.retain(|other| *other != slot);
        }
    }

    /// Takes a sample of the responses that run on the pool's workers.
    pub(super) fn sample<'a>(&mut self, now: Micros, running: impl Iterator<Item = (Slot, &'a Slack)>) {
        let span = now.since(self.sampled).min(SAMPLE_MAX);
        self.sampled = now;
        self.kinds.retain(|kind| now < kind.until);
        let own = running.filter(|(_, slack)| !slack.is_borrowed);
        let with_target = own.filter_map(|(slot, slack)| Some((slack.class, slack.token?, slot.0)));
        let mut running: Vec<_> = with_target.collect();
        running.sort_unstable_by_key(|&(class, token, slot)| (std::cmp::Reverse(class), token, slot));
        running.dedup();
        for alike in running.chunk_by(|a, b| (a.0, a.1) == (b.0, b.1)).take(KINDS_MAX) {
            let (class, token, _) = alike[0];
            let known = self.kinds.iter().position(|k| (k.class, k.token) == (class, token));
            let at = known.unwrap_or_else(|| {
                self.kinds.push(ResponseKind {
                    class,
                    token,
                    until: now,
                    width: 1.0,
                    workers: Vec::new(),
                });
                self.kinds.len() - 1
            });
            self.kinds[at].on_use(now, span, alike.iter().map(|(.., slot)| Slot(*slot)).collect());
        }
        self.kinds.sort_by_key(|k| std::cmp::Reverse((k.class, k.until)));
        self.kinds.truncate(KINDS_MAX);
    }

    /// The highest class below `class` that has lately had an SLO, and that SLO.
    pub(super) fn highest_below(&self, class: i32) -> Option<(i32, Micros)> {
        let kind = self.kinds.iter().find(|kind| kind.class < class)?;
        Some((kind.class, kind.token))
    }

    /// Each worker that reserves capacity, with the class and the SLO.
    pub(super) fn rooms(&self) -> impl Iterator<Item = (Slot, (i32, Micros))> {
        (self.kinds.iter()).flat_map(|kind| kind.workers.iter().map(|slot| (*slot, (kind.class, kind.token))))
    }
}

impl ResponseKind {
    /// Records that responses of this kind ran on the sorted `workers` for `span`.
    fn on_use(&mut self, now: Micros, span: Micros, mut workers: Vec<Slot>) {
        self.until = self.until.plus(Micros(KEPT_PER_USE * span.0)).min(now.plus(KEPT_MAX));
        self.width += (workers.len() as f64 - self.width) * span.0 as f64 / AVERAGING_US;
        let has_left = |slot: &Slot| workers.binary_search_by_key(&slot.0, |slot| slot.0).is_err();
        self.workers.retain(has_left);
        workers.append(&mut self.workers);
        workers.truncate(self.width.round() as usize);
        self.workers = workers;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of workers that reserve capacity `later_s` after responses have run on `workers` for `used_ms`.
    fn kept(workers: u32, used_ms: u64, later_s: u64) -> usize {
        let slack = Slack {
            token: Some(Micros::from_ms(25)),
            ..Slack::default()
        };
        let mut expected = Expected::default();
        for ms in (100..=used_ms).step_by(100) {
            // The responses move to other workers all the time.
            let slots = (0..workers).map(|at| (Slot(ms as u32 + at), &slack));
            expected.sample(Micros::from_ms(ms), slots);
        }
        expected.sample(Micros::from_ms(used_ms + 1_000 * later_s), [].into_iter());
        expected.rooms().count()
    }

    #[test]
    fn room_is_proportional_to_the_use() {
        assert_eq!([kept(1, 100, 0), kept(1, 100, 2)], [1, 0]);
        assert_eq!([kept(1, 1_000, 8), kept(1, 1_000, 10)], [1, 0]);
        assert_eq!(
            [kept(1, 300_000, 59), kept(5, 300_000, 59), kept(5, 300_000, 61)],
            [1, 5, 0]
        );
    }
}
