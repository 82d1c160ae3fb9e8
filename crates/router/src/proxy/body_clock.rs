//! Times the arrival of a body: a slow line is served, and a client that stalls or drips is not.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

/// Bytes that must arrive within the timeout. By default that is about 1 KB/s, so several uploads can share a line of 64 kbit/s.
const STEP_BYTES: usize = 32 << 10;

/// The body has stalled, or drips.
#[derive(Debug, thiserror::Error)]
#[error(
    "less than {STEP_BYTES} bytes of the body arrived within {} ms; send faster or raise `body_timeout_ms`",
    .0.as_millis()
)]
pub(crate) struct BodyTooSlow(Duration);

/// Counts only the time in which the router waits for the client.
pub(crate) struct BodyClock {
    timeout: Duration,
    /// The time for the whole body so far.
    total: Duration,
    /// The time and the bytes since the last whole step.
    step_time: Duration,
    step_bytes: usize,
}

impl BodyClock {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            total: Duration::ZERO,
            step_time: Duration::ZERO,
            step_bytes: 0,
        }
    }

    /// Waits for the client's next part, for the rest of this step's time.
    pub(crate) async fn wait<T>(&mut self, part: impl Future<Output = T>) -> Result<T, BodyTooSlow> {
        let since = Instant::now();
        let part = timeout_at(since + self.timeout.saturating_sub(self.step_time), part).await;
        let waited = since.elapsed();
        self.total += waited;
        self.step_time += waited;
        part.map_err(|_| BodyTooSlow(self.timeout))
    }

    /// Counts bytes that have arrived. A fast start earns no time for later steps.
    pub(crate) fn count(&mut self, bytes: usize) {
        self.step_bytes += bytes;
        if self.step_bytes >= STEP_BYTES {
            self.step_bytes %= STEP_BYTES;
            self.step_time = Duration::ZERO;
        }
    }

    /// The time until the whole body has taken longer than the timeout.
    pub(crate) fn until_overdue(&self) -> Duration {
        self.timeout.saturating_sub(self.total)
    }

    /// Whether a body of `length` bytes, of which `size` have arrived, will be overdue at its rate so far.
    pub(crate) fn is_slow(&self, size: usize, length: usize) -> bool {
        self.total.as_secs_f64() * length as f64 > self.timeout.as_secs_f64() * size as f64
    }
}
