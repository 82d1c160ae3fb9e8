//! Reads objectives and the labels of pools from the Kubernetes API.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use cairn_net::http::{Client, Limits, bearer};
use cairn_net::{kubernetes, tls};
use http::{HeaderValue, Request, StatusCode, header};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::resource::{Labels, Metadata, Objective, POOL_GROUP};
use crate::config::PickerConfig;

/// Limits of one response, enough for some thousand objectives.
const LIMITS: Limits = Limits {
    time: Duration::from_secs(30),
    bytes: 16 << 20,
};

/// A client for one round of reads. Kubernetes rotates the token and the CA certificate, so each round needs a new client.
pub(super) struct Api {
    server: String,
    client: Client,
    token: Option<HeaderValue>,
}

#[derive(Default, Deserialize)]
struct List {
    items: Option<Vec<Objective>>,
}

#[derive(Default, Deserialize)]
struct Pool {
    metadata: Metadata,
}

impl Api {
    pub(super) fn new(config: &PickerConfig) -> Result<Self, String> {
        let server = config
            .server_url()
            .ok_or("the API server is unknown; set picker.api_server")?;
        let file = |setting, path: &Path| {
            std::fs::read(path).map_err(|error| format!("can't read {}: {error}; set picker.{setting}", path.display()))
        };
        let (client, token) = if server.starts_with("https://") {
            let roots = tls::authorities(&file("ca_file", &config.ca_file)?)
                .map_err(|fault| format!("picker.ca_file {fault}"))?;
            let token = file("token_file", &config.token_file)?;
            let token = cairn_net::security::Secret::first_to_send(&token)
                .map_err(|fault| format!("picker.token_file {fault}"))?;
            let token = bearer(token.unwrap_or_default()).map_err(|fault| format!("picker.token_file: {fault}"))?;
            (
                Client::new(tls::trusting(roots).with_no_client_auth().into(), None),
                Some(token),
            )
        } else {
            (Client::plain(), None)
        };
        Ok(Self { server, client, token })
    }

    /// The objectives of a namespace; none if the cluster doesn't serve this API `version`.
    pub(super) async fn objectives(&self, version: &str, namespace: &str) -> Result<Vec<Objective>, String> {
        let path = format!("{version}/namespaces/{namespace}/inferenceobjectives");
        match self.get::<List>(&path).await {
            Ok(list) => Ok(list.items.unwrap_or_default()),
            Err(why) => Err(format!(
                "can't list inferenceobjectives of {version} in namespace {namespace}: {why}"
            )),
        }
    }

    /// The labels of a pool; none if the pool doesn't exist.
    pub(super) async fn pool_labels(&self, namespace: &str, pool: &str) -> Result<Labels, String> {
        let path = format!("{POOL_GROUP}/v1/namespaces/{namespace}/inferencepools/{pool}");
        match self.get::<Pool>(&path).await {
            Ok(pool) => Ok(pool.metadata.labels.unwrap_or_default()),
            Err(why) => Err(format!(
                "can't get the InferencePool {namespace}/{pool} for a poolSelector: {why}"
            )),
        }
    }

    /// Status 404 gives the default value.
    async fn get<T: DeserializeOwned + Default>(&self, path: &str) -> Result<T, String> {
        // With version 0, the server responds from a cache.
        let url = format!("{}/apis/{path}?resourceVersion=0", self.server);
        let mut request = Request::get(url).header(header::ACCEPT, "application/json");
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, token);
        }
        let sent = self.client.send(request, Bytes::new(), LIMITS).await;
        let mut response = sent.map_err(|error| error.to_string())?;
        let body = response.bytes().await.map_err(|error| error.to_string())?;
        match response.status {
            StatusCode::OK => {
                serde_json::from_slice(&body).map_err(|error| format!("the response is invalid: {error}"))
            }
            StatusCode::NOT_FOUND => Ok(T::default()),
            status => {
                // The reads follow each other, so this delays the next one.
                tokio::time::sleep(kubernetes::retry_after(&response.headers).unwrap_or_default()).await;
                Err(format!("the Kubernetes API returned status {status}"))
            }
        }
    }
}
