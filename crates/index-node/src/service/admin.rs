//! The `Admin` service: status, drains, policies, members and snapshots.

use std::time::{Duration, Instant};

use cairn_index::{Command, DegradedReason, FeatureLevel, Inexact, LeaseState, Reach, Source, Tier, WorkerId};
use cairn_net::cause_of;
use cairn_proto::{limits, v1};
use cairn_raft_store::MemberView;
use tonic::{Request, Response, Status};

use super::shared_stores::SharedStores;
use super::{Service, unknown_pool};
use crate::node::Target;
use crate::peers::{FORWARDED, forwarded};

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

    async fn drain(&self, request: Request<v1::DrainRequest>) -> Result<Response<v1::DrainReply>, Status> {
        let target = self.node.target("drain", &request).await?;
        let message = request.into_inner();
        if let Target::Leader(address) = target {
            return self.node.peers.admin(&address)?.drain(forwarded(message)).await;
        }
        let url = message.engine_url.trim_end_matches('/').to_owned();
        let (workers, known) = self.node.consensus.read(|state| {
            let all = || state.registry().engines();
            let wanted = all().filter(|(_, worker)| {
                worker.spec.engine_url == url && (message.all_ranks || worker.spec.rank == message.rank)
            });
            let workers: Vec<WorkerId> = wanted.map(|(id, _)| id).collect();
            let known: Vec<String> = all()
                .take(16)
                .map(|(_, w)| format!("{}#{}", w.spec.engine_url, w.spec.rank))
                .collect();
            (workers, known.join(", "))
        });
        if workers.is_empty() {
            let rank = match message.all_ranks {
                true => String::new(),
                false => format!("#{}", message.rank),
            };
            return Err(Status::not_found(format!("no worker {url}{rank}; known: {known}")));
        }
        let is_leaving = self.node.consensus.read(|state| {
            let mut known = workers.iter().filter_map(|id| state.registry().workers.get(id));
            known.any(|worker| worker.spec.description.is_leaving)
        });
        if message.undo && is_leaving {
            return Err(Status::failed_precondition(format!(
                "{url} drains because its Pod is being deleted, or has the label cairn/drain; remove the label to end the drain"
            )));
        }
        for worker in &workers {
            let command = Command::SetDraining {
                worker: *worker,
                draining: !message.undo,
            };
            self.node
                .commit_existing(&command, || format!("worker {} was removed", worker.0))
                .await?;
        }
        Ok(Response::new(v1::DrainReply {
            workers: workers.iter().map(|worker| worker.0).collect(),
        }))
    }

    async fn set_policy(&self, request: Request<v1::SetPolicyRequest>) -> Result<Response<v1::SetPolicyReply>, Status> {
        let target = self.node.target("set_policy", &request).await?;
        let message = request.into_inner();
        if let Target::Leader(address) = target {
            return self.node.peers.admin(&address)?.set_policy(forwarded(message)).await;
        }
        for (field, value) in [("pool", &message.pool), ("policy", &message.policy)] {
            if value.len() > limits::NAME_BYTES_MAX {
                return Err(Status::invalid_argument(format!("`{field}` is too long")));
            }
        }
        let pool = message.pool.clone();
        let command = Command::SetPolicy {
            pool: message.pool,
            policy: message.policy,
        };
        let not_found = || self.node.consensus.read(|state| unknown_pool(state, &pool));
        self.node.commit_existing(&command, not_found).await?;
        Ok(Response::new(v1::SetPolicyReply {}))
    }

    async fn add_member(&self, request: Request<v1::AddMemberRequest>) -> Result<Response<v1::MembersReply>, Status> {
        let target = self.node.target("add_member", &request).await?;
        let message = request.into_inner();
        match target {
            Target::Leader(address) => self.node.peers.admin(&address)?.add_member(forwarded(message)).await,
            Target::Local => self.add(message.id, &message.address).await,
        }
    }

    async fn remove_member(
        &self,
        request: Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<v1::MembersReply>, Status> {
        let target = self.node.target("remove_member", &request).await?;
        let message = request.into_inner();
        match target {
            Target::Leader(address) => self.node.peers.admin(&address)?.remove_member(forwarded(message)).await,
            Target::Local => self.remove(message.id).await,
        }
    }

    async fn replace_member(
        &self,
        request: Request<v1::ReplaceMemberRequest>,
    ) -> Result<Response<v1::MembersReply>, Status> {
        let target = self.node.target("replace_member", &request).await?;
        let message = request.into_inner();
        match target {
            Target::Leader(address) => {
                self.node
                    .peers
                    .admin(&address)?
                    .replace_member(forwarded(message))
                    .await
            }
            Target::Local => self.replace(message.old_id, message.new_id, &message.new_address).await,
        }
    }

    async fn update_member(
        &self,
        request: Request<v1::UpdateMemberRequest>,
    ) -> Result<Response<v1::MembersReply>, Status> {
        let target = self.node.target("update_member", &request).await?;
        let message = request.into_inner();
        match target {
            Target::Leader(address) => self.node.peers.admin(&address)?.update_member(forwarded(message)).await,
            Target::Local => self.update(message.id, &message.address).await,
        }
    }

    async fn members(&self, _request: Request<v1::MembersRequest>) -> Result<Response<v1::MembersReply>, Status> {
        Ok(Response::new(v1::MembersReply {
            members: self.members_status().await,
        }))
    }
}

