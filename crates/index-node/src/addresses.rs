//! Keeps the addresses of members up to date: a node whose address changed informs the others, and the leader records
//! the address.
//!
//! Members are identified by data directory, not by address. So a node that moved is found again as soon as it can
//! reach one other member, and a cluster whose nodes all moved needs only the new addresses in `initial_members`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Weak;
use std::time::Duration;

use cairn_proto::v1;
use cairn_raft_store::NodeView;

use crate::bootstrap::{self, BootstrapError};
use crate::config::{bare_address, is_unspecified};
use crate::node::{NO_CONTACT_MS, Node};

/// How often addresses are checked.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Checks after which a learner asks to become a voter. Until then, the call that added the learner may still complete
/// the promotion.
const CHECKS_AS_LEARNER: u32 = 5;

/// Runs until the node stops. Returns an error if another cluster of the same name is older than this node's.
pub(crate) async fn run(node: Weak<Node>) -> Result<(), BootstrapError> {
    let mut checks_as_learner = 0;
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let Some(node) = node.upgrade() else { return Ok(()) };
        if node.stopping.is_cancelled() {
            return Ok(());
        }
        if !node.consensus.is_initialised() {
            continue;
        }
        let view = node.consensus.view();
        let recorded = view.member(view.node).map(|member| member.peer.address.as_str());
        let own = own_address(&node.config.advertise, node.has_configured_address, recorded);
        if view.leads {
            record_moved_members(&node, &view, own).await;
        }
        let has_moved = recorded.is_some_and(|recorded| recorded != own);
        let is_formed = node.config.initial_members.iter().all(|m| view.member(m.id).is_some());
        // The leader doesn't reach a node whose recorded address is wrong, and the node may not know what is recorded.
        let is_cut_off = node.consensus.quorum_age_ms() > NO_CONTACT_MS;
        if has_moved || view.leader.is_none() || is_cut_off || !is_formed {
            announce(&node, &view, own).await?;
        }
        // The call that added this node has failed, for example because the leader changed.
        let is_learner = view.member(view.node).is_some_and(|member| !member.voter);
        checks_as_learner = if is_learner { checks_as_learner + 1 } else { 0 };
        if checks_as_learner >= CHECKS_AS_LEARNER
            && let Some(leader) = view.leader_address()
        {
            let joined = tokio::select! {
                () = node.stopping.cancelled() => return Ok(()),
                joined = bootstrap::join(&node.config, &node.peers, leader, own) => joined,
            };
            match joined {
                Ok(()) => tracing::info!("this node is a voter now"),
                Err(problem) => tracing::info!(problem, "this node isn't a voter yet"),
            }
            checks_as_learner = 0;
        }
    }
}

/// The address at which others reach this node. `recorded` is the address in the membership. `advertised` is the
/// configured address, or else the listen address.
///
/// A listener knows neither the host name, which the certificate may require, nor a reachable address when bound to a
/// wildcard. So what an operator wrote in `cairn members add` stays, unless the node clearly moved.
fn own_address<'a>(advertised: &'a str, is_configured: bool, recorded: Option<&'a str>) -> &'a str {
    let Some(recorded) = recorded.filter(|_| !is_configured) else {
        return advertised;
    };
    let is_ip = recorded.parse::<SocketAddr>().is_ok();
    let port = |address: &str| address.rsplit_once(':').map(|(_, port)| port.to_owned());
    let has_moved = !is_unspecified(advertised) && (is_ip || port(advertised) != port(recorded));
    if has_moved { advertised } else { recorded }
}

/// Sends the current address of this node to all known addresses.
async fn announce(node: &Node, view: &NodeView, own_address: &str) -> Result<(), BootstrapError> {
    let configured = node.config.initial_members.iter();
    let configured = configured.map(|member| bare_address(&member.address).to_owned());
    let members = view.members.iter().map(|member| node.peers.address_of(&member.peer));
    let mut addresses: BTreeSet<String> = configured.chain(members).collect();
    addresses.remove(own_address);
    let own = v1::MemberStore {
        id: view.node,
        address: own_address.to_owned(),
        store: node.consensus.identity().store,
        voter: view.member(view.node).is_some_and(|member| member.voter),
    };
    let replies = addresses
        .iter()
        .map(|address| node.peers.announce(address, &node.config.cluster, own.clone()));
    let replies = futures::future::join_all(replies).await;
    for (address, reply) in addresses.iter().zip(replies) {
        let Ok(reply) = reply else { continue };
        if view
            .member(reply.node)
            .is_some_and(|member| member.peer.store == reply.store)
        {
            node.peers.learn(reply.store, address);
        }
        check_other_cluster(view, own.store, &reply, address)?;
    }
    Ok(())
}

