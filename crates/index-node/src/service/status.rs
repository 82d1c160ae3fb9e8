//! The members, workers and stores in a status.

use cairn_index::{DegradedReason, Inexact, LeaseState, Reach, Source, Tier};
use cairn_net::cause_of;
use cairn_proto::v1;
use cairn_raft_store::MemberView;

use super::Service;
use super::shared_stores::SharedStores;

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
    pub(super) fn removed_member(&self) -> v1::Member {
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

    pub(super) fn workers_status(&self) -> Vec<v1::WorkerStatus> {
        let node = &self.node;
        let unreachable = node.loads.unreachable_sources();
        let asleep = node.loads.sources_with(|load| load.asleep);
        let releases = node.loads.agent_releases();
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
                    asleep: asleep.contains(&source.name),
                    host: worker.spec.host.clone(),
                    agent_release: releases.get(&source.name).cloned().unwrap_or_default(),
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

    pub(super) fn stores_status(&self) -> Vec<v1::StoreStatus> {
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
