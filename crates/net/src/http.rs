//! The HTTP client for everything off a router's request path. Each request has a time limit and a size limit.

mod connector;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header, request};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::{HttpConnector, capture_connection};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::{ClientConfig, RootCertStore};
use tokio::time::{Instant, timeout_at};

use crate::{cause_text, tls};
use connector::{Connector, Proxies};

/// Idle connections are closed after this time, because uvicorn, the server of most engines, closes them after 5 s.
const POOL_IDLE: Duration = Duration::from_secs(4);
/// Interval and number of keepalive packets. Keepalive ends a long response, such as a watch, whose server has
/// vanished.
const KEEPALIVE: Duration = Duration::from_secs(5);
const KEEPALIVE_RETRIES: u32 = 4;

/// Limits of one request.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Time until the end of the response.
    pub time: Duration,
    /// Size of the response's body.
    pub bytes: usize,
}

/// Why a request has no complete response. The caller names the server.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The URL or a header is invalid.
    #[error("the request is invalid: {0}")]
    Invalid(http::Error),
    /// No connection was made, for this reason.
    #[error("{0}")]
    Connect(String),
    /// The connection ended early, for this reason.
    #[error("the connection failed: {0}")]
    Broken(String),
    /// The time limit was reached.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The size limit was reached.
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
}

/// A client for HTTP/1.1 with and without TLS. Clones share the connections.
#[derive(Clone, Debug)]
pub struct Client {
    client: legacy::Client<HttpsConnector<Connector>, Full<Bytes>>,
    proxies: Proxies,
}

impl Client {
    /// A client that uses `tls` for `https` URLs.
    #[must_use]
    pub fn new(tls: Arc<ClientConfig>, connect_timeout: Option<Duration>) -> Self {
        Self::through(Proxies::default(), tls, connect_timeout)
    }

    /// Like `new`, for hosts on the internet. The client follows `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and
    /// `NO_PROXY`.
    #[must_use]
    pub fn with_proxies(tls: Arc<ClientConfig>, connect_timeout: Option<Duration>) -> Self {
        Self::through(Proxies::of_environment(), tls, connect_timeout)
    }

    fn through(proxies: Proxies, tls: Arc<ClientConfig>, connect_timeout: Option<Duration>) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(connect_timeout);
        tcp.set_keepalive(Some(KEEPALIVE));
        tcp.set_keepalive_interval(Some(KEEPALIVE));
        tcp.set_keepalive_retries(Some(KEEPALIVE_RETRIES));
        let mut builder = legacy::Client::builder(TokioExecutor::new());
        builder.pool_timer(TokioTimer::new()).pool_idle_timeout(POOL_IDLE);
        let connector = Connector {
            tcp,
            proxies: proxies.clone(),
        };
        Self {
            client: builder.build((connector, tls).into()),
            proxies,
        }
    }

    /// A client that trusts no `https` server.
    #[must_use]
    pub fn plain() -> Self {
        Self::new(tls::trusting(RootCertStore::empty()).with_no_client_auth().into(), None)
    }

    /// Sends a request, and waits for the response head. Any HTTP status counts as success.
    pub async fn send(&self, request: request::Builder, body: Bytes, limits: Limits) -> Result<Response, Error> {
        let mut request = request.body(Full::new(body)).map_err(Error::Invalid)?;
        // In a tunnel, the server would get this header.
        let proxy = self
            .proxies
            .of(request.uri())
            .filter(|_| request.uri().scheme_str() == Some("http"));
        if let Some(authorization) = proxy.as_ref().and_then(|proxy| proxy.basic_auth()) {
            request
                .headers_mut()
                .insert(header::PROXY_AUTHORIZATION, authorization.clone());
        }
        let deadline = Instant::now() + limits.time;
        let connection = capture_connection(&mut request);
        let response = match timeout_at(deadline, self.client.request(request)).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) if error.is_connect() => return Err(Error::Connect(cause_text(&error))),
            Ok(Err(error)) => return Err(Error::Broken(cause_text(&error))),
            Err(_) => return Err(Error::Timeout(limits.time)),
        };
        if closes_unannounced(&response)
            && let Some(connection) = &*connection.connection_metadata()
        {
            connection.poison();
        }
        let (head, body) = response.into_parts();
        Ok(Response {
            status: head.status,
            headers: head.headers,
            body,
            limits,
            deadline,
            received: 0,
        })
    }
}

/// A response whose body is still to be read.
#[derive(Debug)]
pub struct Response {
    /// The HTTP status.
    pub status: StatusCode,
    /// The response headers.
    pub headers: HeaderMap,
    body: Incoming,
    limits: Limits,
    deadline: Instant,
    received: usize,
}

impl Response {
    /// The server's clock: the `date` header.
    #[must_use]
    pub fn date(&self) -> Option<String> {
        Some(self.headers.get(header::DATE)?.to_str().ok()?.to_owned())
    }

    /// Waits for the next part of the body; `None` at the end.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, Error> {
        let data = match timeout_at(self.deadline, self.body.frame()).await {
            // Trailers are the last frame.
            Ok(Some(Ok(frame))) => frame.into_data().ok(),
            Ok(None) => None,
            Ok(Some(Err(error))) => return Err(Error::Broken(cause_text(&error))),
            Err(_) => return Err(Error::Timeout(self.limits.time)),
        };
        self.received = self.received.saturating_add(data.as_ref().map_or(0, Bytes::len));
        if self.received > self.limits.bytes {
            return Err(Error::TooLarge(self.limits.bytes));
        }
        Ok(data)
    }

    /// Reads the rest of the body.
    pub async fn bytes(&mut self) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::new();
        while let Some(data) = self.chunk().await? {
            bytes.extend_from_slice(&data);
        }
        Ok(bytes)
    }
}

/// Whether the server may close the connection just after this response, without `connection: close`. uvicorn does so after an
/// unhandled exception, and llama.cpp after each stream.
///
/// Clients must not reuse such a connection. Repeating the next request isn't safe, because a request that crashes the
/// engine fails in the same way.
#[must_use]
pub fn closes_unannounced(response: &http::Response<Incoming>) -> bool {
    let is_stream = response.body().size_hint().exact().is_none();
    let is_llama_cpp = || (response.headers().get(header::SERVER)).is_some_and(|server| server == "llama.cpp");
    response.status() == StatusCode::INTERNAL_SERVER_ERROR || (is_stream && is_llama_cpp())
}

/// The `authorization` header for a token, or what is wrong with the token.
pub fn bearer(token: &[u8]) -> Result<HeaderValue, &'static str> {
    let mut value = HeaderValue::from_bytes(&[b"Bearer ", token.trim_ascii()].concat())
        .map_err(|_| "it has characters that are invalid in an HTTP header")?;
    value.set_sensitive(true);
    Ok(value)
}
