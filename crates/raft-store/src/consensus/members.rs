//! Membership changes. A joining node is a learner first, and becomes a voter after catching up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use openraft::ChangeMembers;
use openraft::error::{ClientWriteError, RaftError};

use super::{Consensus, NodeView};
use crate::codec::{ADDRESS_BYTES_MAX, MEMBERS_MAX};
use crate::types::Peer;

/// A learner that lacks at most this many entries counts as caught up.
const CAUGHT_UP_ENTRIES: u64 = 64;
/// How often the progress of a learner is checked.
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// How long a change waits for another one.
const OTHER_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a membership change failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// Another node is the leader.
    #[error("this node isn't the leader")]
    NotLeader {
        /// Id and address of the leader, if known.
        leader: Option<(u64, String)>,
    },
    /// The change is invalid for the current membership.
    #[error("{0}")]
    Rejected(String),
    /// Another change isn't finished.
    #[error("another membership change is in progress; try again when it is finished")]
    InProgress,
    /// The joining node made no progress and stays a learner.
    #[error(
        "node {id} received nothing for {waited:?} and stays a learner; check that it runs and is reachable at its address"
    )]
    TooSlow {
        /// The joining node.
        id: u64,
        /// The time without progress.
        waited: Duration,
    },
    /// This node stopped or lost leadership during the change.
    #[error("the outcome of the change is unknown ({0}); list the members and try again")]
    Unknown(String),
}

type WriteError = RaftError<u64, ClientWriteError<u64, Peer>>;

fn failed(error: WriteError) -> ChangeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => ChangeError::NotLeader {
            leader: forward.leader_id.zip(forward.leader_node.map(|peer| peer.address)),
        },
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            openraft::error::ChangeMembershipError::InProgress(_),
        )) => ChangeError::InProgress,
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => ChangeError::Rejected(error.to_string()),
        RaftError::Fatal(error) => ChangeError::Unknown(error.to_string()),
    }
}

fn voters(view: &NodeView) -> BTreeSet<u64> {
    view.members
        .iter()
        .filter(|member| member.voter)
        .map(|member| member.id)
        .collect()
}

/// Rejects an address that no member could read from the log.
fn check_address(address: &str) -> Result<(), ChangeError> {
    if address.len() > ADDRESS_BYTES_MAX {
        let len = address.len();
        return Err(ChangeError::Rejected(format!(
            "the address has {len} bytes, more than the limit of {ADDRESS_BYTES_MAX}"
        )));
    }
    Ok(())
}

impl Consensus {
    fn view_as_leader(&self) -> Result<NodeView, ChangeError> {
        let view = self.view();
        if view.leads {
            return Ok(view);
        }
        let address = view.leader_address().map(str::to_owned);
        Err(ChangeError::NotLeader {
            leader: view.leader.zip(address),
        })
    }

    /// Adds a node as a learner, waits until the node has caught up, and promotes the node to a voter. Gives up after
    /// `timeout` without progress.
    ///
    /// # Errors
    /// [`ChangeError`]. Fails if the id already belongs to a member with another address or data directory.
    pub async fn add_member(&self, id: u64, peer: Peer, timeout: Duration) -> Result<(), ChangeError> {
        self.add_learner(id, peer, timeout).await?;
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await
    }