/// Fails if `reply` comes from a cluster of the same name that this node's cluster must give way to.
///
/// The first member forms a cluster alone if no other member has started. If the first member had lost its data and the
/// others were only down, the others have the older cluster.
fn check_other_cluster(
    view: &NodeView,
    own_store: u64,
    reply: &v1::ProbeReply,
    address: &str,
) -> Result<(), BootstrapError> {
    let is_alone = view.members.len() == 1;
    let knows_this_node = reply.members.iter().any(|member| member.store == own_store);
    if !is_alone || !reply.initialised || reply.members.len() < 2 || knows_this_node {
        return Ok(());
    }
    Err(BootstrapError::OlderCluster {
        node: view.node,
        address: address.to_owned(),
        cluster: reply.cluster.clone(),
    })
}

/// Writes learned addresses to the membership, on the leader.
async fn record_moved_members(node: &Node, view: &NodeView, own_address: &str) {
    for member in &view.members {
        let address = if member.id == view.node {
            own_address.to_owned()
        } else {
            node.peers.address_of(&member.peer)
        };
        if address == member.peer.address {
            continue;
        }
        tracing::info!(
            id = member.id,
            from = member.peer.address,
            to = address,
            "a member has a new address"
        );
        if let Err(error) = node.consensus.update_member(member.id, &address).await {
            tracing::debug!(%error, id = member.id, "the new address isn't recorded yet");
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_raft_store::{MemberView, Peer};

    use super::*;

    #[test]
    fn listener_replaces_a_recorded_address_only_after_a_move() {
        for (advertised, is_configured, recorded, expect) in [
            ("10.0.0.9:7400", true, Some("index-1:7400"), "10.0.0.9:7400"),
            ("127.0.0.1:7400", false, None, "127.0.0.1:7400"),
            // Added by an operator.
            ("0.0.0.0:7400", false, Some("10.0.0.4:7400"), "10.0.0.4:7400"),
            ("[::]:7400", false, Some("index-4:7400"), "index-4:7400"),
            ("10.0.0.4:7400", false, Some("index-4:7400"), "index-4:7400"),
            // Moved.
            ("10.0.0.9:7400", false, Some("10.0.0.4:7400"), "10.0.0.9:7400"),
            ("127.0.0.1:7500", false, Some("localhost:7400"), "127.0.0.1:7500"),
        ] {
            assert_eq!(
                own_address(advertised, is_configured, recorded),
                expect,
                "{advertised} {recorded:?}"
            );
        }
    }

    #[test]
    fn lone_node_gives_way_to_a_cluster_that_does_not_know_it() {
        let view = |members: u64| NodeView {
            node: 1,
            members: (1..=members)
                .map(|id| MemberView {
                    id,
                    peer: Peer::default(),
                    voter: true,
                })
                .collect(),
            ..NodeView::default()
        };
        let reply = |stores: &[u64]| v1::ProbeReply {
            initialised: true,
            members: stores
                .iter()
                .map(|store| v1::MemberStore {
                    store: *store,
                    ..v1::MemberStore::default()
                })
                .collect(),
            ..v1::ProbeReply::default()
        };
        let check = |members, stores: &[u64]| check_other_cluster(&view(members), 7, &reply(stores), "a").is_ok();
        assert!(!check(1, &[1, 2, 3]), "the other cluster is older");
        assert!(check(1, &[7, 2, 3]), "the other node is a member that was removed");
        assert!(check(1, &[9]), "the other node is alone, too");
        assert!(check(3, &[1, 2, 3]), "this cluster has other members");
    }
}
