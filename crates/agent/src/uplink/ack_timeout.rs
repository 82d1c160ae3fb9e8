//! Detects an index node that has stopped acknowledging batches, such as a leader that is cut off from the other nodes.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// Timeout at normal latencies. With a lease of 10 s, the default, this timeout leaves enough time to renew all leases
/// at another node.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Longest timeout, for an index whose disks are very slow.
const TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// The timeout is at least this many times the latency of the last acknowledgement, so that a slow index isn't mistaken
/// for a failed index.
const LATENCY_FACTOR: u32 = 3;
/// The normal timeout is at most this fraction of a lease.
const TIMEOUTS_PER_LEASE: u32 = 3;

/// Measures how long batches wait for acknowledgements. Acknowledgements arrive in the order of the batches.
#[derive(Debug)]
pub(super) struct AckTimeout {
    /// When the batches without an acknowledgement were sent, oldest first.
    sent: VecDeque<Instant>,
    last_ack: Option<Instant>,
    /// Minimum timeout, from the last latency and earlier timeouts.
    floor: Duration,
}

impl AckTimeout {
    pub(super) fn new() -> Self {
        Self {
            sent: VecDeque::new(),
            last_ack: None,
            floor: Duration::ZERO,
        }
    }

    /// Call when a new stream opens: batches on earlier streams get no acknowledgement.
    pub(super) fn reset(&mut self) {
        self.sent.clear();
        self.last_ack = None;
    }

    pub(super) fn sent(&mut self, now: Instant, batches: usize) {
        self.sent.extend(std::iter::repeat_n(now, batches));
    }

    pub(super) fn acked(&mut self, now: Instant, batches: usize) {
        for _ in 0..batches {
            if let Some(sent) = self.sent.pop_front() {
                self.floor = (now - sent) * LATENCY_FACTOR;
                self.last_ack = Some(now);
            }
        }
    }

    fn timeout(&self, lease: Duration) -> Duration {
        TIMEOUT.min(lease / TIMEOUTS_PER_LEASE).max(self.floor).min(TIMEOUT_MAX)
    }

    /// When the node counts as failed; `None` if no batch waits. Each acknowledgement extends the time for all others.
    pub(super) fn deadline(&self, lease: Duration) -> Option<Instant> {
        let oldest = *self.sent.front()?;
        let since = self.last_ack.map_or(oldest, |last| last.max(oldest));
        Some(since + self.timeout(lease))
    }

    /// The deadline has passed. The next timeout is twice as long, in case no node can be faster.
    pub(super) fn expired(&mut self, lease: Duration) {
        self.floor = self.timeout(lease) * 2;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(10);

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn only_missing_acknowledgements_set_a_deadline() {
        let start = Instant::now();
        let mut acks = AckTimeout::new();
        assert_eq!(acks.deadline(LEASE), None);
        acks.sent(start, 2);
        assert_eq!(acks.deadline(LEASE), Some(start + seconds(3)));
        assert_eq!(acks.deadline(seconds(3)), Some(start + seconds(1)));
        acks.acked(start + seconds(1), 1);
        assert_eq!(acks.deadline(LEASE), Some(start + seconds(4)));
        acks.acked(start + seconds(1), 1);
        assert_eq!(acks.deadline(LEASE), None);
    }

    #[test]
    fn timeout_grows_with_latency_and_after_each_expiry() {
        let start = Instant::now();
        let mut acks = AckTimeout::new();
        acks.sent(start, 1);
        acks.acked(start + seconds(2), 1);
        acks.sent(start + seconds(2), 1);
        assert_eq!(acks.deadline(LEASE), Some(start + seconds(2 + 6)));
        for expected in [12, 24, 30, 30] {
            acks.expired(LEASE);
            acks.reset();
            acks.sent(start, 1);
            assert_eq!(acks.deadline(LEASE), Some(start + seconds(expected)));
        }
        acks.acked(start, 1);
        acks.sent(start, 1);
        assert_eq!(acks.deadline(LEASE), Some(start + seconds(3)));
    }
}
