//! Adds, removes and replaces members at run time.

use std::time::Duration;

use cairn_net::cause_of;
use cairn_net::security::{Caller, Callers};
use cairn_proto::v1;
use cairn_raft_store::{ChangeError, Peer};
use tonic::{Request, Response, Status};

use super::Service;
use crate::config::{bare_address, check_address, is_on_this_host, is_unspecified};
use crate::history::change;

/// A joining node that receives nothing for this long has failed.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

fn change_failed(error: &ChangeError) -> Status {
    match error {
        ChangeError::NotLeader { .. } => Status::unavailable("leadership changed; retry"),
        ChangeError::Rejected(_) => Status::failed_precondition(error.to_string()),
        ChangeError::InProgress => Status::aborted(error.to_string()),
        ChangeError::TooSlow { .. } => Status::deadline_exceeded(error.to_string()),
        ChangeError::Unknown(_) => Status::unavailable(error.to_string()),
    }
}

impl Service {
    /// Queries a joining node, and checks the id and the cluster. The node must have no data, unless already a member.
    async fn joining_node(&self, id: u64, address: &str) -> Result<Peer, Status> {
        if id == 0 {
            return Err(Status::invalid_argument("`id` is 0; use 1 or more"));
        }
        check_address("address", address).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let address = bare_address(address).to_owned();
        let view = self.node.consensus.view();
        if let Some(own) = view.member(view.node)
            && is_unspecified(&own.peer.address)
            && !is_on_this_host(&address)
        {
            return Err(Status::failed_precondition(format!(
                "node {} has no address for other hosts, only {}; set `advertise` in its configuration, restart it, and add node {id} \
                 again",
                own.id, own.peer.address
            )));
        }
        let probe = self
            .node
            .peers
            .probe(&address, &self.node.config.cluster)
            .await
            .map_err(|status| {
                Status::failed_precondition(format!(
                    "node {id} isn't reachable at {address} ({}); start it with `join = true` first",
                    cause_of(&status)
                ))
            })?;
        let cluster = &self.node.config.cluster;
        if probe.cluster != *cluster {
            let problem = format!(
                "the node at {address} belongs to cluster {:?}, not {cluster:?}",
                probe.cluster
            );
            return Err(Status::failed_precondition(problem));
        }
        if probe.node != id {
            let problem = format!("the node at {address} has id {}, not {id}", probe.node);
            return Err(Status::failed_precondition(problem));
        }
        let member = view.member(id).is_some_and(|member| member.peer.store == probe.store);
        if probe.initialised && !member {
            return Err(Status::failed_precondition(format!(
                "the node at {address} already has data of a cluster; start it with an empty data_dir and `join = true`"
            )));
        }
        Ok(Peer {
            address,
            store: probe.store,
        })
    }

    /// The leader sends the cluster token to the address that a caller names. Every router's host has the operators' token, and
    /// could so get the right to apply. A node that lags doesn't know whether there is a configuration, so it first catches up.
    pub(super) async fn check_may_name_address<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let callers = request.extensions().get::<Callers>();
        if callers.is_some_and(|callers| callers.has_rights_of(Caller::IndexNode)) {
            return Ok(());
        }
        self.node.catch_up(None).await?;
        if self.present_version().is_none() {
            return Ok(());
        }
        Err(Status::permission_denied(
            "in a cluster with a configuration, only the cluster token may name a member's address; name its file with --token-file",
        ))
    }

    /// Lists a change of the members. A node that joins or moves by itself names no author, and is no operator.
    pub(super) async fn record_members(&self, author: &str, detail: &str) {
        if !author.is_empty() {
            self.node.record(change(author, "members", detail)).await;
        }
    }

    async fn members_after(&self, result: Result<(), ChangeError>) -> Result<Response<v1::MembersReply>, Status> {
        match result {
            Ok(()) => Ok(Response::new(v1::MembersReply {
                members: self.members_status().await,
            })),
            Err(error) => Err(change_failed(&error)),
        }
    }

    pub(super) async fn add(&self, id: u64, address: &str) -> Result<Response<v1::MembersReply>, Status> {
        let peer = self.joining_node(id, address).await?;
        let known = self.node.consensus.view().member(id).map(|member| member.peer.clone());
        // The same address has another data directory, so the old directory is lost.
        if known.is_some_and(|known| known.address == peer.address && known.store != peer.store) {
            tracing::warn!(id, "a member lost its data; replacing it with an empty one");
            let removed = self.node.consensus.remove_member(id).await;
            removed.map_err(|error| change_failed(&error))?;
        }
        tracing::info!(id, address = peer.address, "adding a member");
        self.members_after(self.node.consensus.add_member(id, peer, CATCH_UP_TIMEOUT).await)
            .await
    }

    pub(super) async fn update(&self, id: u64, address: &str) -> Result<Response<v1::MembersReply>, Status> {
        check_address("address", address).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let address = bare_address(address);
        let node = &self.node;
        let reached = node.peers.probe(address, &node.config.cluster).await;
        let peer = node.consensus.view().member(id).map(|member| member.peer.clone());
        let store = peer.as_ref().map(|peer| peer.store);
        if let (Ok(reply), Some(store)) = (&reached, store)
            && reply.store != store
        {
            let found = reply.node;
            let problem =
                format!("another data directory is in use at {address}, that of node {found}; check the address");
            return Err(Status::failed_precondition(problem));
        }
        if let (Err(status), Some(peer)) = (&reached, peer) {
            let current = node.peers.address_of(&peer);
            let found = node.peers.probe(&current, &node.config.cluster).await;
            if found.is_ok_and(|reply| reply.store == peer.store) {
                return Err(Status::failed_precondition(format!(
                    "node {id} isn't reachable at {address} ({}), but runs at {current}; check the address",
                    cause_of(status)
                )));
            }
        }
        tracing::info!(id, address, "changing the address of a member");
        let updated = node.consensus.update_member(id, address).await;
        if let (Ok(()), Some(store)) = (&updated, store) {
            node.peers.learn(store, address);
        }
        self.members_after(updated).await
    }

    pub(super) async fn remove(&self, id: u64) -> Result<Response<v1::MembersReply>, Status> {
        tracing::info!(id, "removing a member");
        self.members_after(self.node.consensus.remove_member(id).await).await
    }

    pub(super) async fn replace(
        &self,
        old: u64,
        new: u64,
        address: &str,
    ) -> Result<Response<v1::MembersReply>, Status> {
        let peer = self.joining_node(new, address).await?;
        tracing::info!(old, new, address = peer.address, "replacing a member");
        let replaced = self.node.consensus.replace_member(old, new, peer, CATCH_UP_TIMEOUT);
        self.members_after(replaced.await).await
    }
}
