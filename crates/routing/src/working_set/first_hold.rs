//! Closes a new router's gate once, so that the first conversations can return.
//!
//! Engines that only compute first turns finish no response, so the router can't yet recognise conversations. The hold begins when first
//! turns fill half of the caches, and the engines are behind.

use crate::Micros;

/// The time for which the hold waits for later turns, and twice this time once some have arrived.
const WAIT: Micros = Micros::from_ms(3_000);

/// The most computing time that prolongs the hold. The hold then ends within 45 s. Requests without a keep-alive would leave it after
/// that time, and their prefills could prolong it without end.
const COMPUTING_MAX: Micros = Micros::from_ms(30_000);

/// The first hold of one gate.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FirstHold {
    began: Option<Micros>,
    /// For how long the engines went on computing the first turns. Without streams, slow engines can have far more prompts than the
    /// router assumes.
    computing: Micros,
    is_on: bool,
}

/// What a gate knows at an update.
#[derive(Clone, Copy, Debug)]
pub(super) struct Situation {
    /// First turns fill half of the caches, and no conversation has continued yet.
    pub(super) is_filled: bool,
    /// Further first turns wait in the routers.
    pub(super) has_queue: bool,
    /// At least half of the workers are in a long step.
    pub(super) is_computing: bool,
    pub(super) has_plan: bool,
    /// So many turns have returned that little more would be learned.
    pub(super) has_seen_enough: bool,
}

impl FirstHold {
    pub(super) fn is_on(&self) -> bool {
        self.is_on
    }

    pub(super) fn update(&mut self, now: Micros, situation: Situation) {
        if situation.is_filled && (situation.has_queue || situation.is_computing) {
            let began = *self.began.get_or_insert(now);
            if self.is_on && situation.is_computing {
                self.computing = now.since(began).min(COMPUTING_MAX);
            }
        }
        // Engines that took long for the first turns lose more by a collapse, so a longer wait pays.
        let wait = Micros((WAIT.0 * (1 + u64::from(situation.has_plan))).max(self.computing.0 / 2));
        let lasts = |began| now.since(began) < self.computing.plus(wait);
        self.is_on = !situation.has_seen_enough && self.began.is_some_and(lasts);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds of a minute in which the gate is closed, if the caches are half full and engines compute at the given seconds.
    fn closed(is_filled: impl Fn(u64) -> bool, is_computing: impl Fn(u64) -> bool) -> usize {
        let mut hold = FirstHold::default();
        let is_on = |second: &u64| {
            let situation = Situation {
                is_filled: is_filled(*second),
                has_queue: true,
                is_computing: is_computing(*second),
                has_plan: false,
                has_seen_enough: false,
            };
            hold.update(Micros::from_ms(1_000 * second), situation);
            hold.is_on()
        };
        (0..60).filter(is_on).count()
    }

    #[test]
    fn hold_outlasts_the_prefills_of_the_first_turns() {
        assert_eq!(closed(|_| true, |_| false), 3);
        assert_eq!(closed(|_| true, |second| second <= 2), 5);
        assert_eq!(closed(|_| true, |second| second <= 20), 30);
    }

    #[test]
    fn later_prefills_neither_prolong_nor_repeat_the_hold() {
        assert_eq!(closed(|second| second <= 2, |_| true), 5);
        assert_eq!(closed(|_| true, |second| second >= 10), 3);
        assert_eq!(closed(|_| true, |_| true), 45);
    }
}
