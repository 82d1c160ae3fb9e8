//! The agent's monotonic clock, and exponential backoff.

use std::time::Instant;

use cairn_ingest::Millis;

/// Measures time in milliseconds since the agent started, the form that the ingest core takes.
#[derive(Clone, Copy, Debug)]
pub struct Clock(Instant);

impl Clock {
    /// Starts a clock at 0.
    #[must_use]
    pub fn start() -> Self {
        Self(Instant::now())
    }

    /// The current time.
    #[must_use]
    pub fn now(self) -> Millis {
        Millis(u64::try_from(self.0.elapsed().as_millis()).unwrap_or(u64::MAX))
    }
}

/// Delays between retries: doubling from `first` up to `last`.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: std::time::Duration,
    last: std::time::Duration,
    next: std::time::Duration,
}

impl Backoff {
    /// The first delay is `first`, the longest is `last`.
    #[must_use]
    pub fn new(first: std::time::Duration, last: std::time::Duration) -> Self {
        Self {
            first,
            last,
            next: first,
        }
    }

    /// The delay before the next retry.
    pub fn delay(&mut self) -> std::time::Duration {
        let delay = self.next;
        self.next = (delay * 2).min(self.last);
        delay
    }

    /// Call after a success: resets the delay to `first`.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}
