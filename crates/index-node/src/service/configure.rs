//! The `Configure` service, which stores the versions of the cluster's configuration, and the calls that read them.

use cairn_index::{CONFIGURATION_BYTES_MAX, Command, Configurations, Effect, FeatureLevel, Reply, Sealed, Version};
use cairn_proto::{author_of, v1};
use tonic::{Request, Response, Status};

use super::Service;
use crate::history::change;
use crate::node::Target;
use crate::peers::{forwarded_change, forwarding_failed};

/// Size of the part of a version that goes into one log entry.
const PART_BYTES: usize = 192 << 10;

#[tonic::async_trait]
impl v1::configure_server::Configure for Service {
    async fn apply(&self, request: Request<v1::ApplyRequest>) -> Result<Response<v1::ApplyReply>, Status> {
        // A caller chooses its node, and a forwarded call has the cluster token. So each node checks its own settings.
        self.check_tokens_are_separate()?;
        if let Target::Leader(address) = self.node.target("apply", &request).await? {
            return self
                .node
                .peers
                .configure(&address)?
                .apply(forwarded_change(request))
                .await
                .map_err(forwarding_failed);
        }
        let author = author_of(&request);
        let version = self.store(&author, request.into_inner()).await?;
        Ok(Response::new(v1::ApplyReply { version }))
    }

    async fn record(&self, request: Request<v1::RecordRequest>) -> Result<Response<v1::RecordReply>, Status> {
        if let Target::Leader(address) = self.node.target("record", &request).await? {
            return self
                .node
                .peers
                .configure(&address)?
                .record(forwarded_change(request))
                .await
                .map_err(forwarding_failed);
        }
        let v1::RecordRequest { action, detail } = request.get_ref();
        let change = change(&author_of(&request), action, detail);
        self.node.record_as_leader(change).await?;
        Ok(Response::new(v1::RecordReply {}))
    }
}

