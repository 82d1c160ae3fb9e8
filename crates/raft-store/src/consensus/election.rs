//! Elections: a follower stands only if a majority misses the leader as well, and a leader hands over before stopping.
//!
//! openraft's own election timer is off. That timer has no pre-vote, so a node that was cut off would return with a
//! higher term and depose a healthy leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};
use openraft::storage::RaftLogStorage;
use openraft::{CommittedLeaderId, ServerState};
use rand::RngExt;
use tokio::task::JoinSet;

use super::{Consensus, Inner, ReceiveError, RunState};
use crate::network::PeerFuture;
use crate::types::{LogId, Peer, Vote};
use crate::wire::{self, Envelope};

/// Longest time that a leader takes to hand over.
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(1500);
/// Interval at which progress is checked during a hand-over.
const CHECK_EVERY: Duration = Duration::from_millis(2);
/// Time limit of one message about an election.
const REPLY_TIMEOUT: Duration = Duration::from_millis(300);
/// How often the pause after a lost election doubles. A node that stands again too soon would end its own election
/// while slow disks still store the votes.
const DOUBLINGS_MAX: u32 = 5;
/// A log position that no log reaches.
const NOWHERE: u64 = u64::MAX / 2;

/// A follower grants votes after hearing nothing from the leader for this long: the election timeout, less the time
/// between two heartbeats, because the candidate may have missed the last heartbeat.
pub(super) fn leader_lease(heartbeat: Duration, election: Duration) -> Duration {
    election.saturating_sub(heartbeat * 3 / 2).max(heartbeat * 5 / 4)
}

/// A time between the two factors of `duration`, so that candidates rarely stand at the same moment.
fn between(duration: Duration, from: f64, to: f64) -> Duration {
    duration.mul_f64(rand::rng().random_range(from..to))
}

/// Voters of each configuration of the membership, and their addresses.
struct Electorate {
    configs: Vec<BTreeSet<u64>>,
    others: BTreeMap<u64, Peer>,
}

impl Electorate {
    fn is_majority(&self, granted: &BTreeSet<u64>) -> bool {
        let majority = |config: &BTreeSet<u64>| config.intersection(granted).count() * 2 > config.len();
        self.configs.iter().all(majority)
    }
}

/// What came of standing for election.
#[derive(PartialEq, Eq)]
enum Outcome {
    /// No election took place.
    Withdrawn,
    /// The term has risen, and there is no leader.
    Lost,
    /// This node or another one leads.
    Decided,
}

/// Stands for election whenever the leader is silent for too long, until the member is dropped.
pub(super) async fn run(member: Weak<Inner>) {
    let mut heard = None;
    let mut stands_at = Instant::now();
    let mut doublings = 0;
    loop {
        let Some(inner) = member.upgrade() else { return };
        if inner.closing.load(Ordering::SeqCst) {
            return;
        }
        let election = inner.options.election;
        let last = inner.contact.leader_heard();
        if heard != Some(last) {
            heard = Some(last);
            stands_at = last + between(election, 1.0, 1.5);
            doublings = 0;
        }
        let mut pause = election / 4;
        if let Some(electorate) = inner.electorate_of_follower() {
            let now = Instant::now();
            if electorate.others.is_empty() {
                inner.stand(&electorate).await;
            } else if now < stands_at {
                pause = stands_at - now;
            } else {
                let mut retry_after = between(election, 0.1, 0.5);
                if inner.stand(&electorate).await == Outcome::Lost {
                    retry_after *= 1 << doublings;
                    doublings = DOUBLINGS_MAX.min(doublings + 1);
                }
                stands_at = Instant::now() + retry_after;
                pause = Duration::ZERO;
            }
        } else {
            doublings = 0;
        }
        drop(inner);
        tokio::time::sleep(pause.max(CHECK_EVERY)).await;
    }
}

impl Inner {
    /// The voters, if this node is one and may stand for election.
    fn electorate_of_follower(&self) -> Option<Electorate> {
        if *self.run_state.borrow() != RunState::Running {
            return None;
        }
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow();
        let may_stand = matches!(metrics.state, ServerState::Follower | ServerState::Candidate);
        let membership = metrics.membership_config.membership();
        let configs = membership.get_joint_config().clone();
        let is_voter = configs.iter().any(|config| config.contains(&self.options.node));
        let others = membership
            .nodes()
            .filter(|(id, _)| **id != self.options.node && configs.iter().any(|config| config.contains(*id)));
        let others = others.map(|(id, peer)| (*id, peer.clone())).collect();
        (may_stand && is_voter).then_some(Electorate { configs, others })
    }

    fn envelope(&self, to: u64, peer: &Peer) -> Envelope {
        Envelope {
            cluster: self.cluster,
            from: self.options.node,
            to,
            store: peer.store,
            quorum_age_ms: self.contact.quorum_age_ms(),
        }
    }