    /// Removes a node, voter or learner.
    ///
    /// # Errors
    /// [`ChangeError`]. Fails for the only voter.
    pub async fn remove_member(&self, id: u64) -> Result<(), ChangeError> {
        let view = self.view_as_leader()?;
        let Some(member) = view.member(id) else {
            return Err(ChangeError::Rejected(format!("node {id} isn't a member")));
        };
        if !member.voter {
            return self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id]))).await;
        }
        if voters(&view) == BTreeSet::from([id]) {
            return Err(ChangeError::Rejected(format!(
                "node {id} is the only voter; add another one first"
            )));
        }
        self.change(ChangeMembers::RemoveVoters(BTreeSet::from([id]))).await
    }

    /// Replaces a voter with a new node, in one joint change.
    ///
    /// # Errors
    /// [`ChangeError`], for example if the new node doesn't catch up.
    pub async fn replace_member(&self, old: u64, new: u64, peer: Peer, timeout: Duration) -> Result<(), ChangeError> {
        let view = self.view_as_leader()?;
        let mut new_voters = voters(&view);
        if !new_voters.remove(&old) {
            return Err(ChangeError::Rejected(format!("node {old} isn't a voter")));
        }
        if old == new {
            return Err(ChangeError::Rejected("the new node needs an id of its own".to_owned()));
        }
        self.add_learner(new, peer, timeout).await?;
        new_voters.insert(new);
        self.change(ChangeMembers::ReplaceAllVoters(new_voters)).await
    }

    /// Changes the address of a member.
    ///
    /// # Errors
    /// [`ChangeError`]. Fails if the node isn't a member, or another member has the address.
    pub async fn update_member(&self, id: u64, address: &str) -> Result<(), ChangeError> {
        check_address(address)?;
        let view = self.view_as_leader()?;
        let Some(member) = view.member(id) else {
            return Err(ChangeError::Rejected(format!("node {id} isn't a member")));
        };
        if let Some(other) = view.members.iter().find(|m| m.id != id && m.peer.address == address) {
            return Err(ChangeError::Rejected(format!(
                "{address} is the address of node {}; correct that one first",
                other.id
            )));
        }
        if member.peer.address == address {
            return Ok(());
        }
        let peer = Peer {
            address: address.to_owned(),
            store: member.peer.store,
        };
        // Only the address changes, so the member stays the same node.
        self.change(ChangeMembers::SetNodes(BTreeMap::from([(id, peer)]))).await
    }

    async fn add_learner(&self, id: u64, peer: Peer, timeout: Duration) -> Result<(), ChangeError> {
        check_address(&peer.address)?;
        let view = self.view_as_leader()?;
        match view.member(id) {
            Some(member) if member.peer != peer => {
                return Err(ChangeError::Rejected(format!(
                    "id {id} already belongs to the member at {}; use an id that was never used",
                    member.peer.address
                )));
            }
            Some(member) if member.voter => return Ok(()),
            Some(_) => {}
            None if view.members.len() >= MEMBERS_MAX => {
                return Err(ChangeError::Rejected(format!(
                    "the cluster has {MEMBERS_MAX} members, which is the limit; remove one first"
                )));
            }
            None => {
                self.change(ChangeMembers::AddNodes(BTreeMap::from([(id, peer)])))
                    .await?
            }
        }
        let (mut progress, mut known) = (Instant::now(), 0);
        loop {
            let view = self.view_as_leader()?;
            let matched = view.matched.get(&id).copied().unwrap_or(0);
            if matched > 0 && matched + CAUGHT_UP_ENTRIES >= view.last_log {
                return Ok(());
            }
            if matched > known {
                (progress, known) = (Instant::now(), matched);
            }
            progress = progress.max(self.inner.transfers.last_progress(id).unwrap_or(progress));
            if progress.elapsed() > timeout {
                return Err(ChangeError::TooSlow { id, waited: timeout });
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    /// Changes the membership after changes that are in progress, such as that of another node that joins at the same time.
    async fn change(&self, change: ChangeMembers<u64, Peer>) -> Result<(), ChangeError> {
        let started = Instant::now();
        loop {
            // `false`: removed voters don't stay as learners.
            let changed = self.inner.raft().change_membership(change.clone(), false).await;
            match changed.map_err(failed) {
                Err(ChangeError::InProgress) if started.elapsed() < OTHER_CHANGE_TIMEOUT => {
                    tokio::time::sleep(CHECK_EVERY).await;
                }
                changed => return changed.map(|_| ()),
            }
        }
    }
}
