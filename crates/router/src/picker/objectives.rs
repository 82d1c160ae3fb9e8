//! Makes priority classes of the `InferenceObjective`s of pools, and notes which objectives have no effect.

mod api;
mod resource;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use cairn_net::kubernetes;
use cairn_routing::Setting;
use futures::future::join_all;
use http::HeaderMap;

use crate::config::{Config, PickerConfig, QueueConfig};
use crate::fleet::routing_core::RoutingCore;
use crate::operator::findings::objectives::{ObjectiveFaults, ReadFaults};
use crate::pipeline::queue::{claim::objective_of, settings};
use api::Api;

/// The API versions that have had the kind. Of two objectives with one name, that of the later version counts.
const VERSIONS: [&str; 3] = [
    "inference.networking.x-k8s.io/v1alpha2",
    "llm-d.ai/v1alpha2",
    "llm-d.ai/v1",
];
/// Longest time between two reads. Objectives seldom change.
const INTERVAL: Duration = Duration::from_secs(10);

type Priorities = BTreeMap<String, i32>;

/// The settings of the queue for requests of gateways.
pub(crate) struct Classes {
    config: Arc<Config>,
    queue: ArcSwap<QueueConfig>,
    pub(super) faults: Arc<ObjectiveFaults>,
}

/// The result of one round of reads.
#[derive(Default, PartialEq)]
struct Snapshot {
    priorities: Priorities,
    faults: ReadFaults,
}

impl Classes {
    pub(crate) fn new(config: Arc<Config>) -> Self {
        Self {
            queue: ArcSwap::from_pointee(with_objectives(&config, Priorities::new())),
            config,
            faults: Arc::default(),
        }
    }

    /// The current settings.
    pub(super) fn queue(&self) -> Arc<QueueConfig> {
        self.queue.load_full()
    }

    /// Reports a request whose objective is no priority class.
    pub(super) fn check_objective(&self, headers: &HeaderMap, now: Instant) {
        if let Some(name) = objective_of(headers).filter(|name| !self.queue.load().classes.contains_key(*name)) {
            self.faults.note_unknown(name, now);
        }
    }

    /// Polls the objectives for as long as the router runs. While any read fails, no class is removed.
    pub(crate) async fn follow(self: Arc<Self>, routing: Arc<RoutingCore>) {
        let mut last: Option<Snapshot> = None;
        loop {
            let mut read = Snapshot::read(&self.config.picker).await;
            if let Some(last) = last.as_ref()
                && read.faults.error.is_some()
            {
                read.priorities = last.priorities.clone().into_iter().chain(read.priorities).collect();
            }
            if last.as_ref() != Some(&read) {
                let priorities = &read.priorities;
                let queue = with_objectives(&self.config, priorities.clone());
                routing.configure(Setting::Classes(settings::classes(&queue)));
                self.queue.store(queue.into());
                self.faults
                    .note_read(read.faults.clone(), |name| priorities.contains_key(name));
                if let Some(problem) = &read.faults.error {
                    tracing::warn!(problem, ?priorities, "can't read all InferenceObjectives");
                } else {
                    tracing::info!(?priorities, "read the InferenceObjectives");
                }
            }
            last = Some(read);
            // Routers that have started together drift apart.
            tokio::time::sleep(INTERVAL.mul_f64(1.0 - 0.2 * rand::random::<f64>())).await;
        }
    }
}

/// Configured classes override objectives of the same name.
fn with_objectives(config: &Config, mut classes: Priorities) -> QueueConfig {
    let queue = &config.queue;
    let max_wait_ms = config.picker.max_wait_ms;
    classes.extend(queue.classes.clone());
    QueueConfig {
        classes,
        // The gateway controls the headers.
        trust_headers: true,
        max_wait_ms: queue.max_wait_ms.min(max_wait_ms),
        max_silent_wait_ms: queue.max_silent_wait_ms.min(max_wait_ms),
        // The protocol has no way to send bytes to a client before the engine responds.
        keep_alive_without_stream: Some(false),
        ..queue.clone()
    }
}

impl Snapshot {
    async fn read(config: &PickerConfig) -> Self {
        let mut by_namespace: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (namespace, pool) in config
            .inference_pools
            .iter()
            .filter_map(|pool| kubernetes::namespaced(pool))
        {
            by_namespace.entry(namespace).or_default().push(pool);
        }
        let mut snapshot = Self::default();
        if let Some(api) = snapshot.note_error(Api::new(config)) {
            for (namespace, pools) in by_namespace {
                snapshot.read_namespace(&api, namespace, &pools).await;
            }
        }
        snapshot
    }

    async fn read_namespace(&mut self, api: &Api, namespace: &str, pools: &[&str]) {
        let mut objectives = Vec::new();
        let lists = VERSIONS.map(|version| api.objectives(version, namespace));
        for list in join_all(lists).await {
            objectives.extend(self.note_error(list).unwrap_or_default());
        }
        objectives.retain(|objective| objective.metadata.deletion_timestamp.is_none());
        // Only selectors need the permission to get pools.
        let mut labels = BTreeMap::new();
        if objectives.iter().any(|objective| objective.spec.has_selector()) {
            for pool in pools {
                let read = api.pool_labels(namespace, pool).await;
                labels.extend(self.note_error(read).map(|read| (pool, read)));
            }
        }
        // The API server may hide the fields of one version in another, so one version with a target is enough.
        let mut with_target = BTreeSet::new();
        for objective in objectives.iter().filter(|objective| objective.spec.has_target()) {
            let name = &objective.metadata.name;
            let spec = &objective.spec;
            with_target.insert(name);
            if pools.iter().any(|pool| spec.targets(pool, labels.get(pool))) {
                self.priorities.insert(name.clone(), spec.priority.unwrap_or(0));
            }
        }
        let mut names = objectives.iter().map(|objective| &objective.metadata.name);
        if let Some(name) = names.find(|name| !with_target.contains(name)) {
            self.faults.without_pool = Some(format!("{namespace}/{name}"));
        }
    }

    fn note_error<T>(&mut self, result: Result<T, String>) -> Option<T> {
        result.map_err(|error| self.faults.error = Some(error)).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn picker_keeps_the_silent_limit_without_a_stream() {
        let mut config = Config::default();
        config.queue.keep_alive_without_stream = Some(true);
        assert!(config.queue.keeps_json_alive());
        assert!(!with_objectives(&config, Priorities::new()).keeps_json_alive());
    }
}
