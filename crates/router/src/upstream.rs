//! HTTP client to engines: one connection pool per I/O thread.
//!
//! An engine's connection has no separate task. The client's connection polls the response body, and the body polls the
//! engine's connection. A stream of many small chunks therefore costs one wake-up per chunk.

mod connection;
mod engine_body;
mod error;
mod idle;
mod origin;
mod request_body;
#[cfg(test)]
mod tests;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use cairn_net::security::Credentials;
use http::uri::PathAndQuery;
use http::{Request, Response, Uri, header};
use hyper::service::Service;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::service::TowerToHyperService;

use crate::runtime::io_threads;

use connection::{Connection, ExchangeError};
pub(crate) use engine_body::{EngineBody, EngineBodyError, FrameFilter};
pub(crate) use error::{UpstreamError, error_chain};
use idle::IdleConnections;
pub(crate) use origin::Origin;
pub(crate) use request_body::{RequestBody, UploadBody, UploadFeed};

type Connector = hyper_rustls::HttpsConnector<HttpConnector>;

/// The client. Every I/O thread has a separate idle pool; pool 0 serves all other threads.
#[derive(Clone)]
pub(crate) struct Upstream {
    tcp: HttpConnector,
    credentials: Credentials,
    idle: Arc<[Arc<IdleConnections>]>,
}

impl Upstream {
    /// A client for `io_threads` I/O threads. `credentials` has the authorities of `https` engines.
    pub(crate) fn new(io_threads: usize, connect_timeout: Duration, credentials: Credentials) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.enforce_http(false);
        tcp.set_connect_timeout(Some(connect_timeout));
        Self {
            tcp,
            credentials,
            idle: (0..=io_threads).map(|_| Arc::default()).collect(),
        }
    }

    /// Sends one request, whose URI is a path only, to an engine. Dropping the future, or the response body before the
    /// end, cancels the request.
    pub(crate) async fn send(
        &self,
        origin: &Origin,
        mut request: Request<RequestBody>,
    ) -> Result<Response<EngineBody>, UpstreamError> {
        request
            .headers_mut()
            .entry(header::HOST)
            .or_insert_with(|| origin.host().clone());
        origin.add_path(request.uri_mut());
        let idle = &self.idle[io_threads::current()];
        while let Some(connection) = idle.take(origin) {
            match pin!(connection.exchange(request)).await {
                Ok((response, connection)) => return Ok(with_body(response, connection, idle, origin.clone())),
                // The engine closed the idle connection, which is allowed at any time. Nothing of the request was
                // written.
                Err(ExchangeError::Unsent(unsent)) => request = *unsent,
                Err(ExchangeError::Broken(reason)) => return Err(UpstreamError::Broken(reason)),
            }
        }
        // Boxed, so that the rare new connection doesn't enlarge every request's future.
        let connection = Box::pin(self.connect(origin)).await?;
        match connection.exchange(request).await {
            Ok((response, connection)) => Ok(with_body(response, connection, idle, origin.clone())),
            Err(ExchangeError::Unsent(_)) => Err(UpstreamError::Broken(
                "the engine closed a new connection before the request".into(),
            )),
            Err(ExchangeError::Broken(reason)) => Err(UpstreamError::Broken(reason)),
        }
    }

    async fn connect(&self, origin: &Origin) -> Result<Connection, UpstreamError> {
        let uri = Uri::builder()
            .scheme(origin.scheme().clone())
            .authority(origin.authority().clone())
            .path_and_query(PathAndQuery::from_static("/"))
            .build()
            .map_err(|error| UpstreamError::Connect(error.to_string()))?;
        let tls = match origin.further_authorities() {
            Some(further) => self.credentials.engine_tls_trusting(further),
            None => self.credentials.engine_tls(),
        };
        let connector = Connector::from((self.tcp.clone(), tls));
        let io = TowerToHyperService::new(connector).call(uri).await;
        let io = io.map_err(|error| UpstreamError::Connect(error_chain(&*error)))?;
        let opened = Connection::open(io).await;
        opened.map_err(|error| UpstreamError::Connect(error_chain(&error)))
    }

    /// Closes connections that were idle for too long. Runs as long as the router: nothing else polls idle connections.
    pub(crate) async fn close_idle(self) {
        loop {
            tokio::time::sleep(idle::CHECK_INTERVAL).await;
            for idle in &*self.idle {
                idle.close_expired();
            }
        }
    }
}

fn with_body(
    response: Response<hyper::body::Incoming>,
    connection: Connection,
    idle: &Arc<IdleConnections>,
    origin: Origin,
) -> Response<EngineBody> {
    response.map(|body| EngineBody::new(body, connection, Arc::clone(idle), origin))
}
