//! HTTP client for an engine's API, with a timeout and a size limit on every response.

mod access;

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use cairn_net::cause_text;
use http::{Method, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use serde_json::Value;

use access::EngineAccess;

/// Timeout of one request. A busy engine's API thread can be blocked for a scheduler step or two.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a request that the engine answers between two scheduler steps, which can take many seconds.
pub const SCHEDULER_TIMEOUT: Duration = Duration::from_secs(25);
/// Maximum size of a JSON response. `/server_info`, which lists every flag, has some tens of KiB.
const MAX_JSON_BYTES: usize = 4 << 20;
/// Maximum size of a metrics page. Those of large engines have about 1 MiB.
const MAX_PAGE_BYTES: usize = 32 << 20;

/// Why a request to an engine failed, or why no client could be made for it.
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
    #[error("cannot use {path}: {fault}")]
    File {
        /// Path of the file.
        path: String,
        /// What is wrong.
        fault: String,
    },
    /// The connection failed.
    #[error("{path}: {}", cause_text(source))]
    Connect {
        /// Method and path of the request.
        path: String,
        /// The cause.
        source: hyper_util::client::legacy::Error,
    },
    /// The connection failed in the middle of the response.
    #[error("{path}: the connection failed during the response: {source}")]
    Body {
        /// Method and path of the request.
        path: String,
        /// The cause.
        source: hyper::Error,
    },
    /// The response didn't arrive in time.
    #[error("{path}: no response within {ms} ms")]
    Timeout {
        /// Method and path of the request.
        path: String,
        /// The timeout in milliseconds.
        ms: u64,
    },
    /// The response has another status than 200.
    #[error("{path}: HTTP {status}{}", remedy(*status))]
    Status {
        /// Method and path of the request.
        path: String,
        /// HTTP status of the response.
        status: StatusCode,
    },
    /// The response is too large.
    #[error("{path}: the response is larger than {limit} bytes")]
    TooLong {
        /// Method and path of the request.
        path: String,
        /// The limit in bytes.
        limit: usize,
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
    /// The engine lacks this route: it is an older version, or the feature is disabled.
    #[must_use]
    pub fn is_absent(&self) -> bool {
        matches!(self, Self::Status { status, .. } if matches!(status.as_u16(), 403 | 404 | 405 | 501))
    }

    /// The engine listens, but didn't answer in time or closed the connection early. It may be busy.
    #[must_use]
    pub fn is_late(&self) -> bool {
        match self {
            Self::Timeout { .. } | Self::Body { .. } => true,
            Self::Connect { source, .. } => !source.is_connect(),
            Self::Url { .. } | Self::File { .. } | Self::Status { .. } | Self::TooLong { .. } | Self::Json { .. } => {
                false
            }
        }
    }

    /// The engine may have got another API key or certificate.
    fn is_refusal(&self) -> bool {
        let is_status = matches!(self, Self::Status { status, .. } if matches!(status.as_u16(), 401 | 403));
        is_status || matches!(self, Self::Connect { .. })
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
    access: EngineAccess,
    base: String,
    host: String,
}

impl EngineHttp {
    /// Makes a client for the engine at `url`. The files hold its API key and the CA certificate for https.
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
        Ok(Self {
            access: EngineAccess::new(api_key_file, ca_file)?,
            base,
            host,
        })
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
        self.json_within(REQUEST_TIMEOUT, path).await
    }

    /// Gets a JSON document for which the engine may take up to `limit`.
    ///
    /// # Errors
    /// When the request fails or the response isn't JSON.
    pub async fn json_within(&self, limit: Duration, path: &str) -> Result<Value, EngineHttpError> {
        self.read_json(limit, get(path)).await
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

    /// Gets a page and passes its chunks to `take` as they arrive.
    ///
    /// # Errors
    /// When the request fails.
    pub async fn page(&self, path: &str, take: &mut (impl FnMut(&[u8]) + Send)) -> Result<(), EngineHttpError> {
        self.send(get(path), REQUEST_TIMEOUT, MAX_PAGE_BYTES, take)
            .await
            .map(drop)
    }

    /// Checks that a path returns status 200.
    ///
    /// # Errors
    /// When the request fails.
    pub async fn probe(&self, path: &str) -> Result<(), EngineHttpError> {
        self.date(path).await.map(drop)
    }

    /// Sends a request and passes the chunks of its response to `take`. Returns the response's `date` header.
    async fn send(
        &self,
        call: Call<'_>,
        time_limit: Duration,
        size_limit: usize,
        take: &mut (impl FnMut(&[u8]) + Send),
    ) -> Result<Option<String>, EngineHttpError> {
        let ms = u64::try_from(time_limit.as_millis()).unwrap_or(u64::MAX);
        let path = call.name();
        let outcome = tokio::time::timeout(time_limit, self.send_without_timeout(call, size_limit, take))
            .await
            .map_err(|_| EngineHttpError::Timeout { path, ms })?;
        if outcome.as_ref().is_err_and(EngineHttpError::is_refusal) {
            // The next request uses what has changed.
            self.access.read_changed_files();
        }
        outcome
    }

    async fn send_without_timeout(
        &self,
        call: Call<'_>,
        limit: usize,
        take: &mut (impl FnMut(&[u8]) + Send),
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
        let (client, authorization) = self.access.current();
        if let Some(authorization) = authorization {
            builder = builder.header(header::AUTHORIZATION, authorization);
        }
        let request = builder.body(Full::new(call.body)).map_err(|e| EngineHttpError::Url {
            url: self.base.clone(),
            fault: e.to_string(),
        })?;
        let response = client
            .request(request)
            .await
            .map_err(|source| EngineHttpError::Connect {
                path: path.clone(),
                source,
            })?;
        if response.status() != StatusCode::OK {
            return Err(EngineHttpError::Status {
                path,
                status: response.status(),
            });
        }
        let date = response.headers().get(header::DATE);
        let date = date.and_then(|date| date.to_str().ok()).map(str::to_owned);
        let mut body: Incoming = response.into_body();
        let mut received = 0usize;
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|source| EngineHttpError::Body {
                path: path.clone(),
                source,
            })?;
            let Ok(data) = frame.into_data() else { continue };
            received += data.len();
            if received > limit {
                return Err(EngineHttpError::TooLong {
                    path: path.clone(),
                    limit,
                });
            }
            take(&data);
        }
        Ok(date)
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
