//! HTTP client for an engine's API, with a timeout and a size limit on every response.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cairn_facts::{Api, Effort, Route};
use cairn_net::http::{Client, Error, Limits, bearer};
use cairn_net::security::Reloaded;
use http::{HeaderValue, Method, Request, StatusCode, Uri, header};
use serde_json::Value;

use crate::access::{AccessFiles, FileError};

/// Timeout of one request. A busy engine's API thread can be blocked for a scheduler step or two.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a request that the engine answers between two scheduler steps, which can take many seconds.
const SCHEDULER_TIMEOUT: Duration = Duration::from_secs(25);
/// Timeout of an idle engine's first request, which may compile a kernel.
const FIRST_TOKEN_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum size of a JSON response. `/server_info`, which lists every flag, has some tens of KiB.
const MAX_JSON_BYTES: usize = 4 << 20;
/// Maximum size of a metrics page. Pages of large engines have about 1 MiB.
const MAX_PAGE_BYTES: usize = 32 << 20;

/// Why a request to an engine failed, or why no client could be made.
#[derive(Debug, thiserror::Error)]
pub enum EngineHttpError {
    /// The URL is invalid.
    #[error("engine URL {url:?} is invalid: {fault}")]
    Url {
        /// The configured URL.
        url: String,
        /// What is wrong.
        fault: String,
    },
    /// A file named in the configuration can't be read or has invalid content.
    #[error(transparent)]
    File(#[from] FileError),
    /// There is no complete response.
    #[error("{path}: {cause}")]
    Failed {
        /// Method and path of the request.
        path: String,
        /// The cause.
        cause: Error,
    },
    /// The response has another status than 200.
    #[error("{path}: HTTP {status}{}", remedy(*status))]
    Status {
        /// Method and path of the request.
        path: String,
        /// HTTP status of the response.
        status: StatusCode,
    },
    /// The response isn't valid JSON.
    #[error("{path}: the response is not valid JSON: {source}")]
    Json {
        /// Method and path of the request.
        path: String,
        /// The cause.
        source: serde_json::Error,
    },
}

/// What to change after a status that has one common cause.
fn remedy(status: StatusCode) -> &'static str {
    match status {
        StatusCode::UNAUTHORIZED => "; set api_key_file to a file with the engine's --api-key",
        _ => "",
    }
}

impl EngineHttpError {
    /// The engine lacks this route: the version is too old, or the feature is disabled.
    #[must_use]
    pub fn is_absent(&self) -> bool {
        matches!(self, Self::Status { status, .. } if cairn_facts::is_absent(status.as_u16()))
    }

    /// No connection could be made.
    #[must_use]
    pub fn is_unreachable(&self) -> bool {
        matches!(
            self,
            Self::Failed {
                cause: Error::Connect(_),
                ..
            }
        )
    }

    /// The engine listens, but didn't answer in time or closed the connection early. The engine may be busy.
    #[must_use]
    pub fn is_late(&self) -> bool {
        matches!(self, Self::Failed { cause, .. } if matches!(cause, Error::Timeout(_) | Error::Broken(_)))
    }
}

/// A request to an engine.
struct Call<'a> {
    method: Method,
    path: &'a str,
    /// A JSON document.
    body: Bytes,
    /// Data-parallel rank that has to serve the request.
    rank: Option<u32>,
}

impl Call<'_> {
    fn name(&self) -> String {
        format!("{} {}", self.method, self.path)
    }
}

/// HTTP client for one engine; cheap to clone.
#[derive(Clone)]
pub struct EngineHttp {
    /// The client and the `authorization` header.
    access: Reloaded<AccessFiles<(Client, Option<HeaderValue>)>>,
    base: String,
    host: String,
}

impl EngineHttp {
    /// Makes a client for the engine at `url`. The files hold the API key and the CA certificate for https.
    ///
    /// # Errors
    /// When the URL or a file is invalid.
    pub fn new(url: &str, api_key_file: Option<&Path>, ca_file: Option<&Path>) -> Result<Self, EngineHttpError> {
        let base = url.trim_end_matches('/').to_owned();
        let bad = |fault: &str| EngineHttpError::Url {
            url: base.clone(),
            fault: fault.to_owned(),
        };
        let uri: Uri = base.parse().map_err(|e: http::uri::InvalidUri| bad(&e.to_string()))?;
        if !matches!(uri.scheme_str(), Some("http" | "https")) {
            return Err(bad("it must begin with http:// or https://"));
        }
        let host = uri
            .host()
            .filter(|h| !h.is_empty())
            .ok_or_else(|| bad("it has no host"))?;
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let had_key = AtomicBool::new(false);
        let access = AccessFiles::load(api_key_file, ca_file, move |key, tls| {
            // An engine without a key may have an empty file. A file that becomes empty is probably being replaced.
            let key = key.filter(|key| !key.is_empty());
            if had_key.fetch_or(key.is_some(), Ordering::Relaxed) && key.is_none() {
                return Err("it is empty; write the engine's --api-key into it");
            }
            Ok((Client::new(tls, Some(REQUEST_TIMEOUT)), key.map(bearer).transpose()?))
        })?;
        Ok(Self { access, base, host })
    }

    /// Base URL without a trailing slash.
    #[must_use]
    pub fn base(&self) -> &str {
        &self.base
    }

    /// Host of the URL; an IPv6 address is without brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Gets a JSON document.
    ///
    /// # Errors
    /// When the request fails or the response isn't JSON.
    pub async fn json(&self, path: &str) -> Result<Value, EngineHttpError> {
        self.read_json(REQUEST_TIMEOUT, get(path)).await
    }

