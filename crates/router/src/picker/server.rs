//! The picker's ports: connections of gateways, and a shutdown that cuts none of their streams.

use std::sync::Arc;

use cairn_net::listeners::PICKER_PORT;
use cairn_net::security::{Credentials, SecurityError};
use futures::FutureExt;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::codegen::Service;
use tonic_health::pb::health_server::HealthServer;

use super::health::Health;
use super::objectives::Classes;
use super::request::Picker;
use super::stream::{self, SERVICE};
use crate::config::PickerTls;
use crate::front::{Front, http2, listener};
use crate::proxy::http2_body::Http2Body;
use crate::runtime::io_threads::IoThreads;

/// First byte of a TLS handshake.
const TLS_START: u8 = 22;

/// The gRPC server of the picker.
pub(crate) struct Server {
    front: Arc<Front>,
    credentials: Credentials,
    self_signed: Option<Arc<ServerConfig>>,
    io_threads: Arc<IoThreads>,
    picker: stream::Service<Picker>,
    health: HealthServer<Health>,
    /// Closes the port for gateways, and its connections after their last stream.
    close: CancellationToken,
    connections: TaskTracker,
    /// A gateway with the wrong TLS setting connects again and again.
    has_warned: Arc<std::sync::Once>,
}

/// What a port serves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    /// Gateways, and health.
    Gateways,
    /// Only health, without TLS, until the router ends.
    Health,
}

impl Server {
    pub(crate) fn new(
        front: Arc<Front>,
        classes: Arc<Classes>,
        credentials: Credentials,
        io_threads: Arc<IoThreads>,
    ) -> Result<Self, SecurityError> {
        let self_signed =
            (front.config.picker.tls == PickerTls::SelfSigned).then(|| cairn_net::tls::self_signed("cairn"));
        let close = CancellationToken::new();
        let health = Health {
            front: front.clone(),
            close: close.clone(),
        };
        front.operator.recent.objectives.get_or_init(|| classes.faults.clone());
        let picker = Picker {
            front: front.clone(),
            classes,
        };
        Ok(Self {
            self_signed: self_signed
                .transpose()
                .map_err(|error| SecurityError::Tls(error.to_string()))?,
            picker: stream::service(picker, front.config.max_body_bytes),
            health: HealthServer::new(health),
            front,
            credentials,
            io_threads,
            close,
            connections: TaskTracker::new(),
            has_warned: Arc::new(std::sync::Once::new()),
        })
    }

    /// Accepts connections. Never returns, because the router treats the end of a task as a failure.
    pub(crate) async fn accept(self: Arc<Self>, listener: TcpListener, port: Port) {
        let permits = Arc::new(Semaphore::new(self.front.config.max_connections));
        let (close, connections) = match port {
            Port::Gateways => (self.close.clone(), self.connections.clone()),
            Port::Health => Default::default(),
        };
        while let Some(Some((stream, _, permit))) = close.run_until_cancelled(listener::next(&listener, &permits)).await
        {
            let (io_thread, slot) = self.io_threads.assign();
            let connection = Connection {
                tls: self.tls(port),
                picker: (port == Port::Gateways).then(|| self.picker.clone()),
                health: self.health.clone(),
                close: close.clone(),
            };
            // Not the server itself: the last owner of the I/O threads must not be one of them.
            let has_warned = self.has_warned.clone();
            let work = async move {
                if let Ok(stream) = TcpStream::from_std(stream) {
                    connection.serve(stream, &has_warned).await;
                }
                drop((permit, slot));
            };
            connections.spawn_on(work, io_thread);
        }
        drop(listener);
        std::future::pending().await
    }

    fn tls(&self, port: Port) -> Option<Arc<ServerConfig>> {
        match (port, self.front.config.picker.tls) {
            (Port::Gateways, PickerTls::SelfSigned) => self.self_signed.clone(),
            (Port::Gateways, PickerTls::Security) => self.credentials.http2_server_tls(),
            (Port::Gateways, PickerTls::Off) | (Port::Health, _) => None,
        }
    }

    /// Takes no more streams, and waits until the gateways have got the last chunk of the open ones.
    pub(crate) async fn close(&self) {
        self.close.cancel();
        self.connections.close();
        self.connections.wait().await;
    }
}

/// One connection.
struct Connection {
    tls: Option<Arc<ServerConfig>>,
    picker: Option<stream::Service<Picker>>,
    health: HealthServer<Health>,
    close: CancellationToken,
}

impl Connection {
    async fn serve(self, stream: TcpStream, has_warned: &std::sync::Once) {
        let mut start = [0];
        if !matches!(
            timeout(PICKER_PORT.handshake_timeout, stream.peek(&mut start)).await,
            Ok(Ok(1))
        ) {
            return;
        }
        match (self.tls.clone(), start[0] == TLS_START) {
            (None, false) => self.serve_http2(stream).await,
            (Some(tls), true) => {
                match timeout(PICKER_PORT.handshake_timeout, TlsAcceptor::from(tls).accept(stream)).await {
                    Ok(Ok(stream)) => self.serve_http2(stream).await,
                    Ok(Err(error)) => {
                        has_warned.call_once(
                            || tracing::warn!(%error, "the TLS handshake with a gateway failed; check picker.tls"),
                        );
                    }
                    Err(_) => tracing::debug!("TLS handshake timed out"),
                }
            }
            (_, client_has_tls) => has_warned.call_once(|| {
                tracing::warn!(
                    client_has_tls,
                    "only one side of a connection to the picker uses TLS; change the gateway or picker.tls"
                );
            }),
        }
    }

    async fn serve_http2(self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let Self {
            picker, health, close, ..
        } = self;
        let service = move |request: http::Request<Http2Body>| {
            let is_pick = request.uri().path().trim_start_matches('/').starts_with(SERVICE);
            let response = match &picker {
                Some(picker) if is_pick => picker.clone().call(request),
                Some(_) | None => health.clone().call(request),
            };
            response.map(|Ok(response)| response)
        };
        if let Err(error) = http2::serve(&PICKER_PORT, stream, service, close.cancelled()).await {
            tracing::debug!(%error, "a gateway's connection failed");
        }
    }
}