    /// Stands for election if a majority would vote for this node.
    async fn stand(&self, electorate: &Electorate) -> Outcome {
        let raft = self.raft();
        let Some(last_log_id) = self.last_log_id().await else {
            return Outcome::Withdrawn;
        };
        let term = raft.metrics().borrow().current_term;
        let request = VoteRequest::new(Vote::new(term + 1, self.options.node), last_log_id);
        let votes = self.votes(electorate, |envelope, peer| {
            self.transport
                .pre_vote(peer, wire::put_vote(envelope.open(), &request), REPLY_TIMEOUT)
        });
        let granted = votes.await;
        if !electorate.is_majority(&granted) {
            tracing::debug!(
                ?granted,
                "not standing for election, because a majority follows a leader or has more log"
            );
            return Outcome::Withdrawn;
        }
        tracing::info!(term = term + 1, "the leader is silent; standing for election");
        if raft.trigger().elect().await.is_err() {
            return Outcome::Withdrawn;
        }
        let leader = self.wait_for_leader(term + 1, self.options.election / 2).await;
        leader.map_or(Outcome::Lost, |_| Outcome::Decided)
    }

    /// Sends a message to all other voters. Returns who agreed, with this node, as soon as that is a majority.
    async fn votes(&self, electorate: &Electorate, send: impl Fn(Envelope, &Peer) -> PeerFuture) -> BTreeSet<u64> {
        let mut replies = JoinSet::new();
        for (id, peer) in &electorate.others {
            let (id, reply) = (*id, send(self.envelope(*id, peer), peer));
            replies.spawn(async move { (id, tokio::time::timeout(REPLY_TIMEOUT, reply).await) });
        }
        let mut granted = BTreeSet::from([self.options.node]);
        while !electorate.is_majority(&granted)
            && let Some(reply) = replies.join_next().await
        {
            let Ok((id, Ok(Ok(reply)))) = reply else { continue };
            if wire::vote_reply(reply).is_ok_and(|reply| reply.vote_granted) {
                granted.insert(id);
            }
        }
        granted
    }

    /// Waits for a leader of this or a later term. `None` if there is none in time.
    async fn wait_for_leader(&self, term: u64, limit: Duration) -> Option<u64> {
        let mut metrics = self.raft().metrics();
        let known = metrics.wait_for(|metrics| metrics.current_term >= term && metrics.current_leader.is_some());
        let known = tokio::time::timeout(limit, known).await.ok()?.ok()?;
        known.current_leader
    }

    /// Last entry of the log; `None` if the log can't be read.
    async fn last_log_id(&self) -> Option<Option<LogId>> {
        let mut log = self.core.read().log.clone()?;
        log.get_log_state().await.ok().map(|state| state.last_log_id)
    }

    /// Ends the lease of the current leader on the other voters, who then can vote at once.
    ///
    /// openraft rejects votes while that lease runs. A message with a newer vote that isn't committed ends the lease.
    /// The voters change nothing else, because no log has the position that the message continues from.
    async fn end_leases(&self, electorate: &Electorate, term: u64) {
        let request = AppendEntriesRequest {
            vote: Vote::new(term, self.options.node),
            prev_log_id: Some(LogId::new(CommittedLeaderId::new(term, self.options.node), NOWHERE)),
            entries: Vec::new(),
            leader_commit: None,
        };
        let mut replies = JoinSet::new();
        for (id, peer) in &electorate.others {
            let payload = wire::put_append(self.envelope(*id, peer).open(), &request);
            let reply = self.transport.append(peer, payload, REPLY_TIMEOUT);
            replies.spawn(tokio::time::timeout(REPLY_TIMEOUT, reply));
        }
        // This node and as many others as the next vote needs.
        let mut ended = 1;
        while ended * 2 <= electorate.others.len() + 1
            && let Some(reply) = replies.join_next().await
        {
            ended += usize::from(matches!(reply, Ok(Ok(Ok(_)))));
        }
        // The rest of the messages is still sent.
        replies.detach_all();
    }
}

impl Consensus {
    /// Handles the question whether this node would vote for a candidate; returns the encoded reply.
    ///
    /// # Errors
    /// [`ReceiveError`] if the message is invalid or meant for another node, or if Raft has stopped.
    pub async fn receive_pre_vote(&self, payload: Bytes) -> Result<Bytes, ReceiveError> {
        let (_, reader) = self.open_envelope(payload)?;
        let request = wire::vote(reader)?;
        let inner = &self.inner;
        let last_log_id = inner.last_log_id().await;
        let last_log_id = last_log_id.ok_or_else(|| ReceiveError::Stopped(inner.why_stopped(&"the log is closed")))?;
        let lease = leader_lease(inner.options.heartbeat, inner.options.election);
        let silence = if self.view().leads {
            Duration::from_millis(inner.contact.quorum_age_ms())
        } else {
            inner.contact.leader_heard().elapsed()
        };
        let reply = VoteResponse {
            vote: request.vote,
            vote_granted: silence >= lease && request.last_log_id >= last_log_id,
            last_log_id,
        };
        Ok(wire::put_vote_reply(&reply))
    }

