//! A worker of a pool, and its lockstep group.

use std::sync::Arc;

use cairn_facts::{Dialect, Priorities, dialect};
use cairn_index::{EngineType, Lockstep, Role, SyncState, WorkerId, WorkerSpec};
use cairn_routing::Condition;

use super::caches::{Caches, Doubt};
use crate::api::{Endpoint, Rank};
use crate::fleet::engines::{Engine, Health};
use crate::fleet::revision::Revision;

/// One rank of an engine.
#[derive(Clone, PartialEq)]
pub(crate) struct Worker {
    /// The worker's id in the routing core.
    pub id: WorkerId,
    /// The engine process that the rank belongs to.
    pub engine: Arc<Engine>,
    /// The worker's registration, or the same data from the configuration.
    pub spec: Arc<WorkerSpec>,
    /// `None` if no agent reports it, and the engine shows nothing that tells it from the others.
    pub revision: Option<Revision>,
    /// The name of the workers that this one can exchange KV with; `None` for all.
    pub transfer_domain: Option<Arc<str>>,
    /// Evidence of lockstep from the configuration, the engine and the Pod.
    pub lockstep: Lockstep,
    /// The ranks in lockstep with this worker, which may be only the worker itself. Most callers need [`Worker::group`].
    pub group: Option<Arc<Group>>,
    /// `Pool::complete` sets it.
    pub caches: Caches,
    /// Whether the worker or its group is being drained, and so takes no new requests.
    pub draining: bool,
    /// Whether the index knows the worker's blocks exactly.
    pub sync_state: SyncState,
    /// Name of the worker's event source; empty if there is none.
    pub source: String,
    /// Incarnation of the worker's event source; 0 if there is none.
    pub incarnation: u64,
    /// The worker's adapters from the registration and from the engine, sorted.
    pub adapters: Vec<String>,
}

/// Ranks in lockstep.
#[derive(Debug, PartialEq)]
pub(crate) struct Group {
    /// A name that is unique in the pool. The default is the URL of the group's API server.
    pub name: String,
    /// See [`Worker::engine_id`].
    pub id: u64,
    /// The group's ranks. There may be a single rank while the others start or stop.
    pub workers: Vec<WorkerId>,
    /// URLs of the group's API servers, beginning with the first rank's.
    pub servers: Vec<String>,
}

impl Worker {
    /// What an engine that responds has to report before its salt can be trusted.
    pub(crate) fn missing_facts(&self) -> Option<String> {
        if self.caches.doubt != Some(Doubt::Unread) || self.engine.health() == Health::Unknown || self.engine.is_down()
        {
            return None;
        }
        self.engine.missing_facts()
    }

    /// The worker's lockstep group; `None` for a group with a single rank.
    pub(crate) fn group(&self) -> Option<&Arc<Group>> {
        self.group.as_ref().filter(|group| group.workers.len() > 1)
    }

    /// Equal for the ranks of one engine on all routers. A group in lockstep is one engine, also with several API servers.
    pub(crate) fn engine_id(&self) -> u64 {
        self.group.as_ref().map_or(self.engine.tag, |group| group.id)
    }

