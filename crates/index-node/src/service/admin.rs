//! The `Admin` service: status, drains, policies, members, snapshots and the history.

use std::time::{Duration, Instant};

use cairn_index::{Command, Effect, FeatureLevel};
use cairn_proto::{author_of, limits, v1};
use tonic::{Request, Response, Status};

use super::{Service, unknown_pool};
use crate::history::{change, log};
use crate::node::Target;
use crate::peers::{FORWARDED, forwarded, forwarded_change, forwarding_failed};

/// How long a follower waits for the leader's status before replying with the local status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit of a snapshot: enough for a hundred million block locations on a slow disk.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval at which a requested snapshot is checked.
const SNAPSHOT_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Checks after which the snapshot is requested again.
const CHECKS_PER_SNAPSHOT_REQUEST: u32 = 200;

#[tonic::async_trait]
impl v1::admin_server::Admin for Service {
    /// Returns the leader's status, because only the leader knows when each agent was last active. Falls back to this
    /// node's own status.
    async fn status(&self, request: Request<v1::StatusRequest>) -> Result<Response<v1::StatusReply>, Status> {
        let now = self.node.current_leadership();
        let is_forwarded = request.metadata().contains_key(FORWARDED);
        if let (Some((_, address)), false, false) = (&now.leader, now.leads, is_forwarded)
            && let Ok(mut client) = self.node.peers.admin(address)
        {
            let requested = client.status(forwarded(v1::StatusRequest {}));
            if let Ok(Ok(reply)) = tokio::time::timeout(STATUS_TIMEOUT, requested).await {
                let mut reply = reply.into_inner();
                reply.node = self.node.config.node_id;
                if !reply.members.iter().any(|member| member.id == reply.node) && self.node.consensus.is_initialised() {
                    reply.members.push(self.removed_member());
                }
                return Ok(Response::new(reply));
            }
        }
        let (members, support) = tokio::join!(self.members_status(), self.node.supported_level());
        Ok(Response::new(v1::StatusReply {
            cluster: self.node.config.cluster.clone(),
            node: self.node.config.node_id,
            leader: now.leader.map_or(0, |(id, _)| id),
            members,
            workers: self.workers_status(),
            stores: self.stores_status(),
            findings: self.node.loads.findings(),
            least_used: self.node.loads.least_used(),
            pools: self.node.loads.pools(),
            groups: self.node.loads.lockstep_groups(),
            feature_level: self.node.consensus.read(|state| state.registry().feature_level.0),
            feature_level_max: FeatureLevel::LATEST.0,
            held_back_by: support.held_back_by,
            routers: self.node.loads.routers().routers,
            absent_drains: self.absent_drains(),
            configuration: self.present_version(),
        }))
    }

    async fn snapshot(&self, _request: Request<v1::SnapshotRequest>) -> Result<Response<v1::SnapshotReply>, Status> {
        let consensus = &self.node.consensus;
        let (wanted, failed) = (consensus.view().applied, consensus.failed_snapshots());
        let begun = Instant::now();
        let mut checks = 0u32;
        loop {
            let index = consensus.view().snapshot;
            if index >= wanted {
                return Ok(Response::new(v1::SnapshotReply { index }));
            }
            if consensus.failed_snapshots() > failed
                && let Some(error) = consensus.snapshot_error()
            {
                return Err(Status::internal(format!("{error}; the node retries later")));
            }
            if begun.elapsed() > SNAPSHOT_TIMEOUT {
                return Err(Status::deadline_exceeded(
                    "the snapshot isn't finished in time; the node continues to build it",
                ));
            }
            // A build that was running before this call may end at an earlier log position, so the request is repeated.
            if checks.is_multiple_of(CHECKS_PER_SNAPSHOT_REQUEST) {
                let requested = consensus.snapshot().await;
                requested.map_err(|error| Status::unavailable(error.to_string()))?;
            }
            checks += 1;
            tokio::time::sleep(SNAPSHOT_CHECK_INTERVAL).await;
        }
    }

    async fn history(&self, request: Request<v1::HistoryRequest>) -> Result<Response<v1::HistoryReply>, Status> {
        if let Target::Leader(address) = self.node.target("history", &request).await? {
            return self
                .node
                .peers
                .admin(&address)?
                .history(forwarded(request.into_inner()))
                .await
                .map_err(forwarding_failed);
        }
        self.node.catch_up(None).await?;
        let events = self.node.consensus.read(|state| state.registry().events.clone());
        let mut events = Vec::from_iter(events.iter().map(|event| v1::Event {
            at_ms: event.at_ms,
            kind: event.kind.as_str().into(),
            pool: event.pool.clone(),
            check: event.check.clone(),
            count: event.count,
            detail: event.detail.clone(),
        }));
        events.sort_by_key(|event| event.at_ms);
        Ok(Response::new(v1::HistoryReply {
            changes: self.changes(),
            events,
        }))
    }

    async fn configuration(
        &self,
        request: Request<v1::ConfigurationRequest>,
    ) -> Result<Response<v1::ConfigurationReply>, Status> {
        if let Target::Leader(address) = self.node.target("configuration", &request).await? {
            return self
                .node
                .peers
                .admin(&address)?
                .configuration(forwarded(request.into_inner()))
                .await
                .map_err(forwarding_failed);
        }
        self.node.catch_up(None).await?;
        self.version(request.get_ref().version).await.map(Response::new)
    }