    /// Posts a JSON document and returns the JSON response. `rank` is the data-parallel rank that has to serve the request.
    ///
    /// # Errors
    /// When the request fails or the response isn't JSON.
    pub async fn post(
        &self,
        limit: Duration,
        path: &str,
        body: &Value,
        rank: Option<u32>,
    ) -> Result<Value, EngineHttpError> {
        let call = Call {
            method: Method::POST,
            path,
            body: Bytes::from(body.to_string()),
            rank,
        };
        self.read_json(limit, call).await
    }

    /// Whether the engine serves a request of one token. A paused engine doesn't.
    pub(crate) async fn serves(&self, path: &str, body: String) -> bool {
        let call = Call {
            method: Method::POST,
            path,
            body: body.into(),
            rank: None,
        };
        self.read_json(FIRST_TOKEN_TIMEOUT, call).await.is_ok()
    }

    async fn read_json(&self, limit: Duration, call: Call<'_>) -> Result<Value, EngineHttpError> {
        let (mut bytes, name) = (Vec::new(), call.name());
        self.send(call, limit, MAX_JSON_BYTES, &mut |chunk| bytes.extend_from_slice(chunk))
            .await?;
        serde_json::from_slice(&bytes).map_err(|source| EngineHttpError::Json { path: name, source })
    }

    /// The engine's clock: the `date` header of a response from this path.
    ///
    /// # Errors
    /// When the request fails.
    pub async fn date(&self, path: &str) -> Result<Option<String>, EngineHttpError> {
        self.send(get(path), REQUEST_TIMEOUT, MAX_JSON_BYTES, &mut |_| ()).await
    }

    /// Checks that a path returns status 200.
    ///
    /// # Errors
    /// When the request fails.
    pub async fn probe(&self, path: &str) -> Result<(), EngineHttpError> {
        self.date(path).await.map(drop)
    }

    /// Sends a request and passes the chunks of the response to `take`. Returns the response's `date` header.
    async fn send(
        &self,
        call: Call<'_>,
        time: Duration,
        bytes: usize,
        take: &mut (dyn FnMut(&[u8]) + Send),
    ) -> Result<Option<String>, EngineHttpError> {
        let path = call.name();
        let mut builder = Request::builder()
            .method(call.method)
            .uri(format!("{}{}", self.base, call.path));
        if !call.body.is_empty() {
            builder = builder.header(header::CONTENT_TYPE, "application/json");
        }
        if let Some(rank) = call.rank {
            builder = builder.header("x-data-parallel-rank", rank);
        }
        let (client, authorization) = (**self.access.current()).clone();
        if let Some(authorization) = authorization {
            builder = builder.header(header::AUTHORIZATION, authorization);
        }
        let sent = client.send(builder, call.body, Limits { time, bytes }).await;
        if sent
            .as_ref()
            .map_or(true, |response| matches!(response.status.as_u16(), 401 | 403))
        {
            // The engine may have got another API key or certificate. The next request uses what has changed.
            self.access.read_again();
        }
        let failed = |cause| EngineHttpError::Failed {
            path: path.clone(),
            cause,
        };
        let mut response = sent.map_err(failed)?;
        let status = response.status;
        if status != StatusCode::OK {
            return Err(EngineHttpError::Status { path, status });
        }
        while let Some(data) = response.chunk().await.map_err(failed)? {
            take(&data);
        }
        Ok(response.date())
    }
}

impl Api for EngineHttp {
    type Error = EngineHttpError;

    async fn get(&self, route: Route, take: &mut (dyn FnMut(&[u8]) + Send)) -> Result<(), EngineHttpError> {
        let (time, bytes) = match route.effort {
            Effort::Small | Effort::SlowAtFirst => (REQUEST_TIMEOUT, MAX_JSON_BYTES),
            Effort::Large => (REQUEST_TIMEOUT, MAX_PAGE_BYTES),
            Effort::Scheduler => (SCHEDULER_TIMEOUT, MAX_JSON_BYTES),
        };
        self.send(get(route.path), time, bytes, take).await.map(drop)
    }

    fn status(error: &EngineHttpError) -> Option<u16> {
        match error {
            EngineHttpError::Status { status, .. } => Some(status.as_u16()),
            _ => None,
        }
    }
}

fn get(path: &str) -> Call<'_> {
    Call {
        method: Method::GET,
        path,
        body: Bytes::new(),
        rank: None,
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::EngineHttp;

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
        std::fs::write(&file, "").unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(serve(listener, "new"));
        let no_authority = dir.path().join("ca.crt");
        std::fs::write(&no_authority, "").unwrap();
        let http = EngineHttp::new(&url, Some(&file), Some(&no_authority)).unwrap();
        assert_eq!(http.access.current().1, None);
        std::fs::write(&file, "old").unwrap();
        assert!(http.probe("/health").await.is_err());
        std::fs::write(&file, "new\u{a0}\n").unwrap();
        assert!(
            http.probe("/health").await.is_err(),
            "the old key should be sent once more"
        );
        http.probe("/health").await.unwrap();
        for broken in ["", "\n"] {
            std::fs::write(&file, broken).unwrap();
            http.access.read_again();
            http.probe("/health").await.unwrap();
        }
        std::fs::remove_file(&file).unwrap();
        http.access.read_again();
        http.probe("/health").await.unwrap();
    }
}
