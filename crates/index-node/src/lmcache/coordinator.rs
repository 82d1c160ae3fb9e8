//! The instances of LMCache's server.
//!
//! Any index node can handle any request. What must survive this node is in the index: the sources, and in the names of
//! L1 sources the incarnation of the instance. This node remembers the number of an instance's last batch, to notice
//! lost batches.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use cairn_blocks::ChunkRule;
use parking_lot::{Mutex, MutexGuard};
use tonic::Status;

use super::link;
use super::messages::{InstanceEntry, Registered, Registration};
use super::names::Cache;
use super::registry::{self, Sources};
use super::stream::Position;
use crate::service::Service;

/// Maximum number of instances. Each host has one.
const INSTANCES_MAX: usize = 65_536;
/// An instance that sent nothing for this long isn't listed any more. By default, instances send a heartbeat every 5 seconds.
const INSTANCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of different problems that are logged. Each is logged once.
const PROBLEMS_MAX: usize = 1024;

/// An instance that has registered with this node, or is in the index.
pub(super) struct Instance {
    pub(super) registration: Registration,
    /// In seconds since the Unix epoch.
    registered_at: f64,
    last_message: Mutex<Instant>,
    /// Locked while events are applied, to preserve the order. The stream survives a new registration of the instance.
    pub(super) stream: Arc<tokio::sync::Mutex<Stream>>,
}

/// What this node knows of an instance's events.
#[derive(Default)]
pub(super) struct Stream {
    pub(super) position: Position,
    pub(super) sources: Sources,
    /// Whether the last events weren't committed, or only in part.
    pub(super) has_failed: bool,
    /// A run of which the index has missed events, so that the run's new sources aren't exact.
    pub(super) incomplete_run: Option<u64>,
}

pub(super) struct Coordinator {
    pub(super) service: Service,
    pub(super) rule: ChunkRule,
    instances: Mutex<BTreeMap<String, Arc<Instance>>>,
    logged: Mutex<BTreeSet<String>>,
}

impl Coordinator {
    pub(super) fn new(service: Service, rule: ChunkRule) -> Self {
        Self {
            service,
            rule,
            instances: Mutex::default(),
            logged: Mutex::default(),
        }
    }

    /// Adds an instance or replaces the registration.
    pub(super) fn register(&self, mut registration: Registration) -> Result<Registered, Status> {
        if registration.instance_id.is_empty() {
            registration.instance_id = format!("mp-{:032x}", rand::random::<u128>());
        }
        let instance_id = registration.instance_id.clone();
        let mut instances = self.live();
        let present = instances.get(&instance_id);
        if present.is_none() && instances.len() >= INSTANCES_MAX {
            return Err(Status::resource_exhausted("too many instances are registered"));
        }
        let stream = present.map(|present| present.stream.clone()).unwrap_or_default();
        let instance = new_instance(registration, stream);
        let re_registered = instances.insert(instance_id.clone(), instance).is_some();
        tracing::info!(instance = %instance_id, "an LMCache server has registered");
        Ok(Registered {
            instance_id,
            re_registered,
        })
    }

    /// All instances that have registered with this node.
    pub(super) fn list(&self) -> Vec<InstanceEntry> {
        let entry = |instance: &Arc<Instance>| {
            let of = instance.registration.clone();
            InstanceEntry {
                instance_id: of.instance_id,
                ip: of.ip,
                http_port: of.http_port,
                registration_time: instance.registered_at,
                metadata: of.metadata,
                p2p_advertised_url: of.p2p_advertised_url,
                mq_port: of.mq_port,
            }
        };
        self.live().values().map(entry).collect()
    }

    /// The instances on this node, without silent instances.
    fn live(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Instance>>> {
        let mut instances = self.instances.lock();
        instances.retain(|_, instance| instance.last_message.lock().elapsed() < INSTANCE_TIMEOUT);
        instances
    }

    /// Renews the leases of an instance. Returns `false` if the instance has to register first.
    pub(super) async fn heartbeat(&self, id: &str) -> Result<bool, Status> {
        let Some(instance) = self.find(id) else {
            return Ok(false);
        };
        let mut stream = instance.stream.lock().await;
        self.refresh(id, &mut stream);
        let renew: Vec<_> = stream
            .sources
            .values()
            .map(|source| (source.id, source.incarnation))
            .collect();
        if !renew.is_empty() {
            link::push(&self.service, Vec::new(), &renew).await?;
        }
        Ok(true)
    }

    /// Removes an instance. The L1 has gone with the process. An L2 is removed when the lease expires, unless the
    /// instance returns.
    pub(super) async fn deregister(&self, id: &str) -> Result<(), Status> {
        let Some(instance) = self.find(id) else { return Ok(()) };
        let mut stream = instance.stream.lock().await;
        self.refresh(id, &mut stream);
        for ((cache, _), source) in &stream.sources {
            if matches!(cache, Cache::L1 { .. }) {
                link::remove(&self.service, source.id, source.incarnation).await?;
            }
        }
        self.instances.lock().remove(id);
        tracing::info!(instance = id, "an LMCache server has stopped");
        Ok(())
    }

    /// The instance, even if registered with another node.
    pub(super) fn find(&self, id: &str) -> Option<Arc<Instance>> {
        if let Some(instance) = self.instances.lock().get(id) {
            *instance.last_message.lock() = Instant::now();
            return Some(instance.clone());
        }
        let node = &self.service.node;
        let registration = node
            .consensus
            .read(|state| registry::registration(state.registry(), id))?;
        let mut instances = self.live();
        if instances.len() >= INSTANCES_MAX {
            return None;
        }
        let instance = instances
            .entry(id.to_owned())
            .or_insert_with(|| new_instance(registration, Arc::default()));
        Some(instance.clone())
    }

    /// Updates the sources of an instance from the index. Returns `false` if another node has changed the sources since
    /// this node's last change.
    pub(super) fn refresh(&self, id: &str, stream: &mut Stream) -> bool {
        let is_current = self.service.node.consensus.read(|state| {
            let registry = state.registry();
            let current = stream.sources.values().all(|known| {
                let source = registry.sources.get(&known.id);
                // This node may not have applied its own last batch yet.
                source.is_some_and(|source| source.incarnation == known.incarnation && source.seq <= known.seq)
            });
            if !current || stream.sources.is_empty() {
                stream.sources = registry::sources(registry, id);
            }
            current
        });
        let runs = stream.sources.keys().filter_map(|(cache, _)| match cache {
            Cache::L1 { run } => Some(*run),
            Cache::L2 | Cache::SharedL2 => None,
        });
        if let Some(run) = runs.max().filter(|run| *run > stream.position.run) {
            stream.position = Position { run, seq: None };
        }
        is_current
    }

    pub(super) fn log_once(&self, problem: String) {
        let mut logged = self.logged.lock();
        if logged.len() < PROBLEMS_MAX && !logged.contains(&problem) {
            tracing::warn!("{problem}");
            logged.insert(problem);
        }
    }
}

fn new_instance(registration: Registration, stream: Arc<tokio::sync::Mutex<Stream>>) -> Arc<Instance> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Arc::new(Instance {
        registration,
        registered_at: now.as_secs_f64(),
        last_message: Mutex::new(Instant::now()),
        stream,
    })
}