impl Service {
    /// With one shared token, every GPU host could read the tenants' secrets, and give itself a key.
    fn check_tokens_are_separate(&self) -> Result<(), Status> {
        let config = &self.node.config;
        let security = &config.security;
        let tokens = [
            ("`agent_token_file`", &security.agent_token_file),
            ("`router_token_file`", &security.router_token_file),
            ("`operator_token_file`", &security.operator_token_file),
        ];
        let missing = Vec::from_iter(tokens.iter().filter(|(_, file)| file.is_none()).map(|(name, _)| *name));
        if missing.is_empty() || config.listen.ip().to_canonical().is_loopback() {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "this cluster shares one token, so every host could read and change the configuration. 1. Make a token for each of \
             {} with `openssl rand -hex 32`, set them under `security` on all index nodes, and restart those. 2. Give agents, \
             routers and Prometheus only their own tokens. 3. Replace the cluster token. See docs/security.md",
            missing.join(", ")
        )))
    }

    async fn store(&self, author: &str, request: v1::ApplyRequest) -> Result<Option<v1::Version>, Status> {
        let node = &self.node;
        let bytes = [&request.settings[..], &request.keys].concat();
        if request.settings.is_empty() || bytes.len() > CONFIGURATION_BYTES_MAX {
            return Err(Status::invalid_argument(format!(
                "the configuration has {} bytes, and 1 to {CONFIGURATION_BYTES_MAX} are allowed",
                bytes.len()
            )));
        }
        self.seed().await?;
        if !node.keeps_history().await? && !node.reaches_level_soon(FeatureLevel::OPERATIONS).await {
            return Err(Status::failed_precondition(format!(
                "`cairn apply` needs feature level {}, and the cluster has {}: {}",
                FeatureLevel::OPERATIONS.0,
                node.feature_level().0,
                node.why_level_lacks().await
            )));
        }

        if node.feature_level() >= FeatureLevel::KEYS && FeatureLevel(request.feature_level) < FeatureLevel::KEYS {
            return Err(Status::failed_precondition(
                "this `cairn` is too old to keep revoked keys revoked; use that of the index nodes' release",
            ));
        }

        let _one_at_a_time = node.changing.lock().await;
        node.catch_up(None).await?;
        let change = change(author, "apply", &request.detail);
        let before = self.configurations();
        if let Some((present, keys)) = before.present().filter(|_| before.present_number() != request.replaces) {
            // A command repeats its call if the reply was lost.
            let is_same = present.settings.bytes() == request.settings && keys.bytes() == request.keys;
            if is_same && present.author == change.author {
                return Ok(Some(described(present)));
            }
            return Err(Status::aborted(format!(
                "{} has applied version {} meanwhile, so nothing was changed; look at it with `cairn history --show`",
                present.author, present.stamp.number
            )));
        }
        if request.replaces != before.present_number() {
            return Err(Status::aborted(format!(
                "the index has no version {}, as after a restore, so nothing was changed; apply the file as the first version",
                request.replaces
            )));
        }

        let interrupted = || Status::unavailable("another apply has interrupted this one; retry");
        for (number, part) in bytes.chunks(PART_BYTES).enumerate() {
            let command = Command::Stage {
                offset: (number * PART_BYTES) as u64,
                part: Sealed::new(part),
            };
            if node.commit(&command).await?.reply != Reply::Done {
                return Err(interrupted());
            }
        }
        let effect = Effect::Configure {
            replaces: request.replaces,
            settings_bytes: request.settings.len() as u64,
            checksum: Configurations::checksum(&bytes),
        };
        if !node.operate(change, effect).await? {
            return Err(interrupted());
        }
        Ok(self.present_version())
    }

    fn configurations(&self) -> Configurations {
        let consensus = &self.node.consensus;
        consensus.read(|state| state.registry().configurations.clone())
    }

    pub(super) fn present_version(&self) -> Option<v1::Version> {
        self.configurations().present().map(|(version, _)| described(version))
    }

    /// A version with its settings. The number 0 stands for the present version, which also has keys.
    pub(super) async fn version(&self, number: u64) -> Result<v1::ConfigurationReply, Status> {
        let is_restored = (self.node.consensus).read(|state| state.registry().history.is_restored());
        if is_restored {
            // The level may depend on what they report.
            self.node.await_routers().await;
        }
        let without_version = v1::ConfigurationReply {
            feature_level: self.node.level_of_next_change().await.0,
            is_restored,
            ..v1::ConfigurationReply::default()
        };
        let all = self.configurations();
        let number = if number == 0 { all.present_number() } else { number };
        let Some(version) = all.versions().find(|version| version.stamp.number == number) else {
            return match (number, all.versions().next()) {
                (0, _) => Ok(without_version),
                (_, None) => Err(Status::not_found("nothing was applied yet")),
                (_, Some(oldest)) => Err(Status::not_found(format!(
                    "there is no version {number}; the index has the versions {} to {}",
                    oldest.stamp.number,
                    all.present_number()
                ))),
            };
        };
        let keys = all.present().filter(|(present, _)| present.stamp == version.stamp);
        Ok(v1::ConfigurationReply {
            version: Some(described(version)),
            settings: version.settings.bytes().to_vec().into(),
            keys: keys.map(|(_, keys)| keys.bytes().to_vec()).unwrap_or_default().into(),
            ..without_version
        })
    }

    /// The changes that the index lists, the oldest first.
    pub(super) fn changes(&self) -> Vec<v1::Change> {
        self.node.consensus.read(|state| {
            let registry = state.registry();
            let is_kept = |number| {
                registry
                    .configurations
                    .versions()
                    .any(|kept| kept.stamp.number == number)
            };
            let describe = |change: &cairn_index::Change| v1::Change {
                at_ms: change.at_ms,
                author: change.author.clone(),
                action: change.action.clone(),
                detail: change.detail.clone(),
                version: change.version,
                is_kept: is_kept(change.version),
            };
            registry.history.iter().map(describe).collect()
        })
    }
}

fn described(version: &Version) -> v1::Version {
    v1::Version {
        number: version.stamp.number,
        at_ms: version.stamp.at_ms,
        author: version.author.clone(),
    }
}
