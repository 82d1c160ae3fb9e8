//! Reads the events and metrics of engines for `cairn survey`. The observer needs no index, and sends only GET
//! requests.

mod engine;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairn_survey::Observation;
use cairn_telemetry::SharedRegistry;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::config::{ConfigError, EngineConfig, KubernetesConfig};
use crate::discovery::kubernetes::{KubernetesError, PodState, PodWatch};
use crate::engine_http::{EngineHttp, EngineHttpError};
use crate::metrics::Metrics;
use engine::{Context, follow};

/// Observations that wait for the caller. Beyond that, messages wait in the engines.
const QUEUE_MAX: usize = 64;
/// The place of problems with the Kubernetes API.
const KUBERNETES: &str = "Kubernetes";

/// Why engines can't be observed.
#[derive(Debug, thiserror::Error)]
pub enum ObserveError {
    /// A setting is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A file with a key or a certificate can't be used.
    #[error(transparent)]
    Http(#[from] EngineHttpError),
    /// The Kubernetes API can't be used.
    #[error(transparent)]
    Kubernetes(#[from] KubernetesError),
}

/// Follows `engines`, and the engines in the Pods of `kubernetes`. After `stop`, reads the metrics once more and closes
/// the channel.
///
/// # Errors
/// When a setting or a file is invalid. Engines and the API server needn't be reachable yet.
pub fn observe(
    engines: Vec<EngineConfig>,
    kubernetes: Option<&KubernetesConfig>,
    stop: &CancellationToken,
) -> Result<mpsc::Receiver<Observation>, ObserveError> {
    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    let context = Context {
        sender,
        next_id: Arc::default(),
        stop: stop.clone(),
    };
    let named: BTreeMap<String, EngineConfig> = engines.into_iter().map(|one| (one.url.clone(), one)).collect();
    for config in named.values() {
        config.validate("engine")?;
        tokio::spawn(follow(client(config)?, config.clone(), context.clone()));
    }
    if let Some(config) = kubernetes {
        config.validate()?;
        let pods = PodWatch::start(config, &Metrics::register(&SharedRegistry::new()))?;
        tokio::spawn(follow_pods(pods, named.into_keys().collect(), context));
    }
    Ok(receiver)
}

fn client(config: &EngineConfig) -> Result<EngineHttp, EngineHttpError> {
    EngineHttp::new(&config.url, config.api_key_file.as_deref(), config.ca_file.as_deref())
}

/// Runs a task for each engine of a Pod that has been ready, until the Pod is gone.
async fn follow_pods(pods: PodWatch, named: BTreeSet<String>, context: Context) {
    context.send(Observation::Asked(KUBERNETES.into())).await;
    let mut table = pods.table();
    // By the Pod's id and the engine's URL.
    let mut running: BTreeMap<(String, String), CancellationToken> = BTreeMap::new();
    while let Some(Ok(())) = context.stop.run_until_cancelled(table.changed()).await {
        let current = table.borrow_and_update().with_own_ports();
        match current.problem() {
            Some(problem) => {
                context
                    .send(Observation::Unreachable(KUBERNETES.into(), problem.into()))
                    .await
            }
            None if current.is_complete() => context.report(KUBERNETES, current.no_match()).await,
            None => {}
        }
        let mut before = std::mem::take(&mut running);
        for pod in current.pods().filter(|pod| pod.state != PodState::Ended) {
            let is_ready = pod.state == PodState::Ready;
            let mut problem = pod.engines.as_ref().err().filter(|_| is_ready).cloned();
            for config in pod.configs().filter(|config| !named.contains(&config.url)) {
                let key = (pod.uid.clone(), config.url.clone());
                if let Some(stop) = before.remove(&key) {
                    running.insert(key, stop);
                } else if is_ready {
                    let own = Context {
                        stop: context.stop.child_token(),
                        ..context.clone()
                    };
                    running.insert(key, own.stop.clone());
                    match client(config) {
                        Ok(http) => drop(tokio::spawn(follow(http, config.clone(), own))),
                        Err(error) => problem = Some(error.to_string()),
                    }
                }
            }
            if let Some(problem) = problem {
                context
                    .send(Observation::Unreachable(format!("Pod {}", pod.name), problem))
                    .await;
            }
        }
        before.into_values().for_each(|stop| stop.cancel());
    }
}
