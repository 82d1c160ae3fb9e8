//! Connects gRPC channels, each connection with the current certificates.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::io::AsyncBufReadExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::codegen::http::uri::{Authority, Uri};
use tonic::codegen::{Service, StdError};

use super::tls::ClientTls;
use super::{Credentials, handshake_error};
use crate::Socket;

/// How long a server that requested a certificate may take to reject the certificate. A server normally responds within
/// a round trip.
const REFUSAL_TIME: Duration = Duration::from_millis(500);

/// Opens the connections of a channel.
#[derive(Clone)]
pub(super) struct Connector {
    tcp: HttpConnector,
    credentials: Credentials,
}

impl Connector {
    pub(super) fn new(credentials: Credentials, timeout: Duration) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(timeout));
        Self { tcp, credentials }
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Socket>;
    type Error = StdError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, StdError>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.tcp.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connecting = self.tcp.call(uri.clone());
        let credentials = self.credentials.clone();
        Box::pin(async move {
            let stream = connecting.await?.into_inner();
            let tls = credentials.loaded().tls.client.clone();
            let Some(tls) = tls else {
                return Ok(TokioIo::new(Socket::Plain(stream)));
            };
            let host = uri.host().unwrap_or_default();
            match handshake(&tls, host, stream).await {
                Ok(connection) => Ok(TokioIo::new(connection)),
                Err(error) => {
                    let reason = handshake_error::of_client(&error);
                    if let Some(left_out) = credentials.shared.failed_connections.take() {
                        // The URI has the scheme http, since the channel doesn't know about TLS.
                        let server = uri.authority().map(Authority::as_str);
                        tracing::warn!(server, reason, left_out, "can't set up a TLS connection");
                    }
                    Err(reason.into())
                }
            }
        })
    }
}

async fn handshake(tls: &ClientTls, host: &str, stream: TcpStream) -> io::Result<Socket> {
    let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    let mut stream = TlsConnector::from(tls.config.clone()).connect(name, stream).await?;
    if tls.own_cert.was_requested() {
        // With TLS 1.3, a server checks the client's certificate after the client has finished the handshake. The
        // server's first bytes show whether the connection is accepted; calls would only report that the connection was
        // lost.
        if let Ok(first) = tokio::time::timeout(REFUSAL_TIME, stream.fill_buf()).await
            && first?.is_empty()
        {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the server closed the connection after the TLS handshake; its log has the reason",
            ));
        }
    }
    Ok(Socket::Tls(Box::new(stream.into())))
}
