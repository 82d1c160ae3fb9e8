//! Follows the other Pods in the `LeaderWorkerSet` groups whose leaders this agent serves.
//!
//! An engine on several nodes often has an API server only in the leader, and ends with any Pod of the group. The
//! followers run on other nodes, so the agent's own queries don't find the followers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::{EnginePod, PodState, PodTable, PodWatch, SetGroup};

/// Longest wait for the Pods of new groups. Without these Pods, a restarted agent would end the drain that a follower
/// has begun.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of a leader's followers that affects the leader's engines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Followers {
    /// The followers' addresses, sorted.
    pub addresses: Vec<IpAddr>,
    /// Whether a follower is being deleted, or is taken out of service by a label.
    pub are_leaving: bool,
    /// Whether a follower is being deleted, and the follower's hook asks for a hand-over.
    pub hand_over: bool,
}

/// A watch for each group.
#[derive(Default)]
pub struct GroupWatches(BTreeMap<SetGroup, PodWatch>);

impl GroupWatches {
    /// Watches the groups of the leaders in `table`, and no others.
    pub async fn follow(&mut self, pods: &PodWatch, table: &PodTable) {
        let groups: BTreeSet<&SetGroup> = table.pods().filter_map(led_group).collect();
        self.0.retain(|group, _| groups.contains(group));
        let mut new = Vec::new();
        for group in groups {
            if !self.0.contains_key(group) {
                let watch = pods.watch_group(group);
                new.push(watch.table());
                self.0.insert(group.clone(), watch);
            }
        }
        let deadline = Instant::now() + LIST_TIMEOUT;
        for mut table in new {
            // A watch logs its own failures, and tries again.
            let _ = timeout_at(deadline, table.wait_for(PodTable::is_complete)).await;
        }
    }

    /// The followers of a Pod in `table`; none unless the Pod is a leader.
    #[must_use]
    pub fn followers_of(&self, leader: &EnginePod, table: &PodTable) -> Followers {
        let mut found = Followers::default();
        let Some((group, watch)) = led_group(leader).and_then(|group| self.0.get_key_value(group)) else {
            return found;
        };
        let of_group = watch.table.borrow();
        // Either watch may be ahead of the other.
        for pod in of_group.pods().chain(table.pods()) {
            let member = pod.member.as_ref().filter(|_| pod.state != PodState::Ended);
            if let Some(member) = member.filter(|member| member.group == *group && !member.is_leader) {
                found.addresses.extend(member.address);
                found.are_leaving |= matches!(pod.state, PodState::Terminating | PodState::Draining);
                found.hand_over |= pod.hands_over && pod.state == PodState::Terminating;
            }
        }
        found.addresses.sort_unstable();
        found.addresses.dedup();
        found
    }
}

fn led_group(pod: &EnginePod) -> Option<&SetGroup> {
    let member = pod.member.as_ref().filter(|member| member.is_leader)?;
    (pod.state != PodState::Ended).then_some(&member.group)
}
