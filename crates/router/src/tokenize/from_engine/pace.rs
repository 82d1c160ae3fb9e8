//! How long a request waits for token ids from one engine.

use std::time::{Duration, Instant};

use crate::tokenize::Budget;

/// Least time per KiB: twice the 1.7 ms that vLLM needs on an idle core.
const PER_KIB_MIN: Duration = Duration::from_micros(3_400);
/// The limit is this multiple of the time that the engine has needed.
const MARGIN: f64 = 3.0;
/// Largest multiple of the usual time. The limit bounds the wait for an engine that never answers.
const FACTOR_MAX: f64 = 16.0;
/// Weight of one answer in the running mean.
const WEIGHT: f64 = 0.125;
/// Timeouts in a row after which other engines are queried. The last attempts had the longest limit.
const TIMEOUTS_MAX: u32 = 6;
/// Time for which other engines are queried instead.
const REST: Duration = Duration::from_secs(5);

/// The time in which an idle engine surely answers a question of this size.
pub(super) fn usual(budget: Budget, bytes: usize) -> Duration {
    let kib = u32::try_from(bytes / 1024).unwrap_or(u32::MAX);
    let time = budget.per_kib.max(PER_KIB_MIN).saturating_mul(kib);
    budget
        .cap(budget.base.saturating_add(time))
        .max(Duration::from_millis(1))
}

/// The speed of one engine.
#[derive(Default)]
pub(super) struct Pace {
    /// The limit as a multiple of the usual time; values below 1 count as 1.
    factor: f64,
    timeouts: u32,
    rests_until: Option<Instant>,
}

impl Pace {
    pub(super) fn limit(&self, budget: Budget, usual: Duration) -> Duration {
        budget.cap(usual.mul_f64(self.factor.max(1.0)))
    }

    pub(super) fn is_resting(&self, now: Instant) -> bool {
        self.rests_until.is_some_and(|until| now < until)
    }

    pub(super) fn answered(&mut self, usual: Duration, took: Duration) {
        let needed = (MARGIN * took.div_duration_f64(usual)).min(FACTOR_MAX);
        self.factor = needed.max(self.factor + (needed - self.factor) * WEIGHT);
        (self.timeouts, self.rests_until) = (0, None);
    }

    pub(super) fn timed_out(&mut self, now: Instant) {
        self.factor = (self.factor.max(1.0) * 2.0).min(FACTOR_MAX);
        self.timeouts = self.timeouts.saturating_add(1);
        self.rests_until = (self.timeouts >= TIMEOUTS_MAX).then(|| now + REST);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_budget_holds_for_engines() {
        let budget = Budget {
            base: Duration::from_secs(30),
            per_kib: Duration::ZERO,
        };
        assert_eq!(Pace::default().limit(budget, usual(budget, 1 << 20)), budget.base);
    }

    #[test]
    fn limit_follows_the_engine_and_only_many_timeouts_give_it_a_rest() {
        let ms = Duration::from_millis;
        let budget = Budget {
            base: ms(50),
            per_kib: Duration::from_micros(400),
        };
        assert_eq!(usual(budget, 100 << 10), ms(390));
        let mut pace = Pace::default();
        let now = Instant::now();
        pace.timed_out(now);
        assert_eq!((pace.limit(budget, ms(50)), pace.is_resting(now)), (ms(100), false));
        pace.answered(ms(50), ms(100));
        assert_eq!(pace.limit(budget, ms(50)), ms(300));
        (0..50).for_each(|_| pace.answered(ms(50), ms(5)));
        assert_eq!(pace.limit(budget, ms(50)), ms(50));
        (0..TIMEOUTS_MAX).for_each(|_| pace.timed_out(now));
        assert_eq!(pace.limit(budget, ms(50)), ms(800));
        assert!(pace.is_resting(now) && !pace.is_resting(now + REST));
    }
}
