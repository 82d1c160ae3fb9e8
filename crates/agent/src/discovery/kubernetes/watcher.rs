//! Keeps the result of one query up to date: lists the Pods once, and then follows the changes.
//!
//! A watch that the server ends, or whose connection breaks, continues at the same position. The Pods are listed
//! again if the server doesn't know that position any more, or fails. Until then the table keeps the known Pods. The query of an
//! `InferencePool` changes with the pool.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::PodTable;
use super::api::{ApiError, PodApi, PodQuery, jittered};
use super::events::PodEvent;
use super::nodes::NodeDomains;
use super::pool::InferencePool;
use crate::clock::Backoff;
use crate::config::KubernetesConfig;
use crate::metrics::Metrics;

/// Delays between attempts, before the jitter. A watch that lasted longer than the longest delay, and ended without an
/// error, is continued at once.
const RETRY_FIRST: Duration = Duration::from_millis(100);
const RETRY_LAST: Duration = Duration::from_secs(5);
/// Interval at which an `InferencePool` is read. A pool changes seldom, and the Pods are watched.
const POOL_INTERVAL: Duration = Duration::from_secs(10);

/// Where a query comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// A selector of the configuration.
    Selector(PodQuery),
    /// An `InferencePool`.
    Pool { namespace: String, name: String },
}

impl Origin {
    /// An origin for each pool, or else for each combination of selector and namespace.
    pub(super) fn all(config: &KubernetesConfig, namespaces: &[String]) -> Vec<Self> {
        if !config.inference_pools.is_empty() {
            let pools = config.inference_pools.iter().filter_map(|pool| pool.split_once('/'));
            let origin = |(namespace, name): (&str, &str)| Self::Pool {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
            };
            return pools.map(origin).collect();
        }
        let node = config.node_name();
        let mut all = Vec::new();
        for namespace in namespaces {
            let query = |selector: &String| Self::Selector(PodQuery::new(selector, namespace, &node));
            all.extend(config.selectors.iter().map(query));
        }
        all
    }
}

pub(super) struct Watcher {
    /// Number of the query in the table.
    number: usize,
    origin: Origin,
    /// The pool as last read, if the origin is a pool.
    pool: Option<InferencePool>,
    nodes: Arc<NodeDomains>,
    api: Arc<PodApi>,
    config: Arc<KubernetesConfig>,
    table: Arc<watch::Sender<PodTable>>,
    /// Position up to which the table has all changes; `None` if the Pods have to be listed.
    position: Option<String>,
    last_error: Option<String>,
}

impl Watcher {
    pub(super) fn new(
        number: usize,
        origin: Origin,
        api: Arc<PodApi>,
        config: Arc<KubernetesConfig>,
        table: Arc<watch::Sender<PodTable>>,
    ) -> Self {
        Self {
            number,
            origin,
            pool: None,
            nodes: Arc::new(NodeDomains::new(api.clone(), &config.transfer_domain_node_label)),
            api,
            config,
            table,
            position: None,
            last_error: None,
        }
    }

    /// Runs until the task is aborted.
    pub(super) async fn run(mut self, metrics: Metrics) {
        let mut backoff = Backoff::new(RETRY_FIRST, RETRY_LAST);
        let nodes = self.nodes.clone();
        loop {
            let started = Instant::now();
            let ended = tokio::select! {
                ended = self.follow() => ended,
                () = nodes.changed() => {
                    self.position = None;
                    Ok(())
                }
            };
            let has_failed = ended.is_err();
            if let Err(error) = ended {
                if !error.keeps_position() {
                    self.position = None;
                }
                if matches!(error, ApiError::Expired) {
                    tracing::debug!(query = ?self.origin, "listing the Pods again, because the watch has expired");
                } else {
                    metrics.kubernetes_errors.inc();
                    self.failed(error.to_string());
                }
            }

            let has_lasted = started.elapsed() > RETRY_LAST;
            if has_lasted {
                backoff.reset();
            }
            if has_failed || !has_lasted {
                tokio::time::sleep(jittered(backoff.delay())).await;
            }
        }
    }

