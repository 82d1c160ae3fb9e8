//! A client for the calls that the agent needs: list, watch and annotate Pods, and read a node or an `InferencePool`.
//!
//! The module uses the HTTP client that the agent has for engines. The crate `kube` would add another HTTP stack and
//! the types of the whole API, which take longer to compile than this file saves.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use cairn_net::http::{Client, Error, Limits, Response, bearer};
use cairn_net::kubernetes::retry_after;
use cairn_net::security::Reloaded;
use http::{HeaderValue, Request, StatusCode, header};
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::events::{EventReader, PodEvent};
use super::pod::{EnginePod, Pod};
use super::pool::InferencePool;
use crate::access::{AccessFiles, FileError};

/// Timeout of a list, and of the start of a watch.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The API server ends a watch after at most this time. The next watch continues at the same position.
const WATCH_TIME: Duration = Duration::from_secs(300);
/// Pods per page of a list.
const PAGE_PODS: u32 = 250;
/// Maximum number of Pods per query. An agent serves a few hundred engines at most.
const PODS_MAX: usize = 10_000;
/// Limits of a page. Kubernetes stores objects of up to 1.5 MiB.
const PAGE: Limits = Limits {
    time: REQUEST_TIMEOUT,
    bytes: 256 << 20,
};
/// Limits of a single object.
const OBJECT: Limits = Limits {
    time: REQUEST_TIMEOUT,
    bytes: 4 << 20,
};
/// Limits of a watch. The reader limits each event.
const WATCH: Limits = Limits {
    time: WATCH_TIME.saturating_add(REQUEST_TIMEOUT),
    bytes: usize::MAX,
};
/// Maximum size of an error response that is read for the message.
const ERROR_BYTES_MAX: usize = 64 << 10;

/// Why a call to the API failed.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// The file with the token can't be read or has invalid content.
    #[error("can't use the service account's token {path}: {fault}; set kubernetes.token_file")]
    Token {
        /// Path of the file.
        path: String,
        /// A description of the fault.
        fault: String,
    },
    /// The CA certificate can't be used.
    #[error("{0}; set kubernetes.ca_file")]
    Certificate(FileError),
    /// The connection failed.
    #[error("the Kubernetes API at {server} is unreachable: {cause}")]
    Connect {
        /// URL of the API server.
        server: String,
        /// The cause.
        cause: Error,
    },
    /// The response is incomplete.
    #[error("can't read the response of the Kubernetes API: {0}")]
    Body(Error),
    /// The API server rejected the request.
    #[error("the Kubernetes API returned status {status}: {message}{}", advice(*.status))]
    Status {
        /// Status of the response.
        status: StatusCode,
        /// The server's explanation.
        message: String,
    },
    /// The cluster has no such `InferencePool`, or doesn't know the kind.
    #[error(
        "there is no InferencePool {0} of inference.networking.k8s.io/v1; create it, or correct kubernetes.inference_pools"
    )]
    NoPool(String),
    /// The agent may not read an `InferencePool`.
    #[error("the agent may not read the InferencePool {0}; allow its service account to get inferencepools")]
    PoolForbidden(String),
    /// The agent may not read a node.
    #[error(
        "the agent may not read the node {0}; allow its service account to get nodes, or remove kubernetes.transfer_domain_node_label"
    )]
    NodeForbidden(String),
    /// The agent may not change the Pods of a namespace.
    #[error("the agent may not change the Pods in namespace {0}; allow its service account to patch pods")]
    PatchForbidden(String),
    /// The position from which a watch should continue is too old.
    #[error("the position of the watch has expired")]
    Expired,
    /// The response can't be used.
    #[error("the response of the Kubernetes API can't be used: {0}")]
    Unusable(String),
}

fn advice(status: StatusCode) -> &'static str {
    match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            "; allow the agent's service account to list and watch pods, or set kubernetes.namespaces to the namespaces in which \
             it may"
        }
        StatusCode::BAD_REQUEST => "; check kubernetes.selectors",
        _ => "",
    }
}

impl ApiError {
    /// Whether a watch can continue at the same position. Otherwise the Pods have to be listed again.
    pub(super) fn keeps_position(&self) -> bool {
        match self {
            Self::Token { .. } | Self::Certificate { .. } | Self::Connect { .. } | Self::Body(_) => true,
            // As in client-go: a server that fails at a position may fail there for ever, as after a restore of etcd.
            Self::Status { status, .. } => *status == StatusCode::TOO_MANY_REQUESTS,
            Self::Expired
            | Self::Unusable(_)
            | Self::NoPool(_)
            | Self::PoolForbidden(_)
            | Self::NodeForbidden(_)
            | Self::PatchForbidden(_) => false,
        }
    }
}