    /// Handles the leader's request to take over; returns the encoded reply once this node leads or has failed.
    ///
    /// # Errors
    /// [`ReceiveError`] if the message is invalid or doesn't come from the leader, or if Raft has stopped.
    pub async fn receive_take_over(&self, payload: Bytes) -> Result<Bytes, ReceiveError> {
        let (envelope, reader) = self.open_envelope(payload)?;
        reader.finish()?;
        let inner = &self.inner;
        let raft = inner.raft();
        let (term, leader) = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow();
            (metrics.current_term + 1, metrics.current_leader)
        };
        let mut reply = VoteResponse {
            vote: Vote::new(term, inner.options.node),
            vote_granted: false,
            last_log_id: None,
        };
        if leader == Some(envelope.from)
            && let Some(electorate) = inner.electorate_of_follower()
        {
            tracing::info!(from = envelope.from, term, "taking over as leader");
            inner.end_leases(&electorate, term).await;
            let elected = raft.trigger().elect().await;
            elected.map_err(|error| ReceiveError::Stopped(inner.why_stopped(&error)))?;
            reply.vote_granted = inner.wait_for_leader(term, HAND_OVER_TIMEOUT).await == Some(inner.options.node);
        }
        Ok(wire::put_vote_reply(&reply))
    }

    /// Hands leadership to the member with the most complete log, so that writes hardly pause when this node stops.
    ///
    /// Commands that are proposed meanwhile wait for the new leader. `may_lead` says which voters are suitable. Returns
    /// whether another node leads. Has no effect if this node isn't the leader or there is no other suitable voter.
    pub async fn hand_over(&self, may_lead: impl Fn(u64) -> bool) -> bool {
        if !self.view().leads || self.inner.handing_over.send_replace(true) {
            return false;
        }
        let handed_over = tokio::time::timeout(HAND_OVER_TIMEOUT, self.try_hand_over(may_lead)).await;
        self.inner.handing_over.send_replace(false);
        handed_over.unwrap_or(false)
    }

    async fn try_hand_over(&self, may_lead: impl Fn(u64) -> bool) -> bool {
        // A command that is still in flight would make this log longer than the successor's.
        while Arc::strong_count(&self.inner.proposed) > 1 {
            tokio::time::sleep(CHECK_EVERY).await;
        }
        let Some(last_log_id) = self.inner.last_log_id().await else {
            return false;
        };
        let last_log = last_log_id.map_or(0, |id| id.index);
        loop {
            let view = self.view();
            let others = view
                .members
                .iter()
                .filter(|m| m.voter && m.id != view.node && may_lead(m.id));
            let matched = |id: &u64| view.matched.get(id).copied().unwrap_or(0);
            let Some(successor) = others.max_by_key(|member| matched(&member.id)) else {
                return false;
            };
            if !view.leads {
                return true;
            }
            if matched(&successor.id) < last_log {
                tokio::time::sleep(CHECK_EVERY).await;
                continue;
            }
            let payload = self.inner.envelope(successor.id, &successor.peer).open().0.into();
            let reply = self
                .inner
                .transport
                .take_over(&successor.peer, payload, HAND_OVER_TIMEOUT);
            return match reply.await.map(wire::vote_reply) {
                Ok(Ok(reply)) if reply.vote_granted => {
                    tracing::info!(to = successor.id, "handed leadership over");
                    self.wait_for_successor().await;
                    true
                }
                Ok(_) => false,
                Err(error) => {
                    tracing::info!(%error, to = successor.id, "can't hand leadership over; the others will elect a leader");
                    false
                }
            };
        }
    }

    /// Waits until this node knows the new leader, so that clients can be sent there.
    async fn wait_for_successor(&self) {
        let mut metrics = self.inner.raft().metrics();
        let node = self.inner.options.node;
        let known = metrics.wait_for(|metrics| metrics.current_leader.is_some_and(|leader| leader != node));
        let _ = known.await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn majority_is_needed_in_each_configuration() {
        let electorate = Electorate {
            configs: vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5])],
            others: BTreeMap::new(),
        };
        let check = |granted: &[u64]| electorate.is_majority(&granted.iter().copied().collect());
        assert!(!check(&[1, 2, 3]) && !check(&[3, 4, 5]) && !check(&[1, 3]));
        assert!(check(&[1, 3, 4]));
    }

    #[test]
    fn lease_is_shorter_than_the_timeout_and_longer_than_a_heartbeat() {
        for (heartbeat, election) in [(200, 1_000), (250, 750), (20, 60), (100, 2_000)] {
            let (heartbeat, election) = (Duration::from_millis(heartbeat), Duration::from_millis(election));
            let lease = leader_lease(heartbeat, election);
            assert!(
                lease > heartbeat && lease < election,
                "{heartbeat:?} {election:?} {lease:?}"
            );
        }
    }
}