    /// Follows the Pods until the watch ends or the pool changes.
    async fn follow(&mut self) -> Result<(), ApiError> {
        let (namespace, name) = match self.origin.clone() {
            Origin::Selector(query) => return self.follow_pods(&query).await,
            Origin::Pool { namespace, name } => (namespace, name),
        };
        let api = self.api.clone();
        let pool = api.pool(&namespace, &name).await.inspect_err(|error| {
            // A pool that doesn't exist has no Pods. The empty list counts as a result, so the other pools can be
            // served.
            if matches!(error, ApiError::NoPool(_)) {
                self.table.send_modify(|table| {
                    table.replace(self.number, Vec::new());
                    table.describe(
                        self.number,
                        format!("the InferencePool {namespace}/{name}, which doesn't exist"),
                    );
                    table.set_problem(self.number, Some(error.to_string()));
                });
            }
        })?;
        if self.pool.replace(pool.clone()).as_ref() != Some(&pool) {
            tracing::info!(namespace, name, selector = pool.selector, ports = ?pool.ports, "following an InferencePool");
            self.position = None;
        }
        let query = PodQuery::new(&pool.selector, &namespace, &self.config.node_name());
        let changed = async {
            loop {
                tokio::time::sleep(POOL_INTERVAL).await;
                if api.pool(&namespace, &name).await.ok().as_ref() != Some(&pool) {
                    return Ok(());
                }
            }
        };
        tokio::select! {
            ended = self.follow_pods(&query) => ended,
            changed = changed => changed,
        }
    }

    /// Lists the Pods if necessary, and follows the changes until the watch ends. The future can be cancelled at any
    /// point.
    async fn follow_pods(&mut self, query: &PodQuery) -> Result<(), ApiError> {
        let ports = self.pool.as_ref().map(|pool| pool.ports.clone());
        let ports = ports.as_deref();
        let position = match &self.position {
            Some(position) => position.clone(),
            None => {
                let (mut pods, position) = self.api.list(query).await?;
                for pod in &mut pods {
                    pod.node_domain = self.nodes.of(pod.node()).await?;
                }
                let engines = pods.iter().map(|pod| pod.engines(&self.config, ports)).collect();
                self.table.send_modify(|table| {
                    table.replace(self.number, engines);
                    table.describe(self.number, query.description.clone());
                });
                self.position = Some(position.clone());
                position
            }
        };
        let mut events = self.api.watch(query, &position).await?;
        self.recovered();
        while let Some(event) = events.next().await? {
            let (mut pod, removed) = match event {
                PodEvent::Bookmark(pod) => {
                    self.position = Some(pod.metadata.resource_version);
                    continue;
                }
                PodEvent::Changed(pod) => (pod, false),
                PodEvent::Removed(pod) => (pod, true),
            };
            if !removed {
                pod.node_domain = self.nodes.of(pod.node()).await?;
            }
            let engine = pod.engines(&self.config, ports);
            self.table.send_if_modified(|table| match removed {
                true => table.remove(self.number, &engine.uid),
                false => table.put(self.number, engine),
            });
            self.position = Some(pod.metadata.resource_version);
        }
        Ok(())
    }

    fn recovered(&mut self) {
        if self.last_error.take().is_some() {
            tracing::info!("the Kubernetes API is available again");
            self.table.send_modify(|table| table.set_problem(self.number, None));
        }
    }

    fn failed(&mut self, error: String) {
        if self.last_error.as_ref() != Some(&error) {
            tracing::warn!(%error, "can't follow the Pods; retrying");
            self.table
                .send_modify(|table| table.set_problem(self.number, Some(error.clone())));
            self.last_error = Some(error);
        }
    }
}
