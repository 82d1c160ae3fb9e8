//! Leases of sources. The leader measures how long each agent is silent, and writes each expiry to the log.
//!
//! Batches and renewals of an agent renew the agent's leases. Each lease starts again after an election, after a pause
//! of this process and after a time without quorum, because the node couldn't receive any message then.

use std::collections::HashMap;
use std::sync::Weak;
use std::time::{Duration, Instant};

use cairn_index::{Command, Incarnation, LeaseState, SourceId};
use parking_lot::Mutex;

use crate::metrics::Metrics;
use crate::node::Node;

/// Checks per lease period, within the two limits below.
const CHECKS_PER_PERIOD: u32 = 20;
const INTERVAL_MIN: Duration = Duration::from_millis(50);
const INTERVAL_MAX: Duration = Duration::from_millis(500);
/// A longer time between two checks means that the process was stopped or got no CPU.
const PAUSE: Duration = Duration::from_millis(1500);
/// No lease expires while the last known quorum is older than this.
const QUORUM_AGE_MS_MAX: u64 = 2_000;

/// The last message of each source's agent.
#[derive(Default)]
pub(crate) struct Leases {
    last_message: Mutex<HashMap<SourceId, (Incarnation, Instant)>>,
}

/// The change that is due for one source.
#[derive(Debug, PartialEq, Eq)]
enum Due {
    Nothing,
    Expire,
    Restore,
    Remove,
}

fn due(lease: LeaseState, silent: Duration, period: Duration, grace: Duration) -> Due {
    match lease {
        LeaseState::Live if silent > period => Due::Expire,
        LeaseState::Live => Due::Nothing,
        LeaseState::Lapsed(_) if silent <= period => Due::Restore,
        LeaseState::Lapsed(_) if silent > period + grace => Due::Remove,
        LeaseState::Lapsed(_) => Due::Nothing,
    }
}

impl Leases {
    /// Records a message from the agent of a source.
    pub(crate) fn renew(&self, source: SourceId, incarnation: Incarnation) {
        self.last_message.lock().insert(source, (incarnation, Instant::now()));
    }

    /// Milliseconds since the last message for a source; `None` if this node received none.
    pub(crate) fn silent_ms(&self, source: SourceId) -> Option<u64> {
        let last_message = self.last_message.lock();
        last_message
            .get(&source)
            .map(|(_, at)| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    fn forget_all(&self) {
        self.last_message.lock().clear();
    }

    /// The changes that are due. Starts a full period for new sources, and forgets removed sources.
    fn check(&self, node: &Node, now: Instant) -> Vec<Command> {
        let period = Duration::from_millis(node.config.lease_ms.into());
        let grace = Duration::from_millis(node.config.lease_grace_ms.into());
        let sources: Vec<(SourceId, Incarnation, LeaseState)> = node.consensus.read(|state| {
            state
                .registry()
                .sources
                .iter()
                .map(|(id, source)| (*id, source.incarnation, source.lease))
                .collect()
        });
        let mut last_message = self.last_message.lock();
        let mut commands = Vec::new();
        let mut known = HashMap::with_capacity(sources.len());
        for (source, incarnation, lease) in sources {
            let at = match last_message.get(&source) {
                Some((of, at)) if *of == incarnation => *at,
                // This node has no message of the source. An expired lease stays expired.
                Some(_) | None => match lease {
                    LeaseState::Live => now,
                    LeaseState::Lapsed(_) => now.checked_sub(period + Duration::from_millis(1)).unwrap_or(now),
                },
            };
            known.insert(source, (incarnation, at));
            match due(lease, now.saturating_duration_since(at), period, grace) {
                Due::Nothing => {}
                Due::Expire => {
                    Metrics::count(&node.metrics.leases, "lapse");
                    commands.push(Command::LapseLease { source, incarnation });
                }
                Due::Restore => {
                    Metrics::count(&node.metrics.leases, "restore");
                    commands.push(Command::RestoreLease { source, incarnation });
                }
                Due::Remove => {
                    Metrics::count(&node.metrics.leases, "remove");
                    commands.push(Command::RemoveSource { source, incarnation });
                }
            }
        }
        *last_message = known;
        commands
    }
}

/// Checks the leases until the node is dropped.
pub(crate) async fn run(node: Weak<Node>) {
    let mut last_check = Instant::now();
    let mut leading_term = None;
    let mut interval = INTERVAL_MIN;
    loop {
        tokio::time::sleep(interval).await;
        let Some(node) = node.upgrade() else { return };
        let period = Duration::from_millis(node.config.lease_ms.into());
        interval = (period / CHECKS_PER_PERIOD).clamp(INTERVAL_MIN, INTERVAL_MAX);
        let now = Instant::now();
        let paused = now.duration_since(last_check) > PAUSE;
        last_check = now;
        let leadership = node.current_leadership();
        let quorum = node.consensus.quorum_age_ms() <= QUORUM_AGE_MS_MAX;
        if !leadership.leads || !quorum {
            leading_term = None;
            continue;
        }
        if leading_term != Some(leadership.term) || paused {
            node.leases.forget_all();
            leading_term = Some(leadership.term);
        }
        for command in node.leases.check(&node, now) {
            if let Err(status) = node.commit(&command).await {
                tracing::debug!(message = status.message(), "a lease change wasn't committed");
                break;
            }
        }
        // Without a quorum, a commit takes long. That time must not count as silence of the agents.
        if now.elapsed() > PAUSE {
            leading_term = None;
        }
        last_check = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use cairn_index::LogIndex;

    use super::*;

    #[test]
    fn lease_expires_after_the_period_and_source_after_the_grace() {
        let (period, grace) = (Duration::from_secs(10), Duration::from_secs(60));
        let expired = LeaseState::Lapsed(LogIndex(3));
        let check = |lease, silent, expect| assert_eq!(due(lease, Duration::from_secs(silent), period, grace), expect);
        check(LeaseState::Live, 0, Due::Nothing);
        check(LeaseState::Live, 10, Due::Nothing);
        check(LeaseState::Live, 11, Due::Expire);
        check(LeaseState::Live, 1000, Due::Expire);
        check(expired, 11, Due::Nothing);
        check(expired, 70, Due::Nothing);
        check(expired, 71, Due::Remove);
        check(expired, 1, Due::Restore);
    }
}
