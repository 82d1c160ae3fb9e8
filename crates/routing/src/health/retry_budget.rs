//! Retry budget: retries for at most a tenth of the last minute's requests.

use crate::Micros;

/// Retries allowed per minute, in percent of that minute's requests.
pub const RETRY_PERCENT: u64 = 10;

/// Retries that are always allowed per minute, so that a router with little traffic can retry at all.
pub const RETRY_FLOOR: u64 = 10;

/// Number of buckets in the sliding window of one minute.
const BUCKETS: usize = 60;

/// Length of one bucket.
const BUCKET: Micros = Micros::from_ms(1_000);

/// Counts requests and retries of the last minute.
#[derive(Clone, Debug)]
pub(crate) struct RetryBudget {
    requests: [u32; BUCKETS],
    retries: [u32; BUCKETS],
    /// Index of the newest bucket, counted from time 0.
    newest: u64,
}

impl Default for RetryBudget {
    fn default() -> Self {
        Self {
            requests: [0; BUCKETS],
            retries: [0; BUCKETS],
            newest: 0,
        }
    }
}

impl RetryBudget {
    fn advance(&mut self, now: Micros) -> usize {
        let bucket = (now.0 / BUCKET.0).max(self.newest);
        for step in 1..=(bucket - self.newest).min(BUCKETS as u64) {
            let at = ((self.newest + step) % BUCKETS as u64) as usize;
            self.requests[at] = 0;
            self.retries[at] = 0;
        }
        self.newest = bucket;
        (bucket % BUCKETS as u64) as usize
    }

    /// Counts a request's first attempt.
    pub(crate) fn on_request(&mut self, now: Micros) {
        let at = self.advance(now);
        self.requests[at] = self.requests[at].saturating_add(1);
    }

    /// Takes one retry. Returns `false` if none is left. With `from_first_half`, only half of the budget is available.
    pub(crate) fn try_retry(&mut self, now: Micros, from_first_half: bool) -> bool {
        let at = self.advance(now);
        let requests: u64 = self.requests.iter().map(|n| u64::from(*n)).sum();
        let retries: u64 = self.retries.iter().map(|n| u64::from(*n)).sum();
        let allowed = (requests * RETRY_PERCENT / 100).max(RETRY_FLOOR);
        if retries >= allowed >> u32::from(from_first_half) {
            return false;
        }
        self.retries[at] = self.retries[at].saturating_add(1);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_stay_within_a_tenth_of_requests() {
        let mut budget = RetryBudget::default();
        let mut granted = 0;
        for i in 0..6_000u64 {
            let now = Micros::from_ms(i * 10);
            budget.on_request(now);
            granted += u64::from(budget.try_retry(now, false));
        }
        assert!(granted <= 600, "{granted}");
        assert!(granted >= 590, "{granted}");
    }

    #[test]
    fn window_slides_and_tolerates_time_going_backwards() {
        let mut budget = RetryBudget::default();
        let at = |s: u64| Micros::from_ms(s * 1_000);
        for _ in 0..RETRY_FLOOR {
            assert!(budget.try_retry(at(100), false));
        }
        assert!(!budget.try_retry(at(159), false));
        assert!(!budget.try_retry(at(3), false));
        assert!(budget.try_retry(at(160), false));
        assert!(budget.try_retry(at(1_000_000), false));
    }
}
