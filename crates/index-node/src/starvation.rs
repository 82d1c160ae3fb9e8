//! Notices elections that happen because this node doesn't get the CPU.
//!
//! A timer that fires late shows every cause alike: other processes, a cgroup's limit, swapping, a paused virtual machine.

use std::collections::VecDeque;
use std::sync::Weak;
use std::time::{Duration, Instant};

use crate::node::Node;

/// Interval of the timer.
const TICK: Duration = Duration::from_millis(100);
/// How long an election is remembered.
const WINDOW: Duration = Duration::from_secs(300);
/// Maximum time from a stall to an election that is attributed to the stall, in election timeouts.
const CAUSE_TIMEOUTS: u32 = 3;

/// The recent elections that followed a stall of this node.
#[derive(Default)]
pub(crate) struct Starvation {
    /// The term at the last tick; 0 until the node has joined.
    term: u64,
    /// End time and length of the last stall.
    stall: Option<(Instant, Duration)>,
    /// When each election was seen, and the length of the preceding stall. At most one for each tick of the window.
    elections: VecDeque<(Instant, Duration)>,
}

impl Starvation {
    /// Records a tick. `stall` is the tick's delay, if long enough to miss a heartbeat. Returns the stall that caused
    /// an election.
    fn tick(&mut self, now: Instant, stall: Option<Duration>, term: u64, election: Duration) -> Option<Duration> {
        self.elections.retain(|(at, _)| now - *at < WINDOW);
        self.stall = stall.map(|stall| (now, stall)).or(self.stall);
        let before = std::mem::replace(&mut self.term, term);
        let (at, length) = self.stall?;
        let follows = before != 0 && term > before && now - at <= election * CAUSE_TIMEOUTS;
        follows.then(|| {
            self.elections.push_back((now, length));
            length
        })
    }

    /// The number of these elections, and the longest stall before one in milliseconds.
    pub(crate) fn summary(&self) -> (u32, u64) {
        let longest = self.elections.iter().map(|(_, stall)| stall.as_millis()).max();
        (
            u32::try_from(self.elections.len()).unwrap_or(u32::MAX),
            u64::try_from(longest.unwrap_or(0)).unwrap_or(u64::MAX),
        )
    }
}

/// Runs until the node stops.
pub(crate) async fn run(node: Weak<Node>) {
    let mut last = Instant::now();
    loop {
        tokio::time::sleep(TICK).await;
        let Some(node) = node.upgrade() else { return };
        let now = Instant::now();
        let delay = (now - last).saturating_sub(TICK);
        last = now;
        let stall = (delay >= Duration::from_millis(node.config.heartbeat_interval_ms)).then_some(delay);
        let election = Duration::from_millis(node.config.election_timeout_ms);
        let term = node.leadership.borrow().term;
        if let Some(stall) = node.starvation.lock().tick(now, stall, term, election) {
            tracing::warn!(term, ?stall, "an election began after this node didn't get the CPU");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_elections_after_a_stall_count() {
        let (start, mut starvation) = (Instant::now(), Starvation::default());
        let mut tick = |at, stall_ms: Option<u64>, term| {
            let (now, stall) = (start + Duration::from_secs(at), stall_ms.map(Duration::from_millis));
            starvation.tick(now, stall, term, Duration::from_secs(1));
            starvation.summary()
        };
        assert_eq!(tick(0, Some(900), 7), (0, 0), "it has just joined");
        assert_eq!(tick(10, None, 8), (0, 0), "another cause");
        assert_eq!(tick(20, Some(1_500), 8), (0, 0), "no election");
        assert_eq!(tick(21, None, 9), (1, 1_500));
        assert_eq!(tick(30, Some(400), 10), (2, 1_500));
        assert_eq!(tick(325, None, 10), (1, 400));
        assert_eq!(tick(331, None, 10), (0, 0));
    }
}
