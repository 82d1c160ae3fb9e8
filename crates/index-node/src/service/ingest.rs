//! The `Ingest` service for agents: register, push, audit and remove sources.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_blocks::ClusterSeed;
use cairn_index::{Command, FeatureLevel, Incarnation, RegisterOutcome, Reply, SourceId, SourceSpec, codec};
use cairn_proto::{RegisterAnswer, limits, v1};
use cairn_raft_store::COMMAND_BYTES_MAX;
use tonic::{Request, Response, Status, Streaming};

use super::{Replies, Service};
use crate::metrics::Metrics;
use crate::node::Target;
use crate::peers::{forwarded, forwarding_failed};

/// How long a registration waits for the first log entry of the cluster, which has the seed.
const SEED_TIMEOUT: Duration = Duration::from_secs(5);

#[tonic::async_trait]
impl v1::ingest_server::Ingest for Service {
    async fn register(&self, request: Request<v1::RegisterRequest>) -> Result<Response<v1::RegisterReply>, Status> {
        let target = self.node.target("register", &request).await?;
        let message = request.into_inner();
        if let Target::Leader(address) = target {
            return self
                .node
                .peers
                .ingest(&address)?
                .register(forwarded(message))
                .await
                .map_err(forwarding_failed);
        }
        let (spec, resume) = message.try_into()?;
        Ok(Response::new(self.register_local(spec, resume).await?.into()))
    }

    type PushStream = Replies<v1::PushReply>;

    async fn push(&self, request: Request<Streaming<v1::PushRequest>>) -> Result<Response<Self::PushStream>, Status> {
        match self.node.target("push", &request).await? {
            Target::Local => Ok(Response::new(self.push_local(request.into_inner()))),
            Target::Leader(address) => self.forward_push(&address, request.into_inner()).await,
        }
    }

    async fn audit(&self, request: Request<v1::AuditRequest>) -> Result<Response<v1::AuditReply>, Status> {
        let message = request.into_inner();
        if message.sources.len() > limits::AUDIT_SOURCES_MAX {
            let (count, max) = (message.sources.len(), limits::AUDIT_SOURCES_MAX);
            return Err(Status::invalid_argument(format!(
                "`sources` has {count} elements and {max} are allowed"
            )));
        }
        Ok(Response::new(self.node.consensus.read(|state| v1::AuditReply {
            sources: message.sources.iter().map(|lease| audit(state, lease)).collect(),
            applied_index: state.applied().0,
        })))
    }

    async fn remove(&self, request: Request<v1::RemoveRequest>) -> Result<Response<v1::RemoveReply>, Status> {
        let target = self.node.target("remove", &request).await?;
        let message = request.into_inner();
        if let Target::Leader(address) = target {
            return self
                .node
                .peers
                .ingest(&address)?
                .remove(forwarded(message))
                .await
                .map_err(forwarding_failed);
        }
        if !message.agent.is_empty() {
            let served = [message.keep_engines, message.keep_leaving].concat();
            return self.remove_unserved(&message.agent, &served).await;
        }
        let (source, incarnation) = (SourceId(message.source), Incarnation(message.incarnation));
        let command = Command::RemoveSource { source, incarnation };
        let not_found = || format!("no source {} with incarnation {}", source.0, incarnation.0);
        self.node.commit_existing(&command, not_found).await?;
        Ok(Response::new(v1::RemoveReply { drains: true }))
    }
}

fn audit(state: &cairn_index::IndexState, lease: &v1::Lease) -> v1::SourceAudit {
    let mut audit = v1::SourceAudit {
        source: lease.source,
        ..v1::SourceAudit::default()
    };
    if let Some(found) = state.audit(SourceId(lease.source)) {
        audit.found = true;
        audit.incarnation = found.incarnation.0;
        audit.seq = found.seq.0;
        audit.holders = found
            .holders
            .iter()
            .map(|(holder, held)| v1::HolderDigest {
                holder: holder.0,
                blocks: held.blocks,
                digest: held.digest,
            })
            .collect();
    }
    audit
}

/// Why a registration doesn't fit into a log entry. Only names of adapters can exceed the limit.
fn too_large(registration: &Command) -> Option<String> {
    let len = codec::encode_command(registration).len();
    (len > COMMAND_BYTES_MAX).then(|| {
        format!(
            "the registration has {len} bytes, more than the limit of {COMMAND_BYTES_MAX}; load fewer adapters into the engine, or \
             give them shorter names"
        )
    })
}

