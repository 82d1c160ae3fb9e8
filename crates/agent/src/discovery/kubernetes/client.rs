//! The HTTP client for the Kubernetes API. It trusts the certificates in one file, which Kubernetes replaces when the cluster
//! gets another authority.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use cairn_net::security::{CredentialFiles, read_text_file};
use http_body_util::Empty;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};

use super::api::{ApiError, REQUEST_TIMEOUT};
use crate::tls;

/// A connection without a reply to keepalive packets for this long is broken.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_RETRIES: u32 = 3;

/// The client.
pub(super) type HttpClient = Client<HttpsConnector<HttpConnector>, Empty<Bytes>>;

/// The file with the authorities of the API server; `None` for a server without TLS.
pub(super) struct Authorities(pub(super) Option<PathBuf>);

impl CredentialFiles for Authorities {
    type Content = Vec<u8>;
    type Value = HttpClient;
    type Error = ApiError;

    fn read(&self) -> Result<Vec<u8>, ApiError> {
        match &self.0 {
            Some(path) => read_text_file(path).map_err(|error| invalid(path, error)),
            None => Ok(Vec::new()),
        }
    }

    fn parse(&self, pem: &Vec<u8>) -> Result<HttpClient, ApiError> {
        let path = self.0.as_deref();
        let tls =
            tls::trusting(path.map(|_| &pem[..])).map_err(|fault| invalid(path.unwrap_or(Path::new("TLS")), fault))?;
        let mut http = HttpConnector::new();
        http.enforce_http(false);
        http.set_connect_timeout(Some(REQUEST_TIMEOUT));
        http.set_keepalive(Some(KEEPALIVE_IDLE));
        http.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
        http.set_keepalive_retries(Some(KEEPALIVE_RETRIES));
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_or_http()
            .enable_http1()
            .wrap_connector(http);
        Ok(Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .build(connector))
    }

    fn describe(&self, _client: &HttpClient) -> String {
        "certificate authorities of the Kubernetes API".to_owned()
    }
}

fn invalid(path: &Path, fault: impl ToString) -> ApiError {
    ApiError::Certificate {
        path: path.display().to_string(),
        fault: fault.to_string(),
    }
}
