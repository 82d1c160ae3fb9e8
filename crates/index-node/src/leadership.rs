//! Tracks the current leader, as a value that streams and timers can wait on.

use std::time::{Duration, Instant};

use cairn_raft_store::{Consensus, NodeView, ViewCursor};
use tokio::sync::watch;
use tonic::Status;

use crate::peers::Peers;

/// Metadata key with the address of the leader, in UNAVAILABLE replies.
pub(crate) const LEADER_HINT: &str = "cairn-leader";
/// A leader without contact to a majority for this many election timeouts accepts no writes.
const ISOLATED_AFTER_TIMEOUTS: u32 = 2;
/// Checks of the contact per election timeout.
const CHECKS_PER_TIMEOUT: u32 = 5;

/// The leader, as known to this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Leadership {
    pub(crate) term: u64,
    /// Whether this node is the leader and can commit writes.
    pub(crate) leads: bool,
    /// Id and address of the leader, if known.
    pub(crate) leader: Option<(u64, String)>,
    /// Why this node temporarily can't serve writes: no contact to a majority, or a full disk.
    pub(crate) blocked: Option<String>,
    /// Why Raft has ended on this node; `None` while Raft runs.
    pub(crate) stopped: Option<String>,
}

impl Leadership {
    /// The reply to a call that this node can neither serve nor forward.
    pub(crate) fn unavailable(&self, why: &str) -> Status {
        if let Some(blocked) = &self.blocked {
            return Status::unavailable(format!("this node accepts no writes: {blocked}; use another node"));
        }
        let mut status = Status::unavailable(why);
        if let Some((_, address)) = &self.leader
            && let (false, Ok(address)) = (self.leads, address.parse())
        {
            status.metadata_mut().insert(LEADER_HINT, address);
        }
        status
    }
}

/// Detects that this node is a leader without contact to a majority.
///
/// Raft's leader doesn't notice isolation. Without this check the leader would accept batches that never commit, until
/// the network recovers.
struct Isolation {
    limit: Duration,
    /// Term in which this node leads, and since when.
    leading: Option<(u64, Instant)>,
}

impl Isolation {
    fn check(&mut self, view: &NodeView, quorum_age: Duration, now: Instant) -> Option<String> {
        let needs_others = view.members.iter().any(|member| member.voter && member.id != view.node);
        if !view.leads || !needs_others {
            self.leading = None;
            return None;
        }
        let since = match self.leading {
            Some((term, since)) if term == view.term => since,
            Some(_) | None => {
                self.leading = Some((view.term, now));
                now
            }
        };
        // A new leader may know of no quorum yet.
        let silence = quorum_age.min(now.saturating_duration_since(since));
        (silence > self.limit).then(|| "it has no contact to a majority of the index nodes".to_owned())
    }
}

fn current(consensus: &Consensus, peers: &Peers, isolation: &mut Isolation) -> Leadership {
    let view = consensus.view();
    let quorum_age = Duration::from_millis(consensus.quorum_age_ms());
    let isolated = isolation.check(&view, quorum_age, Instant::now());
    let leader = view.leader.and_then(|leader| view.member(leader));
    let leader = leader.map(|leader| (leader.id, peers.address_of(&leader.peer)));
    Leadership {
        term: view.term,
        leads: view.leads && isolated.is_none(),
        leader: leader.filter(|_| isolated.is_none()),
        blocked: view.paused.or(isolated),
        stopped: view.stopped,
    }
}

fn log_change(known: &Leadership, latest: &Leadership) {
    if known.blocked != latest.blocked {
        match &latest.blocked {
            Some(reason) => tracing::warn!(reason, "this node accepts no writes"),
            None => tracing::info!("this node accepts writes again"),
        }
    }
    if known.leader != latest.leader {
        let leader = latest.leader.as_ref().map(|(id, _)| id);
        tracing::info!(term = latest.term, leader, "leader changed");
    }
}

/// Keeps the value up to date until Raft ends. `election` is the election timeout.
pub(crate) fn watch(consensus: Consensus, peers: Peers, election: Duration) -> watch::Receiver<Leadership> {
    let mut isolation = Isolation {
        limit: election * ISOLATED_AFTER_TIMEOUTS,
        leading: None,
    };
    let sender = watch::Sender::new(current(&consensus, &peers, &mut isolation));
    let receiver = sender.subscribe();
    tokio::spawn(async move {
        let mut cursor = ViewCursor::default();
        loop {
            // Losing contact changes nothing in the view, so contact is checked regularly.
            let changed = tokio::time::timeout(election / CHECKS_PER_TIMEOUT, consensus.changed(&mut cursor)).await;
            let latest = current(&consensus, &peers, &mut isolation);
            sender.send_if_modified(|known| {
                let differs = *known != latest;
                if differs {
                    log_change(known, &latest);
                    *known = latest;
                }
                differs
            });
            if changed == Ok(false) {
                sender.send_modify(|known| {
                    known.leads = false;
                    known.leader = None;
                    known.stopped.get_or_insert_with(|| "Raft has ended".to_owned());
                });
                return;
            }
        }
    });
    receiver
}

#[cfg(test)]
mod tests {
    use cairn_raft_store::{MemberView, Peer};

    use super::*;

    fn view(leads: bool, term: u64, voters: u64) -> NodeView {
        let member = |id| MemberView {
            id,
            peer: Peer::default(),
            voter: true,
        };
        NodeView {
            node: 1,
            term,
            leads,
            members: (1..=voters).map(member).collect(),
            ..NodeView::default()
        }
    }

    #[test]
    fn leader_is_isolated_after_two_election_timeouts_without_quorum() {
        let start = Instant::now();
        let mut isolation = Isolation {
            limit: Duration::from_secs(1) * ISOLATED_AFTER_TIMEOUTS,
            leading: None,
        };
        let mut check = |view: NodeView, quorum_age, at| {
            let (age, now) = (Duration::from_secs(quorum_age), start + Duration::from_secs(at));
            isolation.check(&view, age, now).is_some()
        };
        assert!(
            !check(view(true, 1, 3), 60, 0),
            "just elected, no follower has replied yet"
        );
        assert!(!check(view(true, 1, 3), 1, 10));
        assert!(!check(view(true, 1, 3), 2, 11));
        assert!(check(view(true, 1, 3), 3, 12));
        assert!(!check(view(true, 1, 3), 0, 13), "contact is back");
        assert!(!check(view(true, 2, 3), 60, 14), "elected again");
        assert!(!check(view(false, 3, 3), 60, 90), "a follower");
        assert!(!check(view(true, 4, 1), 60, 99), "the only voter");
    }
}
