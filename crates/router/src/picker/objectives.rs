//! Reads the `InferenceObjective`s of pools from Kubernetes, and makes priority classes of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use cairn_net::http::{Client, Limits, bearer};
use cairn_net::{kubernetes, tls};
use http::{Request, StatusCode, header};
use serde::Deserialize;

use crate::config::{Config, PickerConfig, QueueConfig};

/// The API groups that have had the kind. Of two objectives with one name, that of the later group counts.
const GROUPS: [&str; 2] = ["inference.networking.x-k8s.io/v1alpha2", "llm-d.ai/v1alpha2"];
/// Time between two reads. Objectives change seldom.
const INTERVAL: Duration = Duration::from_secs(10);
/// Room for some thousand objectives.
const LIMITS: Limits = Limits {
    time: Duration::from_secs(30),
    bytes: 16 << 20,
};

type Priorities = BTreeMap<String, i32>;

/// The settings of the queue for requests of gateways.
pub(crate) struct Classes {
    config: Arc<Config>,
    queue: ArcSwap<QueueConfig>,
}

impl Classes {
    pub(crate) fn new(config: Arc<Config>) -> Self {
        Self {
            queue: ArcSwap::from_pointee(with_objectives(&config, Priorities::new())),
            config,
        }
    }

    /// The current settings.
    pub(super) fn queue(&self) -> Arc<QueueConfig> {
        self.queue.load_full()
    }

    /// Follows the objectives for as long as the router runs. While they can't be read, the last ones stay.
    pub(crate) async fn follow(self: Arc<Self>) {
        let mut last = None;
        loop {
            let read = read(&self.config.picker).await;
            match &read {
                _ if last.as_ref() == Some(&read) => {}
                Ok(priorities) => {
                    self.queue
                        .store(with_objectives(&self.config, priorities.clone()).into());
                    tracing::info!(?priorities, "read the InferenceObjectives");
                }
                Err(problem) => tracing::warn!(
                    problem,
                    "can't read the InferenceObjectives; priorities stay as they are"
                ),
            }
            last = Some(read);
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

/// Configured classes go before objectives of the same name.
fn with_objectives(config: &Config, mut classes: Priorities) -> QueueConfig {
    let (queue, max_wait_ms) = (&config.queue, config.picker.max_wait_ms);
    classes.extend(queue.classes.clone());
    QueueConfig {
        classes,
        // The gateway controls them.
        trust_headers: true,
        max_wait_ms: queue.max_wait_ms.min(max_wait_ms),
        max_silent_wait_ms: queue.max_silent_wait_ms.min(max_wait_ms),
        ..queue.clone()
    }
}

async fn read(config: &PickerConfig) -> Result<Priorities, String> {
    let server = config
        .server_url()
        .ok_or("the API server is unknown; set picker.api_server")?;
    // Read each time, because Kubernetes replaces both.
    let file = |setting, path: &std::path::Path| {
        std::fs::read(path).map_err(|error| format!("can't read {}: {error}; set picker.{setting}", path.display()))
    };
    let (client, token) = if server.starts_with("https://") {
        let roots =
            tls::authorities(&file("ca_file", &config.ca_file)?).map_err(|fault| format!("picker.ca_file {fault}"))?;
        let token =
            bearer(&file("token_file", &config.token_file)?).map_err(|fault| format!("picker.token_file: {fault}"))?;
        (
            Client::new(tls::trusting(roots).with_no_client_auth().into(), None),
            Some(token),
        )
    } else {
        (Client::plain(), None)
    };
    let pools = config
        .inference_pools
        .iter()
        .filter_map(|pool| kubernetes::namespaced(pool));
    let pools: BTreeSet<(&str, &str)> = pools.collect();
    let namespaces: BTreeSet<&str> = pools.iter().map(|(namespace, _)| *namespace).collect();
    let mut priorities = Priorities::new();
    let lists = GROUPS
        .into_iter()
        .flat_map(|group| namespaces.iter().map(move |namespace| (group, *namespace)));
    for (group, namespace) in Vec::from_iter(lists) {
        // With version 0, the server answers from its cache.
        let url = format!("{server}/apis/{group}/namespaces/{namespace}/inferenceobjectives?resourceVersion=0");
        let mut request = Request::get(url).header(header::ACCEPT, "application/json");
        if let Some(token) = &token {
            request = request.header(header::AUTHORIZATION, token);
        }
        for objective in list(&client, request)
            .await
            .map_err(|problem| format!("{group} in namespace {namespace}: {problem}"))?
        {
            if pools.contains(&(namespace, &objective.spec.pool_ref.name)) {
                priorities.insert(objective.metadata.name, objective.spec.priority.unwrap_or(0));
            }
        }
    }
    Ok(priorities)
}

async fn list(client: &Client, request: http::request::Builder) -> Result<Vec<Objective>, String> {
    let mut response = client
        .send(request, Bytes::new(), LIMITS)
        .await
        .map_err(|error| error.to_string())?;
    let body = response.bytes().await.map_err(|error| error.to_string())?;
    match response.status {
        StatusCode::OK => match serde_json::from_slice::<List>(&body) {
            Ok(list) => Ok(list.items.unwrap_or_default()),
            Err(error) => Err(format!("the response can't be used: {error}")),
        },
        // The cluster doesn't have the kind in this group.
        StatusCode::NOT_FOUND => Ok(Vec::new()),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            Err("allow the router's service account to list inferenceobjectives".into())
        }
        status => Err(format!("the Kubernetes API returned status {status}")),
    }
}

#[derive(Deserialize)]
struct List {
    items: Option<Vec<Objective>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Objective {
    metadata: Named,
    spec: Spec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    priority: Option<i32>,
    pool_ref: Named,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Named {
    name: String,
}
