//! A node's view of itself and its group, for status, forwarding and timers.

use std::collections::BTreeMap;

use openraft::ServerState;
use tokio::sync::watch;

use super::{Consensus, RunState};
use crate::types::Peer;

/// A member of the group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberView {
    /// Node id.
    pub id: u64,
    /// Address and data directory.
    pub peer: Peer,
    /// Whether the member votes.
    pub voter: bool,
}

/// A node's view of the group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeView {
    /// Id of this node.
    pub node: u64,
    /// Current Raft term.
    pub term: u64,
    /// Id of the leader, if known.
    pub leader: Option<u64>,
    /// Whether this node is the leader.
    pub leads: bool,
    /// `leader`, `follower`, `candidate`, `learner` or `stopped`.
    pub role: &'static str,
    /// Last applied entry; 0 if there is none.
    pub applied: u64,
    /// Last entry of the log; 0 if there is none.
    pub last_log: u64,
    /// Last entry of the current snapshot; 0 if there is none.
    pub snapshot: u64,
    /// Last purged entry; 0 if there is none.
    pub purged: u64,
    /// The membership.
    pub members: Vec<MemberView>,
    /// On the leader: last entry that each member is known to have stored.
    pub matched: BTreeMap<u64, u64>,
    /// Why this node temporarily doesn't follow the log: the disk is full, or the leader has a newer version.
    pub paused: Option<String>,
    /// Whether a full disk is the reason.
    pub is_disk_full: bool,
    /// Why Raft has ended for good; `None` otherwise.
    pub stopped: Option<String>,
}

impl NodeView {
    /// The leader's address.
    #[must_use]
    pub fn leader_address(&self) -> Option<&str> {
        let leader = self.leader?;
        self.member(leader).map(|member| member.peer.address.as_str())
    }

    /// The member with this id.
    #[must_use]
    pub fn member(&self, id: u64) -> Option<&MemberView> {
        self.members.iter().find(|member| member.id == id)
    }
}

impl Consensus {
    /// The current view.
    #[must_use]
    pub fn view(&self) -> NodeView {
        let (paused, stopped) = match &*self.inner.run_state.borrow() {
            RunState::Running => (self.inner.outdated.borrow().clone(), None),
            RunState::DiskFull(reason) => (Some(reason.clone()), None),
            RunState::Stopped(reason) => (None, Some(reason.clone())),
        };
        let runs = *self.inner.run_state.borrow() == RunState::Running;
        let metrics = self.inner.raft().metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let members = membership
            .nodes()
            .map(|(id, peer)| MemberView {
                id: *id,
                peer: peer.clone(),
                voter: voters.contains(id),
            })
            .collect();
        let index = |id: &Option<crate::types::LogId>| id.map_or(0, |id| id.index);
        let matched = metrics.replication.as_ref().map(|replication| {
            replication
                .iter()
                .map(|(id, matched)| (*id, matched.map_or(0, |matched| matched.index)))
                .collect()
        });
        NodeView {
            node: metrics.id,
            term: metrics.current_term,
            leader: metrics.current_leader.filter(|_| runs),
            leads: metrics.state == ServerState::Leader && metrics.current_leader == Some(metrics.id),
            role: match metrics.state {
                ServerState::Leader => "leader",
                ServerState::Follower => "follower",
                ServerState::Candidate => "candidate",
                ServerState::Learner => "learner",
                ServerState::Shutdown => "stopped",
            },
            applied: index(&metrics.last_applied),
            last_log: metrics.last_log_index.unwrap_or(0),
            snapshot: index(&metrics.snapshot),
            purged: index(&metrics.purged),
            members,
            matched: matched.unwrap_or_default(),
            paused,
            is_disk_full: matches!(*self.inner.run_state.borrow(), RunState::DiskFull(_)),
            stopped,
        }
    }

    /// Waits until something in [`Consensus::view`] changes after `seen` was last used. Returns `false` once Raft has
    /// ended for good.
    pub async fn changed(&self, seen: &mut ViewCursor) -> bool {
        let run_state = seen.run_state.get_or_insert_with(|| self.inner.run_state.subscribe());
        if let RunState::Stopped(_) = *run_state.borrow_and_update() {
            return false;
        }
        let metrics = seen.metrics.get_or_insert_with(|| self.inner.raft().metrics());
        tokio::select! {
            changed = metrics.changed() => {
                if changed.is_err() {
                    // Raft has ended; the run state shows whether Raft starts again, with other metrics.
                    seen.metrics = None;
                    return run_state.changed().await.is_ok();
                }
            }
            changed = run_state.changed() => {
                seen.metrics = None;
                return changed.is_ok();
            }
        }
        true
    }
}

/// Position of a watcher in the changes of the view.
#[derive(Default)]
pub struct ViewCursor {
    metrics: Option<watch::Receiver<openraft::RaftMetrics<u64, Peer>>>,
    run_state: Option<watch::Receiver<RunState>>,
}