impl Service {
    /// Removes the sources of an agent, except the sources of the engines in `served`.
    async fn remove_unserved(&self, agent: &str, served: &[String]) -> Result<Response<v1::RemoveReply>, Status> {
        let served: BTreeSet<&str> = served.iter().map(|url| url.trim_end_matches('/')).collect();
        let unserved: Vec<Command> = self.node.consensus.read(|state| {
            let registry = state.registry();
            let own = registry.sources.iter().filter(|(_, source)| source.agent == agent);
            own.filter(|(_, source)| {
                let worker = registry.workers.get(&source.worker);
                worker.is_some_and(|worker| !worker.is_store() && !served.contains(worker.spec.engine_url.as_str()))
            })
            .map(|(id, source)| Command::RemoveSource {
                source: *id,
                incarnation: source.incarnation,
            })
            .collect()
        });
        for command in unserved {
            // `Reply::Unknown` means that the source was removed or registered again in the meantime.
            self.node.commit(&command).await?;
        }
        Ok(Response::new(v1::RemoveReply { drains: true }))
    }

    /// The seed of the cluster's block keys. Waits if the cluster is new.
    pub(crate) async fn seed(&self) -> Result<ClusterSeed, Status> {
        let mut applied = self.node.feed.watch();
        let known = async {
            loop {
                applied.borrow_and_update();
                if let Some(seed) = self.node.consensus.read(|state| state.registry().seed) {
                    return Some(seed);
                }
                applied.changed().await.ok()?;
            }
        };
        match tokio::time::timeout(SEED_TIMEOUT, known).await {
            Ok(Some(seed)) => Ok(seed),
            Ok(None) | Err(_) => Err(Status::unavailable("the cluster isn't initialised yet; retry")),
        }
    }

    /// Why the cluster can't store a registration yet.
    async fn missing_feature(&self, spec: &SourceSpec) -> Option<String> {
        let level = self.node.consensus.read(|state| state.registry().feature_level);
        if !spec.worker.is_store() || level >= FeatureLevel::STORES {
            return None;
        }
        let remedy = self.node.why_level_lacks().await;
        let (needed, level) = (FeatureLevel::STORES.0, level.0);
        Some(format!(
            "stores need feature level {needed}, and the cluster has {level}: {remedy}"
        ))
    }

    /// Commits a registration, and ends or starts the drain that the agent asks for. After a failure, the agent
    /// registers again.
    async fn commit_registration(
        &self,
        undrain: Option<Command>,
        command: &Command,
    ) -> Result<RegisterOutcome, Status> {
        if let Some(undrain) = undrain {
            self.node.commit(&undrain).await?;
        }
        let Reply::Register(outcome) = self.node.commit(command).await?.reply else {
            return Err(Status::internal(
                "the index replied to a registration with another kind of reply",
            ));
        };
        if let RegisterOutcome::Registered { worker, .. } = outcome
            && let Some(drain) = self.node.consensus.read(|state| state.registry().drain_for(worker))
        {
            self.node.commit(&drain).await?;
        }
        Ok(outcome)
    }

    /// Registers a source on this node, the leader.
    pub(crate) async fn register_local(
        &self,
        spec: SourceSpec,
        resume: Option<Incarnation>,
    ) -> Result<RegisterAnswer, Status> {
        let seed = self.seed().await?;
        let name = spec.name.clone();
        // Members and subscribers that support less couldn't read the command.
        let mut problem = self.missing_feature(&spec).await;
        let undrain = self.node.consensus.read(|state| state.registry().undrain_for(&spec));
        let command = Command::RegisterSource { spec, resume };
        problem = problem.or_else(|| too_large(&command));
        let outcome = match problem {
            Some(reason) => RegisterOutcome::Invalid { reason },
            None => self.commit_registration(undrain, &command).await?,
        };
        match &outcome {
            RegisterOutcome::Registered {
                source,
                incarnation,
                resumed,
                ..
            } => {
                self.node.leases.renew(*source, *incarnation);
                Metrics::count(
                    &self.node.metrics.registrations,
                    if *resumed { "resumed" } else { "registered" },
                );
                tracing::info!(
                    name,
                    source = source.0,
                    incarnation = incarnation.0,
                    resumed = *resumed,
                    "source registered"
                );
            }
            RegisterOutcome::HeldBy { agent } => {
                Metrics::count(&self.node.metrics.registrations, "held");
                tracing::info!(name, agent, "registration rejected: another agent has a valid lease");
            }
            RegisterOutcome::Invalid { reason } => {
                Metrics::count(&self.node.metrics.registrations, "invalid");
                tracing::warn!(name, reason, "registration rejected: invalid");
            }
        }
        Ok(RegisterAnswer {
            outcome,
            seed,
            lease_ms: self.node.config.lease_ms,
        })
    }
}