    async fn routers(&self, request: Request<v1::RoutersRequest>) -> Result<Response<v1::RoutersReply>, Status> {
        if let Target::Leader(address) = self.node.target("routers", &request).await? {
            return self
                .node
                .peers
                .admin(&address)?
                .routers(forwarded(request.into_inner()))
                .await
                .map_err(forwarding_failed);
        }
        self.node.await_routers().await;
        self.node.forget_gone_routers();
        Ok(Response::new(self.node.loads.routers()))
    }

    async fn drain(&self, request: Request<v1::DrainRequest>) -> Result<Response<v1::DrainReply>, Status> {
        if let Target::Leader(address) = self.node.target("drain", &request).await? {
            return self
                .node
                .peers
                .admin(&address)?
                .drain(forwarded_change(request))
                .await
                .map_err(forwarding_failed);
        }
        let author = author_of(&request);
        self.change_drains(&author, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn set_policy(&self, request: Request<v1::SetPolicyRequest>) -> Result<Response<v1::SetPolicyReply>, Status> {
        if let Target::Leader(address) = self.node.target("set_policy", &request).await? {
            return self
                .node
                .peers
                .admin(&address)?
                .set_policy(forwarded_change(request))
                .await
                .map_err(forwarding_failed);
        }
        let v1::SetPolicyRequest { pool, policy } = request.get_ref().clone();
        for (field, value) in [("pool", &pool), ("policy", &policy)] {
            if value.len() > limits::NAME_BYTES_MAX {
                return Err(Status::invalid_argument(format!("`{field}` is too long")));
            }
        }

        let shown = if policy.is_empty() { "default" } else { &policy };
        let change = change(&author_of(&request), "policy", &format!("{pool} {shown}"));
        let name = pool.clone();
        let not_found = || self.node.consensus.read(|state| unknown_pool(state, &name));
        if !self.node.keeps_history().await? {
            self.node
                .commit_existing(&Command::SetPolicy { pool, policy }, not_found)
                .await?;
            log(&change);
        } else if !self.node.operate(change, Effect::Policy { pool, policy }).await? {
            return Err(Status::not_found(not_found()));
        }
        Ok(Response::new(v1::SetPolicyReply {}))
    }

    async fn add_member(&self, request: Request<v1::AddMemberRequest>) -> Result<Response<v1::MembersReply>, Status> {
        self.check_may_name_address(&request).await?;
        if let Target::Leader(address) = self.node.target("add_member", &request).await? {
            return self
                .node
                .peers
                .admin(&address)?
                .add_member(forwarded_change(request))
                .await
                .map_err(forwarding_failed);
        }
        let v1::AddMemberRequest { id, address } = request.get_ref();
        let reply = self.add(*id, address).await?;
        self.record_members(&author_of(&request), &format!("add {id} {address}"))
            .await;
        Ok(reply)
    }

    async fn remove_member(
        &self,
        request: Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<v1::MembersReply>, Status> {
        if let Target::Leader(address) = self.node.target("remove_member", &request).await? {
            return self
                .node
                .peers
                .admin(&address)?
                .remove_member(forwarded_change(request))
                .await
                .map_err(forwarding_failed);
        }
        let id = request.get_ref().id;
        let reply = self.remove(id).await?;
        self.record_members(&author_of(&request), &format!("remove {id}")).await;
        Ok(reply)
    }

    async fn replace_member(
        &self,
        request: Request<v1::ReplaceMemberRequest>,
    ) -> Result<Response<v1::MembersReply>, Status> {
        self.check_may_name_address(&request).await?;
        if let Target::Leader(address) = self.node.target("replace_member", &request).await? {
            return self
                .node
                .peers
                .admin(&address)?
                .replace_member(forwarded_change(request))
                .await
                .map_err(forwarding_failed);
        }
        let v1::ReplaceMemberRequest {
            old_id,
            new_id,
            new_address,
        } = request.get_ref();
        let reply = self.replace(*old_id, *new_id, new_address).await?;
        let detail = format!("replace {old_id} {new_id} {new_address}");
        self.record_members(&author_of(&request), &detail).await;
        Ok(reply)
    }

    async fn update_member(
        &self,
        request: Request<v1::UpdateMemberRequest>,
    ) -> Result<Response<v1::MembersReply>, Status> {
        self.check_may_name_address(&request).await?;
        if let Target::Leader(address) = self.node.target("update_member", &request).await? {
            return self
                .node
                .peers
                .admin(&address)?
                .update_member(forwarded_change(request))
                .await
                .map_err(forwarding_failed);
        }
        let v1::UpdateMemberRequest { id, address } = request.get_ref();
        let reply = self.update(*id, address).await?;
        self.record_members(&author_of(&request), &format!("update {id} {address}"))
            .await;
        Ok(reply)
    }

    async fn members(&self, _request: Request<v1::MembersRequest>) -> Result<Response<v1::MembersReply>, Status> {
        Ok(Response::new(v1::MembersReply {
            members: self.members_status().await,
        }))
    }
}
