//! Makes priority classes of the `InferenceObjective`s of pools, and notes which objectives have no effect.

mod api;
mod resource;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_net::kubernetes;
use futures::future::join_all;
use http::HeaderMap;

use crate::config::PickerConfig;
use crate::live::{Live, Objectives};
use crate::operator::findings::objectives::{ObjectiveFaults, ReadFaults};
use crate::pipeline::queue::claim::objective_of;
use api::Api;

/// The API versions that have had the kind. Of two objectives with one name, that of the later version counts.
const VERSIONS: [&str; 3] = [
    "inference.networking.x-k8s.io/v1alpha2",
    "llm-d.ai/v1alpha2",
    "llm-d.ai/v1",
];
/// Longest time between two reads. Objectives seldom change.
const INTERVAL: Duration = Duration::from_secs(10);

/// The priority classes of gateways.
pub(crate) struct Classes {
    live: Arc<Live>,
    pub(super) faults: Arc<ObjectiveFaults>,
}

/// The result of one round of reads.
#[derive(Default, PartialEq)]
struct Snapshot {
    priorities: Objectives,
    faults: ReadFaults,
}

impl Classes {
    pub(crate) fn new(live: Arc<Live>) -> Self {
        Self {
            live,
            faults: Arc::default(),
        }
    }

    /// Reports a request whose objective is no priority class.
    pub(super) fn check_objective(&self, headers: &HeaderMap, now: Instant) {
        if let Some(name) =
            objective_of(headers).filter(|name| !self.live.sections().gateway_queue.classes.contains_key(*name))
        {
            self.faults.note_unknown(name, now);
        }
    }

    /// Polls the objectives for as long as the router runs. While any read fails, no class is removed.
    pub(crate) async fn follow(self: Arc<Self>) {
        let mut last: Option<Snapshot> = None;
        loop {
            let mut read = Snapshot::read(&self.live.host.picker).await;
            if let Some(last) = last.as_ref()
                && read.faults.error.is_some()
            {
                read.priorities = last.priorities.clone().into_iter().chain(read.priorities).collect();
            }
            if last.as_ref() != Some(&read) {
                let priorities = &read.priorities;
                self.live.set_objectives(priorities.clone());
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