impl Service {
    /// Queries the status of all members concurrently.
    pub(super) async fn members_status(&self) -> Vec<v1::Member> {
        let view = self.node.consensus.view();
        if view.members.is_empty() {
            // Not a member of a cluster yet.
            return vec![self.node.own_member()];
        }
        let queries = view.members.iter().map(|member| self.member_status(member, view.node));
        let found = futures::future::join_all(queries).await;
        let is_removed = found.iter().any(|(_, knows_us)| !knows_us);
        let mut members: Vec<v1::Member> = found.into_iter().map(|(member, _)| member).collect();
        if is_removed {
            members.retain(|member| member.id != view.node);
        }
        if !members.iter().any(|member| member.id == view.node) {
            members.push(self.removed_member());
        }
        members
    }

    /// This node, which isn't a member any more.
    fn removed_member(&self) -> v1::Member {
        v1::Member {
            role: "removed".to_owned(),
            ..self.node.own_member()
        }
    }

    /// The status of a member, and whether that member knows this node as a member. A lagging member may not know this
    /// node yet.
    async fn member_status(&self, member: &MemberView, own: u64) -> (v1::Member, bool) {
        if member.id == own {
            return (self.node.own_member(), true);
        }
        let store = self.node.consensus.identity().store;
        let applied = self.node.consensus.view().applied;
        let knows_us = |reply: &v1::ProbeReply| {
            let is_behind = reply
                .member
                .as_ref()
                .is_none_or(|member| member.applied_index < applied);
            is_behind || reply.members.is_empty() || reply.members.iter().any(|member| member.store == store)
        };
        let unreachable = |role: &str| v1::Member {
            id: member.id,
            address: member.peer.address.clone(),
            role: role.to_owned(),
            ..v1::Member::default()
        };
        let address = self.node.peers.address_of(&member.peer);
        match self.node.peers.probe(&address, &self.node.config.cluster).await {
            Ok(reply) if reply.store != member.peer.store => (unreachable("emptied"), true),
            Ok(reply) => {
                let knows_us = knows_us(&reply);
                let found = match reply.member {
                    Some(found) => v1::Member {
                        address: member.peer.address.clone(),
                        // A new voter may not have applied the membership change yet.
                        role: match found.role.as_str() {
                            "learner" if member.voter => "follower".to_owned(),
                            _ => found.role,
                        },
                        ..found
                    },
                    None => unreachable("unreachable"),
                };
                (found, knows_us)
            }
            Err(status) => {
                let found = v1::Member {
                    disk_alarm: cause_of(&status),
                    ..unreachable("unreachable")
                };
                (found, true)
            }
        }
    }