/// Which Pods to list and watch: one selector in one namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PodQuery {
    path: String,
    parameters: String,
    /// The query in words.
    pub description: String,
}

impl PodQuery {
    /// The Pods that match `selector`. An empty `namespace` or `node` means all.
    pub(super) fn new(selector: &str, namespace: &str, node: &str) -> Self {
        let (path, mut description) = match namespace {
            "" => ("/api/v1/pods".to_owned(), format!("`{selector}` in all namespaces")),
            _ => (
                format!("/api/v1/namespaces/{namespace}/pods"),
                format!("`{selector}` in namespace {namespace}"),
            ),
        };
        let mut parameters = url::form_urlencoded::Serializer::new(String::new());
        parameters.append_pair("labelSelector", selector);
        if !node.is_empty() {
            parameters.append_pair("fieldSelector", &format!("spec.nodeName={node}"));
            description = format!("{description} on node {node}");
        }
        Self {
            path,
            parameters: parameters.finish(),
            description,
        }
    }

    fn with(&self, more: &[(&str, &str)]) -> String {
        let mut parameters = url::form_urlencoded::Serializer::new(self.parameters.clone());
        parameters.extend_pairs(more);
        format!("{}?{}", self.path, parameters.finish())
    }
}

/// The client.
pub(super) struct PodApi {
    client: Reloaded<AccessFiles<Client>>,
    server: String,
    /// `None` for a server without TLS, which is `kubectl proxy` on loopback.
    token_file: Option<PathBuf>,
    /// The end of the pause that the server has demanded.
    paused_until: Mutex<Instant>,
}

impl PodApi {
    /// A client for the API server at the URL `server`.
    ///
    /// # Errors
    /// When the CA certificate can't be used.
    pub(super) fn new(server: &str, token_file: &Path, ca_file: &Path) -> Result<Self, ApiError> {
        let secure = server.starts_with("https://");
        let client = AccessFiles::load(None, secure.then_some(ca_file), |_, tls| {
            Ok(Client::new(tls, Some(REQUEST_TIMEOUT)))
        });
        Ok(Self {
            client: client.map_err(ApiError::Certificate)?,
            server: server.to_owned(),
            token_file: secure.then(|| token_file.to_owned()),
            paused_until: Mutex::new(Instant::now()),
        })
    }

    /// All Pods of a query, and the position at which a watch continues.
    ///
    /// # Errors
    /// When a request fails or there are too many Pods.
    pub(super) async fn list(&self, query: &PodQuery) -> Result<(Vec<Pod>, String), ApiError> {
        let (mut pods, mut rest) = (Vec::new(), String::new());
        loop {
            let limit = PAGE_PODS.to_string();
            let mut parameters = vec![("limit", limit.as_str())];
            if !rest.is_empty() {
                parameters.push(("continue", rest.as_str()));
            }
            let mut page = self.get(&query.with(&parameters), PAGE).await?;
            let page: PodList = parse(&page.bytes().await.map_err(ApiError::Body)?)?;
            pods.extend(page.items.unwrap_or_default());
            if pods.len() > PODS_MAX {
                return Err(ApiError::Unusable(format!(
                    "more than {PODS_MAX} Pods match one selector; choose narrower ones in kubernetes.selectors"
                )));
            }
            match page.metadata.rest {
                Some(next) if !next.is_empty() => rest = next,
                Some(_) | None => return Ok((pods, page.metadata.resource_version)),
            }
        }
    }

    /// Watches the Pods of a query from a position on.
    ///
    /// # Errors
    /// When the request fails.
    pub(super) async fn watch(&self, query: &PodQuery, position: &str) -> Result<PodEvents, ApiError> {
        let seconds = jittered(WATCH_TIME / 2).as_secs().to_string();
        let path = query.with(&[
            ("watch", "true"),
            ("allowWatchBookmarks", "true"),
            ("resourceVersion", position),
            ("timeoutSeconds", &seconds),
        ]);
        // The pause doesn't count towards the timeout.
        self.pause().await;
        let body = tokio::time::timeout(REQUEST_TIMEOUT, self.get(&path, WATCH))
            .await
            .map_err(|_| ApiError::Body(Error::Timeout(REQUEST_TIMEOUT)))??;
        Ok(PodEvents {
            body,
            reader: EventReader::default(),
        })
    }

