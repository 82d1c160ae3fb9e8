//! Switches on a feature level once every member and every feed subscriber supports it.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cairn_index::{Command, FeatureLevel};
use parking_lot::Mutex;
use tonic::Status;

use crate::config::Config;
use crate::node::Node;

/// How often the leader checks who supports what.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// Maximum number of one node's subscribers that are named.
const NAMED_MAX: usize = 64;

/// The feature levels of the subscribers that are connected to this node.
#[derive(Default)]
pub(crate) struct Subscribers {
    levels: Mutex<BTreeMap<u64, (String, FeatureLevel)>>,
    next: AtomicU64,
}

/// A connected subscriber; dropping this guard removes the subscriber.
pub(crate) struct Subscribed {
    node: Weak<Node>,
    id: u64,
}

impl Drop for Subscribed {
    fn drop(&mut self) {
        if let Some(node) = self.node.upgrade() {
            node.subscribers.levels.lock().remove(&self.id);
        }
    }
}

impl Subscribers {
    pub(crate) fn add(node: &std::sync::Arc<Node>, name: &str, level: FeatureLevel) -> Subscribed {
        let id = node.subscribers.next.fetch_add(1, Ordering::Relaxed);
        node.subscribers.levels.lock().insert(id, (name.to_owned(), level));
        Subscribed {
            node: std::sync::Arc::downgrade(node),
            id,
        }
    }

    /// The highest level that this node and all subscribers support, and the subscribers that support less than the node.
    pub(crate) fn supported(&self) -> (FeatureLevel, Option<String>) {
        let levels = self.levels.lock();
        let behind = || levels.values().filter(|(_, level)| *level < FeatureLevel::LATEST);
        let names = Vec::from_iter(behind().take(NAMED_MAX).map(|(name, _)| name.as_str())).join(", ");
        match behind().map(|(_, level)| *level).min() {
            Some(level) => (level, Some(names)),
            None => (FeatureLevel::LATEST, None),
        }
    }
}

/// What the members support.
pub(crate) struct Support {
    /// The highest level that all members support. [`FeatureLevel::FIRST`] if a member doesn't reply.
    pub(crate) level: FeatureLevel,
    /// Who supports less than this node.
    pub(crate) held_back_by: Vec<String>,
}

impl Node {
    /// The level that the cluster has switched on.
    pub(crate) fn feature_level(&self) -> FeatureLevel {
        self.consensus.read(|state| state.registry().feature_level)
    }

    /// The level at which an operator's next change is stored. A new cluster doesn't wait, unless an operator has set a longer
    /// delay. In an upgrade, a router of the last release may be about to reconnect.
    ///
    /// Routers that know of revoked keys have had the level before, as after the restore of an older backup. The next version must
    /// keep these keys revoked, so nothing waits then.
    pub(crate) async fn level_of_next_change(&self) -> FeatureLevel {
        let level = self.feature_level();
        let is_new = level == FeatureLevel::FIRST
            && self.config.feature_level_delay_s <= Config::default().feature_level_delay_s;
        let has_fallen = level < FeatureLevel::KEYS && self.loads.knows_revoked_keys();
        if !is_new && !has_fallen {
            return level;
        }
        let supported = self.supported_level().await.level;
        if supported >= FeatureLevel::OPERATIONS {
            supported.max(level)
        } else {
            level
        }
    }

    /// Switches [`Node::level_of_next_change`] on.
    pub(crate) async fn raise_level_early(&self) -> Result<(), Status> {
        let level = self.level_of_next_change().await;
        if level > self.feature_level() {
            self.switch_on(level).await?;
        }
        Ok(())
    }

    /// Waits for a level if the leader is about to switch it on.
    pub(crate) async fn reaches_level_soon(&self, level: FeatureLevel) -> bool {
        let end = Instant::now() + 3 * CHECK_EVERY;
        while self.config.feature_level_delay_s == 0 && self.feature_level() < level && Instant::now() < end {
            tokio::time::sleep(CHECK_EVERY / 20).await;
        }
        self.feature_level() >= level
    }

    /// Why the cluster lacks a level, and what to do.
    pub(crate) async fn why_level_lacks(&self) -> String {
        match &self.supported_level().await.held_back_by[..] {
            [] => format!(
                "it will be switched on within {} s (feature_level_delay_s) or soon after; retry then",
                self.config.feature_level_delay_s
            ),
            names => format!("upgrade {}, and retry", names.join(", ")),
        }
    }

    async fn switch_on(&self, level: FeatureLevel) -> Result<(), Status> {
        self.commit(&Command::SetFeatureLevel { level }).await?;
        tracing::info!(level = level.0, "feature level switched on");
        Ok(())
    }

    /// Queries all members for the level that members and subscribers support.
    pub(crate) async fn supported_level(&self) -> Support {
        let view = self.consensus.view();
        let probes = view
            .members
            .iter()
            .filter(|member| member.id != view.node)
            .map(|member| async move {
                let address = self.peers.address_of(&member.peer);
                (member.id, self.peers.probe(&address, &self.config.cluster).await)
            });
        let (mut level, subscriber) = self.subscribers.supported();
        let mut held_back_by: Vec<String> = subscriber.iter().map(|name| format!("subscriber {name}")).collect();
        for (id, reply) in futures::future::join_all(probes).await {
            let (supported, who) = match reply {
                Ok(reply) if reply.held_back_by.is_empty() => (FeatureLevel(reply.feature_level), format!("node {id}")),
                Ok(reply) => (
                    FeatureLevel(reply.feature_level),
                    format!("subscriber {}", reply.held_back_by),
                ),
                Err(_) => (FeatureLevel::FIRST, format!("node {id} (unreachable)")),
            };
            if supported < FeatureLevel::LATEST {
                held_back_by.push(who);
            }
            level = level.min(supported);
        }
        // A router's name may be random, so operators need its address.
        for router in self
            .loads
            .routers()
            .routers
            .iter()
            .filter(|router| !router.url.is_empty())
        {
            for names in &mut held_back_by {
                let parts = names.split(' ').map(|part| match part.strip_prefix(&router.name) {
                    Some(comma @ ("" | ",")) => format!("{} at {}{comma}", router.name, router.url),
                    Some(_) | None => part.to_owned(),
                });
                *names = Vec::from_iter(parts).join(" ");
            }
        }
        Support { level, held_back_by }
    }
}

/// Runs until the node stops. Acts only on the leader.
pub(crate) async fn run(node: Weak<Node>) {
    let mut supported_since: Option<(FeatureLevel, Instant)> = None;
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let Some(node) = node.upgrade() else { return };
        let (current, is_initialised) = node.consensus.read(|state| {
            let registry = state.registry();
            (registry.feature_level, registry.seed.is_some())
        });
        if current >= FeatureLevel::LATEST || !is_initialised || !node.current_leadership().leads {
            supported_since = None;
            continue;
        }
        let level = node.supported_level().await.level;
        if level <= current {
            supported_since = None;
            continue;
        }
        let since = match supported_since {
            Some((known, since)) if known == level => since,
            Some(_) | None => Instant::now(),
        };
        supported_since = Some((level, since));
        // Until then, the previous release can still be started again.
        if since.elapsed() < Duration::from_secs(node.config.feature_level_delay_s) {
            continue;
        }
        if let Err(status) = node.switch_on(level).await {
            tracing::debug!(message = status.message(), "the feature level isn't switched on yet");
        }
    }
}
