//! Hands leadership to another node while this node's disk alarm is raised, so that writes go on.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use crate::node::Node;

/// How often the alarm is checked.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Runs until the node stops.
pub(crate) async fn run(node: Weak<Node>) {
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let Some(node) = node.upgrade() else { return };
        if node.consensus.disk_alarm().is_none() || !node.current_leadership().leads {
            continue;
        }
        let view = node.consensus.view();
        let probes = view
            .members
            .iter()
            .filter(|member| member.voter && member.id != view.node)
            .map(|member| async {
                let address = node.peers.address_of(&member.peer);
                let reply = node.peers.probe(&address, &node.config.cluster).await.ok()?;
                reply.disk_alarm.is_empty().then_some(reply.node)
            });
        let healthy: BTreeSet<u64> = futures::future::join_all(probes).await.into_iter().flatten().collect();
        if !healthy.is_empty() {
            node.consensus.hand_over(|id| healthy.contains(&id)).await;
        }
    }
}
