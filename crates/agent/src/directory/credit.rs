//! Decides which of a store's files deserve credit, from what the engines write and from the hits that they report.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// Number of the latest hits that are compared with their credit, and the least number that decides.
const HITS_MAX: usize = 32;
const HITS_MIN: usize = 16;
/// Only hits of this age show that credit is too low. Routers report no request without credit and hit, so rare surprises would add up.
const LOW_FOR: Duration = Duration::from_secs(600);
/// Time without credit. Only credit can be checked, so it returns afterwards.
const SUSPENDED_FOR: Duration = Duration::from_secs(600);
/// A layout is out of use after this many new files of other layouts. The number grows by this factor whenever the layout returns.
const PATIENCE: u32 = 16;

/// Compares credit with the hits that the engines report.
#[derive(Default)]
pub(super) struct Trust {
    /// For each of the latest requests with credit, whether the engine loaded less than half of it.
    misses: VecDeque<bool>,
    /// For each of the latest requests with a credit or a hit, its time if the engine loaded more than twice the credit.
    surprises: VecDeque<Option<Instant>>,
    suspended_until: Option<Instant>,
}

impl Trust {
    /// An engine has loaded `loaded` tokens where routers credited `credited`.
    pub(super) fn hit(&mut self, credited: u32, loaded: u32, now: Instant) {
        if self.is_suspended(now) {
            return;
        }
        push(
            &mut self.surprises,
            (loaded > credited.saturating_mul(2)).then_some(now),
        );
        if credited > 0 {
            push(&mut self.misses, loaded.saturating_mul(2) < credited);
        }
        if is_usual(&self.misses, |is_miss| *is_miss) {
            *self = Self {
                suspended_until: Some(now + SUSPENDED_FOR),
                ..Self::default()
            };
        }
    }

    /// Whether the engines mostly load much more than routers credit. Less credit wouldn't help, so it stays.
    pub(super) fn is_too_low(&self, now: Instant) -> bool {
        is_usual(&self.surprises, |at| {
            at.is_some_and(|at| now.duration_since(at) < LOW_FOR)
        })
    }

    pub(super) fn is_suspended(&self, now: Instant) -> bool {
        self.suspended_until.is_some_and(|until| now < until)
    }
}

fn push<T>(latest: &mut VecDeque<T>, hit: T) {
    if latest.len() == HITS_MAX {
        latest.pop_front();
    }
    latest.push_back(hit);
}

/// Whether there are enough hits, and most of them pass the test.
fn is_usual<T>(latest: &VecDeque<T>, test: impl Fn(&T) -> bool) -> bool {
    latest.len() >= HITS_MIN && 2 * latest.iter().filter(|hit| test(hit)).count() > latest.len()
}

/// Finds the layouts that no engine writes any more. An engine loads only its own layout, which depends on its parallelism, and which it
/// doesn't report.
#[derive(Default)]
pub(super) struct Layouts(BTreeMap<u16, Layout>);

struct Layout {
    /// New files of other layouts since the last of this one.
    idle: u32,
    patience: u32,
    is_written: bool,
}

impl Layouts {
    /// Whether the files of a layout count.
    pub(super) fn counts(&mut self, layout: u16) -> bool {
        let layout = self.entry(layout);
        layout.idle < layout.patience
    }

    /// A new file has this layout. Returns whether [`Layouts::counts`] has changed for any.
    pub(super) fn written(&mut self, written: u16) -> bool {
        let mut has_changed = !self.counts(written);
        let own = self.entry(written);
        if has_changed {
            own.patience = own.patience.saturating_mul(PATIENCE);
        }
        own.idle = 0;
        own.is_written = true;
        for (_, other) in self.0.iter_mut().filter(|(layout, _)| **layout != written) {
            other.idle = other.idle.saturating_add(1);
            has_changed |= other.idle == other.patience;
        }
        has_changed
    }

    /// Whether the engines write several layouts.
    pub(super) fn are_several(&self) -> bool {
        let in_use = self
            .0
            .values()
            .filter(|layout| layout.is_written && layout.idle < layout.patience);
        in_use.count() > 1
    }

    fn entry(&mut self, layout: u16) -> &mut Layout {
        self.0.entry(layout).or_insert(Layout {
            idle: 0,
            patience: PATIENCE,
            is_written: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credit_is_suspended_for_a_while_if_most_hits_miss() {
        let now = Instant::now();
        let mut trust = Trust::default();
        for hit in 0..100 {
            trust.hit(1_000, if hit % 3 == 0 { 0 } else { 900 }, now);
        }
        assert!(!trust.is_suspended(now));
        (0..16).for_each(|_| trust.hit(1_000, 256, now));
        assert!(trust.is_suspended(now) && !trust.is_suspended(now + SUSPENDED_FOR));
    }

    #[test]
    fn credit_is_too_low_while_most_recent_hits_exceed_it() {
        let now = Instant::now();
        let mut trust = Trust::default();
        for hit in 0..100 {
            trust.hit(if hit % 3 == 0 { 0 } else { 1_000 }, 1_256, now);
        }
        assert!(!trust.is_too_low(now));
        (0..16).for_each(|hit| trust.hit(hit % 2 * 256, 1_000, now));
        assert!(trust.is_too_low(now) && !trust.is_suspended(now) && !trust.is_too_low(now + LOW_FOR));
    }

    #[test]
    fn layouts_that_take_turns_soon_stay() {
        let mut layouts = Layouts::default();
        let changes = (0..100_000)
            .filter(|file| layouts.written(u16::from(file / 100 % 2 == 0)))
            .count();
        assert!(changes <= 4 && layouts.are_several(), "{changes}");
        (0..256).for_each(|_| _ = layouts.written(0));
        assert!(layouts.counts(0) && !layouts.counts(1) && !layouts.are_several());
    }
}
