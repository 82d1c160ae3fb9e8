//! Checks before a node forms a new cluster by itself: the other members must have lost the majority.

use cairn_proto::v1;
use cairn_raft_store::MemberView;

use crate::config::{Config, bare_address};
use crate::peers::Peers;

/// Attempts to reach each member. A busy member may not reply in the time of one probe.
const PROBES: usize = 5;

/// Fails if the members that reply have a majority, alone or together with this node. A second cluster would take
/// their agents and routers away.
pub(crate) async fn check_majority_is_lost(
    config: &Config,
    peers: &Peers,
    members: Vec<MemberView>,
) -> Result<(), String> {
    let own = members
        .iter()
        .find(|member| member.id == config.node_id)
        .map(|member| member.peer.store);
    let mut addresses: Vec<String> = members
        .iter()
        .filter(|member| member.id != config.node_id)
        .map(|member| member.peer.address.clone())
        .collect();
    // Members that moved, and members that joined after this node was stopped.
    let listed = config
        .initial_members
        .iter()
        .filter(|member| member.id != config.node_id);
    addresses.extend(listed.map(|member| bare_address(&member.address).to_owned()));
    addresses.sort_unstable();
    addresses.dedup();
    let probes = addresses.iter().map(|address| async move {
        for _ in 0..PROBES {
            if let Ok(reply) = peers.probe(address, &config.cluster).await {
                return Some(reply);
            }
        }
        None
    });
    let replies = futures::future::join_all(probes).await;
    let replies: Vec<v1::ProbeReply> = replies
        .into_iter()
        .flatten()
        .filter(|reply| reply.cluster == config.cluster && reply.initialised)
        .collect();
    // The member that has applied most knows the latest membership.
    let latest = replies
        .iter()
        .max_by_key(|reply| reply.member.as_ref().map_or(0, |member| member.applied_index));
    let Some(latest) = latest else {
        return Ok(());
    };
    let voters: Vec<&v1::MemberStore> = latest.members.iter().filter(|member| member.voter).collect();
    let majority = voters.len() / 2 + 1;
    let mut up: Vec<u64> = voters
        .iter()
        .filter(|voter| replies.iter().any(|reply| reply.store == voter.store))
        .map(|voter| voter.id)
        .collect();
    up.sort_unstable();
    let names: Vec<String> = up.iter().map(ToString::to_string).collect();
    let names = names.join(", ");
    if up.len() >= majority {
        return Err(format!(
            "the cluster works: {} of its {} voters are up (nodes {names}). Nothing was changed. Start this node to let it rejoin. \
             To replace the cluster by this node all the same, stop the others first",
            up.len(),
            voters.len()
        ));
    }
    let is_voter = voters.iter().any(|voter| Some(voter.store) == own);
    if is_voter && !up.is_empty() && up.len() + 1 >= majority {
        return Err(format!(
            "this node and those that are up ({names}) are a majority of the {} voters. Nothing was changed. Start this node: the \
             cluster then works again",
            voters.len()
        ));
    }
    Ok(())
}