    fn workers_status(&self) -> Vec<v1::WorkerStatus> {
        let node = &self.node;
        let unreachable = node.loads.unreachable_sources();
        node.consensus.read(|state| {
            let registry = state.registry();
            let stores = SharedStores::of(state);
            let mut workers = Vec::with_capacity(registry.workers.len());
            for (id, worker) in registry.engines() {
                let Some(source) = registry.sources.get(&worker.source) else {
                    continue;
                };
                let reason = match source.lease {
                    LeaseState::Live if unreachable.contains(&source.name) => "unreachable",
                    LeaseState::Live | LeaseState::Lapsed(_) => reason_name(source),
                };
                let inexact = worker.spec.description.notes.inexact.clone();
                let inexact = inexact.filter(|_| reason == DegradedReason::Hybrid.as_str());
                let mut status = v1::WorkerStatus {
                    worker: id.0,
                    engine_url: worker.spec.engine_url.clone(),
                    rank: worker.spec.rank,
                    pool: worker.pool.clone(),
                    role: v1::Role::from(worker.spec.role).into(),
                    source: source.name.clone(),
                    agent: source.agent.clone(),
                    incarnation: source.incarnation.0,
                    seq: source.seq.0,
                    exact: reason.is_empty(),
                    reason: reason.to_owned(),
                    lease_live: source.lease == LeaseState::Live,
                    draining: worker.draining,
                    revision: worker.spec.description.revision.clone().unwrap_or_default(),
                    transfer_domain: worker.spec.description.transfer_domain.clone().unwrap_or_default(),
                    inexact: inexact.as_ref().map(Inexact::name).unwrap_or_default(),
                    lag_ms: node.leases.silent_ms(worker.source).map_or(0, |ms| ms.max(1)),
                    shared_blocks: stores.blocks_of(worker),
                    ..v1::WorkerStatus::default()
                };
                for holder in &source.holders {
                    let blocks = state.residency().holder_digest(*holder).blocks;
                    match registry.holders.get(holder).map(|holder| holder.spec.tier) {
                        Some(Tier::Gpu) => status.gpu_blocks += blocks,
                        Some(Tier::Cpu) => status.cpu_blocks += blocks,
                        Some(Tier::Shared) => status.shared_blocks += blocks,
                        None => {}
                    }
                }
                workers.push(status);
            }
            workers
        })
    }

    fn stores_status(&self) -> Vec<v1::StoreStatus> {
        let node = &self.node;
        node.consensus.read(|state| {
            let registry = state.registry();
            let mut stores = Vec::new();
            for worker in registry.workers.values().filter(|worker| worker.is_store()) {
                let Some(source) = registry.sources.get(&worker.source) else {
                    continue;
                };
                // A store has exactly one holder.
                let Some((id, holder)) = source.holders.first().and_then(|id| registry.holders.get_key_value(id))
                else {
                    continue;
                };
                let reason = reason_name(source);
                stores.push(v1::StoreStatus {
                    url: match worker.spec.directory() {
                        Some(_) => source.name.clone(),
                        None => worker.spec.engine_url.clone(),
                    },
                    pool: worker.pool.clone(),
                    kind: worker.spec.description.kind_text().to_owned(),
                    tier: v1::Tier::from(holder.spec.tier).into(),
                    host: match &holder.spec.reach {
                        Reach::Host(host) => host.clone(),
                        Reach::Worker | Reach::Pool => String::new(),
                    },
                    chunk_tokens: holder.spec.fetch_unit,
                    chunks: state.residency().holder_digest(*id).blocks,
                    source: source.name.clone(),
                    agent: source.agent.clone(),
                    exact: reason.is_empty(),
                    reason: reason.to_owned(),
                    lease_live: source.lease == LeaseState::Live,
                    lag_ms: node.leases.silent_ms(worker.source).map_or(0, |ms| ms.max(1)),
                });
            }
            stores
        })
    }
}

/// Why a source is degraded; empty if exact.
fn reason_name(source: &Source) -> &'static str {
    let reason = source.effective_sync_state().reason();
    reason.map_or("", DegradedReason::as_str)
}
