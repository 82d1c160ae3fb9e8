//! Measures how long ago this node last heard from the leader, knew of a quorum, and had all committed entries.

use std::time::{Duration, Instant};

use openraft::{RaftMetrics, ServerState};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::types::Peer;

/// Reported if no quorum was ever known: one day.
const NEVER_MS: u64 = 86_400_000;

/// Interval of the ticks that prove that this process runs: a quarter of [`PAUSE`], so that an idle member rarely wakes
/// up.
const TICK: Duration = Duration::from_millis(150);
/// A longer gap between two ticks means that the process was stopped or got no CPU.
const PAUSE: Duration = Duration::from_millis(600);
/// Messages are ignored for this long after a pause: a message may have waited in a buffer during the pause.
const QUARANTINE: Duration = Duration::from_millis(500);

/// The last moment at which a majority is known to have followed the current leader.
pub(crate) struct Contact {
    state: Mutex<State>,
}

struct State {
    last: Option<Instant>,
    last_tick: Instant,
    trusted_from: Instant,
    leader_heard: Instant,
    /// Latest moment at which this node is known to have had all committed entries.
    complete: Option<Instant>,
    /// Last entry that was committed at a later moment. After applying that entry, the node counts as complete as of
    /// that moment.
    committed: Option<(u64, Instant)>,
}

impl State {
    fn new(now: Instant) -> Self {
        Self {
            last: None,
            last_tick: now,
            trusted_from: now,
            leader_heard: now,
            complete: None,
            committed: None,
        }
    }

    /// Records a message of the leader: entries up to `committed` were committed when a quorum was last known.
    fn committed(&mut self, committed: u64, applied: u64, quorum_age_ms: u64, now: Instant) {
        self.update_complete(applied);
        if self.committed.is_none()
            && now >= self.trusted_from
            && let Some(moment) = now.checked_sub(Duration::from_millis(quorum_age_ms))
        {
            self.committed = Some((committed, moment));
            self.update_complete(applied);
        }
    }

    fn update_complete(&mut self, applied: u64) {
        if let Some((_, moment)) = self.committed.take_if(|(committed, _)| *committed <= applied) {
            self.complete = self.complete.max(Some(moment));
        }
    }

    /// Records that the process runs, and detects a pause that has just ended.
    fn tick(&mut self, now: Instant) {
        if now.saturating_duration_since(self.last_tick) > PAUSE {
            self.trusted_from = now + QUARANTINE;
        }
        self.last_tick = now;
    }

    fn quorum_known(&mut self, age_ms: u64, now: Instant) {
        self.tick(now);
        if now < self.trusted_from {
            return;
        }
        if let Some(moment) = now.checked_sub(Duration::from_millis(age_ms)) {
            self.last = self.last.max(Some(moment));
        }
    }
}

impl Default for Contact {
    fn default() -> Self {
        Self {
            state: Mutex::new(State::new(Instant::now())),
        }
    }
}

impl Contact {
    /// Records that there was a quorum `age_ms` ago. Older information than what is known has no effect.
    pub(crate) fn quorum_known(&self, age_ms: u64) {
        self.state.lock().quorum_known(age_ms, Instant::now());
    }

    pub(crate) fn quorum_age_ms(&self) -> u64 {
        age_ms(self.state.lock().last)
    }

    /// Records a message of a live leader.
    pub(crate) fn hear_leader(&self) {
        self.state.lock().leader_heard = Instant::now();
    }

    /// When the leader was last heard; before the first time, when this process started.
    pub(crate) fn leader_heard(&self) -> Instant {
        self.state.lock().leader_heard
    }

    /// Records that the leader has committed entries up to `committed`. This node has applied entries up to `applied`.
    pub(crate) fn committed(&self, committed: u64, applied: u64, quorum_age_ms: u64) {
        let mut state = self.state.lock();
        state.committed(committed, applied, quorum_age_ms, Instant::now());
    }

    /// Milliseconds since this follower is known to have had all committed entries.
    pub(crate) fn read_age_ms(&self, applied: u64) -> u64 {
        let mut state = self.state.lock();
        state.update_complete(applied);
        age_ms(state.complete)
    }
}

fn age_ms(moment: Option<Instant>) -> u64 {
    moment.map_or(NEVER_MS, |moment| {
        u64::try_from(moment.elapsed().as_millis()).unwrap_or(NEVER_MS)
    })
}

/// Records that the process runs, until the member is dropped.
pub(super) async fn tick(contact: std::sync::Weak<Contact>) {
    loop {
        tokio::time::sleep(TICK).await;
        match contact.upgrade() {
            Some(contact) => contact.state.lock().tick(Instant::now()),
            None => return,
        }
    }
}

/// Takes over openraft's measurements while this node is the leader. Ends with Raft.
pub(super) async fn watch_leader(
    mut metrics: watch::Receiver<RaftMetrics<u64, Peer>>,
    contact: std::sync::Arc<Contact>,
) {
    loop {
        {
            let now = metrics.borrow_and_update();
            if now.state == ServerState::Leader {
                let mut voters = now.membership_config.voter_ids();
                let alone = voters.next() == Some(now.id) && voters.next().is_none();
                match now.millis_since_quorum_ack {
                    _ if alone => contact.quorum_known(0),
                    Some(age) => contact.quorum_known(age),
                    None => {}
                }
            }
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_from_before_a_pause_are_ignored() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut state = State::new(start);
        state.quorum_known(40, at(100));
        assert_eq!(state.last, Some(at(60)));
        // The process stops for five seconds, and then reads a message from before the pause.
        state.quorum_known(40, at(5_100));
        state.tick(at(5_150));
        state.quorum_known(40, at(5_300));
        assert_eq!(state.last, Some(at(60)));
        state.tick(at(5_500));
        state.quorum_known(40, at(5_700));
        assert_eq!(state.last, Some(at(5_660)));
        // Older information has no effect.
        state.quorum_known(3_000, at(5_750));
        assert_eq!(state.last, Some(at(5_660)));
    }

    #[test]
    fn node_is_complete_as_of_the_newest_moment_whose_entries_it_applied() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut state = State::new(start);
        state.committed(50, 10, 0, at(100));
        assert_eq!(state.complete, None, "40 entries are missing");
        // Under load the newest entries are always missing, so the older moment is kept until the node has caught up
        // with that moment.
        state.committed(90, 40, 0, at(200));
        state.committed(99, 60, 20, at(300));
        assert_eq!(state.complete, Some(at(100)));
        state.update_complete(99);
        assert_eq!(state.complete, Some(at(280)));
    }
}