    /// Reads an `InferencePool`.
    ///
    /// # Errors
    /// When the request fails, or the pool doesn't exist or can't be used.
    pub(super) async fn pool(&self, namespace: &str, name: &str) -> Result<InferencePool, ApiError> {
        // With version 0, the server answers from a cache: the agents of all nodes ask regularly.
        let path = format!(
            "/apis/inference.networking.k8s.io/v1/namespaces/{namespace}/inferencepools/{name}?resourceVersion=0"
        );
        let mut response = self.get(&path, OBJECT).await.map_err(|error| match error {
            ApiError::Status { status, .. } if status == StatusCode::NOT_FOUND => {
                ApiError::NoPool(format!("{namespace}/{name}"))
            }
            ApiError::Status { status, .. } if status == StatusCode::FORBIDDEN => {
                ApiError::PoolForbidden(format!("{namespace}/{name}"))
            }
            other => other,
        })?;
        InferencePool::read(&response.bytes().await.map_err(ApiError::Body)?)
    }

    /// The value of a node's label, which is empty if the node lacks the label. `None` if there is no such node.
    ///
    /// # Errors
    /// When the request fails.
    pub(super) async fn node_label(&self, node: &str, key: &str) -> Result<Option<String>, ApiError> {
        match self
            .get(&format!("/api/v1/nodes/{node}?resourceVersion=0"), OBJECT)
            .await
        {
            Ok(mut response) => {
                let node: serde_json::Value = parse(&response.bytes().await.map_err(ApiError::Body)?)?;
                Ok(Some(
                    node["metadata"]["labels"][key].as_str().unwrap_or_default().to_owned(),
                ))
            }
            Err(ApiError::Status { status, .. }) if status == StatusCode::NOT_FOUND => Ok(None),
            Err(ApiError::Status { status, .. }) if status == StatusCode::FORBIDDEN => {
                Err(ApiError::NodeForbidden(node.to_owned()))
            }
            Err(error) => Err(error),
        }
    }

    /// Sets an annotation of a Pod, unless the Pod is gone.
    ///
    /// # Errors
    /// When the request fails.
    pub(super) async fn annotate(&self, pod: &EnginePod, key: &str, value: &str) -> Result<(), ApiError> {
        let (namespace, name) = pod.name.split_once('/').unwrap_or_default();
        let request = Request::patch(format!("{}/api/v1/namespaces/{namespace}/pods/{name}", self.server))
            .header(header::CONTENT_TYPE, "application/merge-patch+json");
        // With the id, the server refuses to change a new Pod of the same name.
        let patch = serde_json::json!({"metadata": {"uid": pod.uid, "annotations": {key: value}}});
        match self.send(request, patch.to_string().into(), OBJECT).await {
            Ok(mut response) => response.bytes().await.map(drop).map_err(ApiError::Body),
            Err(ApiError::Status { status, .. }) if matches!(status.as_u16(), 404 | 409) => Ok(()),
            Err(ApiError::Status { status, .. }) if status == StatusCode::FORBIDDEN => {
                Err(ApiError::PatchForbidden(namespace.to_owned()))
            }
            Err(error) => Err(error),
        }
    }

    /// Waits for as long as the server's last `Retry-After` demands.
    async fn pause(&self) {
        let until = *self.paused_until.lock();
        if until > Instant::now() {
            tokio::time::sleep_until(until).await;
        }
    }

    async fn get(&self, path: &str, limits: Limits) -> Result<Response, ApiError> {
        let request = Request::get(format!("{}{path}", self.server));
        self.send(request, Bytes::new(), limits).await
    }

    async fn send(&self, request: http::request::Builder, body: Bytes, limits: Limits) -> Result<Response, ApiError> {
        self.pause().await;
        let mut request = request.header(header::ACCEPT, "application/json");
        if let Some(file) = &self.token_file {
            request = request.header(header::AUTHORIZATION, read_token(file)?);
        }
        let client = self.client.current().clone();
        let mut response = client.send(request, body, limits).await.map_err(|cause| {
            // The server may have a certificate from another authority now. The next request uses what has changed.
            self.client.read_again();
            ApiError::Connect {
                server: self.server.clone(),
                cause,
            }
        })?;
        let status = response.status;
        if status == StatusCode::OK {
            return Ok(response);
        }
        if status == StatusCode::GONE {
            return Err(ApiError::Expired);
        }
        if let Some(pause) = retry_after(&response.headers) {
            let mut until = self.paused_until.lock();
            *until = (*until).max(Instant::now() + jittered(pause));
        }

        let mut body = Vec::new();
        while body.len() < ERROR_BYTES_MAX
            && let Ok(Some(data)) = response.chunk().await
        {
            body.extend_from_slice(&data);
        }
        let message = parse::<Failure>(&body)
            .map(|failure| failure.message)
            .unwrap_or_default();
        Err(ApiError::Status { status, message })
    }
}

