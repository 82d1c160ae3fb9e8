//! Accepts connections to gRPC ports, each with the current certificate.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::Stream;
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::{Credentials, handshake_error};
use crate::Socket;
use crate::listeners::{ACCEPT_PAUSE, INDEX_HANDSHAKES_MAX, INDEX_PORT};

impl Credentials {
    /// The connections to a gRPC port, for `serve_with_incoming` of a [`Credentials::server_builder`]. Dropping the stream
    /// closes the port.
    pub fn incoming(&self, listener: TcpListener) -> impl Stream<Item = io::Result<Socket>> + Send + use<> {
        let port = Port {
            listener,
            credentials: self.clone(),
            handshakes: JoinSet::new(),
        };
        futures::stream::unfold(port, |mut port| async move { Some((Ok(port.accept().await), port)) })
    }
}

struct Port {
    listener: TcpListener,
    credentials: Credentials,
    handshakes: JoinSet<Option<Socket>>,
}

impl Port {
    async fn accept(&mut self) -> Socket {
        loop {
            let accepted = tokio::select! {
                Some(finished) = self.handshakes.join_next() => match finished {
                    Ok(Some(connection)) => return connection,
                    Ok(None) | Err(_) => continue,
                },
                accepted = self.listener.accept(), if self.handshakes.len() < INDEX_HANDSHAKES_MAX => accepted,
            };
            let (stream, client) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::debug!(%error, "accepting a connection failed");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            // Fails only if the client has closed the connection, which the next read finds out.
            let _ = stream.set_nodelay(true);
            let tls = self
                .credentials
                .loaded()
                .tls
                .server
                .as_ref()
                .map(|server| server.grpc.clone());
            match tls {
                None => return Socket::Plain(stream),
                Some(tls) => self
                    .handshakes
                    .spawn(handshake(self.credentials.clone(), tls, stream, client)),
            };
        }
    }
}

async fn handshake(
    credentials: Credentials,
    tls: Arc<ServerConfig>,
    stream: TcpStream,
    client: SocketAddr,
) -> Option<Socket> {
    let error = match tokio::time::timeout(INDEX_PORT.handshake_timeout, TlsAcceptor::from(tls).accept(stream)).await {
        Ok(Ok(stream)) => return Some(Socket::Tls(Box::new(stream.into()))),
        Ok(Err(error)) => error,
        Err(_) => io::Error::from(io::ErrorKind::TimedOut),
    };
    match handshake_error::of_server(&error) {
        Some(reason) => {
            if let Some(left_out) = credentials.shared.refused_clients.take() {
                tracing::warn!(%client, reason, left_out, "rejected a connection");
            }
        }
        None => tracing::debug!(%client, %error, "a client left during the TLS handshake"),
    }
    None
}
