//! An engine's API key and certificate authorities. They are read again when the engine rejects the agent.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use cairn_net::security::{CredentialFiles, Reloaded, read_text_file};
use http::HeaderValue;
use http_body_util::Full;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};

use crate::tls;

use super::{EngineHttpError, REQUEST_TIMEOUT};

/// Idle connections are closed after this time, because uvicorn, the server of most engines, closes them after 5 s.
const POOL_IDLE: Duration = Duration::from_secs(4);

type HttpClient = Client<HttpsConnector<HttpConnector>, Full<Bytes>>;

/// The access to one engine. Clones share it.
#[derive(Clone)]
pub(super) struct EngineAccess(Reloaded<EngineFiles>);

/// The files for one engine.
struct EngineFiles {
    api_key: Option<PathBuf>,
    authorities: Option<PathBuf>,
}

/// Content of the files.
#[derive(Clone, Default, PartialEq, Eq)]
struct Content {
    api_key: Option<Vec<u8>>,
    authorities: Option<Vec<u8>>,
}

impl EngineAccess {
    /// Reads the files.
    ///
    /// # Errors
    /// When a file can't be read or is invalid.
    pub(super) fn new(api_key_file: Option<&Path>, ca_file: Option<&Path>) -> Result<Self, EngineHttpError> {
        let files = EngineFiles {
            api_key: api_key_file.map(Path::to_owned),
            authorities: ca_file.map(Path::to_owned),
        };
        Reloaded::load(files).map(Self)
    }

    /// The client and the `authorization` header for the next request.
    pub(super) fn current(&self) -> (HttpClient, Option<HeaderValue>) {
        let current = self.0.current();
        (current.0.clone(), current.1.clone())
    }

    /// Uses the files from now on if they have changed. Invalid ones are logged once, and change nothing.
    pub(super) fn read_changed_files(&self) {
        self.0.read_again();
    }
}

impl CredentialFiles for EngineFiles {
    type Content = Content;
    type Value = (HttpClient, Option<HeaderValue>);
    type Error = EngineHttpError;

    fn read(&self) -> Result<Content, EngineHttpError> {
        let read = |path: &Option<PathBuf>| {
            let path = path.as_deref();
            path.map(|path| read_text_file(path).map_err(|error| invalid(path, error)))
                .transpose()
        };
        Ok(Content {
            api_key: read(&self.api_key)?,
            authorities: read(&self.authorities)?,
        })
    }

    fn parse(&self, content: &Content) -> Result<Self::Value, EngineHttpError> {
        let authorization = match (&self.api_key, &content.api_key) {
            (Some(path), Some(key)) => Some(header(path, key)?),
            (_, _) => None,
        };
        let path = self.authorities.as_deref().unwrap_or(Path::new("TLS"));
        let tls = tls::trusting(content.authorities.as_deref()).map_err(|fault| invalid(path, fault))?;
        Ok((client(tls), authorization))
    }

    fn describe(&self, _value: &Self::Value) -> String {
        let files = self.api_key.iter().chain(&self.authorities);
        let files: Vec<String> = files.map(|path| path.display().to_string()).collect();
        format!("API key or certificate authorities of an engine: {}", files.join(", "))
    }
}

fn invalid(path: &Path, fault: impl ToString) -> EngineHttpError {
    EngineHttpError::File {
        path: path.display().to_string(),
        fault: fault.to_string(),
    }
}

fn header(path: &Path, key: &[u8]) -> Result<HeaderValue, EngineHttpError> {
    let key = key.trim_ascii();
    if key.is_empty() {
        return Err(invalid(path, "it is empty; write the engine's --api-key into it"));
    }
    let mut value = HeaderValue::from_bytes(&[&b"Bearer "[..], key].concat())
        .map_err(|_| invalid(path, "the key has characters that are invalid in an HTTP header"))?;
    value.set_sensitive(true);
    Ok(value)
}

fn client(tls: rustls::ClientConfig) -> HttpClient {
    let mut http = HttpConnector::new();
    http.enforce_http(false);
    http.set_nodelay(true);
    http.set_connect_timeout(Some(REQUEST_TIMEOUT));
    let connector = HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_or_http()
        .enable_http1()
        .wrap_connector(http);
    Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(POOL_IDLE)
        .pool_max_idle_per_host(2)
        .build(connector)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::super::EngineHttp;

    /// An engine that accepts requests with this API key.
    async fn serve(listener: tokio::net::TcpListener, key: &'static str) {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            let request = String::from_utf8(request).unwrap();
            let status = if request.contains(&format!("Bearer {key}\r\n")) {
                "200 OK"
            } else {
                "401 Unauthorized"
            };
            let response = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn changed_api_key_is_used_after_a_refusal() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key");
        std::fs::write(&file, "old").unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(serve(listener, "new"));
        let http = EngineHttp::new(&url, Some(&file), None).unwrap();
        assert!(http.probe("/health").await.is_err());
        std::fs::write(&file, "new\n").unwrap();
        assert!(
            http.probe("/health").await.is_err(),
            "the old key should be sent once more"
        );
        http.probe("/health").await.unwrap();
        for broken in ["", "\n"] {
            std::fs::write(&file, broken).unwrap();
            http.access.read_changed_files();
            http.probe("/health").await.unwrap();
        }
        std::fs::remove_file(&file).unwrap();
        http.access.read_changed_files();
        http.probe("/health").await.unwrap();
    }
}
