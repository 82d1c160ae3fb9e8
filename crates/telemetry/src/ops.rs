//! The metrics port of a process: `/metrics`, `/livez`, `/readyz` and, for some roles, `/status`.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use cairn_net::listeners::{ACCEPT_PAUSE, METRICS_PORT, http1_server};
use cairn_net::security::{Admits, CurrentTls};
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

use crate::SharedRegistry;

const TEXT: &str = "text/plain; charset=utf-8";

/// Probe: the process works.
const LIVE: &str = "/livez";
/// Probe: the role can do its work.
const READY: &str = "/readyz";
/// Query with which `/readyz` doesn't fail because engines are missing.
pub const WITHOUT_ENGINES: &str = "exclude=engines";

/// TLS and token check of a metrics port that is reachable from other hosts.
pub struct OpsGuard {
    /// TLS configuration with certificate and key.
    pub tls: CurrentTls,
    /// Checks requests.
    pub admits: Admits,
}

impl From<(CurrentTls, Admits)> for OpsGuard {
    fn from((tls, admits): (CurrentTls, Admits)) -> Self {
        Self { tls, admits }
    }
}

type Readiness = Box<dyn Fn() -> Result<(), String> + Send + Sync>;

/// The data that the port serves.
pub struct OpsState {
    /// The metrics of the process.
    pub registry: SharedRegistry,
    /// `Ok` if the role is ready, otherwise the reason why not. Served at `/readyz`.
    pub ready: Readiness,
    /// Like `ready`, for the query [`WITHOUT_ENGINES`]. `None`: the same as `ready`.
    pub ready_without_engines: Option<Readiness>,
    /// Returns the JSON of `/status`. `None`: no such endpoint.
    pub status: Option<Box<dyn Fn() -> String + Send + Sync>>,
    /// Called before each scrape, to update gauges.
    pub before_scrape: Option<Box<dyn Fn() + Send + Sync>>,
}

/// A running metrics port. Dropping the server closes the port.
pub struct OpsServer {
    /// The address that is bound.
    pub addr: SocketAddr,
    task: JoinHandle<()>,
}

impl Drop for OpsServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Serves the metrics port on `addr`. With `guard`, the port requires TLS, and all endpoints except the probes `/livez`
/// and `/readyz` must pass the guard's check.
pub async fn serve_ops(addr: SocketAddr, state: OpsState, guard: Option<OpsGuard>) -> io::Result<OpsServer> {
    let listener = TcpListener::bind(addr).await?;
    let addr = listener.local_addr()?;
    let task = tokio::spawn(accept(listener, Arc::new(state), guard.map(Arc::new)));
    Ok(OpsServer { addr, task })
}

async fn accept(listener: TcpListener, state: Arc<OpsState>, guard: Option<Arc<OpsGuard>>) {
    let slots = Arc::new(Semaphore::new(METRICS_PORT.connections));
    loop {
        let Ok(slot) = slots.clone().acquire_owned().await else {
            return;
        };
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::debug!(%error, "accepting a connection on the metrics port failed");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let (state, guard) = (state.clone(), guard.clone());
        tokio::spawn(async move {
            match guard {
                None => serve(stream, state, None).await,
                Some(guard) => {
                    let acceptor = TlsAcceptor::from((guard.tls)());
                    match tokio::time::timeout(METRICS_PORT.handshake_timeout, acceptor.accept(stream)).await {
                        Ok(Ok(stream)) => {
                            let has_cert = stream.get_ref().1.peer_certificates().is_some();
                            serve(stream, state, Some((guard, has_cert))).await;
                        }
                        Ok(Err(error)) => tracing::trace!(%error, "TLS handshake on the metrics port failed"),
                        Err(_) => tracing::trace!("TLS handshake on the metrics port timed out"),
                    }
                }
            }
            drop(slot);
        });
    }
}

/// Serves a connection. With a guard comes whether the client has a valid certificate.
async fn serve<S>(stream: S, state: Arc<OpsState>, guard: Option<(Arc<OpsGuard>, bool)>)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let service = service_fn(move |request| {
        let response = match refusal(guard.as_ref(), &request) {
            None => route(&state, &request),
            Some(hint) => reply(StatusCode::UNAUTHORIZED, TEXT, format!("{hint}\n")),
        };
        async move { Ok::<_, Infallible>(response) }
    });
    let served = http1_server(METRICS_PORT.head_timeout)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = served {
        tracing::trace!(%error, "connection to the metrics port failed");
    }
}

/// What a request lacks. The probes need nothing, because a kubelet has neither token nor certificate.
fn refusal(guard: Option<&(Arc<OpsGuard>, bool)>, request: &Request<Incoming>) -> Option<&'static str> {
    let (guard, has_cert) = guard?;
    if matches!(request.uri().path(), LIVE | READY) {
        return None;
    }
    let sent = request.headers().get(header::AUTHORIZATION);
    (guard.admits)(sent.map(header::HeaderValue::as_bytes), *has_cert).err()
}

fn route(state: &OpsState, request: &Request<Incoming>) -> Response<Full<Bytes>> {
    if request.method() != Method::GET && request.method() != Method::HEAD {
        return reply(
            StatusCode::METHOD_NOT_ALLOWED,
            TEXT,
            "only GET and HEAD are supported\n".into(),
        );
    }
    let ready = match &state.ready_without_engines {
        Some(ready) if request.uri().query() == Some(WITHOUT_ENGINES) => ready,
        Some(_) | None => &state.ready,
    };
    match request.uri().path() {
        "/metrics" => {
            if let Some(refresh) = &state.before_scrape {
                refresh();
            }
            let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
            reply(StatusCode::OK, kind, state.registry.encode())
        }
        LIVE => reply(StatusCode::OK, TEXT, "live\n".into()),
        READY => match ready() {
            Ok(()) => reply(StatusCode::OK, TEXT, "ready\n".into()),
            Err(reason) => reply(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{reason}\n")),
        },
        "/status" if state.status.is_some() => {
            let body = state.status.as_ref().map_or_else(String::new, |status| status());
            reply(StatusCode::OK, "application/json", body)
        }
        _ => reply(
            StatusCode::NOT_FOUND,
            TEXT,
            "not found; available: /metrics, /livez, /readyz, /status\n".into(),
        ),
    }
}

fn reply(status: StatusCode, kind: &'static str, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, header::HeaderValue::from_static(kind));
    response
}
