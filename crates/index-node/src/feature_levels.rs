//! Switches on a feature level once every member and every feed subscriber supports it.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cairn_index::{Command, FeatureLevel};
use parking_lot::Mutex;

use crate::node::Node;

/// How often the leader checks who supports what.
const CHECK_EVERY: Duration = Duration::from_secs(2);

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

    /// The highest level that this node and all subscribers support, and the subscriber that supports the least, if
    /// below the node's own level.
    pub(crate) fn supported(&self) -> (FeatureLevel, Option<String>) {
        let levels = self.levels.lock();
        match levels.values().min_by_key(|(_, level)| *level) {
            Some((name, level)) if *level < FeatureLevel::LATEST => (*level, Some(name.clone())),
            Some(_) | None => (FeatureLevel::LATEST, None),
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
        match node.commit(&Command::SetFeatureLevel { level }).await {
            Ok(_) => tracing::info!(level = level.0, "feature level switched on"),
            Err(status) => tracing::debug!(message = status.message(), "the feature level isn't switched on yet"),
        }
    }
}