    /// `exact`, or why the worker's cache hits aren't known exactly. Only routers know if the engine's reports
    /// contradict the index.
    pub(crate) fn sync_state_name(&self, condition: Condition) -> &'static str {
        match self.sync_state {
            SyncState::Exact if condition.hits.is_mispredicted() => "mispredicted",
            SyncState::Exact | SyncState::Degraded(_) => self.sync_state.as_str(),
        }
    }

    /// What the worker's engine can do.
    pub(crate) fn dialect(&self) -> &'static Dialect {
        dialect(self.spec.engine_type())
    }

    /// The type [whose protocols](EngineType::registered_as) the worker's engine uses.
    pub(crate) fn protocols(&self) -> EngineType {
        self.spec.engine_type().registered_as()
    }

    /// The family that the engine names in its list of models.
    pub(crate) fn named_type(&self) -> Option<EngineType> {
        self.engine.served()?.owner
    }

    /// The worker's adapter with this name.
    pub(crate) fn adapter(&self, name: &str) -> Option<&str> {
        let at = self.adapters.binary_search_by(|own| own.as_str().cmp(name)).ok()?;
        Some(&self.adapters[at])
    }

    /// Whether the worker runs, is awake and isn't being drained.
    pub(crate) fn takes_requests(&self) -> bool {
        !self.engine.is_down() && !self.engine.is_asleep() && !self.draining
    }

    /// The rank's number among the ranks of all API servers of the engine.
    pub(crate) fn number(&self) -> u32 {
        self.lockstep.first_rank.saturating_add(self.spec.rank)
    }

    /// `None` if the worker's revision is unknown.
    pub(crate) fn revision_id(&self) -> Option<std::num::NonZeroU32> {
        self.revision.as_ref().map(|revision| revision.id)
    }

    /// The same.
    pub(crate) fn revision_parts(&self) -> Option<&cairn_index::Revision> {
        self.revision.as_ref().map(|revision| &*revision.parts)
    }

    /// Whether KV blocks may move between the two.
    pub(crate) fn can_exchange_kv(&self, other: &Self) -> bool {
        self.shares_revision(other) && self.shares_domain(other)
    }

    /// Whether the two are in one transfer domain. A worker without a domain is in all.
    pub(crate) fn shares_domain(&self, other: &Self) -> bool {
        let named = self.transfer_domain.as_ref().zip(other.transfer_domain.as_ref());
        named.is_none_or(|(own, other)| own == other)
    }

    /// Whether the two have one revision. An unknown revision may be any.
    pub(crate) fn shares_revision(&self, other: &Self) -> bool {
        let known = self.revision_id().zip(other.revision_id());
        known.is_none_or(|(own, other)| own == other)
    }

    /// How the worker's engine reads `priority`.
    pub(crate) fn priorities(&self) -> Priorities {
        self.engine.priorities().unwrap_or(self.dialect().accepts.priority)
    }

    /// Display name: the engine's URL and the rank.
    pub(crate) fn name(&self) -> String {
        format!("{}#{}", self.engine.url, self.spec.rank)
    }

    /// Whether requests to an endpoint reach this rank. Older releases may ignore the rank's header at `/v1/responses`,
    /// so any rank of the engine may serve such requests.
    pub(crate) fn is_addressed_at(&self, endpoint: Endpoint) -> bool {
        let is_ignored = || {
            let since = self.dialect().accepts.rank_at_responses_since;
            endpoint.api().rank == Rank::HeaderInNewerReleases && since.is_some() && self.engine.release() < since
        };
        self.spec.ranks < 2 || (!is_ignored() && self.rank_header().is_some())
    }

    /// The value of the header that selects this rank; `None` if the engine needs or accepts none.
    pub(crate) fn rank_header(&self) -> Option<u32> {
        (self.spec.ranks > 1).then(|| self.engine.edits.number_of(self.spec.rank))?
    }

    /// Whether the worker has a setting that turns on peer fetch.
    pub(crate) fn may_have_peers(&self) -> bool {
        let description = &self.spec.description;
        let has_address = description.peer_tier.address.is_some() || description.bootstrap.is_some();
        has_address && self.dialect().peer_fetch.is_some()
    }

    /// The host and port at which other engines fetch the worker's cached blocks; `None` if it takes no part in peer fetch.
    pub(crate) fn peer_address(&self) -> Option<(&str, u16)> {
        let description = &self.spec.description;
        let tier = &description.peer_tier;
        // No peer has the salt of this engine's run.
        if !self.may_have_peers() || tier.exists == Some(false) || self.caches.per_run.is_some() {
            return None;
        }
        let (address, rank) = match &tier.address {
            Some(address) => (address, 0),
            None => {
                // A prefill engine's `bootstrap` may be that of its bootstrap server instead. Its first prefill shows which.
                let may_be_server = self.spec.role == Role::Prefill && tier.exists.is_none();
                if self.engine.transfers.uses_bootstrap().unwrap_or(may_be_server) {
                    return None;
                }
                (description.bootstrap.as_ref()?, self.spec.rank)
            }
        };
        let (host, port) = address.rsplit_once(':')?;
        Some((host, port.parse::<u16>().ok()?.checked_add(rank.try_into().ok()?)?))
    }
}