/// A random time from `time` to twice that, so that the agents of all nodes don't reach the API server at once.
pub(super) fn jittered(time: Duration) -> Duration {
    time.mul_f64(1.0 + rand::random::<f64>())
}

/// The token is read for every request, because Kubernetes rotates the token before expiry.
fn read_token(path: &Path) -> Result<HeaderValue, ApiError> {
    let failed = |fault: String| ApiError::Token {
        path: path.display().to_string(),
        fault,
    };
    let token = cairn_net::security::read_secret_to_send(path).map_err(|error| failed(error.to_string()))?;
    bearer(token.as_bytes()).map_err(|fault| failed(fault.to_owned()))
}

pub(super) fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(bytes).map_err(|error| ApiError::Unusable(error.to_string()))
}

#[derive(Deserialize)]
struct PodList {
    metadata: ListMetadata,
    items: Option<Vec<Pod>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListMetadata {
    resource_version: String,
    #[serde(rename = "continue")]
    rest: Option<String>,
}

/// The object `Status` that explains a failure.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Failure {
    pub code: u16,
    pub message: String,
}

/// The changes that a watch returns.
pub(super) struct PodEvents {
    body: Response,
    reader: EventReader,
}

impl PodEvents {
    /// Waits for the next change; `None` when the server has ended the watch.
    ///
    /// # Errors
    /// When the connection breaks, or the server ends the watch with an error.
    pub(super) async fn next(&mut self) -> Result<Option<PodEvent>, ApiError> {
        loop {
            if let Some(event) = self.reader.next()? {
                return Ok(Some(event));
            }
            match self.body.chunk().await.map_err(ApiError::Body)? {
                Some(data) => self.reader.push(&data),
                None => return Ok(None),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn query_has_selector_namespace_and_node() {
        assert_eq!(
            PodQuery::new("app=vllm,model in (a, b)", "one", "n1").with(&[("limit", "5")]),
            "/api/v1/namespaces/one/pods?labelSelector=app%3Dvllm%2Cmodel+in+%28a%2C+b%29&fieldSelector=spec.nodeName%3Dn1&limit=5"
        );
        assert_eq!(PodQuery::new("x", "", "").with(&[]), "/api/v1/pods?labelSelector=x");
    }

    #[test]
    fn jitter_spreads_a_time_up_to_twice_its_length() {
        let time = Duration::from_secs(8);
        let seconds = (0..1_000).map(|_| jittered(time).as_secs());
        // A second is left out in fewer than one of 10^50 runs.
        assert_eq!(BTreeSet::from_iter(seconds), BTreeSet::from_iter(8..16));
    }

    /// An API server that responds to every request with an empty body.
    async fn serve(listener: tokio::net::TcpListener, server: rcgen::CertifiedKey<rcgen::KeyPair>) {
        let key = rustls::pki_types::PrivatePkcs8KeyDer::from(server.signing_key.serialize_der());
        let tls = rustls::ServerConfig::builder_with_provider(cairn_net::tls::provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![server.cert.der().clone()], key.into())
            .unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(std::sync::Arc::new(tls));
        while let Ok((stream, _)) = listener.accept().await {
            // Fails while the client has another authority.
            let Ok(mut stream) = acceptor.accept(stream).await else {
                continue;
            };
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            let response = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
            stream.write_all(response).await.unwrap();
            stream.shutdown().await.unwrap();
        }
    }

    #[tokio::test]
    async fn new_authority_is_trusted_after_a_refused_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let (token, authority) = (dir.path().join("token"), dir.path().join("ca.crt"));
        let certificate = || rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
        let (old, new) = (certificate(), certificate());
        std::fs::write(&token, "token").unwrap();
        std::fs::write(&authority, old.cert.pem()).unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let new_authority = new.cert.pem();
        tokio::spawn(serve(listener, new));
        let api = PodApi::new(&url, &token, &authority).unwrap();
        api.get("/", PAGE).await.unwrap_err();
        for broken in ["", "-----BEGIN CERTIFICATE-----"] {
            std::fs::write(&authority, broken).unwrap();
            api.get("/", PAGE).await.unwrap_err();
        }
        std::fs::write(&authority, new_authority).unwrap();
        api.get("/", PAGE).await.unwrap_err();
        drop(api.get("/", PAGE).await.unwrap());
    }
}
