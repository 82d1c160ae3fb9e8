//! Finds engines among the Pods of a Kubernetes cluster.
//!
//! One task (`watcher`) per selector and namespace, or per `InferencePool` (`pool`), lists the Pods through the API
//! (`api`) and then follows the changes (`events`). All tasks write to one table (`table`), in which a Pod has a state
//! (`pod`) and an engine at each port (`ports`, `shared_ports`), with its own `settings` and the transfer domain of
//! its node (`nodes`). The other Pods of a leader's
//! `LeaderWorkerSet` group have separate watches (`followers`). `pod_engines` starts and stops the tasks of the
//! engines accordingly. A failure of the API changes nothing in the table.

mod api;
mod events;
mod followers;
mod nodes;
mod pod;
mod pool;
mod ports;
mod settings;
mod shared_ports;
mod table;
mod watcher;

use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::config::{ConfigError, KubernetesConfig};
use crate::metrics::Metrics;

pub use api::ApiError;
pub use events::engines_of_watch;
pub use followers::GroupWatches;
pub use pod::{EnginePod, PodState, SetGroup};
pub use table::PodTable;

/// Why the Pods can't be followed.
#[derive(Debug, thiserror::Error)]
pub enum KubernetesError {
    /// The configuration doesn't name the API server, and the environment doesn't either.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The CA certificate of the API server can't be used.
    #[error("[kubernetes]: {0}")]
    Api(#[from] ApiError),
}

/// Follows the Pods that match the configuration, until dropped.
pub struct PodWatch {
    table: watch::Receiver<PodTable>,
    api: Arc<api::PodApi>,
    config: Arc<KubernetesConfig>,
    metrics: Metrics,
    _tasks: Vec<AbortOnDropHandle<()>>,
}

/// Changes the Pods that a [`PodWatch`] has found.
pub struct PodWriter {
    table: watch::Receiver<PodTable>,
    api: Arc<api::PodApi>,
}

impl PodWriter {
    /// The current Pods.
    #[must_use]
    pub fn all(&self) -> Vec<EnginePod> {
        self.table.borrow().with_own_ports().pods().cloned().collect()
    }

    /// Sets the deletion cost of a Pod, unless the Pod is gone.
    ///
    /// # Errors
    /// When the request fails.
    pub async fn set_deletion_cost(&self, pod: &EnginePod, cost: i32) -> Result<(), ApiError> {
        self.api.annotate(pod, pod::COST_ANNOTATION, &cost.to_string()).await
    }
}

impl PodWatch {
    /// Starts to follow the Pods. The API server needn't be reachable yet.
    ///
    /// # Errors
    /// When the address of the API server or the agent's namespace is unknown, or the CA certificate can't be used.
    pub fn start(config: &KubernetesConfig, metrics: &Metrics) -> Result<Self, KubernetesError> {
        let api = api::PodApi::new(&config.server_url()?, &config.token_file, &config.ca_file)?;
        let queries = watcher::Origin::all(config, &config.watched_namespaces()?);
        Ok(Self::of(
            queries,
            Arc::new(api),
            Arc::new(config.clone()),
            metrics.clone(),
        ))
    }

    /// Starts to follow the Pods of a group, on all nodes and regardless of other labels.
    fn watch_group(&self, group: &SetGroup) -> Self {
        let ([set_label, group_label], [set, index]) = (pod::SET_LABELS, &group.labels);
        let selector = format!("{set_label}={set},{group_label}={index}");
        let query = watcher::Origin::Selector(api::PodQuery::new(&selector, &group.namespace, ""));
        Self::of(vec![query], self.api.clone(), self.config.clone(), self.metrics.clone())
    }

    fn of(
        queries: Vec<watcher::Origin>,
        api: Arc<api::PodApi>,
        config: Arc<KubernetesConfig>,
        metrics: Metrics,
    ) -> Self {
        let (sender, table) = watch::channel(PodTable::new(queries.len()));
        let sender = Arc::new(sender);
        let tasks = queries
            .into_iter()
            .enumerate()
            .map(|(number, query)| {
                let watcher = watcher::Watcher::new(number, query, api.clone(), config.clone(), sender.clone());
                AbortOnDropHandle::new(tokio::spawn(watcher.run(metrics.clone())))
            })
            .collect();
        Self {
            table,
            api,
            config,
            metrics,
            _tasks: tasks,
        }
    }

    /// Access for changes of the Pods.
    #[must_use]
    pub fn writer(&self) -> PodWriter {
        PodWriter {
            table: self.table(),
            api: self.api.clone(),
        }
    }

    /// The Pods, for reading and for waiting for changes.
    #[must_use]
    pub fn table(&self) -> watch::Receiver<PodTable> {
        self.table.clone()
    }
}
